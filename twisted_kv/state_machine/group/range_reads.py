"""Reads the keys in a range one page at a time, either from several shards or from one shard at a past revision."""

from collections.abc import Iterable, Iterator
from itertools import chain, islice, repeat
from typing import Any, Final

import msgspec

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import (
    DatabaseUsage,
    KeyRange,
    OtherRange,
    PageAt,
    RangePage,
    ReadAt,
    ReadRange,
    Usage,
)
from twisted_kv.state_machine.key_ranges import end_of_prefix, rest_after
from twisted_kv.state_machine.key_shards import shard_of, shards_of
from twisted_kv.state_machine.keys.footprints import Footprint
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.listener_keys import without_listener_keys
from twisted_kv.state_machine.keys.records import entry_of, line_length, value_in
from twisted_kv.state_machine.packed_records import unpack
from twisted_kv.state_machine.shards.memory_need import memory_need
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work

PAGE_KEYS_MAX: Final = 10_000
ENTRY_BYTES: Final = 128
"""Counted for each entry of a PageAt, besides its key and value."""


def read_range(query: ReadRange, copies: ShardTable, shards: int, readable: Iterable[str] | None = None) -> RangePage:
    """Return the next page of the query's range, and pages for as many of its additional ranges as fit.

    Args:
        copies: the shards of the group.
        shards: number of shards of the cluster.
        readable: the prefixes that the caller may read, in ascending order and without overlap; None: all.
    """
    if query.what == "usage" and readable is None:
        return _read_usage(query, copies)
    visible = None if readable is None else [(prefix, end_of_prefix(prefix)) for prefix in readable]
    common = _ShardReader(query.shards, copies, shards, visible)
    page = common.page(query, query.bytes_max, query.length_max)
    if not query.others:
        return page
    others: list[RangePage] = []
    keys_left, characters_left = PAGE_KEYS_MAX - common.keys, query.bytes_max - common.characters
    for other in query.others:
        if keys_left <= 0 or characters_left <= 0:
            break
        reader = _ShardReader(other.shards, copies, shards, visible) if other.shards else common
        others.append(reader.page(other, characters_left))
        keys_left -= reader.keys
        characters_left -= reader.characters
    return msgspec.structs.replace(page, others=tuple(others))


def read_occupied(query: ReadRange, copies: ShardTable, shards: int) -> RangePage:
    """Return a page whose values are the requested shards that have keys in the range.

    If there are more than ``keys_max`` keys, or a transaction has locked one, all shards are reported as missing.
    """
    reader = _ShardReader(query.shards, copies, shards, None)
    reader.omits_listeners = False
    page = reader.page(msgspec.structs.replace(query, what="keys"), query.bytes_max)
    if page.rest is not None:
        return RangePage((), (), 0, None, query.shards)
    return RangePage((), tuple(sorted({*shards_of(page.keys, shards)})), page.count, None, page.missing)


def _read_usage(query: ReadRange, copies: ShardTable) -> RangePage:
    usage, served = Usage(), {*query.shards}.intersection(copies.serving)
    for contents in [copies.serving[shard].contents for shard in sorted(served)]:
        keys = contents.keys
        if query.start != query.end and keys.locks.blocks_read(Footprint((), [(query.start, query.end)])):
            return RangePage((), (), 0, None, query.shards, is_locked=True)
        usage.need_bytes += memory_need(contents)
        for prefix, count in keys.databases.sums.items():
            if count:
                usage.add(prefix, DatabaseUsage(count, *keys.expiries.of_database(prefix)))
    return RangePage((), (usage,), 0, None, tuple(sorted({*query.shards} - served)))


def read_at(query: ReadAt, keys: KeyTable) -> Work[PageAt]:
    """Return the first keys of a range at a revision. Only the values in the page are copied."""
    start, end, revision = query.start, query.end, query.revision or keys.revision
    if (oldest := keys.history.oldest_revision((start, end))) is None:
        oldest = keys.revision
    past = None
    if revision < keys.revision:
        past = yield from keys.history.past_range(revision, start, end)
    if past is None and revision != keys.revision:
        return PageAt((), 0, oldest, keys.revision, keys.bytes)
    names: Iterable[str]
    if end == f"{start}\0":
        count, names = (1, [start]) if start in keys else (0, [])
    else:
        yield from keys.order.sort()
        count, names = keys.order.count(start, end), keys.order.range(start, end, query.reverse)
    if past is not None:
        count, names = past.count(count, start, end), past.keys(names, start, end, query.reverse)
    entries: list[Entry] = []
    left = keys.settings.page_bytes
    for name in names:
        if left <= 0 or len(entries) >= query.keys_max:
            break
        change = None if past is None else past.first_changes.get(name)
        record, lease = (
            (keys.records[name], keys.expiries.lease_of(name)) if change is None else (change.old, change.old_lease)
        )
        if record is None:  # the key was created later
            yield 2 * KEY_WORK
            continue
        if query.lacks_values:
            record = record[: line_length(record)]
        entries.append(entry_of(name, record, None, lease))
        left -= ENTRY_BYTES + len(name) + len(record)
        yield STEP_WORK + len(record)
    return PageAt(tuple(entries), count, min(oldest, revision), keys.revision, keys.bytes)


def _within(ranges: list[KeyRange], start: str, end: str | None) -> list[KeyRange]:
    """Return the intersections of ``ranges`` with the range from ``start`` to ``end``."""
    return [
        (max(start, low), end if high is None else high if end is None else min(end, high))
        for low, high in ranges
        if (high is None or start < high) and (end is None or low < end)
    ]


class _ShardReader:
    """Reads pages of key ranges from a set of shards.

    Attributes:
        keys, characters: how many keys were read for the last page, including skipped ones, and their size.
        omits_listeners: whether the listeners' own keys are left out (state_machine/keys/listener_keys).
    """

    def __init__(
        self, requested: Iterable[int], copies: ShardTable, shards: int, visible: list[KeyRange] | None
    ) -> None:
        requested, serving = frozenset(requested), copies.serving
        self._copies = copies
        self._serving = serving
        self._shards = shards
        self._served = served = requested.intersection(serving)
        self._missing = tuple(sorted(requested - served))
        self._order = copies.order_of(served, shards) if served else None
        # Too much may have changed since the request was accepted. The next request waits until the keys are sorted.
        self._is_sorted = self._order is not None and self._order.advance()
        self._locks = [locks for shard in served if (locks := serving[shard].contents.keys.locks).rows]
        self._visible = visible
        self.omits_listeners = True
        self._has_other_shards = 1 < len(served) < len(serving)
        self.keys = self.characters = 0

    def page(self, query: ReadRange | OtherRange, bytes_max: int, length_max: int = 0) -> RangePage:
        """Return the next page of a range, or an ``is_locked`` page if a transaction has locked one of its keys."""
        page = self._read_page(query, bytes_max, length_max)
        self._copies.count_page([*self._served], self.keys)
        if not self._locks:
            return page
        covered = (query.start, query.end)
        if page.rest is not None:
            covered = (page.rest[1] or "", query.end) if query.reverse else (query.start, page.rest[0])
        if any(locks.blocks_read(Footprint((), [covered])) for locks in self._locks):
            return RangePage((), (), 0, None, tuple(sorted([*self._served, *self._missing])), is_locked=True)
        return page

    def _read_page(self, query: ReadRange | OtherRange, bytes_max: int, length_max: int) -> RangePage:
        bounds, what = (query.start, query.end), query.what
        self.keys = self.characters = 0
        if self._order is None or not self._is_sorted:
            return RangePage((), (), 0, None if self._order is None else bounds, self._missing)
        ranges = without_listener_keys(*bounds) if self.omits_listeners else [bounds]
        if what == "count" and self._visible is None and not self._has_other_shards:
            return RangePage((), (), sum([self._order.count(*each) for each in ranges]), None, self._missing)
        count = PAGE_KEYS_MAX if what == "count" else max(1, min(query.keys_max, PAGE_KEYS_MAX))
        if self._visible is None and len(ranges) == 1:
            names, last = self._next_names(self._order.range(*bounds, query.reverse), count)
        else:  # unreadable keys are never visited, since ``rest`` reveals the last visited key
            if self._visible is not None:
                ranges = [part for each in ranges for part in _within(self._visible, *each)]
            parts = [self._order.range(start, end, query.reverse) for start, end in ranges]
            names, last = self._next_names(chain.from_iterable(parts[::-1] if query.reverse else parts), count)
            self.keys += 0 if self._visible is None else len(parts)
        values: list[Any] = []
        if what == "items" or what == "entries":
            values = self._values(names, bytes_max, what == "entries", length_max)
            if len(values) < len(names):
                names = names[: len(values)]
                last = names[-1]
        rest = None if last is None else rest_after(last, bounds, query.reverse)
        return RangePage(() if what == "count" else tuple(names), tuple(values), len(names), rest, self._missing)

    def _next_names(self, found: Iterator[str], count: int) -> tuple[list[str], str | None]:
        """Return up to ``count`` names, and the name after which the next page begins, or None at the end.

        At most PAGE_KEYS_MAX names are examined, even if most of them are in shards that were not requested.
        """
        names: list[str] = []
        if self._visible is None and not self._has_other_shards:
            names += islice(found, count + 1)
            self.keys = len(names)
            return names[:count], names[count - 1] if len(names) > count else None
        for name in found:
            self.keys += 1
            if not self._has_other_shards or shard_of(name, self._shards) in self._served:
                names.append(name)
            if len(names) == count or self.keys == PAGE_KEYS_MAX:
                return names, name
        return names, None

    def _values(self, names: list[str], bytes_max: int, as_entries: bool, length_max: int) -> list[Any]:
        """Return the values of as many of these keys as fit in about ``bytes_max``, and always the first value."""
        values: list[Any] = []
        size = 0
        for name, table in zip(names, self._tables_of(names), strict=False):
            record = table.records.get(name)
            assert record is not None, "the order contains only keys that exist"
            if length_max > 0:
                record = unpack(record)[: line_length(record) + length_max]
            # Most values are text; the call would take a tenth of the time of a page.
            value = record.partition("\n")[2] if type(record) is str else value_in(record)
            size += len(name) + len(value)
            if size > bytes_max and values:
                break
            values.append(table.entry(name) if as_entries else value)
        self.characters = size
        return values

    def _tables_of(self, names: list[str]) -> Iterable[KeyTable]:
        """Return the KeyTable that stores each of these keys."""
        serving = self._serving
        if len(self._served) == 1:
            return repeat(serving[next(iter(self._served))].contents.keys)
        return [serving[shard].contents.keys for shard in shards_of(names, self._shards)]
