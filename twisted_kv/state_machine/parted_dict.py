"""A dict that is split into many smaller ones once it is large.

A dict rehashes all its keys when it grows. With a million keys, that blocks the server for 0.2 s. Growing one part
takes a few milliseconds, and code that reads all keys can pause after each part.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, cast

from twisted_kv.state_machine.rows import SORTED_AT_ONCE, Value, sort_names

PARTS: Final = 64
_HASH_SHIFT: Final = 32


def part_of(key: str) -> int:
    """Return the index of the internal dict that stores ``key`` once a PartedDict has been split."""
    # Use the high bits. A dict uses the low ones itself, so keys that shared them would collide.
    return hash(key) >> _HASH_SHIFT & (PARTS - 1)


class PartedDict:
    """A mapping from names to stored values, which can be split into smaller dicts so that it grows without pauses.

    Attributes:
        parts: one dict, or after ``split`` PARTS of them.
    """

    __slots__ = ("parts",)

    def __init__(self) -> None:
        self.parts: list[dict[str, Value]] = [{}]

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self.parts)

    def __eq__(self, other: object) -> bool:
        return dict(self.items()) == (dict(other.items()) if isinstance(other, PartedDict) else other)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key in self.part(key)

    def __getitem__(self, key: str) -> Value:
        return self.part(key)[key]

    def __setitem__(self, key: str, value: Value) -> None:
        self.part(key)[key] = value

    def __delitem__(self, key: str) -> None:
        del self.part(key)[key]

    def part(self, key: str) -> dict[str, Value]:
        """Return the internal dict that contains ``key``, or to which the key would be added."""
        parts = self.parts
        return parts[0] if len(parts) == 1 else parts[part_of(key)]

    def get(self, key: str) -> Value | None:
        """Return the value of a key, None if there is no such key."""
        parts = self.parts
        return (parts[0] if len(parts) == 1 else parts[part_of(key)]).get(key)

    def has_any(self, keys: Iterable[str]) -> bool:
        """Return whether any of these keys is present."""
        parts = self.parts
        return not parts[0].keys().isdisjoint(keys) if len(parts) == 1 else any(key in self.part(key) for key in keys)

    def items(self) -> Iterator[tuple[str, Value]]:
        """Yield all keys with their values."""
        return chain.from_iterable([part.items() for part in self.parts])

    def split(self) -> None:
        """Distribute the keys over PARTS dicts. The old dict is left unchanged, because it may still be in use."""
        (former,) = self.parts
        self.parts = [{} for _ in range(PARTS)]
        self.update(former)

    def update(self, rows: Mapping[str, Value]) -> None:
        """Store some values."""
        parts = self.parts
        if len(parts) == 1:
            parts[0].update(rows)
            return
        for key, value in rows.items():
            parts[part_of(key)][key] = value

    def replace_all(self, rows: Mapping[str, Value | None]) -> dict[str, Value]:
        """Store some values; None deletes a key. Return the previous values of the keys that existed."""
        parts, mask = self.parts, len(self.parts) - 1
        former: dict[str, Value] = {}
        if not mask and None not in rows.values() and parts[0].keys().isdisjoint(rows):
            parts[0].update(cast("Mapping[str, Value]", rows))  # the usual case while small shards are loaded
            return former
        for key, value in rows.items():
            part = parts[hash(key) >> _HASH_SHIFT & mask]  # part_of, without the cost of a call
            if key in part:
                former[key] = part.pop(key)
            if value is not None:
                part[key] = value
        return former

    def free(self, keys_max: int) -> None:
        """Delete at most ``keys_max`` keys."""
        for part in self.parts:
            for _ in range(min(keys_max, len(part))):
                part.popitem()
                keys_max -= 1


class UnchangedRows:
    """An iterable over the rows of a table that have not changed since the last checkpoint.

    It yields dicts of rows, each sorted by name. The table may change during the iteration; each dict contains the
    values that were current when it was yielded.

    Args:
        stored: all rows.
        changed: the rows that have changed; None for a deleted one.
    """

    __slots__ = ("_changed", "_stored")

    def __init__(self, stored: PartedDict, changed: Mapping[str, Value | None]) -> None:
        self._stored = stored
        self._changed = changed

    def __len__(self) -> int:
        """Return the number of unchanged rows. It is too low if rows were deleted."""
        return max(len(self._stored) - len(self._changed), 0)

    def __iter__(self) -> Iterator[dict[str, Value | None]]:
        stored, changed = self._stored, self._changed
        for names in sort_names(stored.parts, SORTED_AT_ONCE):
            yield {name: value for name in names if name not in changed and (value := stored.get(name)) is not None}
