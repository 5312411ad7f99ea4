"""A listener's caches of pages and keys, which save reads from the store.

A page never changes, so a cached page is never outdated. A cached key can be. It is only a *guess*: no reply that
depends on it is sent before a transaction or a read has confirmed its value (redis/execution/command_queue).
"""

import threading
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.listeners.redis.execution.view import View
from twisted_kv.state_machine.redis_values.stored_keys import to_stored
from twisted_kv.state_machine.rows import Value

PAGE_BYTES_MAX: Final = 16 * MIB
"""The limit on the stored size of cached pages. The decoded nodes take several times as much memory."""
KEY_BYTES_MAX: Final = 8 * MIB
GUESS_BYTES_MAX: Final = 32 * KIB
"""A guess is confirmed by a condition that contains it, so a larger value is read."""
REMEMBERED_MAX: Final = 256
"""A transaction that reads and writes more keys than this is not cached.

Its read is shared by many commands, so caching would save little.
"""
STREAK_MIN: Final = 2
"""A key is guessed once this many consecutive transactions have found it unchanged since the previous one.

A wrong guess costs a write, so keys that other listeners also change are read instead.
"""
ALONE_STREAK_MIN: Final = 32
"""Once this many consecutive keys were found unchanged, even keys without a streak are guessed.

This helps with short-lived keys, such as the keys of a single job.
"""

_DOUBTED: Final = -1
_ENTRY_BYTES: Final = 200


class SizedCache[T]:
    """An LRU cache with a limit on the total size of its values."""

    def __init__(self, bytes_max: int) -> None:
        self._entries: OrderedDict[str, tuple[T, int]] = OrderedDict()
        self._bytes_left = bytes_max
        self._lock = threading.Lock()  # long commands run in threads

    def get(self, key: str) -> T | None:
        """Return the cached value for a key, or None."""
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
        """Remove a key from the cache, if it is present."""
        with self._lock:
            if key in self._entries:
                self._bytes_left += self._entries.pop(key)[1]


class KeyState(NamedTuple):
    """A key's stored value after a transaction (None if absent), and its streak (see STREAK_MIN)."""

    value: bytes | None
    streak: int


class Guesses:
    """The cached keys of one user's transactions. Guesses are never shared between users."""

    def __init__(self, cache: SizedCache[KeyState], caller: str) -> None:
        self._cache = cache
        self._prefix = caller + "\n"
        self._streak = 0

    def get(self, key: str) -> KeyState | None:
        """Return a key's cached state if it is probably still current, or else None."""
        state = self._cache.get(self._prefix + key)
        streak_min = 0 if self._streak >= ALONE_STREAK_MIN else STREAK_MIN
        return state if state is not None and state.streak >= streak_min else None

    def remember(self, view: View, written: Mapping[str, Value | None]) -> None:
        """Cache the keys of a view whose transaction has succeeded and stored the ``written`` values."""
        if not view.found or len(view.found) + len(written) > REMEMBERED_MAX:
            self.forget(view.guessed)
            return
        for key in {**view.found, **written}:
            name, before = self._prefix + key, stored_bytes(view, key) if key in view.found else None
            last = self._cache.get(name)
            streak = 0 if last is None else last.streak
            if last is not None and key in view.found:
                streak, self._streak = (streak + 1, self._streak + 1) if last.value == before else (_DOUBTED, 0)
            self._store(name, KeyState(_to_bytes(written[key]) if key in written else before, streak))

    def forget(self, keys: Iterable[str]) -> None:
        """Stop guessing these keys, so that they are read next time."""
        for key in keys:
            if (state := self._cache.get(self._prefix + key)) is not None:
                self._store(self._prefix + key, KeyState(state.value, _DOUBTED))

    def _store(self, name: str, state: KeyState) -> None:
        size = len(state.value or b"")
        if size > GUESS_BYTES_MAX:
            self._cache.remove(name)
        else:
            self._cache.add(name, state, _ENTRY_BYTES + len(name) + size)


def stored_bytes(view: View, key: str) -> bytes | None:
    """Return the stored value of a key that a view has read or guessed; None if it is absent."""
    version, item = view.found[key]
    return version if type(version) is bytes else None if item is None else _to_bytes(to_stored(key, item))


def _to_bytes(stored: Value | None) -> bytes | None:
    return stored.encode() if isinstance(stored, str) else stored
