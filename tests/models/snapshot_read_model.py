"""An exhaustive model of reads across groups (docs/internals/snapshot-reads.md). Extend it before you change a rule.

    python -m tests.models.snapshot_read_model

There are two groups with one shard and one key each. Writers put and delete these keys, in one log entry or by
two-phase commit: they lock their keys, commit, and then finish in each group at any later time. A server can forget its
record of deletions at any time, as after a leader change, a restart or a move, and can return to an earlier record, as
a leader does that is elected again. Other keys that share a deletion counter can be deleted too.

One reader asks the groups in any order. Its result must have been the committed state at some time during the call.
"""

import gc
import sys
from itertools import product
from typing import NamedTuple

KEYS = (0, 1)
WRITES_MAX = 2
FAULTS_MAX = 1
KEEP = "keep"
RULES = {  # the name of the seeded bug, after "reads-": the rule
    "absent-key-has-no-version": "a deletion changes the version of the absent key",
    "deletions-are-forgotten": "a server that has no record of deletions assumes one at the current revision",
    "check-ignores-locks": "a key that a transaction may write is not confirmed",
    "one-confirmation-is-enough": "all groups must confirm in the same round",
}


class Shard(NamedTuple):
    value: int | None = None
    written_at: int = 0
    revision: int = 1
    deleted_at: int | None = None  # None until a read needs it
    lock: tuple | None = None  # the writer's number and the new value


class State(NamedTuple):
    shards: tuple = (Shard(), Shard())
    committed: tuple = (None, None)
    open: frozenset = frozenset()  # (writer, values) until the commit
    writes: int = 0
    faults: int = 0
    possible: frozenset = frozenset()  # the committed states since the read began
    read: tuple = (None, None)  # each key's version and value
    asked: frozenset = frozenset()
    confirmed: frozenset = frozenset()
    is_checking: bool = False  # whether the first round is over


def put(items, index, value):
    return (*items[:index], value, *items[index + 1 :])


def store(shard, value):
    revision = shard.revision + 1
    deleted_at = revision if value is None and shard.deleted_at is not None else shard.deleted_at
    return Shard(value, revision, revision, deleted_at)


def commit(state, values):
    committed = tuple(old if new == KEEP else new for old, new in zip(state.committed, values, strict=True))
    return state._replace(committed=committed, possible=state.possible and state.possible | {committed})


def writer_steps(state):
    shards, number = state.shards, state.writes + 1
    for values in product((KEEP, None, number), repeat=2) if number <= WRITES_MAX else ():
        keys = [key for key in KEYS if values[key] != KEEP]
        if not keys or any(shards[key].lock for key in keys) or (len(keys) > 1 and state.open):
            continue
        begun = state._replace(writes=number)
        if len(keys) == 1:
            (key,) = keys
            written = put(shards, key, store(shards[key], values[key]))
            yield f"write {values}", commit(begun, values)._replace(shards=written)
        else:
            yield f"begin {values}", begun._replace(open=state.open | {(number, values)})
    for writer, values in state.open:
        for key in KEYS:
            if not shards[key].lock:
                locked = shards[key]._replace(lock=(writer, values[key]))
                yield f"{writer} locks {key}", state._replace(shards=put(shards, key, locked))
        if all(shard.lock and shard.lock[0] == writer for shard in shards):
            yield f"{writer} commits", commit(state, values)._replace(open=state.open - {(writer, values)})
    for key, shard in enumerate(shards):
        if shard.lock and shard.lock[0] not in dict(state.open):
            yield f"finish {key}", state._replace(shards=put(shards, key, store(shard, shard.lock[1])))


def fault_steps(state):
    for key, shard in enumerate(state.shards) if state.faults < FAULTS_MAX and state.possible else ():
        last_deletion = shard.written_at if shard.value is None else 1
        for text, changed in (
            ("forget", shard._replace(deleted_at=None)),
            ("return to an earlier record", shard._replace(deleted_at=last_deletion)),
            ("delete another key", shard._replace(revision=shard.revision + 1, deleted_at=shard.revision + 1)),
        ):
            yield f"{text} in {key}", state._replace(shards=put(state.shards, key, changed), faults=state.faults + 1)


def reader_steps(state, removed):
    if state.asked == {*KEYS}:
        kept = state.confirmed if removed == "one-confirmation-is-enough" else frozenset()
        yield "next round", state._replace(asked=kept, confirmed=kept, is_checking=True)
    for key, shard in enumerate(state.shards):
        if key in state.asked or (shard.lock and not (state.is_checking and removed == "check-ignores-locks")):
            continue
        if shard.value is None and shard.deleted_at is None:
            shard = shard._replace(deleted_at=1 if removed == "deletions-are-forgotten" else shard.revision)
        absent = 0 if removed == "absent-key-has-no-version" else -(shard.deleted_at or 0)
        found = (absent if shard.value is None else shard.written_at, shard.value)
        is_same = state.read[key] is not None and state.read[key][0] == found[0]
        after = state._replace(
            shards=put(state.shards, key, shard),
            possible=state.possible or frozenset({state.committed}),
            read=state.read if is_same else put(state.read, key, found),
            asked=state.asked | {key},
            confirmed=state.confirmed | ({key} if is_same else set()),
        )
        yield f"read {key}: {found}", after


def search(removed=""):
    """Return the number of states and of finished reads, and a shortest bad schedule or None."""
    starts = product((None, 0), repeat=2)
    states = [State(tuple(Shard(value, 1) for value in values), values) for values in starts]
    parents, finished = dict.fromkeys(states), 0
    for state in states:
        if state.confirmed == {*KEYS}:
            finished += 1
            if tuple(value for _, value in state.read) in state.possible:
                continue
            schedule = []
            while parents[state]:
                state, text = parents[state]
                schedule.insert(0, text)
            return len(states), finished, schedule
        for text, after in (*writer_steps(state), *fault_steps(state), *reader_steps(state, removed)):
            if after not in parents:
                parents[after] = state, text
                states.append(after)
    return len(states), finished, None


def main():
    gc.disable()  # there are no cycles, and it would take most of the time
    failures = 0
    for removed in ("", *RULES):
        count, _, schedule = search(removed)
        title = f"without: {RULES[removed]}" if removed else "all rules"
        print(f"{title}: {count} states: {schedule or 'nothing bad'}")
        failures += bool(schedule) != bool(removed)
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
