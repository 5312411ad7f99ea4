"""The keys of one shard copy with their values and revisions, and the rows that the next checkpoint must write.

Every change gets the next number of the shard, its *revision*, which is stored with the value in a *record*
(records.py).
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from itertools import chain, islice
from typing import Any, Final, Protocol

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.keys.creation_order import CreationOrders
from twisted_kv.state_machine.keys.database_counts import COUNTED_MARK, DatabaseCounts, count_alike
from twisted_kv.state_machine.keys.deletions import RecentDeletions
from twisted_kv.state_machine.keys.expiry import EXPIRY_SPACE, ExpiryTable
from twisted_kv.state_machine.keys.footprints import Footprint
from twisted_kv.state_machine.keys.history import HISTORY_SPACE, ChangedKey, History, row_name
from twisted_kv.state_machine.keys.journal import JOURNAL_SPACE, Journal
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.keys.leases import LEASE_SPACE, End
from twisted_kv.state_machine.keys.lock_table import (
    COORDINATOR_SPACE,
    LOCK_SPACE,
    CoordinatorTable,
    LockTable,
)
from twisted_kv.state_machine.keys.quota_meters import KEY_BYTES, ShardMeter
from twisted_kv.state_machine.keys.recorded_ranges import ALL_KEYS, RecordedRanges
from twisted_kv.state_machine.keys.records import (
    FIRST_REVISION,
    entry_of,
    first_records,
    line_length,
    next_record,
    revision_in,
    value_in,
    value_size,
)
from twisted_kv.state_machine.large_dict import with_room
from twisted_kv.state_machine.object_sizes import memory_size, shrink, shrink_now
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.packed_records import pack, unpack
from twisted_kv.state_machine.parted_dict import PartedDict, UnchangedRows
from twisted_kv.state_machine.rows import KEY_SPACE as KEY_SPACE
from twisted_kv.state_machine.rows import Rows, Value
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, in_order

REVISION_SPACE: Final = "revision"
"""The space of the row that carries a moving shard's revision. On disk, the revision is in migration.CopyRow."""
REVISION_ROW: Final = "current"


NO_END: Final = End()


class StoredTable(Protocol):
    """A table in a shard, such as its leases or its history, that is stored as named rows in a separate space."""

    def __len__(self) -> int:
        """Return the number of rows, without the rows that describe the table itself."""

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""

    def names(self) -> list[str]:
        """Return the names of all rows, in any order."""

    def row_value(self, name: str) -> Value | None:
        """Return the current value of a row, or None if there is no such row."""

    def take_changes(self) -> Rows:
        """Return the rows that changed since the last call; None: deleted."""

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""


class KeyTable:
    """Keys, values and revisions.

    Attributes:
        records: key → record.
        revision: number of the last change.
        expiries: the expiry times of keys.
        leases: the expiry times of leases, by their number as text.
        history: the recent changes, while the shard is being watched.
        locks: the locks of cross-group transactions.
        coordinated: the state of the cross-group transactions that this shard coordinates.
        journal: the changes that backups do not have yet.
        tables: space → the six tables above.
        group_order: the order of all keys that the group serves, if it exists and includes this table.
        bytes: size of all keys and values; text is measured in UTF-8.
        wide_bytes: the memory that non-ASCII keys need in addition to their size in UTF-8.
        databases: the number of keys in each Redis database.
        may_have_queues, may_have_topics: False if the table has never had such a key. They are not stored.
        meter: the memory that each quota uses, or None if there are no quotas.
    """

    __slots__ = (
        "_changed_records",
        "_deletions",
        "_order",
        "_split_keys",
        "bytes",
        "coordinated",
        "creation_orders",
        "databases",
        "expiries",
        "group_order",
        "history",
        "journal",
        "leases",
        "locks",
        "may_have_queues",
        "may_have_topics",
        "meter",
        "records",
        "revision",
        "settings",
        "tables",
        "wide_bytes",
    )

    def __init__(self, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        self.settings = settings
        self.records = PartedDict()
        self.revision = FIRST_REVISION
        self.bytes = self.wide_bytes = 0
        self.databases = DatabaseCounts()
        self.may_have_queues = self.may_have_topics = False
        self.meter: ShardMeter | None = None
        self.expiries = ExpiryTable(settings)
        self.leases = ExpiryTable(settings)
        self.history = History(settings)
        self.locks = LockTable()
        self.coordinated = CoordinatorTable()
        self.journal = Journal()
        self.tables: Mapping[str, StoredTable] = {
            EXPIRY_SPACE: self.expiries,
            LEASE_SPACE: self.leases,
            HISTORY_SPACE: self.history,
            LOCK_SPACE: self.locks,
            COORDINATOR_SPACE: self.coordinated,
            JOURNAL_SPACE: self.journal,
        }
        self._changed_records: MutableMapping[str, Value | None] = {}
        self._deletions: RecentDeletions | None = None
        self._order: KeyOrder | None = None
        self._split_keys = 0
        self.group_order: KeyOrder | None = None
        self.creation_orders = CreationOrders()

    def __len__(self) -> int:
        return len(self.records)

    def __iter__(self) -> Iterator[str]:
        return iter(self.records)

    def __contains__(self, key: object) -> bool:
        return key in self.records

    @property
    def unchanged(self) -> UnchangedRows:
        """The records that ``take_changes`` would not return."""
        return UnchangedRows(self.records, self._changed_records)

    def get(self, key: str) -> Value | None:
        """Return the value of a key, None if there is no such key."""
        record = self.records.get(key)
        return None if record is None else value_in(record)

    def record(self, key: str) -> Value | None:
        """Return the record of a key, None if there is no such key."""
        return self.records.get(key)

    def entry(self, key: str) -> Entry | None:
        """Return a key's Entry, with its value and metadata, or None if there is no such key."""
        record = self.record(key)
        return None if record is None else entry_of(key, record, *self.end_of(key))

    def version_of(self, key: str) -> int:
        """Return a number that changes whenever the key does: its revision, or a negative number if it is absent.

        After a change, the absolute value is higher than any version that a server of this shard returned before. The
        version of an absent key can also change for other reasons.
        """
        record = self.records.get(key)
        if record is not None:
            return revision_in(record)
        if self._deletions is None:
            self._deletions = RecentDeletions(self.revision)
        return -self._deletions.latest(key)

    def end_of(self, key: str) -> tuple[int | None, int]:
        """Return the milliseconds until a key expires (None: never) and its lease (0: none)."""
        lease = self.expiries.lease_of(key)
        return (self.leases.remaining_ms(str(lease)) if lease else self.expiries.remaining_ms(key)), lease

    def change(self, key: str, value: Value | None, keeps_ttl: bool = False, ttl_ms: int = 0) -> None:
        """Store a value, or delete a key (None), with its own revision.

        With ``keeps_ttl``, the key keeps its time to live or lease. Otherwise it expires after ``ttl_ms``, or never if
        that is 0.
        """
        records = self.records.part(key)
        old = records.get(key)
        record = None if value is None else next_record(old, value, self.revision + 1)
        self.revision += 1
        if record is None and self._deletions is not None:
            self._deletions.add(key, self.revision)
        if self.history.is_kept and self.history.records(key):
            has_changed = record is not None or old is not None
            end = None if keeps_ttl else NO_END
            self.history.add(self.revision, (self._changed_key(key, record, old, end),) if has_changed else ())
        if self.journal.is_kept:
            self._add_to_journal(
                self.revision, key, record, old, None if keeps_ttl else End(ttl_ms) if ttl_ms else NO_END
            )
        self._replace(records, key, old, record)
        if (ttl_ms or self.expiries.entries) and not keeps_ttl:
            self.expiries.set(key, ttl_ms)

    def add_new(self, values: dict[str, Any]) -> bool:
        """Store new keys that never expire, with the same result as a ``change`` for each, but faster.

        Return False, and change nothing, if a key exists, a value is None, or something records single changes.
        """
        if self.history.is_kept or self.journal.is_kept or self.creation_orders.starts or self.meter is not None:
            return False
        if self.records.has_any(values) or None in values.values():
            return False
        records, line_bytes = first_records(values, self.revision + 1)
        self.revision += len(records)
        self.records.update(records)
        self._changed_records.update(records)
        for order in (self._order, self.group_order):
            if order is not None:
                order.record_all(records)
        self._split_if_large()
        self._count_rows(records, 1, line_bytes)
        return True

    def store(self, key: str, record: Value | None) -> None:
        """Store a record, or delete a key (None). The caller must already have set ``revision``."""
        records = self.records.part(key)
        self._replace(records, key, records.get(key), record)

    def _replace(self, records: dict[str, Value], key: str, old: Value | None, record: Value | None) -> None:
        self._changed_records[key] = record
        before = self.bytes
        if record is not None:
            records[key] = record
            self.bytes += value_size(record)
        elif old is not None:
            del records[key]
            shrink(records)
        if old is not None:
            self.bytes -= value_size(old)
        if self.creation_orders.starts:
            self.creation_orders.change(key, old, record)
        if (old is None) is not (record is None):
            sign = 1 if old is None else -1
            if key.isascii():
                self.bytes += sign * len(key)
            else:
                self.bytes += sign * size_of(key)
                self.wide_bytes += sign * (memory_size(key) - size_of(key))
            if COUNTED_MARK in key:
                self.databases.add(key, sign)
            if "/{" in key:
                self._note_objects(key)
            if self._order is not None:
                self._order.record(key)
            if self.group_order is not None:
                self.group_order.record(key)
            self._split_if_large()
            before -= sign * KEY_BYTES
        if self.meter is not None:
            self.meter.on_write(key, self.bytes - before, record is not None)

    def note_read(self, key: str) -> None:
        """Record that a client reads a key, which makes a cache keep it longer."""
        if self.meter is not None and key in self.records.part(key):
            self.meter.on_read(key)

    def store_all(self, changed: Mapping[str, Value | None], ends: Mapping[str, End]) -> Work[None]:
        """Store the records of a transaction, which all have the next revision; None deletes a key.

        ``ends`` has the new time to live or lease of each key for which that changes.
        """
        self._changed_records = with_room(self._changed_records, len(changed), self.settings.large_keys)
        if len(changed) > self.settings.deleted_keys:
            self._deletions = None  # starting again is faster, and most counters would change anyway
        changes: list[ChangedKey] = []
        unstored: Iterable[tuple[str, Value | None]] = changed.items()
        is_observed = self.history.is_kept or self.journal.is_kept or bool(self.creation_orders.starts)
        if len(changed) > self.settings.deleted_keys and not is_observed:
            unstored = yield from self._delete_first(iter(unstored))
        for key, record in unstored:
            records = self.records.part(key)
            old = records.get(key)
            if record is None and self._deletions is not None:
                self._deletions.add(key, self.revision + 1)
            # A key that was created and deleted by one transaction has not changed.
            if self.history.is_kept and (record is not None or old is not None) and self.history.records(key):
                changes.append(self._changed_key(key, record, old, NO_END if record is None else ends.get(key)))
            if self.journal.is_kept:
                self._add_to_journal(self.revision + 1, key, record, old, ends.get(key))
            self._replace(records, key, old, record)
            yield STEP_WORK + len(old or "")
        if self.history.is_kept:
            yield from self.history.add_all(self.revision + 1, changes)
        self.revision += 1  # only now, since watches are read during a long command
        unset: Iterable[tuple[str, End]] = ends.items()
        if len(ends) > self.settings.deleted_keys:
            unset = yield from self._remove_first_ends(iter(unset))
        for key, end in unset:
            if end is not NO_END or key in self.expiries.entries:
                self.expiries.set(key, end.ttl_ms, end.lease)
                yield STEP_WORK
            else:
                yield KEY_WORK // 2

    def _delete_first(self, changes: Iterator[tuple[str, Value | None]]) -> Work[Iterable[tuple[str, Value | None]]]:
        """Apply the leading deletions in bulk, and return the remaining changes."""
        while (some := dict(islice(changes, self.settings.deleted_keys))) and not any(some.values()):
            self._changed_records.update(some)
            deleted = self.records.replace_all(some)
            self._count_rows(deleted, -1)
            for order in (self._order, self.group_order):
                if order is not None:
                    order.record_all(deleted)
            yield 2 * KEY_WORK * len(some) + sum(map(len, deleted.values()))
        for part in self.records.parts:
            shrink_now(part)
            yield len(part) * KEY_WORK // 16
        return chain(some.items(), changes)

    def _remove_first_ends(self, ends: Iterator[tuple[str, End]]) -> Work[Iterable[tuple[str, End]]]:
        """Remove expiries in bulk for the leading keys that lose theirs, and return the remaining items of ``ends``."""
        while (some := dict(islice(ends, self.settings.deleted_keys))) and all(end is NO_END for end in some.values()):
            self.expiries.remove_all(some)
            yield 2 * KEY_WORK * len(some)
        return chain(some.items(), ends)

    def start_history(self, ranges: Sequence[KeyRange] | None = None) -> None:
        """Start recording the changes to these ranges, or to all keys. Whatever is recorded already stays recorded.

        This takes a revision without changes, so that a client that reads the keys now can watch from the current
        revision.
        """
        history, selected = self.history, self.history.ranges
        is_new = not history.is_kept and self.revision == FIRST_REVISION and not len(self)
        first = self.revision if is_new else self.revision + 1
        if not history.is_kept:
            history.start(first - 1)
            selected = None if ranges is None else RecordedRanges(())
        history.add(first, ())
        if selected is not None:
            history.select(selected.extended([ALL_KEYS] if ranges is None else ranges, first - 1))
        self.revision = first

    def _changed_key(self, key: str, record: Value | None, old: Value | None, end: End | None) -> ChangedKey:
        """Return a change for the history.

        Call this before the key's lease changes; an ``end`` of None keeps the lease.
        """
        old_lease = self.expiries.lease_of(key)
        return ChangedKey(key, record, old_lease if end is None else end.lease, old, old_lease)

    def _add_to_journal(self, revision: int, key: str, new: Value | None, old: Value | None, end: End | None) -> None:
        """Record a change. Call this before the key's expiry changes; an ``end`` of None keeps it."""
        if (quotas := self.journal.cause.quotas).caches and quotas.may_evict(key):
            return
        old_ttl_ms = old_lease = 0
        if key in self.expiries.entries:
            old_lease, left_ms = self.expiries.lease_of(key), self.expiries.remaining_ms(key)
            old_ttl_ms = 0 if left_ms is None else max(left_ms, 1)
        ttl_ms, lease = (-old_ttl_ms, old_lease) if end is None else (end.ttl_ms, end.lease)
        new, old = None if lease else new, None if old_lease else old
        if new is not None or old is not None:
            self.journal.add(revision, key, new, old, ttl_ms, old_ttl_ms)

    def _split_if_large(self) -> None:
        """Split the table at a size between half of ``large_keys`` and all of it.

        The size varies because shards grow equally fast, and would otherwise all be split at the same moment.
        """
        parts, large_keys = self.records.parts, self.settings.large_keys
        if len(parts) == 1 and 2 * len(parts[0]) > large_keys:
            if not self._split_keys:
                self._split_keys = large_keys - zlib.crc32(next(iter(parts[0])).encode()) % (large_keys // 2 + 1)
            if len(parts[0]) > self._split_keys:
                self.records.split()

    def rows_of(self, key: str) -> Iterable[tuple[str, str]]:
        """Return (space, name) of the rows that a change of this key will change."""
        rows = ((KEY_SPACE, key), (REVISION_SPACE, REVISION_ROW))
        return (*rows, (HISTORY_SPACE, row_name(self.history.last + 1))) if self.history.records(key) else rows

    def row_value(self, space: str, name: str) -> Value | None:
        """Return the current value of a row, or None if it was deleted."""
        table = self.tables.get(space)
        if table is not None:
            return table.row_value(name)
        return str(self.revision) if space == REVISION_SPACE else self.records.get(name)

    def install(self, space: str, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""
        table = self.tables.get(space)
        if table is not None:
            table.install(rows)
            return
        if space != REVISION_SPACE:
            rows = self._as_in_memory(rows)
            self._changed_records = with_room(self._changed_records, len(rows), self.settings.large_keys)
            self._changed_records.update(rows)
        self.load(space, rows)

    def take_changes(self) -> dict[str, Rows]:
        """Return the rows that changed since the last call, as space → name → value; None: deleted.

        The maps are not copied, so the cost does not depend on the number of changed keys.
        """
        spaces: dict[str, Rows] = {}
        if self._changed_records:
            spaces[KEY_SPACE], self._changed_records = self._changed_records, {}
        for space, table in self.tables.items():
            if changed := table.take_changes():
                spaces[space] = changed
        return spaces

    def load(self, space: str, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        table = self.tables.get(space)
        if table is not None:
            table.load(rows)
            return
        if space == REVISION_SPACE:
            self.revision = int(rows.get(REVISION_ROW) or self.revision)
            return
        assert space == KEY_SPACE, f"keys have no space {space!r}"
        self._order = self._deletions = None
        self.creation_orders.clear()
        rows = self._as_in_memory(rows)
        if replaced := self.records.replace_all(rows):
            self._count_rows(replaced, -1)
        present: Any = (
            {key: value for key, value in rows.items() if value is not None} if None in rows.values() else rows
        )
        self._split_if_large()
        if self.group_order is not None:
            self.group_order.record_all(rows)
        self._count_rows(present, 1)

    def _as_in_memory(self, rows: Rows) -> Rows:
        """Convert loaded records to their in-memory form (state_machine/packed_records).

        To save memory, keys and records reuse the equal objects in the expiry table and the history.
        """
        if [record for record in rows.values() if type(record) is str and not record.isascii()]:
            rows = {key: pack(record) for key, record in rows.items()}
        if self.history.is_kept:
            rows = {key: self.history.shared(key, record) for key, record in rows.items()}
        if expiries := self.expiries.entries:
            rows = {expiries[key].name if key in expiries else key: record for key, record in rows.items()}
        return rows

    def _note_objects(self, names: str) -> None:
        self.may_have_queues |= "queue/{" in names
        self.may_have_topics |= "topic/{" in names

    def _count_rows(self, records: Mapping[str, Value], sign: int, line_bytes: int = 0) -> None:
        """Add these records to the table's size and key counters if ``sign`` is 1, or subtract them if it is -1.

        ``line_bytes`` is the total ``line_length`` of the records, if the caller knows it.
        """
        names, values = "".join(records), records.values()
        self.bytes += sign * (size_of(names) + sum(map(len, values)) - (line_bytes or sum(map(line_length, values))))
        if not names.isascii():
            self.wide_bytes += sign * (sum(map(memory_size, records)) - size_of(names))
        if self.meter is not None:
            self.meter.on_rows(records, sign)
        self._note_objects(names)
        if COUNTED_MARK in names and count_alike(records):  # faster
            self.databases.add(next(iter(records)), sign * len(records))
        elif COUNTED_MARK in names:
            for key in records:
                self.databases.add(key, sign)

    def digest(self) -> int:
        """Return a hash of keys, values and revisions, independent of their order."""
        total = self.revision + sum([table.digest() for table in self.tables.values()])
        for key, packed in self.records.items():
            named, record = zlib.crc32(key.encode()), unpack(packed)
            total += zlib.crc32(record.encode(), named) if isinstance(record, str) else ~zlib.crc32(record, named)
        return total

    def free(self, keys_max: int) -> bool:
        """Delete at most ``keys_max`` keys of a discarded table; return whether any are left."""
        self._order = self.group_order = None
        self.creation_orders.clear()
        self.records.free(keys_max)
        return self.expiries.free(keys_max) or self.history.free(keys_max) or len(self) > 0

    def keys_between(self, start: str, end: str) -> Iterable[str]:
        """Return the keys in the range [start, end), in ascending order. Run ``order.sort`` first."""
        return self.order.range(start, end)

    def find_expiring[T](self, footprint: Footprint, find: Callable[[str], T | None]) -> Work[list[T]]:
        """Apply ``find`` to the keys that a footprint covers, and return the results that are true.

        ``find`` must return a false value for a key that never expires, because such keys may be skipped.
        """
        if footprint.ranges:
            yield from self.order.sort()
        named = [name for name in footprint.names if isinstance(name, str)]
        in_ranges: list[Iterable[str]] = []
        for start, end in footprint.ranges:
            some = yield from self._maybe_expiring(start, end)
            in_ranges.append(some)
        found: list[T] = []
        for key in chain(named, *in_ranges):
            if result := find(key):
                found.append(result)
            yield KEY_WORK
        return found

    def _maybe_expiring(self, start: str, end: str | None) -> Work[Iterator[str]]:
        """Return the keys of a range in ascending order. Keys that never expire are omitted if that is less work."""
        if self.order.count(start, end) <= 2 * len(self.expiries):
            return self.order.range(start, end)
        keys: list[str] = []
        for key in self.expiries.entries:
            if start <= key and (end is None or key < end):
                keys.append(key)
            yield KEY_WORK
        return (yield from in_order(keys, self.settings.sorted_keys))

    @property
    def order(self) -> KeyOrder:
        """The keys in ascending order; made at the first use, then updated by every change."""
        if self._order is None or self._order.is_outdated:
            self._order = KeyOrder(self.records.parts, self.__contains__, self.settings)
        return self._order
