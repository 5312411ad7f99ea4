"""Reads a moving shard for its destination, in chunks: first all rows, then the rows that changed meanwhile.

Each row is sent with its value at the time when it is read (docs/internals/moving-shards.md).
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import Final, NamedTuple

import msgspec

from twisted_kv.common.memory.heap import visit_new_objects
from twisted_kv.state_machine.keys.history import BEGINNING_ROW, HISTORY_SPACE
from twisted_kv.state_machine.keys.key_table import KEY_SPACE, REVISION_ROW, REVISION_SPACE
from twisted_kv.state_machine.large_dict import FREED_AT_ONCE, Parts
from twisted_kv.state_machine.rows import BEGINNING, NOT_STARTED, Batch, Cursor, Value, merge_names, sort_names
from twisted_kv.state_machine.shards.shard import SESSION_SPACE, Shard

SKIPPED_MAX: Final = 10_000
"""A chunk ends, even if it is empty, after skipping this many rows that were deleted since the move began."""
_ROW_BYTES: Final = 16


class Chunk(NamedTuple):
    """One chunk of a moving shard, with at most one batch of rows for each space.

    ``cursor`` is the position after the chunk, and ``caught_up`` is whether there are no more rows for now.
    """

    batches: tuple[Batch, ...]
    cursor: Cursor
    caught_up: bool


class ShardExport:
    """Reads an outgoing shard in chunks. A cursor may be used repeatedly, and on any replica of the source group.

    Args:
        shard, num: identify the copy; used in the keys of its rows.
    """

    def __init__(self, shard: int, num: int, contents: Shard) -> None:
        self._shard = shard
        self._num = num
        self._contents = contents
        # Rows that change from now on are in the change log after this number.
        self._first_change = contents.change_count
        history = contents.keys.history
        unsorted: Mapping[str, Iterable[Iterable[str]]] = {
            KEY_SPACE: contents.keys.records.parts,
            REVISION_SPACE: [[REVISION_ROW]],
            **{space: [] if table is history else [table.names()] for space, table in contents.keys.tables.items()},
            SESSION_SPACE: [[*contents.sessions.names()]],
        }
        self._names: Mapping[str, list[Sequence[str]]] = {space: Parts() for space in unsorted}
        self._names[HISTORY_SPACE].extend(history.name_parts())
        self._sorting = chain.from_iterable(
            [
                _sort(tables, self._names[space], contents.keys.settings.sorted_keys)
                for space, tables in unsorted.items()
            ]
        )

    def sort_some(self) -> bool:
        """Do the next step of sorting the rows' names. Return whether all are sorted."""
        is_sorted = next(self._sorting, True)
        visit_new_objects()
        return is_sorted

    def free(self) -> bool:
        """Free some memory of an export that is no longer needed; return whether any is left."""
        left = FREED_AT_ONCE
        for parts in self._names.values():
            while parts and left > 0:
                left -= len(parts.pop())
        return any(self._names.values())

    def chunk(self, cursor: Cursor, bytes_max: int) -> Chunk:
        """Return the next rows after a cursor, up to about ``bytes_max``. A single row may exceed that size.

        ``sort_some`` must already have returned True.
        """
        if cursor.since != NOT_STARTED and cursor.since < self._contents.first_change:
            cursor = BEGINNING  # the cursor came from lost servers or from an old version
        return self._changes_chunk(cursor, bytes_max) if cursor.walked else self._initial_chunk(cursor, bytes_max)

    def _initial_chunk(self, cursor: Cursor, bytes_max: int) -> Chunk:
        since = self._first_change if cursor.since == NOT_STARTED else min(cursor.since, self._first_change)
        rows = _RowCollector(bytes_max)
        after, skipped = cursor.after, 0
        for space, name in self._names_after(after):
            value = self._contents.row_value(space, name)
            skipped += value is None
            if skipped > SKIPPED_MAX or (value is not None and not rows.add(space, name, value)):
                return Chunk(self._batches(rows), Cursor(after, False, since), False)
            after = (space, name)
        following = Cursor(after, True, since)
        return Chunk(self._batches(rows), following, since >= self._contents.change_count)

    def _changes_chunk(self, cursor: Cursor, bytes_max: int) -> Chunk:
        rows = _RowCollector(bytes_max)
        since = cursor.since
        for number, space, name in self._contents.changes_after(cursor.since):
            if not rows.add(space, name, self._contents.row_value(space, name)):
                following = msgspec.structs.replace(cursor, since=since)
                return Chunk(self._batches(rows), following, False)
            since = number
        following = msgspec.structs.replace(cursor, since=max(since, self._contents.change_count))
        return Chunk(self._batches(rows), following, True)

    def _batches(self, rows: _RowCollector) -> tuple[Batch, ...]:
        history = self._contents.keys.history
        if history.is_kept and not history:
            # This member has dropped even the last revision. Send the history's beginning, so that the destination sees
            # the gap.
            rows.put(HISTORY_SPACE, BEGINNING_ROW, history.row_value(BEGINNING_ROW))
        return tuple([Batch(self._shard, self._num, space, named) for space, named in rows.take()])

    def _names_after(self, after: tuple[str, str] | None) -> Iterator[tuple[str, str]]:
        """Yield space and name of the rows after this one."""
        for space, parts in self._names.items():
            if after is None or after[0] == space:
                for name in _after(parts, after and after[1]):
                    yield space, name
                after = None


class _RowCollector:
    """Collects the rows of a chunk, up to about ``bytes_max``. The first row is accepted whatever its size."""

    def __init__(self, bytes_max: int) -> None:
        self._spaces: dict[str, dict[str, Value | None]] = {}
        self._bytes_left = bytes_max

    def add(self, space: str, name: str, value: Value | None) -> bool:
        """Add a row if it fits. Return whether it was added."""
        self._bytes_left -= _ROW_BYTES + len(name) + (0 if value is None else len(value))
        if self._bytes_left < 0 and self._spaces:
            return False
        self.put(space, name, value)
        return True

    def put(self, space: str, name: str, value: Value | None) -> None:
        """Add a row regardless of the size limit."""
        self._spaces.setdefault(space, {})[name] = value

    def take(self) -> Iterator[tuple[str, dict[str, Value | None]]]:
        """Yield the rows of each space by ascending name."""
        for space, named in sorted(self._spaces.items()):
            yield space, dict(sorted(named.items()))


def _sort(tables: Iterable[Iterable[str]], into: list[Sequence[str]], run_keys: int) -> Iterator[bool]:
    """Sort the names in these tables, and append them to ``into`` as tuples in ascending order.

    Yield False after each step except the last, so that the caller can pause.
    """
    runs: list[tuple[str, ...]] = []
    for run in sort_names(tables, run_keys):
        if run:
            runs.append(run)
        if len(run) == run_keys:
            yield False
    if len(runs) == 1:
        into += runs
    elif runs:
        for merged in merge_names(runs, run_keys):
            yield False
            into.append(tuple(merged))
        while runs:  # freeing them all at once would also take long
            yield False
            runs.pop()


def _after(parts: Sequence[Sequence[str]], name: str | None) -> Iterator[str]:
    first = 0 if name is None else bisect_right(parts, name, key=itemgetter(-1))
    for part in islice(parts, first, None):
        yield from part[0 if name is None else bisect_right(part, name) :]
