"""The pages and keys that a listener remembers, so that a command need not read them.

A page never changes, so a cached page is never outdated. A cached key can be. It is only a *guess*: no reply that
depends on it is sent before a transaction or a read has confirmed its value (redis/execution/command_queue).
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Final, Generic, NamedTuple, TypeVar

from twisted_kv.constants import KIB, MIB
from twisted_kv.redis.execution.view import View
from twisted_kv.redis_values.stored_keys import Item, to_stored

PAGE_BYTES_MAX: Final = 16 * MIB
"""Of the stored form. The nodes take several times as much memory."""
KEY_BYTES_MAX: Final = 8 * MIB
GUESS_BYTES_MAX: Final = 32 * KIB
"""A guess is confirmed by a condition that contains it, so a larger value is read."""
REMEMBERED_MAX: Final = 16
"""The keys of a transaction that has read more are not remembered: many commands share its read."""
STREAK_MIN: Final = 2
"""A key is guessed after so many transactions in a row have found it as the one before had left it. A wrong guess costs
a write, so keys that other listeners change too are read."""

_ENTRY_BYTES: Final = 200

T = TypeVar("T")


class SizedCache(Generic[T]):
    """The values that were used last, up to a total size."""

    def __init__(self, bytes_max: int) -> None:
        self._entries: OrderedDict[str, tuple[T, int]] = OrderedDict()
        self._bytes_left = bytes_max
        self._lock = threading.Lock()  # long commands run in threads

    def get(self, key: str) -> T | None:
        """Return a value, if it is here."""
        with self._lock:
            if key not in self._entries:
                return None
            self._entries.move_to_end(key)
            return self._entries[key][0]

    def add(self, key: str, value: T, size: int) -> None:
        """Add or replace a value."""
        self.remove(key)
        with self._lock:
            self._entries[key] = value, size
            self._bytes_left -= size
            while self._bytes_left < 0:
                self._bytes_left += self._entries.popitem(last=False)[1][1]

    def remove(self, key: str) -> None:
        """Remove a value, if it is here."""
        with self._lock:
            if key in self._entries:
                self._bytes_left += self._entries.pop(key)[1]


class KeyState(NamedTuple):
    """A key as a transaction has left it: its stored value (None: absent), and a count as for STREAK_MIN."""

    value: bytes | None
    streak: int


class Guesses:
    """The keys that the transactions of one user have read. Nobody gets a guess from another user."""

    def __init__(self, cache: SizedCache[KeyState], caller: str) -> None:
        self._cache = cache
        self._prefix = caller + "\n"

    def get(self, key: str) -> KeyState | None:
        """Return the state of a key if it is probably unchanged."""
        state = self._cache.get(self._prefix + key)
        return state if state is not None and state.streak >= STREAK_MIN else None

    def remember(self, view: View, written: Mapping[str, Item | None]) -> None:
        """The transaction of a view has succeeded, and has stored these values."""
        if len(view.found) > REMEMBERED_MAX:
            self.forget(view.guessed)
            return
        for key, (version, item) in view.found.items():
            before = version if type(version) is bytes else _bytes_of(key, item)
            after = _bytes_of(key, written[key]) if key in written else before
            name, size = self._prefix + key, len(after or b"")
            last = self._cache.get(name)
            if size > GUESS_BYTES_MAX:
                self._cache.remove(name)
            else:
                streak = last.streak + 1 if last is not None and last.value == before else 0
                self._cache.add(name, KeyState(after, streak), _ENTRY_BYTES + len(name) + size)

    def forget(self, keys: Iterable[str]) -> None:
        """Read these keys the next time."""
        for key in keys:
            self._cache.remove(self._prefix + key)


def _bytes_of(key: str, item: Item | None) -> bytes | None:
    stored = None if item is None else to_stored(key, item)
    return stored.encode() if isinstance(stored, str) else stored
