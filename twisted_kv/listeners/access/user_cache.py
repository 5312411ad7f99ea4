"""A bounded cache that the users of a listener share fairly."""

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable


class UserCache[V]:
    """Stores values by user and key.

    When the cache exceeds a limit, it evicts the least recently used entry of the user with the largest share. A user
    can therefore fill an otherwise empty cache, but cannot evict the entries of a user with a smaller share.

    Args:
        count_max: the maximum number of entries.
        bytes_max: the maximum total size of the values, as measured by ``size_of``.
    """

    def __init__(self, count_max: int, bytes_max: int = 0, size_of: Callable[[V], int] = lambda _: 0) -> None:
        self.count_max = count_max
        self._bytes_max = bytes_max
        self._size_of = size_of
        self._entries: dict[str, OrderedDict[Hashable, V]] = {}
        self._bytes_of = Counter[str]()
        self._count = self._bytes = 0

    def __len__(self) -> int:
        return self._count

    def get(self, user: str, key: Hashable) -> V | None:
        """Return a value and mark it as recently used, or return None."""
        entries = self._entries.get(user)
        if entries is None or key not in entries:
            return None
        entries.move_to_end(key)
        return entries[key]

    def add(self, user: str, key: Hashable, value: V) -> None:
        """Add or replace a value, and evict others if necessary."""
        self.pop(user, key)
        self._entries.setdefault(user, OrderedDict())[key] = value
        self._account(user, value, 1)
        while self._count > self.count_max or self._bytes > self._bytes_max:
            if self._count > self.count_max:
                largest = max(self._entries, key=lambda each: len(self._entries[each]))
            else:
                largest = max(self._entries, key=self._bytes_of.__getitem__)
            self.pop(largest, next(iter(self._entries[largest])))

    def pop(self, user: str, key: Hashable) -> V | None:
        """Remove and return a value, or return None."""
        entries = self._entries.get(user)
        if entries is None or key not in entries:
            return None
        value = entries.pop(key)
        self._account(user, value, -1)
        if not entries:
            del self._entries[user], self._bytes_of[user]
        return value

    def clear(self, user: str) -> None:
        """Remove all of a user's entries."""
        for key in [*self._entries.get(user, ())]:
            self.pop(user, key)

    def _account(self, user: str, value: V, sign: int) -> None:
        size = sign * self._size_of(value)
        self._count += sign
        self._bytes += size
        self._bytes_of[user] += size
