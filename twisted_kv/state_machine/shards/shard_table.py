"""All the shard copies that a group stores, with their migration states.

A *copy* is the data that the group stores for one shard, identified by the number of the configuration that assigned
the shard to the group. A shard has at most one *current* copy, which configurations refer to. It may also have copies
that are LEAVING, for example if it moved away and came back before the other group confirmed the first move. If a group
gets back a shard that it had parked, the copy gets a new number, but its rows stay stored under the old number.

This module also enforces the rule for *held* shards, which are reserved for one long-running command. The leader
applies that command interleaved with later commands, while the followers apply all commands in log order
(replica/log/proposals). The replicas stay identical only if the long command uses only the held shards, and no other
command uses them. ``LocalShard.contents`` asserts both conditions.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.journal_commands import Origin
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.keys.journal import Cause
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.rows import RECOVERY_BITS, Batch, Row, Rows, SpaceKey, Value
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.shards.content_hash import IDLE_TICKS_MAX, REQUESTS_MAX, ContentHash
from twisted_kv.state_machine.shards.migration import (
    COPY_ROWS,
    SERVED_STATES,
    Absent,
    CopyRow,
    Handing,
    Leaving,
    Parked,
    Pulling,
    Serving,
    State,
)
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.shards.shard_export import ShardExport
from twisted_kv.state_machine.slices import Work

COPY_SPACE: Final = "copy"
PAGE_KEYS_PER_READ: Final = 10
"""This many keys in a page of a scan count as much load as one read of a single key."""
KEYS_FREED_AT_ONCE: Final = 5000


class ShardTable:
    """All shard copies of a group.

    Attributes:
        serving: shard → the copy that is served; updated by ``set_state``.
        held: the shards reserved for a long-running command, from when it is proposed until it has been applied.
            Earlier commands may still use them until the long command starts. This is not replicated.
        forbidden: the shards whose contents the running code must not access. While a long command is paused, these are
            the held shards. While it runs, they are all the other shards.
        cause: the origin of the changes that are being made, for the journals.
        on_history_growth: the ``on_growth`` callback for each new history.
        lock_count: the number of locks taken and of cross-group commits without a lock here, since this object was
            created. Backups compare this count to detect cross-group activity. It is not replicated.
    """

    def __init__(self, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        self.settings = settings
        self.serving: dict[int, LocalShard] = {}
        self.held: frozenset[int] = frozenset()
        self.forbidden: frozenset[int] = frozenset()
        self.on_history_growth: Callable[[History, int], Work[None] | None] | None = None
        self.lock_count = 0
        self.cause = Cause()
        self._first_change = 0
        self._shared_reads = 0
        self._by_shard: dict[int, list[LocalShard]] = {}
        self._deleted: list[tuple[int, int]] = []
        self._garbage: list[LocalShard] = []
        self._order: KeyOrder | None = None

    def __iter__(self) -> Iterator[LocalShard]:
        """Yield the copies in ascending order of (shard, rows_num), which is the same on all replicas."""
        for _, copies in sorted(self._by_shard.items()):
            yield from sorted(copies, key=lambda copy: copy.rows_num)

    def as_holder[T](self, work: Work[T]) -> Work[T]:
        """Wrap ``work`` so that, from now until it ends, it uses only the held shards and nothing else uses them.

        If the work raises an exception, the shards stay reserved.
        """
        assert not self.forbidden, "there is one long job at a time"
        self.forbidden = self.held
        work = self._keeping_origin(work, self.cause.origin)
        return self._release_after(self.forbidding(frozenset(self._by_shard) - self.held, work))

    def _keeping_origin[T](self, work: Work[T], origin: Origin) -> Work[T]:
        """Run work with its own origin, whatever the commands that are applied during its pauses have set."""
        while True:
            previous, self.cause.origin = self.cause.origin, origin
            try:
                amount = next(work)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                origin, self.cause.origin = self.cause.origin, previous
            yield amount

    def _release_after[T](self, work: Work[T]) -> Work[T]:
        result = yield from work
        self.forbidden = frozenset()
        return result

    def forbidding[T](self, shards: frozenset[int], work: Work[T]) -> Work[T]:
        """Run work with ``forbidden`` set to these shards, and restore the previous value at each pause."""
        while True:
            previous, self.forbidden = self.forbidden, shards
            try:
                amount = next(work)
            except StopIteration as end:
                result: T = end.value
                return result
            finally:
                self.forbidden = previous
            yield amount

    def clear(self) -> None:
        """Discard all copies."""
        self._garbage += [copy for copies in self._by_shard.values() for copy in copies]
        self.serving, self._by_shard, self._deleted, self._order = {}, {}, [], None
        self._first_change = 0
        self.cause.origin = Origin()

    def number_changes(self, recoveries: int) -> None:
        """Number all later entries in the shards' change logs above those from before the group's last recovery.

        ``recoveries`` is how often the group has been recovered. A destination detects the jump, and copies the shard
        again (rows.Cursor).
        """
        self._first_change = recoveries << RECOVERY_BITS
        for copy in self:
            copy.number_changes_after(self._first_change)

    def skip_numbers(self, recoveries: int) -> None:
        """Skip the revisions and session numbers that lost servers may have used (Shard.skip_numbers)."""
        for contents in self._counting():
            contents.skip_numbers(recoveries)
            contents.close_journal()

    def begin_generation(self, floor: int) -> None:
        """Raise the shards' revisions and session numbers to ``floor``, above any that lost servers have issued."""
        for contents in self._counting():
            contents.sessions.raise_number(floor)
            contents.raise_revision(floor)

    def _counting(self) -> list[Shard]:
        """Return the shards whose revisions this group assigns: all except Leaving and Pulling copies."""
        return [copy.contents for copy in self if not isinstance(copy.state, Leaving | Pulling)]

    def free_memory(self) -> bool:
        """Free some of the memory of discarded shards, and return whether any remains to be freed.

        Freeing it all at once would block the reactor.
        """
        left = KEYS_FREED_AT_ONCE
        while self._garbage and left > 0:
            left -= len(self._garbage[-1].unchecked.keys)
            if self._garbage[-1].free(KEYS_FREED_AT_ONCE):
                break
            self._garbage.pop()
        return bool(self._garbage)

    def current(self, shard: int) -> LocalShard | None:
        """Return the copy of a shard that is not LEAVING, or None."""
        for copy in self._by_shard.get(shard, ()):
            if not isinstance(copy.state, Leaving):
                return copy
        return None

    def find(self, shard: int, num: int) -> LocalShard | None:
        """Return the copy of a shard that configuration ``num`` assigned to this group, or None."""
        for copy in self._by_shard.get(shard, ()):
            if copy.num == num:
                return copy
        return None

    def set_state(self, shard: int, copy: LocalShard | None, num: int, state: State) -> None:
        """Set a copy's configuration number and state, creating the copy if ``copy`` is None.

        If the new state is Absent, the copy is deleted with all its rows.
        """
        if copy is None:
            copy = self._add(shard, num)
        copy.set_state(num, state)
        if type(state) in SERVED_STATES:
            self._serve(copy)
        elif self.serving.get(shard) is copy:
            del self.serving[shard]
            self._reorder(copy, None)
        if isinstance(state, Absent):
            self._remove(copy)

    def count_reads(self, shards: Iterable[int]) -> None:
        """Add one read for each of these shards that is served. A shard may be listed several times."""
        for shard, count in Counter(shards).items():
            if shard in self.serving:
                self.serving[shard].unchecked.reads += count

    def count_page(self, served: Sequence[int], keys: int) -> None:
        """Add a page with this many keys to the reads of the served shards that it covers.

        Such pages are spread evenly over the shards, because moving one shard saves only its share of the work.
        """
        if served:
            self._shared_reads += len(served) > 1
            shard = served[hash((self._shared_reads,)) % len(served)]  # a plain rotation could match a periodic load
            self.serving[shard].unchecked.reads += 1 + keys // PAGE_KEYS_PER_READ

    def order_of(self, served: Collection[int], shards: int) -> KeyOrder:
        """Return a key order that covers these served shards. It may also contain the keys of other shards.

        Args:
            shards: number of shards of the cluster.
        """
        if len(served) == 1:
            (shard,) = served
            return self.serving[shard].contents.keys.order
        if self._order is None or self._order.is_outdated:
            # The order includes held shards. It tolerates changes at any pause, and callers skip those shards' keys.
            def exists(key: str) -> bool:
                copy = self.serving.get(shard_of(key, shards))
                return copy is not None and key in copy.unchecked.keys

            tables = [part for copy in self.serving.values() for part in copy.unchecked.keys.records.parts]
            self._order = KeyOrder(tables, exists, self.settings)
            for copy in self.serving.values():
                copy.unchecked.keys.group_order = self._order
        return self._order

    def load_keys(self, batch: Batch) -> None:
        """Restore a batch of stored keys or expiry times into the shard copy that they belong to."""
        self._get_or_add(batch.shard, batch.num).contents.keys.load(batch.space, batch.values)

    def load(self, row: Row, value: Value) -> None:
        """Restore a stored row of a copy."""
        copy = self._get_or_add(row.shard, row.num)
        if row.space != COPY_SPACE:
            copy.contents.load(row.space, row.name, value, complete=not isinstance(copy.state, Pulling))
            return
        facts = COPY_ROWS.decode(value)
        copy.restore_state(facts.num, facts.state)
        copy.restore_revision(facts.revision)
        if type(copy.state) in SERVED_STATES:
            self._serve(copy)

    def take_changes(self, spaces: dict[SpaceKey, Rows]) -> list[tuple[int, int]]:
        """Add all changed rows to ``spaces``. Return the (shard, rows_num) of each copy deleted since the last call."""
        for copies in self._by_shard.values():
            for copy in copies:
                copy.take_changes(spaces)
        gone, self._deleted = self._deleted, []
        return gone

    def _serve(self, copy: LocalShard) -> None:
        before = self.serving.get(copy.shard)
        self.serving[copy.shard] = copy
        if before is not copy:
            if before is not None:
                self._reorder(before, None)
            self._reorder(copy, self._order)

    def _reorder(self, copy: LocalShard, order: KeyOrder | None) -> None:
        """Update the group's sorted index of keys when a shard starts or stops being served.

        ``order`` is that index if the shard starts being served, and None if it stops.
        """
        copy.contents.keys.group_order = order
        if self._order is not None:
            self._order.record_all(copy.contents.keys)

    def _get_or_add(self, shard: int, rows_num: int) -> LocalShard:
        copy = next((copy for copy in self._by_shard.get(shard, ()) if copy.rows_num == rows_num), None)
        return self._add(shard, rows_num) if copy is None else copy

    def _add(self, shard: int, rows_num: int) -> LocalShard:
        copy = LocalShard(self, shard, rows_num)
        copy.contents.keys.history.on_growth = self.on_history_growth
        copy.contents.keys.journal.cause = self.cause
        copy.number_changes_after(self._first_change)
        self._by_shard.setdefault(shard, []).append(copy)
        return copy

    def _remove(self, copy: LocalShard) -> None:
        copies = self._by_shard[copy.shard]
        copies.remove(copy)
        if not copies:
            del self._by_shard[copy.shard]
        self._deleted.append((copy.shard, copy.rows_num))
        self._garbage.append(copy)


class LocalShard:
    """The data of a shard in this group.

    Attributes:
        shard, num: the shard, and the number of the configuration that assigned it to this group.
        rows_num: the configuration number under which the rows are stored, which is the first value that ``num`` had.
        state: its migration state.
        unchecked: the same object as ``contents``, without the assertion. A long command may have changed only part of
            it, so use it only for:

            - sizes, counts and deadlines, for status, estimates and timers;
            - locks, open transactions and sessions, when the leader decides what to log. Each of these rows changes in
              one step, and the logged command checks it again;
            - the history and the revision, which change only after all keys of a revision are stored;
            - data that are not replicated, such as hashes and key orders.
    """

    def __init__(self, table: ShardTable, shard: int, rows_num: int) -> None:
        self._table = table
        self.shard = shard
        self.num = rows_num
        self.rows_num = rows_num
        self.state: State = Absent()
        self.unchecked = Shard(table.settings)
        self._is_changed = False
        self._saved_revision = 0
        self._export: ShardExport | None = None

    @property
    def contents(self) -> Shard:
        """The keys and sessions. While a long command that has reserved the shard is running, only it may use them."""
        assert self.shard not in self._table.forbidden, f"shard {self.shard} is accessed by a job that must not use it"
        return self.unchecked

    @property
    def export(self) -> ShardExport:
        """The reader that sends the copy to its destination; created at the first request."""
        if self._export is None:
            assert isinstance(self.state, Handing | Leaving)
            self._export = ShardExport(self.shard, self.num, self.contents)
        return self._export

    def free(self, keys_max: int) -> bool:
        """Free some memory of a discarded copy; return whether any is left."""
        if self._export is not None and self._export.free():
            return True
        self._export = None
        self.unchecked.forget_changes()
        return self.unchecked.keys.free(keys_max)

    @property
    def row_value(self) -> str:
        """The copy's configuration number, state and revision as JSON, which is stored in the space "copy"."""
        return msgspec.json.encode(CopyRow(self.num, self.state, self.unchecked.keys.revision)).decode()

    def set_state(self, num: int, state: State) -> None:
        """Set the configuration number and the state, and mark them to be written by the next checkpoint."""
        self.restore_state(num, state)
        self._is_changed = True

    def restore_state(self, num: int, state: State) -> None:
        """Set the configuration number and the state, which are already stored and need not be written again."""
        if isinstance(state, Handing | Leaving):
            self.contents.track_changes()
        elif isinstance(self.state, Handing | Leaving) and isinstance(state, Serving | Parked):
            self.contents.stop_tracking()
            self._export = None
        self.num, self.state = num, state

    def restore_revision(self, revision: int) -> None:
        """Set the stored revision."""
        self.contents.keys.revision = self._saved_revision = revision

    def number_changes_after(self, first: int) -> None:
        """Number later changes above ``first``, so that after a recovery a destination copies all rows again."""
        self.contents.number_changes_after(first)
        self._export = None

    def take_changes(self, spaces: dict[SpaceKey, Rows]) -> None:
        """Add the rows that changed since the last call."""
        shard, num = self.shard, self.rows_num
        for space, rows in self.contents.take_changes().items():
            spaces[shard, num, space] = rows
        revision = self.contents.keys.revision
        if self._is_changed or revision != self._saved_revision:
            spaces[shard, num, COPY_SPACE] = {"": self.row_value}
            self._is_changed, self._saved_revision = False, revision


class ContentHashes:
    """The hashes of all shard copies of a group.

    Attributes:
        requests: maps each requested log index to the hashes as of that entry. The value is None until the next command
            is applied.
    """

    def __init__(self, shard_table: ShardTable) -> None:
        self.shard_table = shard_table
        self._idle_ticks = 0
        self._is_active = False
        self._unhashed: list[tuple[int, int]] = []
        self.requests: dict[int, tuple[ContentHash, ...] | None] = {}

    def advance(self, work_max: int) -> bool:
        """Hash more keys, up to ``work_max``. Return whether all keys are hashed."""
        self._idle_ticks, self._is_active = 0, True
        left = work_max
        while True:
            # With small slices, looking at all copies each time would take longer than the hashing.
            self._unhashed = self._unhashed or [
                (copy.shard, copy.num) for copy in self.shard_table if copy.contents.get_hash_job().content is None
            ]
            if not self._unhashed:
                return True
            copy = self.shard_table.find(*self._unhashed[-1])
            if copy is None or copy.contents.content is not None:
                self._unhashed.pop()
            elif left <= 0:
                return False
            else:
                left -= copy.contents.get_hash_job().advance(left)

    def current(self) -> tuple[ContentHash, ...] | None:
        """Return the current hashes in ascending order of shard, or None if not all keys are hashed.

        The result is also None while a long command has reserved shards, because the state then corresponds to no log
        index.
        """
        if self.shard_table.held:
            return None
        found: list[ContentHash] = []
        for copy in self.shard_table:
            content = copy.unchecked.content
            if content is None:
                return None
            owned = isinstance(copy.state, Serving | Handing | Parked)
            found.append(ContentHash(copy.shard, copy.num, len(copy.unchecked.keys), content, owned))
        return tuple(found)

    def request_at(self, index: int) -> None:
        """Request the hashes as of this entry. No later entry may have been applied yet."""
        self.requests.setdefault(index, None)
        while len(self.requests) > REQUESTS_MAX:
            del self.requests[min(self.requests)]

    def before_apply(self, index: int) -> None:
        """Save the current hashes for any requested index below ``index``. Call this before applying that entry."""
        for requested in [
            requested for requested, known in self.requests.items() if requested < index and known is None
        ]:
            now = self.current()
            if now is None:  # keys that are hashed later may have later values
                del self.requests[requested]
            else:
                self.requests[requested] = now

    def hashes_at(self, index: int) -> tuple[ContentHash, ...] | None:
        """Return the hashes as of a requested entry that has been applied, or None if they are incomplete."""
        known = self.requests[index]
        return self.current() if known is None else known

    def on_tick(self) -> None:
        """Count a tick, and forget all hashes if they have not been requested for a long time."""
        if self._is_active:
            self._idle_ticks += 1
            if self._idle_ticks > IDLE_TICKS_MAX:
                self.forget()

    def forget(self) -> None:
        """Forget all hashes and requests, so that writes no longer update them."""
        self.clear_requests()
        for copy in self.shard_table:
            copy.unchecked.forget_hash()

    def clear_requests(self) -> None:
        """Forget all requests, because the state was replaced."""
        self._is_active = False
        self.requests.clear()
