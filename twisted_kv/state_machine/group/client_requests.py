"""Carries out the requests of clients in a group: writes, reads, scans and sessions.

Shard ownership and permissions are checked when a write is applied, not when it arrives. So all replicas make the same
decision, and a group never executes a write for a shard that it has lost meanwhile.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain
from typing import Final

from msgspec.structs import replace

from twisted_kv.common.constants import OUTCOMES_CHARACTERS_MAX
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    LOCKED,
    UNCHANGED,
    Begin,
    ChangesPage,
    CloseSessions,
    Done,
    ErrorOutcome,
    EvictSessions,
    KeyRange,
    Open,
    OtherRange,
    Outcome,
    PageAt,
    RangePage,
    Read,
    ReadAt,
    ReadChanges,
    ReadRange,
    ReadSteps,
    Scan,
    Scanned,
    ShardChange,
    ShardPosition,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.group.batches import Batches
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.group.extents import Extent
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.group.range_reads import read_at, read_occupied, read_range
from twisted_kv.state_machine.group.range_sizes import read_sizes
from twisted_kv.state_machine.key_ranges import common_prefix, end_of_prefix, range_of
from twisted_kv.state_machine.key_shards import shard_of, shards_of
from twisted_kv.state_machine.keys.footprints import Footprint, footprint_of
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE
from twisted_kv.state_machine.keys.permissions import check_permissions, keys_told
from twisted_kv.state_machine.keys.recorded_ranges import ranges_by_shard
from twisted_kv.state_machine.keys.records import entry_of
from twisted_kv.state_machine.keys.transaction_execution import execute_transaction
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.readable_ranges import fingerprint
from twisted_kv.state_machine.shards.migration import Pulling
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.shards.status import AccessDenied
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.state_machine.transactions import (
    TRANSACT_CROSS_SHARD,
    TRANSACTION_VERBS,
    TRANSACTIONS,
)
from twisted_kv.state_machine.users import missing_right_text

_DONE: Final = Done()
_PUTS_AT_ONCE: Final = 100
"""Plain puts are so short that a yield for each would slow them down."""


class ClientRequests:
    """Handlers for the commands and queries of clients.

    Args:
        gid: number of this group.
        shard_table: the shards that this group stores. The handlers change their keys and sessions.
        group_state: the configuration and the users, which are only read.
        on_event: called once for each command or query that was wholly or partly denied for lack of a permission, but
            not for retried writes.

    Attributes:
        writes, reads: operations applied and answered since this object was created; not part of the state.
        transactions, lease_changes: how many of the writes were transactions and lease changes.
        cross_shard, batches: execute the transactions with keys of several shards.
    """

    def __init__(
        self,
        gid: int,
        shard_table: ShardTable,
        group_state: GroupState,
        on_event: Callable[[AccessDenied], None] = lambda _: None,
    ) -> None:
        self._gid = gid
        self.shard_table = shard_table
        self.group_state = group_state
        self._on_event = on_event
        self.writes = self.reads = self.transactions = self.lease_changes = 0
        self.cross_shard = CrossShardTransactions(shard_table, group_state, self._wrong_group)
        self.batches = Batches(shard_table, group_state, self._wrong_group)

    @property
    def operations(self) -> MachineStatus:
        """The operation counters."""
        return MachineStatus(
            writes=self.writes + self.batches.decided,
            reads=self.reads,
            transactions=self.transactions + self.batches.decided,
            lease_changes=self.lease_changes,
            two_phase_commits=self.cross_shard.begun + self.batches.decided,
            aborts=self.cross_shard.aborted + self.batches.aborted,
        )

    def write(self, command: Write) -> Work[tuple[Outcome, ...]]:
        """Execute the operations in order, and return their outcomes.

        An operation for a shard that this group does not serve is neither executed nor recorded in its session.
        """
        configuration = self.group_state.applied.configuration
        shards, value_bytes_max = len(configuration.shards), configuration.value_bytes_max
        serving, caller, limits = self.shard_table.serving, command.caller, self.group_state.limits
        level, writable = self.group_state.levels.level, self.group_state.users.prefixes_to_write(caller)
        self.writes += len(command.operations)
        outcomes: list[Outcome] = []
        denied = puts = 0
        shards_of_keys = shards_of([operation.key for operation in command.operations], shards)
        for operation, shard in zip(command.operations, shards_of_keys, strict=True):
            copy = serving.get(shard)
            if copy is None:
                # Not recorded in the session: the group that serves the shard must execute the retry.
                outcomes.append(self._wrong_group(shard))
                continue
            is_plain = operation.verb == PUT and (not caller or operation.key.startswith(writable))
            if (
                is_plain
                and (limits is None or limits.is_free(operation.key))
                and copy.contents.put_new(operation, caller)
            ):
                outcomes.append(_DONE)
                puts += 1
                if puts == _PUTS_AT_ONCE:
                    yield puts * KEY_WORK
                    puts = 0
                continue
            yield STEP_WORK
            if operation.verb in TRANSACTION_VERBS:
                self.transactions += 1
            elif operation.verb == CHANGE_LEASE:
                self.lease_changes += 1
            refused: ErrorOutcome | None = None
            if caller:
                refused = yield from check_permissions(self.group_state.users, operation, caller)
            if operation.verb == TRANSACT_CROSS_SHARD:
                outcome = yield from self.cross_shard.execute(operation, shard, refused, caller, type(command) is Begin)
            else:
                outcome = yield from copy.contents.execute(operation, value_bytes_max, refused, caller, limits, level)
            denied += outcome is refused
            outcomes.append(outcome)
        if denied:
            self._on_event(AccessDenied(caller, "write", denied))
        yield puts * KEY_WORK
        return tuple(outcomes)

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None:
        """Return a write's outcomes if none of its shards is served here, or None if it must be logged.

        Without this check, clients that wait for a moving shard would fill the log with their retries.
        """
        shards, serving = len(self.group_state.applied.configuration.shards), self.shard_table.serving
        outcomes: list[WrongGroup] = []
        for operation in command.operations:
            shard = shard_of(operation.key, shards)
            if shard in serving:
                return None
            outcomes.append(self._wrong_group(shard))
        return tuple(outcomes)

    def open(self, command: Open) -> tuple[Outcome, ...]:
        """Open a session in each of the shards."""
        return tuple([self._open_session(shard, command) for shard in command.shards])

    def close(self, command: CloseSessions) -> Done:
        """Delete a closed client's sessions. Writes that arrive in them later are rejected, never executed."""
        closed = 0
        for shard, number in command.sessions:
            copy = self.shard_table.serving.get(shard)
            if copy is not None and copy.contents.sessions.belongs_to(number, command.caller):
                closed += copy.contents.sessions.close(number)
        return Done(closed)

    def evict(self, command: EvictSessions) -> Done:
        """Delete the sessions that the leader has found unused."""
        evicted = 0
        for shard, number, used in command.sessions:
            copy = self.shard_table.serving.get(shard)
            if copy is not None and copy.contents.sessions.close_unused(number, used):
                evicted += 1
        return Done(evicted)

    def read(self, query: Read) -> Work[tuple[Outcome, ...]]:
        """Return the value of each key, stopping early if the response would be too large."""
        shards, serving = len(self.group_state.applied.configuration.shards), self.shard_table.serving
        caller, readable = query.caller, self.group_state.users.prefixes_to_read(query.caller)
        self.reads += len(query.keys)
        outcomes: list[Outcome] = []
        denied = size = 0
        known = query.versions
        for key, shard in zip(query.keys, shards_of(query.keys, shards), strict=True):
            copy = serving.get(shard)
            if copy is None:
                outcomes.append(self._wrong_group(shard))
            elif caller and not key.startswith(readable):
                denied += 1
                outcomes.append(ErrorOutcome("NotAuthorized", missing_right_text(caller, "read this key")))
            else:
                contents = copy.contents
                keys = contents.keys
                if keys.locks.rows and key in keys.locks.written:
                    outcomes.append(LOCKED)
                    continue
                contents.reads += 1
                if keys.meter is not None and keys.meter.has_caches:
                    keys.note_read(key)
                if known:
                    version = keys.version_of(key)
                    if version < 0 or version == known[len(outcomes)]:
                        outcomes.append(UNCHANGED if version == known[len(outcomes)] else Done(version))
                        continue
                if query.entries:
                    entry = keys.entry(key)
                    value = None if entry is None else entry.value
                    outcomes.append(Done(entry))
                else:
                    value = keys.get(key)
                    outcomes.append(Done(value))
                if value is not None:
                    size += len(value)
                    if size > OUTCOMES_CHARACTERS_MAX:
                        break
        if denied:
            self._on_event(AccessDenied(caller, "read", denied))
        yield len(outcomes) * KEY_WORK + size
        return tuple(outcomes)

    def scan(self, query: Scan) -> Work[Scanned | WrongGroup]:
        """Return a shard's next keys in ascending order, omitting keys that the caller may not read."""
        copy = self.shard_table.serving.get(query.shard)
        if copy is None:
            return self._wrong_group(query.shard)
        readable = [(prefix, end_of_prefix(prefix)) for prefix in self.group_state.users.readable(query.caller)]
        yield from copy.contents.keys.order.sort()
        page = copy.contents.scan(query.after, min(query.bytes_max, self.shard_table.settings.page_bytes), readable)
        self.shard_table.count_page([query.shard], len(page.keys))
        yield len(page.keys) * 2 * KEY_WORK + sum(map(len, page.values))
        covered = Footprint((), [(query.after or "", None if page.last else page.keys[-1])])
        is_locked = copy.contents.keys.locks.blocks_read(covered._replace(names=page.keys[-1:]))
        return LOCKED if is_locked else page

    def read_range(self, query: ReadRange) -> Work[RangePage]:
        """Return keys from several shards in order, omitting keys that the caller may not read."""
        users, shards = self.group_state.users, len(self.group_state.applied.configuration.shards)
        if query.what == "sizes":
            page = read_sizes(query, self.shard_table, shards, users.readable(query.caller))
            yield page.count * KEY_WORK
        elif query.what == "occupied":
            # A user who may not read could use the answer to guess keys. One who may not write must get an error.
            prefix = common_prefix(query.start, query.end)
            if not (users.may_read(query.caller, prefix) and users.may_write(query.caller, prefix)):
                return RangePage((), (), 0, None, query.shards)
            page = read_occupied(query, self.shard_table, shards)
            yield page.count * KEY_WORK
        else:
            visible = None if users.has_all_permissions(query.caller) else users.readable(query.caller)
            page = read_range(query, self.shard_table, shards, visible)
        for each in (page, *(page.others or ())):
            if each.values and not query.length_max:
                self._note_reads(each.keys)
            yield len(each.keys) * KEY_WORK + (0 if each.rest is None else self.shard_table.settings.page_bytes)
        readable = users.readable_in_pages(query.caller)
        if readable is None:
            return page
        permissions = (fingerprint(readable),)

        def marked(each: RangePage, asked: ReadRange | OtherRange) -> RangePage:
            # The rest of a partly readable prefix is not forbidden, so that it can be read page by page.
            prefix = "" if each.count else common_prefix(asked.start, asked.end)
            is_forbidden = not (each.count or any(one.startswith(prefix) or prefix.startswith(one) for one in readable))
            return replace(each, permissions=permissions, is_forbidden=is_forbidden)

        others = page.others and tuple(map(marked, page.others, query.others, strict=False))
        return replace(marked(page, query), others=others)

    def read_steps(self, query: ReadSteps) -> Work[Outcome]:
        """Execute a transaction that only reads."""
        configuration, users = self.group_state.applied.configuration, self.group_state.users
        shard = shard_of(query.key, len(configuration.shards))
        copy = self.shard_table.serving.get(shard)
        if copy is None:
            return self._wrong_group(shard)
        transaction, caller = TRANSACTIONS.decode(query.transaction), query.caller
        keys = [*keys_told(transaction)]
        if not all(users.may_read(caller, key) for key in keys):
            self._on_event(AccessDenied(caller, "read", 1))
            return ErrorOutcome("NotAuthorized", missing_right_text(caller, "read this key"))
        if query.is_cross_shard:
            if query.versions:  # the steps are not executed if nothing has changed
                self._note_reads(keys)
            self.shard_table.count_reads(shards_of(keys, len(configuration.shards)))
            return (yield from self.cross_shard.read(transaction, caller, query.versions))
        copy.contents.reads += len(keys)
        locks = copy.contents.keys.locks
        if locks.rows and locks.blocks_read(footprint_of(transaction.parts())):
            return LOCKED
        effect = yield from execute_transaction(transaction, copy.contents.keys, configuration.value_bytes_max, caller)
        return effect.outcome

    def _note_reads(self, keys: Sequence[str]) -> None:
        """Record that a client has read these keys, which makes a cache keep them longer."""
        if not self.group_state.quotas.caches:
            return
        for key, shard in zip(keys, shards_of(keys, len(self.group_state.applied.configuration.shards)), strict=True):
            if (copy := self.shard_table.serving.get(shard)) is not None:
                copy.unchecked.keys.note_read(key)

    def read_at(self, query: ReadAt) -> Work[PageAt | WrongGroup | ErrorOutcome]:
        """Return keys of one shard in order, as they were at a revision."""
        shard = shard_of(query.start, len(self.group_state.applied.configuration.shards))
        copy, caller = self.shard_table.serving.get(shard), query.caller
        if copy is None:
            return self._wrong_group(shard)
        if caller and not self.group_state.users.may_read(caller, common_prefix(query.start, query.end)):
            self._on_event(AccessDenied(caller, "read", 1))
            return ErrorOutcome("NotAuthorized", missing_right_text(caller, "read this key"))
        if not query.revision and copy.contents.keys.locks.blocks_read(Footprint((), [(query.start, query.end)])):
            return LOCKED
        page = yield from read_at(query, copy.contents.keys)
        self.shard_table.count_page([shard], len(page.entries))
        if self.group_state.quotas.caches and not query.lacks_values:
            self._note_reads([entry.key for entry in page.entries])
        return page

    def watch(self, query: ReadChanges) -> Work[ChangesPage]:
        """Return the changes after some positions, up to about one page, but at least one if there are any."""
        users = self.group_state.users
        is_visible = None if users.has_all_permissions(query.caller) else partial(users.may_read, query.caller)
        changes: list[ShardChange] = []
        positions: list[ShardPosition] = []
        lost: list[int] = []
        missing: list[int] = []
        revisions: list[int] = []
        left = self.shard_table.settings.page_bytes
        shards, count = [each.shard for each in query.positions], len(self.group_state.applied.configuration.shards)
        own = ranges_by_shard(query.ranges or ((query.start, query.end),), shards, count or 1)
        for position in query.positions:
            copy = self.shard_table.serving.get(position.shard)
            if copy is None:
                missing.append(position.shard)
                continue
            keys = copy.unchecked.keys
            if position.revision == FROM_NOW_ON:
                position = ShardPosition(position.shard, keys.revision + 1)
            elif (yield from _is_lost(query, own[position.shard], keys.history, position.revision, is_visible)):
                lost.append(position.shard)
                continue
            if left > 0:
                position, left = yield from _read_changes(query, keys, position, left, is_visible, changes)
            positions.append(position)
            revisions.append(keys.revision)
        readable = users.readable_in_pages(query.caller)
        return ChangesPage(tuple(changes), tuple(positions), tuple(lost), tuple(missing), tuple(revisions), readable)

    def sort_some(self, shards: Iterable[int]) -> bool:
        """Sort some keys of these shards, so that a later scan need not do it; return whether all are sorted."""
        served = self.shard_table.serving.keys() & (set(shards) - self.shard_table.held)
        count = len(self.group_state.applied.configuration.shards)
        return not served or self.shard_table.order_of(served, count).advance()

    def prepare_some(self, extents: Iterable[Extent]) -> bool:
        """Do one slice of the sorting and counting that the key ranges in ``extents`` need before a request is logged.

        Return whether all the ranges are ready. Shards that a long-running command has reserved (``ShardTable.held``)
        are skipped, because no other command that uses them is logged in the meantime.
        """
        shards, left = len(self.group_state.applied.configuration.shards), self.shard_table.settings.sort_work
        for extent in extents:
            while extent.ranges:
                needed = extent.ranges[-1]
                shard = shard_of(needed.key, shards)
                copy = None if shard in self.shard_table.held else self.shard_table.serving.get(shard)
                for amount in chain(() if copy is None else needed.prepare(copy.contents.keys), (STEP_WORK,)):
                    left -= amount
                    if left <= 0:
                        return False
                if copy is not None and needed.keys_max > 1:
                    extent.keys += min(copy.contents.keys.order.count(needed.start, needed.end), needed.keys_max)
                extent.ranges.pop()
        return True

    def _open_session(self, shard: int, command: Open) -> Outcome:
        copy = self.shard_table.serving.get(shard)
        if copy is None:
            return self._wrong_group(shard)
        return Done(copy.contents.sessions.open(command.nonce, command.caller))

    def _wrong_group(self, shard: int) -> WrongGroup:
        configuration = self.group_state.applied.configuration
        copy = self.shard_table.current(shard)
        if copy is not None and isinstance(copy.state, Pulling):
            gid = copy.state.source.gid
        else:
            gid = configuration.shards[shard] if 0 <= shard < len(configuration.shards) else 0
        if gid != self._gid:
            return WrongGroup(configuration.num, gid)
        # Other servers have the shard under the same gid, so the client must ask the controllers. If those servers have
        # the claim, it must also try the next address, because this group may have taken over only one of their
        # addresses.
        return WrongGroup(configuration.num if self.group_state.applied.mine else 0, 0)


def _is_watched(query: ReadChanges, key: str, is_visible: Callable[[str], bool] | None) -> bool:
    if key < query.start or (query.end is not None and key >= query.end):
        return False
    if query.ranges and range_of(query.ranges, key) is None:
        return False
    return is_visible is None or is_visible(key)


def _is_lost(
    query: ReadChanges, own: Sequence[KeyRange], history: History, since: int, is_visible: Callable[[str], bool] | None
) -> Work[bool]:
    """Return whether a watch from the revision ``since`` may miss changes that were not recorded, or were dropped.

    ``own`` lists the watched ranges that can contain keys of the history's shard.
    """
    dropped = history.dropped_keys(since) if history.covers((query.start, query.end), own, since) else None
    for key in dropped or ():
        if _is_watched(query, key, is_visible):
            return True
        yield KEY_WORK
    return dropped is None


def _read_changes(
    query: ReadChanges,
    keys: KeyTable,
    position: ShardPosition,
    bytes_left: int,
    is_visible: Callable[[str], bool] | None,
    changes: list[ShardChange],
) -> Work[tuple[ShardPosition, int]]:
    """Append a shard's changes after a position to ``changes``.

    Return the new position and the bytes left in the page.
    """
    shard = position.shard
    for revision, change in keys.history.after_in_range(position.revision, position.key, query.start, query.end):
        key = change.key
        yield KEY_WORK
        if not _is_watched(query, key, is_visible):
            continue
        if bytes_left <= 0:
            return position, bytes_left
        new = None if change.record is None else entry_of(key, change.record, None, change.lease)
        old = None if change.old is None else entry_of(key, change.old, None, change.old_lease)
        changes.append(ShardChange(shard, revision, key, new, old))
        size = len(key) + len(change.record or "") + len(change.old or "")
        bytes_left -= size
        yield STEP_WORK + size
        position = ShardPosition(shard, revision, key)
    present = ShardPosition(shard, keys.revision + 1)
    # A deposed leader can be behind.
    return (position if position.revision >= present.revision else present), bytes_left
