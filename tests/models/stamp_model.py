"""An exhaustive model of stamps and journals (docs/internals/archive.md). Extend it before you change a rule.

Two groups have one shard each, with one key. A transaction writes both keys. A Clerk puts one key and then the other,
and other Clerks put each key once. Shard 1 may move to a third group. The archiver raises each group's stamp and reads
each shard at any time. Once it has sealed a stamp, no change may get that stamp, and no change may precede a cause.
"""

from typing import NamedTuple

STAMP_MAX = 3
RULES = ("clerk-sends-stamp", "commit-follows-votes", "finish-has-stamp", "finish-raises", "floor-waits", "stamp-moves")


class State(NamedTuple):
    """``changes`` has the writer and the stamp of each change, by shard. ``floors`` is what the archiver has read."""

    stamps: tuple = (1, 1, 1)
    owner: int = 1
    journal_stamps: tuple = (1, 1)
    changes: tuple = ((), ())
    floors: tuple = (0, 0)
    phase: str = "new"
    vote: int = 0
    commit: int = 0
    lock_floor: int = 0
    seen: int = 0


def with_item(items, index, value):
    return (*items[:index], value, *items[index + 1 :])


def raised(state, group, stamp):
    return state._replace(stamps=with_item(state.stamps, group, max(state.stamps[group], stamp)))


def changed(state, shard, writer, stamp):
    return state._replace(changes=with_item(state.changes, shard, (*state.changes[shard], (writer, stamp))))


def steps(state, has):
    """Yield the name and the result of each possible step. ``has`` says whether a rule is kept."""
    owners, done = (0, state.owner), {writer for changes in state.changes for writer, _ in changes}
    is_locked = state.phase in ("locked", "committed")
    for shard, group in enumerate(owners):
        for stamp in range(state.stamps[group], STAMP_MAX + 1):
            after = raised(state, group, stamp)._replace(journal_stamps=with_item(state.journal_stamps, shard, stamp))
            if shard and is_locked and not state.lock_floor:
                after = after._replace(lock_floor=state.journal_stamps[shard])
            yield f"advance {shard} to {stamp}", after
        floor = state.journal_stamps[shard]
        if shard and is_locked and state.lock_floor and has("floor-waits"):
            floor = state.lock_floor
        yield f"read {shard}", state._replace(floors=with_item(state.floors, shard, max(floor, state.floors[shard])))
        if shard and is_locked:
            continue
        if (writer := f"other {shard}") not in done:
            yield writer, changed(state, shard, writer, state.stamps[group])
        if (writer := ("order", "payment")[shard]) not in done and (not shard or "order" in done):
            after = raised(state, group, state.seen if has("clerk-sends-stamp") else 0)
            yield writer, changed(after, shard, writer, after.stamps[group])._replace(seen=after.stamps[group])
    if state.phase == "new":
        yield "lock", state._replace(phase="locked", vote=state.stamps[state.owner])
    elif state.phase == "locked":
        after = raised(state, 0, state.vote if has("commit-follows-votes") else 0)
        yield "commit", changed(after, 0, "both", after.stamps[0])._replace(phase="committed", commit=after.stamps[0])
    elif state.phase == "committed":
        after = raised(state, state.owner, state.commit if has("finish-raises") else 0)
        stamp = state.commit if has("finish-has-stamp") else after.stamps[state.owner]
        yield "finish", changed(after, 1, "both", stamp)._replace(phase="finished")
    if state.owner == 1:
        highest = max([state.journal_stamps[1], *[stamp for _, stamp in state.changes[1]]])
        yield "move", raised(state, 2, highest if has("stamp-moves") else 0)._replace(owner=2)


def violation(before, after):
    stamps = [dict(changes) for changes in after.changes]
    for old, new in zip(before.changes, after.changes, strict=True):
        if new != old and new[-1][1] < min(before.floors):
            return "a change has a sealed stamp"
        if [stamp for _, stamp in new] != sorted([stamp for _, stamp in new]):
            return "the changes of a key are out of order"
    if stamps[1].get("payment", STAMP_MAX) < stamps[0].get("order", 0):
        return "the payment precedes its order"
    return "a transaction has two stamps" if "both" in stamps[1] and stamps[0]["both"] != stamps[1]["both"] else None


def search(removed=""):
    """Return the number of states, and a shortest bad schedule that ends with its violation, or None."""
    parents, states = {State(): None}, [State()]
    for state in states:
        for name, after in steps(state, lambda rule: rule != removed):
            if problem := violation(state, after):
                schedule = [name, problem]
                while parents[state]:
                    state, name = parents[state]
                    schedule.insert(0, name)
                return len(states), schedule
            if after not in parents:
                parents[after] = state, name
                states.append(after)
    return len(states), None
