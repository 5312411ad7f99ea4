"""Containers for millions of keys, all of which a single log entry may add or delete.

Growing or freeing a plain dict visits all its keys at once, which blocks the server. These containers consist of
smaller dicts or lists, which grow and are freed one at a time.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MutableMapping, Sized
from itertools import chain
from typing import Any, Final

from sortedcontainers import SortedList

LARGE_KEYS: Final = 20_000
"""A dict of this size takes more than a few milliseconds to grow."""
INDEX_PARTS: Final = 64
FREED_AT_ONCE: Final = 30_000
FREED_SHARE: Final = 100
"""``free_some`` frees at least 1 / FREED_SHARE of the discarded containers, so that they cannot accumulate."""

_discarded: deque[Sized] = deque()


def with_room[V](mapping: MutableMapping[str, V], more: int, large_keys: int) -> MutableMapping[str, V]:
    """Return the mapping, or a LargeDict that replaces it, so that ``more`` keys can be added without a long pause."""
    return LargeDict(mapping, large_keys) if type(mapping) is dict and len(mapping) + more > large_keys else mapping


def store_hashes(table: dict[Any, Any]) -> None:
    """Make a large dict store its hashes. Call this after each addition to a dict that cannot be a LargeDict.

    CPython stores the hashes in a dict once it has had a key that is not a string. The dict then grows and shrinks
    several times as fast, because it need not fetch each key.
    """
    if len(table) == LARGE_KEYS:
        table[None] = None
        del table[None]


def discard(parts: Iterable[Sized]) -> None:
    """Schedule these containers to be freed gradually by ``free_some``."""
    _discarded.extend(parts)


def free_some() -> None:
    """Free some of the containers that were discarded in this process."""
    left, remaining_max = FREED_AT_ONCE, len(_discarded) - len(_discarded) // FREED_SHARE
    while _discarded and (left > 0 or len(_discarded) > remaining_max):
        left -= len(_discarded.popleft())


class Parts(list[Any]):
    """A list of containers that are freed gradually when the list is deleted."""

    # The default argument outlives this module's globals when Python exits.
    def __del__(self, discard: Callable[[Any], None] = _discarded.extend) -> None:
        if len(self) > 2:
            discard(self)


def large_sorted_list() -> Any:
    """Return a SortedList whose internal lists are freed gradually when it is deleted."""
    made = SortedList()
    made._lists = Parts()
    return made


def sublists_of(sorted_list: Any) -> list[list[Any]]:
    """Return the lists in which a SortedList stores its items. The caller must not change them.

    Only this module uses the private attribute. Because of it, pyproject.toml limits the version of sortedcontainers.
    """
    sublists: list[list[Any]] = sorted_list._lists
    return sublists


class LargeDict[V](MutableMapping[str, V]):
    """An insertion-ordered mapping that grows without long pauses. Keys cannot be deleted.

    It is a sequence of dicts. Keys often arrive in ascending order, so the highest key of each dict shows where to
    look. An index locates the keys that arrived out of order.

    Args:
        first: the initial contents. They are not copied, so the caller must not use this dict any more.
        part_keys: the size of each later dict.
    """

    def __init__(self, first: dict[str, V], part_keys: int) -> None:
        self._part_keys = part_keys
        self._first = first
        self._last: dict[str, V] = {}
        self._parts = Parts([first, self._last])
        # The highest key at the time when each later dict was started, and the highest key now.
        self._tops: list[str] = []
        self._highest = ""
        # Maps each out-of-order key to its dict; split into parts by hash.
        self._index = Parts([{} for _ in range(INDEX_PARTS)])

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def __iter__(self) -> Iterator[str]:
        return chain(*self._parts)

    def __contains__(self, key: Any) -> bool:
        return key in self._part_of(key)

    def __getitem__(self, key: str) -> V:
        return self._part_of(key)[key]

    def __setitem__(self, key: str, value: V) -> None:
        part = self._part_of(key)
        is_new = key not in part
        part[key] = value
        if not is_new:
            return
        if key > self._highest:
            self._highest = key
        else:
            self._index[hash(key) % INDEX_PARTS][key] = part
        self._end_full_part()

    def update(self, other: Any = (), /) -> None:  # type: ignore[override]
        keys = [*other] if type(other) is dict else []
        if not 0 < len(keys) < self._part_keys or keys != sorted(keys):
            super().update(other)
            return
        # A fast path for sorted keys.
        rest, last, index = dict(other), self._last, self._index
        first, end = bisect_left(self._tops, keys[0]) + 1, bisect_left(self._tops, keys[-1]) + 2
        for part in (self._first, *self._parts[first:end]):
            for key in part.keys() & rest.keys():
                part[key] = rest.pop(key)
        keys = [*rest]
        for key in keys[: bisect_right(keys, self._highest)]:
            index[hash(key) % INDEX_PARTS].setdefault(key, last)[key] = rest.pop(key)
        last.update(rest)
        self._highest = keys[-1] if rest else self._highest
        self._end_full_part()

    def __delitem__(self, key: str) -> None:
        raise NotImplementedError

    def get(self, key: str, default: Any = None) -> Any:
        return self._part_of(key).get(key, default)

    def items(self) -> Any:
        return chain(*[part.items() for part in self._parts])

    def _end_full_part(self) -> None:
        if len(self._last) >= self._part_keys:
            self._tops.append(self._highest)
            self._last = {}
            self._parts.append(self._last)

    def _part_of(self, key: str) -> dict[str, V]:
        """Return the internal dict that contains ``key``, or to which the key would be added."""
        if key in self._first:
            return self._first
        if key > self._highest:
            return self._last
        part: dict[str, V] = self._parts[bisect_left(self._tops, key) + 1]
        return part if key in part else self._index[hash(key) % INDEX_PARTS].get(key, self._last)
