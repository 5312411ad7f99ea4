"""A shard's recent changes, which are retained while it is being watched.

Recording starts with the first watch, and stops some time after the last watch ends (replica/handlers/watch_handlers).
The history is stored and moves with the shard, so a watch survives a change of leader, a restart or a move.

A history can be *selective*: it then records only the watched ranges (recorded_ranges), and skips
the revisions that change nothing in them. The recorded revisions get consecutive *numbers*, which name their rows, so
that a missing row is still noticed. Until a revision is skipped, each number equals its revision.

From newest to oldest, a history has three parts:

- The *common* part is kept regardless of age. It is the same on all members of a group, and is the only part that they
  compare. However, the histories of all shards share one size limit, and if a common part exceeds its shard's share,
  each member shortens it independently.
- Each member keeps older changes within its own limits on time and size (replica/handlers/history_limits).
- Beyond the size limit, only the names of the changed keys are kept, in memory. This lets watches of other keys
  continue.

The history also lets a client read a long range in many pages at one revision. Each page consists of the current keys,
with later changes undone. The differences are collected for the first page, and later pages add only new changes, so
the cost of a page is proportional to its size.

The log cannot serve as the history. It contains requests and not their effects, it is trimmed after checkpoints, and it
stays behind when a shard moves.
"""

import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from sys import maxsize
from typing import Any, Final, cast

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.keys.recorded_ranges import ALL_KEYS, RecordedRange, RecordedRanges
from twisted_kv.state_machine.large_dict import Parts, large_sorted_list, with_room
from twisted_kv.state_machine.object_sizes import memory_size, shrink, shrink_now
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.packed_records import pack, unpack
from twisted_kv.state_machine.rows import EncodedRows, Rows, Value
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, finish, in_order

HISTORY_SPACE: Final = "history"
BEGINNING_ROW: Final = ""
"""The row with the revision at which the history began, or with the _Header of a selective history."""
PAST_RANGES_MAX: Final = 8
QUIET_RANGES_MAX: Final = 8
QUIET_REVISIONS_MIN: Final = 4
IDLE_CHECKS_MAX: Final = 10
_ROW_OVERHEAD_BYTES: Final = 200
"""The overhead per change in a row. All versions must agree on which rows are too large."""
_CHANGE_BYTES: Final = 350
_KEY_BYTES: Final = 100
"""The memory of the objects of one change, and of one key whose change was dropped."""


class ChangedKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of one key.

    Attributes:
        record: the new record (state_machine/keys/records); None: the key was deleted.
        lease: the key's lease after the change; 0: none.
        old, old_lease: the record and the lease before.
    """

    key: str
    record: Any
    lease: int
    old: Any
    old_lease: int


class _NumberedRow(msgspec.Struct, frozen=True, gc=False):
    """The row of a revision that differs from its number. ``previous`` is the revision of the number before."""

    previous: int = msgspec.field(name="p")  # the names are stored in every row
    revision: int = msgspec.field(name="r")
    changes: tuple[ChangedKey, ...] = msgspec.field(name="c")


class _Header(msgspec.Struct, frozen=True):
    """The BEGINNING_ROW of a selective history, stored as JSON.

    Attributes:
        beginning, last: the number and the revision at which the history began, and which it has at least reached.
    """

    beginning: tuple[int, int]
    last: tuple[int, int]
    ranges: tuple[RecordedRange, ...]


_ROWS: Final[Codec[Any]] = Codec(tuple[ChangedKey, ...] | _NumberedRow)
_KEY: Final = attrgetter("key")


class _Measured:
    """The changes in a large revision, or only their keys, stored in small tuples that can be freed gradually.

    Attributes:
        size: the total of ``_size`` or ``_size_of_keys`` over all parts.
    """

    def __init__(self) -> None:
        self.parts = Parts()
        self.size = 0

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self.parts)


class _LargeRevision(_Measured):
    """The changes of a large revision.

    Attributes:
        keys: the changed keys, which are kept when the values are dropped.
        row_bytes: the size of its row. Counting stops once it exceeds the limit.
    """

    def __init__(self) -> None:
        super().__init__()
        self.keys = _Measured()
        self.row_bytes = 0

    def add(self, part: tuple[ChangedKey, ...], row_bytes_max: int) -> None:
        self.parts.append(part)
        self.size += _size(part)
        self.keys.parts.append(tuple(map(_KEY, part)))
        self.keys.size += _size_of_keys(self.keys.parts[-1])
        if self.row_bytes <= row_bytes_max:
            self.row_bytes += _row_bytes(part)


class _RowNames(Sequence[str]):
    """The names of consecutive rows, which are created when they are read."""

    def __init__(self, numbers: range) -> None:
        self._numbers = numbers

    def __len__(self) -> int:
        return len(self._numbers)

    def __iter__(self) -> Iterator[str]:
        return map(row_name, self._numbers)

    def __getitem__(self, index: Any) -> Any:
        return _RowNames(self._numbers[index]) if isinstance(index, slice) else row_name(self._numbers[index])


_Revision = tuple[ChangedKey, ...] | _LargeRevision
_Row = str | _Revision | _NumberedRow


class History:
    """A shard's recorded changes, indexed by the number of their revision.

    Attributes:
        is_kept: whether changes are recorded.
        ranges: the ranges that a selective history records, or None if every revision is recorded.
        on_growth: called with the history and the size of each new revision. It may return work that drops older
            revisions.
        grown_at: set by ``on_growth`` to record when this history last grew.
        was_limited: whether this member has shortened the common part, which may then differ from other members'
            histories.
    """

    def __init__(self, settings: MachineSettings = MACHINE_SETTINGS) -> None:
        self._settings = settings
        self.on_growth: Callable[[History, int], Work[None] | None] | None = None
        self.grown_at = 0
        self.was_limited = False
        self._changed: MutableMapping[str, _Row | None] = {}
        self._is_loaded = False
        self._listener: Callable[[str], None] | None = None
        self._clear()

    def _clear(self) -> None:
        self.is_kept = False
        self._changes: dict[int, _Revision] = {}
        self._keys: dict[int, tuple[str, ...] | _Measured] = {}
        self.ranges: RecordedRanges | None = None
        # The revision of each number, from the one before the oldest. Revisions equal to their number may be missing.
        self._revisions: dict[int, int] = {}
        self._restricted_at = -1
        # While rows are loaded: the number that the history must reach.
        self._loaded_last = 0
        # The numbers after which the changes, their rows and the common part begin.
        self._beginning = self._stored_after = self._common_after = 0
        self._bytes = self._common_bytes = self._keys_bytes = 0
        self._past_ranges: list[PastRange] = []
        # (Start, end) of a watched range → revisions that have changed none of its keys.
        self._quiet: dict[tuple[str, str | None], range] = {}
        # While rows are loaded: key → its newest record.
        self._loaded_records: dict[str, Value | None] = {}

    def __len__(self) -> int:
        return len(self._changes)

    @property
    def bytes(self) -> int:
        """The size of everything that is kept."""
        return self._bytes + self._keys_bytes

    @property
    def extra_bytes(self) -> int:
        """The size of the older changes that this member keeps in addition to the part that all members keep."""
        self._finish_loading()
        return self.bytes - self._common_bytes

    @property
    def beginning(self) -> int:
        """The number after which all recorded changes are available."""
        self._finish_loading()
        return self._beginning

    @property
    def last(self) -> int:
        """The number of the last revision that was recorded."""
        return self.beginning + len(self._changes)

    def records(self, key: str) -> bool:
        """Return whether the changes to a key are recorded."""
        return self.is_kept and (self.ranges is None or key in self.ranges)

    def covers(self, bounds: KeyRange, parts: Sequence[KeyRange] | None = None, revision: int | None = None) -> bool:
        """Return whether a range, or just these parts of it, has been recorded from a revision on, or is now.

        The oldest changes may have been dropped nevertheless (see ``dropped_keys``).
        """
        if self.ranges is None:
            return self.is_kept
        return self.ranges.covers([bounds], revision) or (parts is not None and self.ranges.covers(parts, revision))

    def oldest_revision(self, bounds: KeyRange) -> int | None:
        """Return the oldest revision at which a range can be read, or None if it is not recorded."""
        since = 0 if self.ranges is None else self.ranges.since(bounds)
        return None if since is None or not self.is_kept else max(since, self._revision_of(self.beginning))

    def select(self, ranges: RecordedRanges) -> None:
        """Record these ranges from now on. They must not claim any revision that has not been recorded."""
        self.ranges = ranges
        self._mark(BEGINNING_ROW)

    def restricted(self, ranges: Sequence[KeyRange]) -> RecordedRanges | None:
        """Return what remains if only these ranges are recorded, or None if that would change nothing."""
        recorded = self.ranges or RecordedRanges([RecordedRange(*ALL_KEYS, 0)])
        restricted = recorded.restricted(ranges)
        return None if restricted.entries == recorded.entries else restricted

    def restrict(self, ranges: Sequence[KeyRange], revision: int) -> None:
        """Stop recording outside these ranges. ``revision`` is the shard's current revision."""
        if self.is_kept and (restricted := self.restricted(ranges)) is not None:
            self.select(restricted)
            self._restricted_at = revision

    def _revision_of(self, number: int) -> int:
        return self._revisions.get(number, number)

    def _first_number(self, revision: int) -> int:
        """Return the number of the first recorded revision that is not below ``revision``."""
        if not self._revisions:
            return revision
        oldest = self.beginning - len(self._keys)
        return oldest + bisect_left(range(oldest, self.last + 1), revision, key=self._revision_of)

    def start(self, revision: int) -> None:
        """Record all changes after this revision."""
        self._finish_loading()
        self.is_kept = True
        self._beginning = self._stored_after = self._common_after = revision
        self._mark(BEGINNING_ROW)

    def stop(self) -> Work[None]:
        """Forget all changes, and record no more."""
        while self._changes:
            number, changes = self._changes.popitem()
            self._revisions.pop(number, None)
            self._note(row_name(number))
            yield STEP_WORK + (_size(changes) if type(changes) is tuple else 0)
        while self._keys:
            self._revisions.pop(self._keys.popitem()[0], None)
            yield KEY_WORK
        self._clear()
        self._mark(BEGINNING_ROW)

    def add(self, revision: int, changed: tuple[ChangedKey, ...]) -> None:
        """Record the next revision, which changes at most one key."""
        if (dropping := self._add(revision, changed)) is not None:
            finish(dropping)

    def add_all(self, revision: int, changed: list[ChangedKey]) -> Work[None]:
        """Record any number of changes, in any order, with the next revision."""
        changes: _Revision
        if len(changed) <= self._settings.part_changes:
            changes = tuple(sorted(changed, key=_KEY))
        else:
            changes = _LargeRevision()
            ascending = yield from in_order(changed, self._settings.sorted_keys, _KEY)
            while part := tuple(islice(ascending, self._settings.part_changes)):
                changes.add(part, self._settings.replicated.history_row_bytes)
                yield len(part) * 2 * KEY_WORK
        if (dropping := self._add(revision, changes)) is not None:
            yield from dropping

    def _add(self, revision: int, changed: _Revision) -> Work[None] | None:
        self._finish_loading()
        number = revision
        if self.ranges is not None:
            if changed == ():
                return None
            number = self.last + 1
            self._revisions[number] = revision
        size = _size(changed)
        self._changes[number] = changed
        self._bytes += size
        if _fits_into_row(changed, size, self._settings.replicated.history_row_bytes):
            self._note(row_name(number), self._row_of(number))
            self._common_bytes += size
            self._shorten_common_part(self._settings.replicated.history_bytes, number - 1)
        else:
            self._stored_after = self._common_after = number
            self._common_bytes = 0
            # Older members stop and restart their history here, which is two changes. All members must number a moving
            # shard's changes identically.
            self._mark(BEGINNING_ROW)
            self._mark(BEGINNING_ROW)
        return None if self.on_growth is None else self.on_growth(self, size)

    def after(self, revision: int, key: str) -> Iterator[tuple[int, ChangedKey]]:
        """Yield (revision, change) for the keys above ``key`` in ``revision``, and then for all later revisions.

        Changes whose values were dropped are omitted (see ``dropped_keys``).
        """
        number = max(self.beginning + 1, self._first_number(revision))
        if self._revision_of(number) != revision:
            key = ""
        while (changes := self._changes.get(number)) is not None:
            revision = self._revision_of(number)
            for part in (changes,) if isinstance(changes, tuple) else changes.parts:
                if part and part[-1].key > key:
                    for change in islice(part, bisect_right(part, key, key=_KEY) if key else 0, None):
                        yield revision, change
            number, key = number + 1, ""

    def after_in_range(self, revision: int, key: str, start: str, end: str | None) -> Iterator[tuple[int, ChangedKey]]:
        """Yield changes as ``after`` does, but skip revisions that are already known not to affect this key range.

        This saves repeated work after a failover, when many clients resume the same watch from positions that are up to
        a minute old.
        """
        first = revision + bool(key)
        quiet = self._quiet.get((start, end), range(0))
        if revision in quiet:
            first, revision, key = quiet.start, quiet.stop, ""
        for found, change in self.after(revision, key):
            if start <= change.key and (end is None or change.key < end):
                first = found + 1
            yield found, change
        if self.last - self._first_number(first) >= QUIET_REVISIONS_MIN:
            self._quiet[start, end] = range(first, self._revision_of(self.last) + 1)
            if len(self._quiet) > QUIET_RANGES_MAX:
                del self._quiet[next(iter(self._quiet))]

    def dropped_keys(self, revision: int) -> Iterable[str] | None:
        """Return the keys whose changes since a revision were dropped, or None if even the keys are unknown."""
        if not self.is_kept or revision <= self._revision_of(self.beginning - len(self._keys)):
            return None
        return (key for each in range(self._first_number(revision), self._beginning + 1) for key in self._keys[each])

    def keys_after(self, revision: int) -> Iterable[str] | None:
        """Return the recorded keys that have changed after ``revision``.

        Return None if the history does not go back that far, or has since stopped recording some keys.
        """
        dropped = None if revision <= self._restricted_at else self.dropped_keys(revision + 1)
        return None if dropped is None else chain(dropped, (change.key for _, change in self.after(revision + 1, "")))

    def past_range(self, revision: int, start: str, end: str) -> Work[PastRange | None]:
        """Return a view of a key range at an earlier revision, or None if the history does not go back that far.

        The view is cached, and keeps the old values itself, so it stays usable when the history drops those changes.
        The exception is when a large revision is dropped before the view has processed it.
        """
        if not self.covers((start, end), None, revision + 1):
            return None
        past = next((each for each in self._past_ranges if each.contains(revision, start, end)), None)
        if past is None:
            if revision < self._revision_of(self.beginning):
                return None
            past = PastRange(revision, start, end, self._settings.large_keys)
        self._past_ranges = [past, *[each for each in self._past_ranges if each is not past]][:PAST_RANGES_MAX]
        for later in range(max(self.beginning + 1, self._first_number(past.followed + 1)), self.last + 1):
            yield from past.follow(self._revision_of(later), self._changes[later])
        past.idle_checks = 0
        return past

    def forget_idle_ranges(self) -> bool:
        """Discard each cached PastRange that has not been read for more than IDLE_CHECKS_MAX calls of this method.

        Return whether any remain.
        """
        for past in self._past_ranges:
            past.idle_checks += 1
        self._past_ranges = [past for past in self._past_ranges if past.idle_checks <= IDLE_CHECKS_MAX]
        return bool(self._past_ranges)

    def drop_up_to(self, number: int, count_max: int) -> Work[int]:
        """Drop the oldest revisions, up to and including the one with this number, and return how many were dropped.

        At most ``count_max`` are dropped, and none from the common part, which all members keep.
        """
        oldest = self.beginning - len(self._keys)
        count = max(0, min(min(number, self._common_after) - oldest, count_max))
        for _ in range(count):
            if not self._keys:
                yield from self._drop_values()
            self._drop_keys()
            yield KEY_WORK
        return count

    def limit_common_part(self, bytes_max: int) -> None:
        """Shorten the common part to this size, even if that excludes the last revision."""
        self.was_limited |= self._common_bytes > bytes_max
        self._shorten_common_part(bytes_max, self.last)

    def reduce_to(self, extra_bytes: int, last: int = maxsize) -> Work[None]:
        """Drop the oldest changes until the history outside the common part is no larger than ``extra_bytes``.

        The keys of dropped changes are kept, in up to half of that size. Numbers after ``last`` are always kept.
        """
        while self.extra_bytes > extra_bytes:
            has_values = self._beginning < min(self._common_after, last)
            if has_values and 2 * self._keys_bytes <= extra_bytes:
                yield from self._drop_values()
            elif 2 * self._keys_bytes > extra_bytes:
                self._drop_keys()
                yield KEY_WORK
            else:
                return

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` when the history starts or stops. The shard records its other row changes itself."""
        self._listener = listener

    def _mark(self, name: str) -> None:
        self._note(name)
        if self._listener is not None:
            self._listener(name)

    def _note(self, name: str, row: _Row | None = None) -> None:
        """Mark a row for the next checkpoint to write or delete. ``take_changes`` fills in the beginning row itself."""
        self._changed = with_room(self._changed, 1, self._settings.large_keys)
        self._changed[name] = row

    def _forget(self, number: int) -> None:
        changes = self._changes.pop(number, None)
        if changes is not None:
            self._bytes -= _size(changes)
            shrink(self._changes)

    def _drop_values(self) -> Work[None]:
        number = self._beginning + 1
        changes, revision = self._changes[number], self._revision_of(number)
        if isinstance(changes, tuple):
            for past in self._past_ranges:
                if past.followed < revision:
                    yield from past.follow(revision, changes)
            yield STEP_WORK + _size(changes)
        else:
            self._past_ranges = [past for past in self._past_ranges if past.followed >= revision]
        keys = self._keys[number] = tuple(map(_KEY, changes)) if isinstance(changes, tuple) else changes.keys
        self._keys_bytes += _size_of_keys(keys)
        self._forget(number)
        self._beginning = number
        self._note(row_name(number))
        if not self._changes:
            self._note(BEGINNING_ROW)  # otherwise the first stored revision shows where the history begins

    def _drop_keys(self) -> None:
        oldest = self._beginning - len(self._keys)
        self._keys_bytes -= _size_of_keys(self._keys.pop(oldest + 1))
        shrink(self._keys)
        if self._revisions.pop(oldest, None) is not None:
            shrink(self._revisions)

    def _shorten_common_part(self, bytes_max: int, up_to: int) -> None:
        while self._common_bytes > bytes_max and self._common_after < up_to:
            self._common_after += 1
            self._common_bytes -= _size(self._changes[self._common_after])

    def _finish_loading(self) -> None:
        """After loading rows, discard any revisions that precede a gap, so that the history is consecutive.

        Gaps can appear while the shard moves here, if the source drops some changes, or stops and restarts recording.
        Rows are also missing if this group did not yet understand a selective history when they were sent.
        """
        if not self._is_loaded:
            return
        self._is_loaded, self._loaded_records = False, {}
        last = max(self._loaded_last, max(self._changes, default=self._beginning))
        while self.is_kept and last > self._beginning and last in self._changes:
            last -= 1
        for number in [number for number in self._changes if number <= last]:
            self._forget(number)
            self._note(row_name(number))
        self._beginning = self._stored_after = max(self._beginning, last)
        for number in [number for number in self._revisions if number < self._beginning or not self.is_kept]:
            del self._revisions[number]
        shrink_now(self._revisions)
        # Find the common part from whichever end is nearer, because the history can be much longer than it.
        is_long = self._bytes > 2 * self._settings.replicated.history_bytes
        self._common_after, self._common_bytes = (self.last, 0) if is_long else (self._beginning, self._bytes)
        while self._common_after > self._beginning and self._common_bytes <= self._settings.replicated.history_bytes:
            self._common_bytes += _size(self._changes[self._common_after])
            self._common_after -= 1
        self._shorten_common_part(self._settings.replicated.history_bytes, self.last - 1)

    # ── rows ───────────────────────────────────────────────────────────────────────────────────────

    def names(self) -> list[str]:
        """Return the names of all rows in ascending order."""
        return [*chain.from_iterable(self.name_parts())]

    def name_parts(self) -> list[Sequence[str]]:
        """Return the names of all rows in ascending order, as non-empty sequences that need no memory per row."""
        numbers = range(max(self.beginning, self._stored_after) + 1, self.last + 1)
        return [part for part in ((BEGINNING_ROW,), _RowNames(numbers)) if part and self.is_kept]

    def _row(self, name: str) -> _Row | None:
        if name != BEGINNING_ROW:
            return None if int(name) <= self._stored_after else self._row_of(int(name))
        first = max(self._beginning, self._stored_after)
        if self.ranges is None:
            return str(first) if self.is_kept else None
        last = max(self._loaded_last, self._beginning + len(self._changes) * (not self._is_loaded))
        header = _Header((first, self._revision_of(first)), (last, self._revision_of(last)), self.ranges.entries)
        return msgspec.json.encode(header).decode()

    def _row_of(self, number: int) -> _Row | None:
        changes = self._changes.get(number)
        if changes is None or self._revision_of(number) == number:
            return changes
        return _NumberedRow(self._revision_of(number - 1), self._revision_of(number), cast(Any, changes))

    def row_value(self, name: str) -> Value | None:
        """Return the current value of a row, or None if there is no such row."""
        row = self._row(name)
        return None if row is None else _encode(row)

    def take_changes(self) -> Rows:
        """Return the rows that changed since the last call; None: deleted."""
        changed, self._changed = self._changed, {}
        if BEGINNING_ROW in changed:
            changed[BEGINNING_ROW] = self._row(BEGINNING_ROW)
        return EncodedRows(changed, _encode)

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""
        self.load(rows)
        for name in rows:
            self._note(name, None if name == BEGINNING_ROW else self._row_of(int(name)))

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        self._is_loaded, self._quiet = True, {}
        for name, value in rows.items():
            if name == BEGINNING_ROW:
                if value is None:
                    for number in self._changes:
                        self._note(row_name(number))
                    self._clear()
                else:
                    self._load_beginning(value)
            elif value is None:
                self._forget(int(name))
            else:
                self._load_row(int(name), _ROWS.decode(value))

    def _load_beginning(self, value: Any) -> None:
        self.is_kept, self._stored_after = True, 0
        if value.isdigit():
            self._beginning, self._loaded_last, self.ranges = int(value), 0, None
            self._revisions.pop(self._beginning, None)
        else:
            header = msgspec.json.decode(value, type=_Header)
            self._beginning, self._loaded_last = header.beginning[0], header.last[0]
            self._revisions.update((header.beginning, header.last))
            self.ranges = RecordedRanges(header.ranges)

    def _load_row(self, number: int, row: tuple[ChangedKey, ...] | _NumberedRow) -> None:
        self._forget(number)
        if isinstance(row, _NumberedRow):
            self._revisions[number - 1], self._revisions[number], row = row.previous, row.revision, row.changes
        changes = self._changes[number] = tuple(map(self._load_change, row))
        self._bytes += _size(changes)

    def _load_change(self, change: ChangedKey) -> ChangedKey:
        key, old = change.key, self.shared(change.key, pack(change.old))
        record = self._loaded_records[key] = pack(change.record)
        return ChangedKey(key, record, change.lease, old, change.old_lease)

    def shared(self, key: str, record: Value | None) -> Value | None:
        """Return the equal record from the loaded history if there is one, to save memory, and otherwise ``record``."""
        loaded = self._loaded_records.get(key)
        return loaded if type(loaded) is type(record) and loaded == record else record

    def free(self, revisions_max: int) -> bool:
        """Delete this many revisions of a discarded history; return whether any are left."""
        for table in (self._changes, self._keys, self._revisions):
            for _ in range(min(revisions_max, len(table))):
                table.popitem()
        return bool(self._changes or self._keys or self._revisions)

    def digest(self) -> int:
        """Return a hash of the common part. It has no side effects, because not all members call it."""
        if self._is_loaded:
            complete = History(self._settings)
            complete.is_kept, complete._beginning, complete._is_loaded = self.is_kept, self._beginning, True
            complete._changes, complete._bytes = dict(self._changes), self._bytes
            complete.ranges, complete._revisions, complete._loaded_last = (
                self.ranges,
                dict(self._revisions),
                self._loaded_last,
            )
            complete._finish_loading()
            return complete.digest()
        if not self.is_kept:
            return 0
        total = zlib.crc32(str(self._common_after).encode())
        if self.ranges is not None:
            total += zlib.crc32(msgspec.json.encode(self.ranges.entries))
        for number in range(self._common_after + 1, self.last + 1):
            name = row_name(self._revision_of(number))
            total += zlib.crc32(_ROWS.encode(_unpacked(self._changes[number])), zlib.crc32(name.encode()))
        return total


def row_name(number: int) -> str:
    """Return the name of the row that stores the revision with this number. The names sort in that order."""
    return f"{number:019d}"


def _encode(row: _Row) -> Value:
    if isinstance(row, _NumberedRow):
        return _ROWS.encode(_NumberedRow(row.previous, row.revision, _unpacked(row.changes)))
    return row if isinstance(row, str) else _ROWS.encode(_unpacked(row))


def _unpacked(row: _Revision) -> tuple[ChangedKey, ...]:
    return tuple([ChangedKey(c.key, unpack(c.record), c.lease, unpack(c.old), c.old_lease) for c in row])


def _fits_into_row(changes: _Revision, memory_bytes: int, row_bytes_max: int) -> bool:
    if memory_bytes <= row_bytes_max:
        return True
    return (_row_bytes(changes) if isinstance(changes, tuple) else changes.row_bytes) <= row_bytes_max


def _row_bytes(changes: tuple[ChangedKey, ...]) -> int:
    sizes = [size_of(value) for change in changes for value in (change.key, change.record, change.old) if value]
    return sum(sizes) + _ROW_OVERHEAD_BYTES * len(changes)


def _size(changes: _Revision) -> int:
    if not isinstance(changes, tuple):
        return changes.size
    sizes = [memory_size(change.key) + len(change.record or "") + len(change.old or "") for change in changes]
    # A transaction that deletes what it has created leaves a revision without changes.
    return sum(sizes) + _CHANGE_BYTES * max(1, len(sizes))


def _size_of_keys(keys: tuple[str, ...] | _Measured) -> int:
    if not isinstance(keys, tuple):
        return keys.size
    return sum(map(memory_size, keys)) + _KEY_BYTES * (1 + len(keys))


class PastRange:
    """The keys of a range as they were at an earlier revision.

    Attributes:
        followed: the last revision whose changes have been processed.
        first_changes: each key's first change after the view's revision. Its ``old`` field is the key's record in the
            view.
        idle_checks: the number of ``forget_idle_ranges`` calls since it was last read.
    """

    def __init__(self, revision: int, start: str, end: str, large_keys: int) -> None:
        self._large_keys = large_keys
        self.revision = self.followed = revision
        self.first_changes: MutableMapping[str, ChangedKey] = {}
        self.idle_checks = 0
        self._start = start
        self._end = end
        # The keys that were created since that revision, and the keys that were deleted.
        self._created = large_sorted_list()
        self._deleted = large_sorted_list()

    def contains(self, revision: int, start: str, end: str) -> bool:
        """Return whether this view is for the same revision, and covers the whole range [start, end)."""
        return revision == self.revision and self._start <= start and end <= self._end

    def follow(self, revision: int, changes: Iterable[ChangedKey]) -> Work[None]:
        """Add the changes of the revision after ``followed``."""
        for change in changes:
            key, work = change.key, KEY_WORK
            if self._start <= key < self._end:
                first, work = self.first_changes.get(key), STEP_WORK
                if first is None:
                    self.first_changes = with_room(self.first_changes, 1, self._large_keys)
                    first = self.first_changes[key] = change
                if (change.old is None) is not (change.record is None):
                    different = self._created if first.old is None else self._deleted
                    (different.remove if (first.old is None) is (change.record is None) else different.add)(key)
            yield work
        self.followed = revision

    def count(self, present: int, start: str, end: str) -> int:
        """Return how many keys [start, end) had at the view's revision, given that it has ``present`` keys now."""
        return present - _count(self._created, start, end) + _count(self._deleted, start, end)

    def keys(self, present: Iterable[str], start: str, end: str, reverse: bool) -> Iterator[str]:
        """Merge the current keys in [start, end), given as ``present``, with those deleted since the view's revision.

        Keys that were created since that revision are included too, so the caller must skip them.
        """
        return iter(merge(present, self._deleted.irange(start, end, (True, False), reverse), reverse=reverse))


def _count(keys: Any, start: str, end: str) -> int:
    return max(0, int(keys.bisect_left(end) - keys.bisect_left(start)))
