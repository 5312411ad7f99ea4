"""Moves shards between groups: applies configurations, installs received chunks, and exports outgoing shards.

A *copy* is the data that this group stores for one shard (state_machine/shards/migration).

Every step is a command in the log. The leader's next tasks are derived from the state (``tasks``), so a new leader
continues where the previous one stopped, and repeated commands do no harm.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

import msgspec

from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.state_machine.commands import Configure, Done, ErrorOutcome, Outcome
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration, ShardOwner
from twisted_kv.state_machine.group.group_state import AppliedConfiguration, GroupState, PendingDrop
from twisted_kv.state_machine.leader_tasks import (
    AskDrop,
    DropTaken,
    FollowUsers,
    HandOver,
    NextConfiguration,
    Pull,
    TakenCopy,
    Task,
)
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullAnswer, PullRows
from twisted_kv.state_machine.replay.old_levels import cancels_moves
from twisted_kv.state_machine.rows import BEGINNING, COPY_BITS, Batch
from twisted_kv.state_machine.runs import decode_run, encode_batch
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.state_machine.shards.migration import (
    BLOCKING_STATES,
    Absent,
    ChunkReceived,
    Event,
    Frozen,
    Gained,
    Handing,
    LastChunkReceived,
    Leaving,
    Pulling,
    Regained,
    Released,
    StartedEmpty,
    State,
    Unowned,
    event_for,
    event_in_move,
    is_frozen,
    next_state,
)
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable
from twisted_kv.state_machine.shards.status import AccessDenied, ConfigurationApplied, PhaseChanged, phase_events
from twisted_kv.state_machine.slices import KEY_WORK, Work, finish

APPLIED: Final = Done(True)
IGNORED: Final = Done(False)


class ShardMoves:
    """Handlers for the commands and queries that move shards.

    Args:
        gid: number of this group.
        shard_table: the shard copies, whose states are changed.
        group_state: stores the configuration and the pending drops.
        on_event: called with events for the log of the server, once for each transition; not part of the state.

    Attributes:
        arrivals: shards that were received completely since this object was created; not part of the state.
    """

    def __init__(
        self,
        gid: int,
        shard_table: ShardTable,
        group_state: GroupState,
        on_event: Callable[[ConfigurationApplied | PhaseChanged | AccessDenied], None],
    ) -> None:
        self._gid = gid
        self.shard_table = shard_table
        self.group_state = group_state
        self._on_event = on_event
        self.arrivals = 0
        self._tasks: tuple[Task, ...] | None = None

    def tasks(self) -> Sequence[Task]:
        """Return the leader's background tasks, which are derived from the state and cached until it changes."""
        if self._tasks is None:
            self._tasks = tuple(self._derive_tasks())
        return self._tasks

    def forget_tasks(self) -> None:
        """Discard the cached tasks, because the state was changed or replaced."""
        self._tasks = None

    # ── configurations ─────────────────────────────────────────────────────────────────────────────

    def configure(self, command: Configure) -> Outcome:
        """Apply the next configuration, unless a moving shard blocks it."""
        present, following = self.group_state.applied.configuration, command.configuration
        refused = self._check_history(command)
        if refused is not None:
            return refused
        may_skip = command.skips and next(iter(self.shard_table), None) is None
        is_next = following.num > present.num if may_skip else following.num == present.num + 1
        if not is_next or self.find_blocking(following, command.mine):
            return IGNORED
        transitions: list[tuple[int, LocalShard | None, int, State]] = []
        for shard, copy, event in self._events_of(following, command.mine):
            num, state = (copy.num, copy.state) if copy is not None else (0, Absent())
            successor = next_state(state, event)
            if successor is None:
                return _refuse_contradiction(f"shard {shard} is {_to_json(state)} here")
            if successor is not state:
                named = event.num if isinstance(event, StartedEmpty | Gained | Regained) else num
                transitions.append(
                    (shard, copy, named, successor if isinstance(event, Frozen) else self._offered(successor))
                )
        # Nothing was changed so far: a configuration is applied as a whole or not at all.
        for shard, copy, named, successor in transitions:
            self.shard_table.set_state(shard, copy, named, successor)
            if copy is None and self._recoveries and shard in self.shard_table.serving:
                # The group was recovered. Its lost servers may already have served this shard.
                self.shard_table.serving[shard].contents.skip_numbers(self._recoveries)
        applied = AppliedConfiguration(command.cluster, command.mine, following)
        was_waiting = self.group_state.needs_claim
        self.group_state.set_applied(applied, command.is_outdated)
        if was_waiting and not self.group_state.needs_claim and self.group_state.levels.has_begun:
            # The group may also have been recovered from another directory earlier, and served from there.
            self.shard_table.begin_generation(max(following.num << COPY_BITS, command.revision_floor))
            self.group_state.set_claimed_num(following.num)
        self._on_event(ConfigurationApplied(following.num, following.shards.count(self._gid) if command.mine else 0))
        self._report_phases([(shard, successor) for shard, _, _, successor in transitions])
        self._tasks = None
        if self.group_state.needs_claim:
            self.stop_serving()
        return APPLIED

    @property
    def _recoveries(self) -> int:
        return self.group_state.recoveries.count

    @property
    def _can_cancel(self) -> bool:
        return cancels_moves(self.group_state.levels.level)

    def find_blocking(self, following: Configuration, mine: bool) -> list[LocalShard]:
        """Return the moving copies whose moves must end before the next configuration can be applied."""
        if not self._can_cancel:
            return [copy for copy in self.shard_table if type(copy.state) in BLOCKING_STATES]
        return [copy for copy, event in self._events_in_moves(following, mine) if event == "blocks"]

    def _events_in_moves(self, following: Configuration, mine: bool) -> Iterator[tuple[LocalShard, Event | str]]:
        for copy in self.shard_table if self._can_cancel else ():
            # A configuration of another size is refused.
            if isinstance(copy.state, Pulling | Handing | Leaving) and copy.shard < len(following.shards):
                ours = mine and following.shards[copy.shard] == self._gid
                yield copy, event_in_move(following, copy.shard, ours, copy.num, copy.state)

    def _events_of(self, following: Configuration, mine: bool) -> Iterator[tuple[int, LocalShard | None, Event]]:
        """Yield (shard, copy, event) for each copy that a configuration may change."""
        cancelled = set()
        for moving, event in self._events_in_moves(following, mine):
            if not isinstance(event, str):
                yield moving.shard, moving, event
                if not isinstance(event, Frozen):
                    cancelled.add(moving.shard)
        for shard, gid in enumerate(following.shards):
            copy = self.shard_table.current(shard)
            if shard not in cancelled and (copy is None or type(copy.state) not in BLOCKING_STATES):
                num, state = (copy.num, copy.state) if copy is not None else (0, Absent())
                yield shard, copy, event_for(following, shard, mine and gid == self._gid, num, state)

    def _offered(self, state: State) -> State:
        """Mark a Leaving state as offered, which means that its move can still be canceled.

        This is for a shard that stops being served without a freeze. Other states are returned unchanged, as is every
        state below feature level 4.
        """
        return Leaving(state.destination, is_offered=True) if isinstance(state, Leaving) and self._can_cancel else state

    def stop_serving(self) -> None:
        """Stop serving all shards until the next configuration, because the group was recovered.

        The group's former servers may still be serving the same shards, until the controllers register this group as
        the owner of its gid (replica/membership/recovery).
        """
        transitions: list[tuple[int, State]] = []
        for shard, copy in sorted(self.shard_table.serving.items()):
            successor = next_state(copy.state, Frozen() if isinstance(copy.state, Handing) else Unowned())
            assert successor is not None, "a served copy can always stop to be served"
            self.shard_table.set_state(shard, copy, copy.num, self._offered(successor))
            transitions.append((shard, successor))
        self._tasks = None
        self._report_phases(transitions)

    def _check_history(self, command: Configure) -> ErrorOutcome | None:
        """Return an error if a configuration is from another cluster, or contradicts the applied one.

        A contradiction can arise if the controllers have lost their data and started again.
        """
        present, following = self.group_state.applied.configuration, command.configuration
        if self.group_state.applied.cluster not in ("", command.cluster):
            return refuse_cluster(self.group_state.applied.cluster, command.cluster)
        if present.num == 0:
            return None
        if following.num == present.num and following != present:
            return _refuse_contradiction(f"configuration {present.num} was another one")
        if len(following.shards) != len(present.shards):
            return _refuse_contradiction(f"there are {len(present.shards)} shards, not {len(following.shards)}")
        return None

    # ── moving shards ──────────────────────────────────────────────────────────────────────────────

    def install(self, command: Install, batches: Iterable[Batch] | None = None) -> Work[Done]:
        """Store a chunk of a shard that is moving here. ``batches``, if given, is used instead of ``command.runs``."""
        copy = self.shard_table.find(command.shard, command.num)
        if copy is None or not isinstance(copy.state, Pulling):
            return IGNORED
        pulling = copy.state
        arrived = ChunkReceived(command.chunk, command.cursor, command.caught_up, command.total_bytes)
        event = LastChunkReceived(command.chunk) if command.last else arrived
        if next_state(pulling, event) is pulling:
            return IGNORED
        if command.rescue is not None or command.cursor.begins_again_after(pulling.cursor):
            yield from copy.contents.discard_received()
        if command.rescue is not None:
            pulling = Pulling(command.rescue.source, command.rescue.endpoints, pulling.chunk, is_rescue=True)
            self.shard_table.set_state(copy.shard, copy, copy.num, pulling)
        yield sum([run.row_count for run in command.runs]) * KEY_WORK
        # Do not pause from here on, because the leader acts on a shard's transactions as soon as it is served.
        self._apply_event(copy, event)
        copy.contents.install(map(decode_run, command.runs) if batches is None else batches)
        if command.last:
            copy.contents.finish_install()
            self.arrivals += 1
            self.group_state.raise_stamp(copy.contents.keys.journal.highest_stamp())
            if pulling.is_rescue or self.group_state.may_be_lost(copy.num):
                copy.contents.close_journal()
            if pulling.is_rescue:
                # The revision has jumped. Watches must restart, because they may have seen writes that are now lost.
                finish(copy.contents.keep_history(False))
            if self._recoveries:
                # The group was recovered. Lost servers may have served this copy already.
                copy.contents.skip_numbers(self._recoveries)
            self.group_state.add_pending_drop(
                copy.shard, pulling.source.num, PendingDrop(pulling.source, pulling.endpoints)
            )
            if self.group_state.needs_claim:
                self.stop_serving()
        return APPLIED

    def freeze(self, command: Freeze) -> Done:
        """Stop serving a shard whose destination has nearly all rows."""
        copy = self.shard_table.find(command.shard, command.num)
        if copy is None:
            return IGNORED
        keys, state, destination = copy.contents.keys, copy.state, command.destination
        if not isinstance(state, Handing | Leaving):
            return IGNORED
        if (
            destination is not None
            and destination != state.destination
            and not self._can_replace_destination(state, destination)
        ):
            return IGNORED
        if not (command.spares_transactions and (keys.locks.rows or keys.coordinated.rows)):
            self._apply_event(copy, Frozen(destination))
        return APPLIED if isinstance(copy.state, Leaving) else IGNORED

    def _can_replace_destination(self, state: Handing | Leaving, destination: ShardOwner) -> bool:
        """Return whether a Leaving shard may be redirected to ``destination``.

        The new destination must come from a later configuration, which this group has already applied.
        """
        is_later = state.destination.num < destination.num and self._has_applied(destination.num)
        return self._can_cancel and isinstance(state, Leaving) and is_later

    def drop(self, command: Drop) -> Done | ErrorOutcome:
        """Delete the copy of a shard that has arrived at its destination."""
        copy = self.shard_table.find(command.shard, command.num)
        if copy is None:
            return APPLIED if self._has_applied(command.num) else IGNORED
        if not _is_destination(copy.state, command.destination):
            return _refuse_destination(command)
        return APPLIED if self._apply_event(copy, Released()) else IGNORED

    def _apply_event(self, copy: LocalShard, event: Event) -> bool:
        """Apply an event to a copy. Returns whether its state changed."""
        successor = next_state(copy.state, event)
        assert successor is not None, "only configurations can contradict a state"
        if successor is copy.state:
            return False
        before = type(copy.state)
        self.shard_table.set_state(copy.shard, copy, copy.num, successor)
        self._tasks = None
        if type(successor) is not before:
            self._report_phases([(copy.shard, successor)])
        return True

    def _report_phases(self, transitions: Iterable[tuple[int, State]]) -> None:
        for event in phase_events(transitions, self.group_state.applied.configuration.num):
            self._on_event(event)

    def dropped(self, command: Dropped) -> Done:
        """Note that the source has deleted its copy."""
        if (command.shard, command.num) not in self.group_state.pending_drops:
            return IGNORED
        self.group_state.remove_pending_drop(command.shard, command.num)
        self._tasks = None
        return APPLIED

    def export_rows(self, query: PullRows) -> PullAnswer | ErrorOutcome:
        """Return the next chunk of a shard for its destination."""
        copy = self.shard_table.find(query.shard, query.num)
        if copy is None:
            return PullAnswer("gone" if self._has_applied(query.num) else "wait")
        if not isinstance(copy.state, Handing | Leaving):
            return PullAnswer("wait", last=not isinstance(copy.state, Pulling))
        is_other_move = query.holder not in (None, copy.state.destination)
        if is_other_move and query.is_rescue and query.holder is not None:
            return PullAnswer("handing" if self._can_replace_destination(copy.state, query.holder) else "wait")
        if not _is_destination(copy.state, query.destination):
            return _refuse_destination(query)
        if is_other_move:
            return PullAnswer("wait")
        frozen, bytes_max = is_frozen(copy.state), min(query.bytes_max, ROWS_CHUNK_BYTES)
        # A copy that fits into one chunk is frozen immediately: one request then moves all of it.
        small = query.cursor == BEGINNING and copy.contents.bytes <= bytes_max and not query.is_early
        # Old commands may still follow in the log, and the change log would not record their effects.
        if not frozen and (query.freeze or small or not self.group_state.levels.has_begun):
            return PullAnswer("handing")
        if not copy.export.sort_some():
            return PullAnswer("sorting")
        batches, cursor, caught_up = copy.export.chunk(query.cursor, bytes_max)
        runs = tuple(chain.from_iterable([encode_batch(batch, 0) for batch in batches]))
        answer = PullAnswer(
            "rows" if frozen else "ahead", runs, cursor, caught_up, frozen and caught_up, copy.contents.bytes
        )
        return msgspec.structs.replace(answer, need_bytes=memory_need(copy.contents))

    def _has_applied(self, num: int) -> bool:
        """Return whether configuration ``num`` has been applied.

        If it has, a shard copy with this number that is not here must have been deleted.
        """
        return self.group_state.applied.configuration.num >= num

    def _derive_tasks(self) -> Iterator[Task]:
        is_moving = any(type(copy.state) in BLOCKING_STATES for copy in self.shard_table)
        if self._can_cancel or not is_moving:
            yield NextConfiguration(self.group_state.applied.configuration.num + 1, self.group_state.users.version)
        if is_moving:
            yield FollowUsers(self.group_state.users.version)
        for copy in self.shard_table:
            state = copy.state
            if isinstance(state, Pulling):
                facts = (state.chunk, state.cursor, state.needs_freeze, state.is_rescue is True)
                yield Pull(copy.shard, copy.num, state.source, state.endpoints, *facts)
            elif isinstance(state, Handing):
                yield HandOver(copy.shard, copy.num, state.destination)
        for (shard, num), owed in sorted(self.group_state.pending_drops.items()):
            yield AskDrop(shard, num, owed.source, owed.endpoints)
        if (self._recoveries or self._can_cancel) and (taken := tuple(self._taken_copies())):
            yield DropTaken(taken)

    def _taken_copies(self) -> Iterator[TakenCopy]:
        """Yield the Leaving shard copies that this group may have to delete without being asked.

        After a recovery, or after the destination was abandoned, the request to delete a copy may never arrive. If a
        shard is moving back to this group, its old copy is kept, because the group that has the shard now may turn out
        to be lost.
        """
        for copy in self.shard_table:
            state, current = copy.state, self.shard_table.current(copy.shard)
            comes_back = current is not None and isinstance(current.state, Pulling)
            if not isinstance(state, Leaving) or comes_back:
                continue
            if self._can_cancel or self.group_state.may_be_lost(state.destination.num):
                yield TakenCopy(copy.shard, copy.num, state.destination)


def refuse_cluster(own: str, cluster: str) -> ErrorOutcome:
    """Refuse a command of another cluster."""
    return ErrorOutcome("BadRequest", f"this group belongs to cluster {own}, not {cluster}")


def _is_destination(state: State, destination: int) -> bool:
    """Return whether ``destination`` is acceptable for a shard in this state.

    It is unacceptable only if it is given, and the shard is moving to a different group.
    """
    return destination == NO_GROUP or not isinstance(state, Handing | Leaving) or state.destination.gid == destination


def _refuse_destination(asked: PullRows | Drop) -> ErrorOutcome:
    return ErrorOutcome(
        "NotAuthorized", f"shard {asked.shard} of configuration {asked.num} is not for group {asked.destination}"
    )


def _to_json(value: msgspec.Struct) -> str:
    return msgspec.json.encode(value).decode()


def _refuse_contradiction(what: str) -> ErrorOutcome:
    return ErrorOutcome("BadRequest", f"this configuration contradicts what this group has applied: {what}")
