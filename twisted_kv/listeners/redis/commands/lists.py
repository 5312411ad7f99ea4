"""A Redis list, stored as a tree whose members are addressed by position.

While a list changes only at its ends, the keys of its members are consecutive numbers, and the list's counter stores
the first of these numbers. A push or a pop is then a change by key, which the tree keeps as a patch. After any other
change the list has no counter, and the keys are ignored until the list is small again.
"""

from collections.abc import Sequence
from typing import Any, Final

from twisted_kv.listeners.redis.commands.containers import Container
from twisted_kv.listeners.redis.execution.view import View

LIST: Final = "list"
_KEY_BYTES: Final = 6
_FIRST: Final = 1 << (8 * _KEY_BYTES - 1)


class ListValue(Container):
    """The list at a key. Its methods do not change the view before ``save``."""

    def __init__(self, view: View, key: str, is_new: bool = False) -> None:
        super().__init__(view, key, LIST, is_new)
        self._first = int.from_bytes(self.item.value) if self.item is not None else 0

    def save(self, counters: bytes = b"") -> None:
        super().save(self._first.to_bytes(_KEY_BYTES) if self._first and self.tree.root.keys else b"")

    def push(self, is_right: bool, values: Sequence[bytes]) -> None:
        """Push values onto one end, one at a time."""
        place = len(self) if is_right else 0
        if self._first and len(values) == 1:  # fast path for the splice below
            self._first -= not is_right
            self.tree = self.tree.update({(self._first + place).to_bytes(_KEY_BYTES): values[0]}, ())
        else:
            self.splice(place, place, values if is_right else values[::-1])

    def pop(self, is_right: bool, count: int) -> list[bytes]:
        """Remove and return up to ``count`` values from one end."""
        size = len(self)
        start, stop = (max(0, size - count), size) if is_right else (0, min(count, size))
        is_single = self._first and stop - start == 1  # a slice would apply the whole patch
        values: list[Any] = self.get_all(self._keys(start, 1)) if is_single else self.entries(start, stop)[1]
        self.splice(start, stop)
        return values[::-1] if is_right else values

    def splice(self, start: int, stop: int, values: Sequence[bytes] = ()) -> None:
        """Replace the members in a range of positions with ``values``."""
        size, removed = len(self), stop - start
        if not self._first and not self.tree.root.height:
            self._first = _FIRST
            self.tree = self.tree.splice(0, size, self.tree.root.values, self._keys(0, size))
        is_at_end = (start == 0 or stop == size) and not (removed and values)
        if not self._first or not (is_at_end or removed == len(values) == 1):
            self._first, self.tree = 0, self.tree.splice(start, stop, values)
            return
        is_small = removed + len(values) <= self._view.settings.tree.patch_changes_max
        old_keys = self._keys(start, removed) if is_small else []
        self._first += 0 if start else removed - len(values)
        keys = self._keys(start, len(values))
        if is_small:
            self.tree = self.tree.update(dict.fromkeys(old_keys) | dict(zip(keys, values, strict=True)), old_keys)
        else:
            self.tree = self.tree.splice(start, stop, values, keys)

    def _keys(self, start: int, count: int) -> list[bytes]:
        return [number.to_bytes(_KEY_BYTES) for number in range(self._first + start, self._first + start + count)]
