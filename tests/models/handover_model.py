"""An exhaustive model of docs/internals/moving-shards.md. Extend it before you change a rule of that protocol.

    python -m tests.models.handover_model [SCENARIO...]   check the scenarios, then remove each rule in turn

The search is breadth-first, so each printed schedule is a shortest one.

There is one shard. A step is one log entry of the controllers or of one group; consensus is trusted. The administrator
may assign the shard at any time to any member, to the same servers after they have rejoined, or to nobody. A group may
lag arbitrarily, which covers a destination that returns much later with old state. Requests for a freeze stay in the
network. One group may die, and may then be abandoned, after which it can still send the requests of its old state.

Checked in every state: at most one group serves, and it has the newest data unless a group was abandoned. Checked where
no group can take a step: the shard is served, also beside a dead destination for which it was not frozen, and no group
is stuck behind a configuration.

The scenarios with ``has_losses`` add revisions, the deletion of frozen copies, and one of three things: a restore, a
group that retires, or a transaction that the shard coordinates and its client retries at any time. Checked there:
revisions never fall, and the transaction commits at most once in the other groups.

Not modelled: chunks, memory, transaction locks (see two_phase_commit_model.py), and the recovery of a group or of the
controllers, which commits all earlier moves.
"""

import sys
from collections import deque
from typing import NamedTuple

NOBODY = -1
SERVED = ("serving", "handing")
GAP, RESTORED = 10, 100
"""The revisions that a loss skips, and the revision of a restore."""


class Owner(NamedTuple):
    gid: int
    joined: int
    num: int


class Configuration(NamedTuple):
    gid: int
    holder: Owner
    source: Owner | None


class Data(NamedTuple):
    revision: int = 0
    transaction: str = ""  # "open" or "decided"
    has_session: bool = True


class Copy(NamedTuple):
    """``offered`` is a Leaving copy whose move can be cancelled. ``other`` is the source or the destination."""

    num: int
    phase: str
    other: Owner | None = None
    version: int = 0
    data: Data = Data()


class Group(NamedTuple):
    applied: int = 0
    copies: tuple[Copy, ...] = ()
    is_new: bool = True  # it has feature level 4


class State(NamedTuple):
    history: tuple[Configuration, ...]
    groups: tuple[Group, ...]
    committed: int = 0
    reports: tuple[int | None, ...] = ()  # for each group, the configuration after which it asks before a freeze
    grants: frozenset = (
        frozenset()
    )  # (source's num, destination) of the freezes that were allowed, and may be logged late
    dead: int = NOBODY
    is_abandoned: bool = False
    arrivals: frozenset = frozenset()  # (gid, newest configuration) when an old group first reached the controllers
    newest: int = 0  # the version of the data that was served last
    highest: int = 0  # the highest revision that a client has seen
    floor: int = 0  # the controllers' revision floor
    finished: int = 0  # the newest copy whose source is known to have deleted its own
    retired: int = NOBODY
    commits: int = 0  # how often the transaction has taken effect in other groups


class Scenario(NamedTuple):
    changes: int
    groups: int = 3
    old: tuple[int, ...] = ()  # these groups begin at feature level 3, and are upgraded at any time
    can_upgrade: bool = True
    can_forget: bool = False  # an old group may fetch configurations without a recorded arrival, as after a recovery
    can_park: bool = False
    can_rejoin: bool = False
    can_die: bool = False
    can_abandon: bool = False
    can_restore: bool = False
    can_retire: bool = False
    has_transaction: bool = False

    @property
    def has_losses(self) -> bool:
        return self.can_restore or self.can_retire or self.has_transaction


SCENARIOS = {
    "moves": Scenario(4),
    "dead destination": Scenario(3, can_die=True),
    "parked": Scenario(4, groups=2, can_park=True, can_die=True),
    "rejoined": Scenario(4, groups=2, can_rejoin=True, can_park=True),
    "old source": Scenario(3, old=(0,)),
    "old destination": Scenario(4, groups=2, old=(1,)),
    "never upgraded": Scenario(4, old=(1,), can_upgrade=False),
    "forgotten arrival": Scenario(4, groups=2, old=(1,), can_forget=True),
    "abandoned": Scenario(3, can_die=True, can_abandon=True),
    "stuck under 0.3.0": Scenario(3, groups=2, old=(0, 1), can_die=True, can_abandon=True),
    "restored": Scenario(3, can_die=True, can_abandon=True, can_restore=True),
    "retired source": Scenario(3, can_die=True, can_abandon=True, can_retire=True),
    "transaction": Scenario(3, can_die=True, can_abandon=True, has_transaction=True),
}
RULES = {
    "commit-before-freeze": "moves",
    "no-commit-after-cancel": "moves",
    "no-cancel-after-commit": "moves",
    "source-must-ask": "old source",
    "destination-gives-up": "moves",
    "committed-move-blocks": "moves",
    "ambiguous-old-destination": "forgotten arrival",
    "old-pull-is-checked": "forgotten arrival",
    "old-arrival-commits": "never upgraded",
    "cancelled-moves-are-hidden": "never upgraded",
    "parked-copy-is-offered": "parked",
    "rejoin-is-committed": "rejoined",
    "lost-group-gets-nothing": "abandoned",
    "loss-raises-the-floor": "restored",
    "restore-raises-the-floor": "restored",
    "finished-move-is-recorded": "retired source",
    "rescue-drops-open-transactions": "transaction",
    "rescue-drops-sessions": "transaction",
}
"""Rule → a scenario that has a bad schedule without it."""


class Model:
    def __init__(self, scenario: Scenario, without: str = "") -> None:
        self.scenario, self.without = scenario, without

    def start(self) -> State:
        old, gids = self.scenario.old, range(self.scenario.groups)
        groups = [Group(0, (Copy(0, "serving"),) if gid == 0 else (), gid not in old) for gid in gids]
        reports = tuple([None if gid in old else 0 for gid in gids])
        return State((Configuration(0, Owner(0, 0, 0), None),), tuple(groups), reports=reports)

    # The controllers.

    def is_open(self, state: State) -> bool:
        """An old destination is recognized only when it has reached the controllers."""
        _, holder, source = state.history[-1]
        is_old = holder.gid in dict(state.arrivals) and state.reports[holder.gid] is None
        if is_old and self.without != "old-arrival-commits":
            return False
        if source is None or (source.gid == holder.gid and self.without != "rejoin-is-committed"):
            return False
        report = 0 if self.without == "source-must-ask" else state.reports[source.gid]
        is_committed = state.committed >= holder.num and self.without != "no-cancel-after-commit"
        return report is not None and holder.num > report and not is_committed and not self.is_lost(state, source)

    def view(self, state: State, gid: int, num: int) -> Configuration:
        """Return a configuration without a move to an old group that was cancelled before the group arrived."""
        configuration, arrived = state.history[num], dict(state.arrivals).get(gid, 0)
        if arrived <= num or configuration.holder.gid != gid or self.without == "cancelled-moves-are-hidden":
            return configuration
        owner, source = state.history[arrived].holder, configuration.source
        while owner.num > configuration.holder.num:
            owner = state.history[owner.num].source
        if owner == configuration.holder:
            return configuration
        return Configuration(source.gid, source, state.history[source.num].source)

    def is_lost(self, state: State, owner: Owner) -> bool:
        return state.is_abandoned and owner.gid == state.dead

    def assign(self, state: State, gid: int, rejoins: bool = False) -> State:
        num, (_, holder, source) = len(state.history), state.history[-1]
        joined = max([each.holder.joined for each in state.history if each.holder.gid == gid], default=0)
        committed = state.committed
        if self.is_open(state):
            holder, source = source, state.history[source.num].source
        else:
            committed = max(committed, holder.num)
        if gid != NOBODY and (rejoins or (gid, joined) != holder[:2]):
            holder, source = Owner(gid, num if rejoins else joined, num), holder
        return state._replace(history=(*state.history, Configuration(gid, holder, source)), committed=committed)

    def rightful_source(self, state: State, destination: Owner) -> Owner | None:
        source = state.history[destination.num].source
        while source is not None and self.is_lost(state, source):
            source = state.history[source.num].source
        return source

    def may_commit(self, state: State, source_num: int, destination: Owner, is_named: bool) -> bool:
        owner = state.history[-1].holder
        while owner is not None and owner.num > destination.num:
            owner = state.history[owner.num].source
        if owner != destination and self.without != "no-commit-after-cancel":
            return False
        if self.is_lost(state, destination) and self.without != "lost-group-gets-nothing":
            return False
        earlier = [each.holder for each in state.history[source_num + 1 : destination.num]]
        unseen = max(source_num, dict(state.arrivals).get(destination.gid, 0))
        is_ambiguous = any(each.gid == destination.gid and each.num > unseen for each in earlier)
        if is_ambiguous and not is_named and self.without != "ambiguous-old-destination":
            return False
        source = self.rightful_source(state, destination)
        return source is not None and source.num == source_num

    # The groups.

    def configure(self, group: Group, gid: int, following: Configuration) -> Group | None:
        """Return the group after its next configuration; None if a copy blocks that."""
        num, (owner, holder, source), copies = group.applied + 1, following, []
        is_ours, source_num = owner == gid, None if source is None else source.num
        for copy in group.copies:
            is_moving, after = copy.phase in ("pulling", "handing"), copy
            is_named = copy.num == holder.num or copy.num == source_num
            if is_moving and not group.is_new:
                return None
            if copy.phase == "pulling":
                if not is_named or (source_num == copy.num and self.without == "committed-move-blocks"):
                    after = copy if self.without == "destination-gives-up" else None
                elif not (is_ours and holder.num == copy.num):
                    return None
            elif copy.phase in ("handing", "offered", "leaving") and not (
                group.is_new and (copy.num == holder.num or (is_named and holder.num > copy.other.num))
            ):
                if is_moving and (holder != copy.other or owner == NOBODY):
                    return None
            elif is_ours and (is_named or copy.phase == "serving"):
                after = copy._replace(num=holder.num, phase="serving", other=None)
            elif owner == NOBODY:
                after = copy._replace(phase="parked", other=None)
            elif copy.phase in SERVED:
                after = copy._replace(phase="handing", other=holder)
            else:
                is_offered = group.is_new and self.without != "parked-copy-is-offered"
                after = copy._replace(phase="offered" if is_offered else "leaving", other=holder)
            copies += [] if after is None else [after]
        if is_ours and holder.num == num and all(copy.num != num for copy in copies):
            copies.append(Copy(num, "pulling", source))
        return group._replace(applied=num, copies=tuple(copies))

    def group_steps(self, state: State, gid: int):
        group = state.groups[gid]
        if gid == state.retired:
            return
        if gid == state.dead:
            for copy in group.copies if state.is_abandoned else ():
                if copy.phase == "pulling":
                    yield from self.request_freeze(state, gid, copy)
                elif copy.phase == "serving":
                    yield from self.request_deletion(state, state.history[copy.num].holder)
            return
        if not group.is_new:
            if self.scenario.can_upgrade:
                yield f"{gid} is upgraded", with_group(state, gid, group._replace(is_new=True))
            if self.scenario.can_forget:
                yield f"{gid} reports without a level", state._replace(arrivals=state.arrivals | {(gid, 0)})
            elif gid not in dict(state.arrivals):
                yield f"{gid} arrives", state._replace(arrivals=state.arrivals | {(gid, len(state.history) - 1)})
                return
        elif state.reports[gid] is None:
            reports = (*state.reports[:gid], group.applied, *state.reports[gid + 1 :])
            yield f"{gid} reports its level", state._replace(reports=reports)
        if group.applied + 1 < len(state.history):
            if (after := self.configure(group, gid, self.view(state, gid, group.applied + 1))) is not None:
                yield f"{gid} applies {after.applied}", with_group(state, gid, after)
            else:
                yield from self.freeze_blocking(state, gid)
        for copy in group.copies:
            for source_num, destination in state.grants:
                is_rescue = copy.phase in ("offered", "leaving") and copy.other.num < destination.num <= group.applied
                if source_num == copy.num and (is_rescue or (copy.phase != "leaving" and copy.other == destination)):
                    yield (
                        f"{gid} freezes for {destination}",
                        with_copy(state, gid, copy, phase="leaving", other=destination),
                    )
            if copy.phase == "pulling":
                yield from self.request_freeze(state, gid, copy)
                yield from self.finish(state, gid, copy)
            elif self.scenario.has_losses:
                yield from self.use_copy(state, gid, copy)

    def use_copy(self, state: State, gid: int, copy: Copy):
        """The steps of a group with a complete copy: end its move, and coordinate its transaction."""
        yield from self.request_deletion(state, state.history[copy.num].holder)
        if self.is_unreported(state, copy) and self.without != "finished-move-is-recorded":
            source = self.rightful_source(state, state.history[copy.num].holder)
            if source is None or all(each.num != source.num for each in state.groups[source.gid].copies):
                yield f"{gid} reports that its move is finished", state._replace(finished=copy.num)
        if copy.phase in SERVED and copy.data.transaction == "open":
            after = with_copy(state, gid, copy, data=copy.data._replace(transaction="decided"))
            yield f"{gid} commits the transaction", after._replace(commits=state.commits + 1)

    def is_unreported(self, state: State, copy: Copy) -> bool:
        return copy.phase != "pulling" and copy.num > state.finished

    def freeze_blocking(self, state: State, gid: int):
        """A source freezes without a request if a committed move blocks its next configuration."""
        for copy in state.groups[gid].copies:
            if copy.phase == "handing":
                yield f"{gid} freezes a blocking copy", with_copy(state, gid, copy, phase="leaving")

    def request_freeze(self, state: State, gid: int, pulling: Copy):
        """An old destination does not name the number of its copy, and an old source ignores it."""
        source, own = pulling.other, state.history[pulling.num].holder
        group, is_named = state.groups[source.gid], state.groups[gid].is_new
        for copy in group.copies if source.gid not in (state.dead, state.retired) else ():
            if copy.num != source.num or copy.phase not in ("handing", "offered", "leaving"):
                continue
            is_rescue = source != state.history[pulling.num].source and copy.other != own
            destination = own if is_rescue or (is_named and group.is_new) else copy.other
            if destination.gid != gid or not (is_rescue or (destination == copy.other and copy.phase != "leaving")):
                continue
            if not is_rescue and (not group.is_new or self.without == "commit-before-freeze"):
                yield f"{source.gid} freezes for {destination}", with_copy(state, source.gid, copy, phase="leaving")
            elif group.is_new and self.may_commit(state, copy.num, destination, is_named):
                grants, committed = state.grants | {(copy.num, destination)}, max(state.committed, destination.num)
                yield f"the move to {destination} is committed", state._replace(grants=grants, committed=committed)

    def request_deletion(self, state: State, destination: Owner):
        """Without ``has_losses``, only an abandoned group requests this: nothing else reads a received copy."""
        for gid, group in enumerate(state.groups):
            for copy in group.copies if gid != state.dead or not self.scenario.has_losses else ():
                if (copy.phase, copy.other) == ("leaving", destination) and self.may_commit(
                    state, copy.num, destination, True
                ):
                    kept = tuple([each for each in group.copies if each != copy])
                    yield f"{gid} deletes its copy", with_group(state, gid, group._replace(copies=kept))

    def finish(self, state: State, gid: int, pulling: Copy):
        """Receive the last chunk."""
        source, own, is_new = pulling.other, state.history[pulling.num].holder, state.groups[gid].is_new
        if self.is_lost(state, source) and is_new:
            if self.scenario.has_losses and self.may_be_cancelled(state, gid):
                return
            if 0 < source.num <= state.finished:
                yield f"{gid} starts empty", self.serve(state, gid, pulling, Copy(0, ""), is_rescue=True)
            elif (earlier := self.rightful_source(state, own)) is not None:
                yield f"{gid} turns to {earlier}", with_copy(state, gid, pulling, other=earlier)
        elif source.gid not in (state.dead, state.retired):
            is_rescue, old = source != state.history[pulling.num].source, state.groups[source.gid]
            is_gone = old.applied >= source.num and all(copy.num != source.num for copy in old.copies)
            if is_rescue and is_gone and self.scenario.has_losses and not self.may_be_cancelled(state, gid):
                yield f"{gid} starts empty", self.serve(state, gid, pulling, Copy(0, ""), is_rescue)
            for copy in state.groups[source.gid].copies:
                is_destination = copy.other == own if is_new else copy.other is not None and copy.other.gid == gid
                is_checked = state.groups[source.gid].is_new and self.without != "old-pull-is-checked"
                if is_destination and is_checked and not is_new:
                    is_destination = self.may_commit(state, copy.num, copy.other, is_named=False)
                if copy.num == source.num and copy.phase == "leaving" and is_destination:
                    assert copy.version == state.newest or state.is_abandoned, "outdated data is served"
                    yield f"{gid} has received {pulling.num}", self.serve(state, gid, pulling, copy, is_rescue)

    def may_be_cancelled(self, state: State, gid: int) -> bool:
        """Return whether a group can apply a later configuration, which may cancel its move."""
        group = state.groups[gid]
        following = state.history[group.applied + 1 :]
        return bool(following) and self.configure(group, gid, following[0]) is not None

    def serve(self, state: State, gid: int, pulling: Copy, received: Copy, is_rescue: bool) -> State:
        """Begin to serve a copy, and make one write."""
        data = received.data
        if is_rescue and self.scenario.has_losses:
            has_session = self.without == "rescue-drops-sessions" and received.phase != ""
            is_kept = self.without == "rescue-drops-open-transactions" if data.transaction == "open" else has_session
            data = Data(
                max(state.floor, GAP * (pulling.num + 1), data.revision), data.transaction * is_kept, has_session
            )
        data = data._replace(revision=data.revision + self.scenario.has_losses)
        assert data.revision > state.highest or not self.scenario.has_losses, "a revision is used again"
        after = with_copy(state, gid, pulling, phase="serving", other=None, version=received.version + 1, data=data)
        return after._replace(newest=received.version + 1, highest=data.revision)

    # The search.

    def progress(self, state: State):
        steps = [step for gid in range(len(state.groups)) for step in self.group_steps(state, gid)]
        return [(name, after) for name, after in steps if after != state]

    def outside_steps(self, state: State):
        scenario, present = self.scenario, state.history[-1].gid
        living = [gid for gid in range(scenario.groups) if gid not in (state.dead, state.retired)]
        yield from self.uses(state, living)
        if len(state.history) <= scenario.changes:
            for gid in [*(living if state.is_abandoned else range(scenario.groups)), *[NOBODY] * scenario.can_park]:
                if gid != present and (gid == NOBODY or gid != state.retired):
                    yield f"assign to {gid}", self.assign(state, gid)
                    if scenario.can_rejoin and gid != NOBODY:
                        yield f"assign to {gid}, which has rejoined", self.assign(state, gid, rejoins=True)
        if scenario.can_die and state.dead == NOBODY:
            for gid in [gid for gid in living if gid and len(living) > 1]:
                yield f"{gid} dies", state._replace(dead=gid)
        elif scenario.can_abandon and not state.is_abandoned and state.dead != NOBODY:
            after = self.assign(state, living[-1]) if present == state.dead else state
            floor = max(state.floor, GAP * len(after.history)) + GAP
            is_raised = scenario.has_losses and self.without != "loss-raises-the-floor"
            yield f"abandon {state.dead}", after._replace(is_abandoned=True, floor=floor if is_raised else state.floor)

    def uses(self, state: State, living: list[int]):
        """The steps of clients and operators in the scenarios with losses."""
        scenario, complete = self.scenario, [(gid, copy) for gid in living for copy in state.groups[gid].copies]
        for gid, copy in [(gid, copy) for gid, copy in complete if copy.phase in SERVED]:
            if scenario.has_transaction and copy.data.has_session and not copy.data.transaction:
                yield (
                    f"{gid} begins the transaction",
                    with_copy(state, gid, copy, data=copy.data._replace(transaction="open")),
                )
            if scenario.can_restore and state.highest < RESTORED:
                after = with_copy(state, gid, copy, data=copy.data._replace(revision=RESTORED))
                floor = state.floor if self.without == "restore-raises-the-floor" else RESTORED
                yield f"a restore raises the revision in {gid}", after._replace(highest=RESTORED, floor=floor)
        # An operator shuts down a group when all groups are up, and the cluster has been at rest for a moment.
        if scenario.can_retire and state.retired == state.dead == NOBODY and not self.progress(state):
            for gid in [gid for gid in living if not state.groups[gid].copies]:
                yield f"{gid} retires", state._replace(retired=gid)

    def find_violation(self, state: State, is_at_rest: bool) -> str:
        living = {gid: group for gid, group in enumerate(state.groups) if gid not in (state.dead, state.retired)}
        served = [(gid, copy) for gid, group in living.items() for copy in group.copies if copy.phase in SERVED]
        if len(served) > 1:
            return "two copies are served"
        if state.commits > 1:
            return "the transaction has taken effect twice"
        if served and served[0][1].version != state.newest and not state.is_abandoned:
            return "outdated data is served"
        owner, holder, _ = state.history[-1]
        if not is_at_rest or self.needs_the_dead(state):
            return ""
        if any(group.applied + 1 < len(state.history) for group in living.values()):
            return "a group is stuck"
        if any(copy.phase == "pulling" for group in living.values() for copy in group.copies):
            return "a destination waits for ever"
        if owner not in (NOBODY, state.dead) and [(gid, copy.num) for gid, copy in served] != [(owner, holder.num)]:
            return "the owner does not serve"
        was_parked = any(each.gid == NOBODY for each in state.history)
        return "an unfrozen shard is not served" if owner != NOBODY and not served and not was_parked else ""

    def needs_the_dead(self, state: State) -> bool:
        """Return whether a move to the dead group is committed, and it was not abandoned."""
        owner, newest = state.history[-1].holder, state.history[-1].holder
        while owner is not None and not state.is_abandoned:
            if owner.gid == state.dead and not (owner == newest and self.is_open(state)):
                return True
            owner = state.history[owner.num].source
        return False


def with_group(state: State, gid: int, group: Group) -> State:
    return state._replace(groups=(*state.groups[:gid], group, *state.groups[gid + 1 :]))


def with_copy(state: State, gid: int, copy: Copy, **changes) -> State:
    group = state.groups[gid]
    copies = tuple([each._replace(**changes) if each == copy else each for each in group.copies])
    return with_group(state, gid, group._replace(copies=copies))


def search(model: Model) -> tuple[int, list[str] | None]:
    """Return the number of states, and a shortest bad schedule that ends with its violation; None if there is none."""
    parents = {model.start(): None}
    waiting = deque(parents)
    while waiting:
        state = waiting.popleft()
        try:
            steps = model.progress(state)
            violation = model.find_violation(state, is_at_rest=not steps)
        except AssertionError as error:
            violation = str(error).splitlines()[0]
        if violation:
            schedule = [violation]
            while parents[state] is not None:
                state, name = parents[state]
                schedule.append(name)
            return len(parents), schedule[::-1]
        for name, after in (*steps, *model.outside_steps(state)):
            if after not in parents:
                parents[after] = state, name
                waiting.append(after)
    return len(parents), None


def main(names: list[str]) -> int:
    is_right = True
    for name in names or SCENARIOS:
        for rule in ("", *[rule for rule, scenario in RULES.items() if scenario == name]):
            count, schedule = search(Model(SCENARIOS[name], rule))
            is_right &= bool(schedule) == bool(rule)
            title = f"{name}, without {rule}" if rule else name
            sys.stdout.write(f"{title}: {count} states, {'; '.join(schedule or ['no violation'])}\n")
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
