"""Finds the ranges that contain a key, without examining every range."""

from collections.abc import Iterator

from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.key_ranges import common_prefix


class RangeIndex[T]:
    """An index of items by key range.

    Each range is stored under the longest prefix that all its keys share, so a search examines only the prefixes of the
    key. Ranges that are stored under the same prefix are compared one by one. Ranges for different prefixes, or for
    different single keys, are always stored separately.
    """

    def __init__(self) -> None:
        self._items: dict[KeyRange, dict[T, None]] = {}
        self._ranges: dict[str, dict[KeyRange, None]] = {}
        # Length → number of prefixes.
        self._lengths: dict[int, int] = {}

    def add(self, bounds: KeyRange, item: T) -> None:
        """Add an item. It may have several ranges."""
        items = self._items.get(bounds)
        if items is not None:
            items[item] = None
            return
        self._items[bounds] = {item: None}
        prefix = common_prefix(*bounds)
        if prefix not in self._ranges:
            self._ranges[prefix] = {}
            self._lengths[len(prefix)] = self._lengths.get(len(prefix), 0) + 1
        self._ranges[prefix][bounds] = None

    def remove(self, bounds: KeyRange, item: T) -> None:
        """Remove an item that was added with this range."""
        items = self._items[bounds]
        del items[item]
        if items:
            return
        del self._items[bounds]
        prefix = common_prefix(*bounds)
        del self._ranges[prefix][bounds]
        if self._ranges[prefix]:
            return
        del self._ranges[prefix]
        self._lengths[len(prefix)] -= 1
        if not self._lengths[len(prefix)]:
            del self._lengths[len(prefix)]

    def items_at(self, key: str) -> Iterator[T]:
        """Yield the items whose ranges contain a key; once for each such range."""
        for length in self._lengths:
            if length > len(key):
                continue
            for bounds in self._ranges.get(key[:length], ()):
                if bounds[0] <= key and (bounds[1] is None or key < bounds[1]):
                    yield from self._items[bounds]
