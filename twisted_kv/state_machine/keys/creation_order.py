"""Orders the keys of a range by creation time, for the jobs of a queue or the waiters for a lock.

A short range is sorted whenever it is read. A longer one gets an index, which every change keeps up to date until the
range is empty. The indexes are neither stored nor replicated. Their ranges do not overlap, so together they contain
each key at most once.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Final, Protocol

from sortedcontainers import SortedList

from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.keys.records import numbers_of
from twisted_kv.state_machine.large_dict import discard, sublists_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.settings import MachineSettings
from twisted_kv.state_machine.slices import KEY_WORK, Work

SHORT_KEYS: Final = 8
"""A range with more keys gets an index."""

_OFFERS_JOB: Final = re.compile(r"queue/\{[^{}]+\}/(running|waiting)/")


class Keys(Protocol):
    """The part of a KeyTable that this module uses."""

    settings: MachineSettings

    @property
    def order(self) -> KeyOrder: ...

    def record(self, key: str) -> Value | None: ...


class _Index:
    """The keys of one range, sorted by creation revision.

    Attributes:
        order: the sorted (creation revision, key) pairs of the keys before ``filled_to``.
        filled_to: the key up to which the index is built; ``end`` when it is complete.
    """

    __slots__ = ("end", "filled_to", "order", "start")

    def __init__(self, start: str, end: str) -> None:
        self.start = self.filled_to = start
        self.end = end
        self.order: Any = SortedList()

    def has_only(self, start: str, end: str, order: KeyOrder) -> bool:
        """Return whether this index covers a range, and has no keys outside it."""
        return self.start <= start and end <= self.filled_to and order.count(start, end) == len(self.order)


class CreationOrders:
    """A shard's indexes of keys by creation order. Each index covers one key range.

    Attributes:
        starts: the start of each index's range, in ascending order.
        key_count: the number of keys in all of them.
    """

    __slots__ = ("_indexes", "key_count", "starts")

    def __init__(self) -> None:
        self.starts: list[str] = []
        self.key_count = 0
        self._indexes: list[_Index] = []

    def by_age(self, keys: Keys, start: str, end: str, created_below: int = 0) -> Work[Iterator[str]]:
        """Return the keys in the range [start, end), oldest first. The keys must not change during the iteration.

        Args:
            created_below: if not 0, return only keys that were created before this revision, newest first.
        """
        order = yield from self._order_of(keys, start, end)
        aged = order.irange(None, (created_below, ""), reverse=True) if created_below else order
        return (key for _, key in aged)

    def prepare(self, keys: Keys, start: str, end: str) -> Work[None]:
        """Build the index for ``by_age`` in advance. If this is abandoned at a pause, a later call resumes it."""
        # Requests for overlapping ranges would remove each other's indexes forever.
        if all((index.start, index.end) == (start, end) for index in self._indexes[self._overlapping(start, end)]):
            yield from self._order_of(keys, start, end)

    def change(self, key: str, old: Value | None, record: Value | None) -> None:
        """Update the indexes for a key's change from ``old`` to ``record``. None means that the key does not exist."""
        position = bisect_right(self.starts, key) - 1
        if position < 0 or key >= (index := self._indexes[position]).filled_to:
            return
        # One transaction can delete a key and create it again.
        if old is not None:
            index.order.remove((numbers_of(old)[1], key))
        if record is not None:
            index.order.add((numbers_of(record)[1], key))
        self.key_count += (record is not None) - (old is not None)
        if not index.order:
            self._remove(slice(position, position + 1))

    def clear(self) -> None:
        """Remove all indexes."""
        self._remove(slice(None))

    def _order_of(self, keys: Keys, start: str, end: str) -> Work[Any]:
        positions = self._overlapping(start, end)
        index = self._indexes[positions.start] if positions.start < positions.stop else None
        if index is None or (index.start, index.end) != (start, end):
            yield from keys.order.sort()
            first = [*islice(keys.order.range(start, end), SHORT_KEYS + 1)]
            if len(first) <= SHORT_KEYS:
                return SortedList(_with_ages(keys, first))
            if index is not None and index.has_only(start, end, keys.order):
                # A queue's range shrinks like this when its group starts to use priorities. A rebuild would stall it.
                self.starts[positions.start] = index.start = start
                index.filled_to = index.end = end
            else:
                self._remove(positions)
                index = _Index(start, end)
                self.starts.insert(positions.start, start)
                self._indexes.insert(positions.start, index)
        step_keys = max(1, keys.settings.sorted_keys // 50)
        while index.filled_to != end:
            yield from keys.order.sort()
            names = [*islice(keys.order.range(index.filled_to, end), step_keys + 1)]
            index.filled_to = names.pop() if len(names) > step_keys else end
            index.order.update(_with_ages(keys, names))
            self.key_count += len(names)
            yield len(names) * 4 * KEY_WORK
        return index.order

    def _overlapping(self, start: str, end: str) -> slice:
        """Return the positions of the indexes whose ranges overlap this one."""
        first = bisect_right(self.starts, start)
        if first and self._indexes[first - 1].end > start:
            first -= 1
        return slice(first, bisect_left(self.starts, end))

    def _remove(self, positions: slice) -> None:
        for index in self._indexes[positions]:
            self.key_count -= len(index.order)
            discard(sublists_of(index.order))
        del self.starts[positions], self._indexes[positions]


def _with_ages(keys: Keys, names: Iterable[str]) -> list[tuple[int, str]]:
    return [(numbers_of(keys.record(name) or "")[1], name) for name in names]


def keys_that_offer_jobs(keys: Collection[str]) -> list[str]:
    """Return the keys that workers use to find jobs (jobs.py), omitting all other keys.

    Code that copies a queue must create these keys last, and in their original order.

    >>> keys_that_offer_jobs(["queue/{a}/value/1", "queue/{a}/waiting/1", "queue/{a}/running/2", "waiting/1"])
    ['queue/{a}/waiting/1', 'queue/{a}/running/2']
    """
    return [*filter(_OFFERS_JOB.match, keys)] if "queue/{" in "".join(keys) else []
