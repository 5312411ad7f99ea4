"""A dict for the changes of one entry, of which there can be millions.

A dict that grows looks at all its keys at once, and so does one that is freed. This one does both in parts.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, MutableMapping, Sized
from itertools import chain
from typing import Any, Final, TypeVar

K = TypeVar("K")
V = TypeVar("V")

LARGE_KEYS = 20_000
"""From this size on, a dict takes more than some milliseconds to grow. No constant: in some simulated runs it is
small."""
FREED_AT_ONCE: Final = 100_000
_PARTS: Final = 251
"""A prime, since a dict uses the lowest bits of a hash itself."""
_RUN_KEYS: Final = 2000

_discarded: deque[Sized] = deque()


def with_room(mapping: MutableMapping[K, V], more: int) -> MutableMapping[K, V]:
    """Return a mapping to use in place of another one, to which so many keys can be added without a long pause."""
    is_enough = more < _RUN_KEYS < LARGE_KEYS or type(mapping) is not dict or len(mapping) + more < LARGE_KEYS
    return mapping if is_enough else LargeDict(mapping)


def discard(parts: Iterable[Sized]) -> None:
    """Free these containers later, some with each call of ``free_some``."""
    _discarded.extend(parts)


def free_some() -> None:
    """Free some of what was discarded in this process."""
    left = FREED_AT_ONCE
    while _discarded and left > 0:
        left -= len(_discarded.popleft())


class LargeDict(MutableMapping[K, V]):
    """A mapping in the order of insertion, as a dict is. No key can be deleted.

    Args:
        first: its first keys. They are not copied, and the caller must not use them any more.
    """

    def __init__(self, first: MutableMapping[K, V]) -> None:
        self._first = first
        self._parts: list[dict[K, V]] = [{} for _ in range(_PARTS)]
        # The order of the keys in the parts. The garbage collector stops visiting a tuple of names.
        self._runs: list[tuple[K, ...]] = []
        self._last_run: list[K] = []

    def __del__(self) -> None:
        discard([self._first, *self._parts, *self._runs])

    def __len__(self) -> int:
        return len(self._first) + _RUN_KEYS * len(self._runs) + len(self._last_run)

    def __iter__(self) -> Iterator[K]:
        return chain(self._first, *self._runs, self._last_run)

    def __contains__(self, key: Any) -> bool:
        return key in self._parts[hash(key) % _PARTS] or key in self._first

    def __getitem__(self, key: K) -> V:
        part = self._parts[hash(key) % _PARTS]
        return part[key] if key in part else self._first[key]

    def __setitem__(self, key: K, value: V) -> None:
        part = self._first if key in self._first else self._parts[hash(key) % _PARTS]
        if key not in part:
            self._last_run.append(key)
            if len(self._last_run) == _RUN_KEYS:
                self._runs.append(tuple(self._last_run))
                self._last_run = []
        part[key] = value

    def __delitem__(self, key: K) -> None:
        raise NotImplementedError
