"""The keys of a range in the order of their creation. A client that waits for a lock asks for the key before its own.

The order is made at the first request and then follows the history of the shard (state_machine/keys/history), which is
kept while clients wait. So the work for a queue grows with its length, not with the square of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

from sortedcontainers import SortedList

from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.keys.records import numbers_of
from twisted_kv.state_machine.rows import Value

RANGES_MAX: Final = 16
"""Of a shard. The order of another range is made anew at each question."""


class Keys(Protocol):
    """What is needed of a KeyTable."""

    revision: int
    history: History

    def record(self, key: str) -> Value | None: ...

    def keys_between(self, start: str, end: str) -> Iterable[str]: ...


class _Range:
    """The keys of one range.

    Attributes:
        order: (revision of the creation, key), ascending.
    """

    def __init__(self) -> None:
        self.order: Any = SortedList()
        self._created: dict[str, int] = {}
        self._revision = 0

    def follow(self, keys: Keys, start: str, end: str) -> None:
        """Apply what has changed since the last call."""
        changed = keys.history.keys_after(self._revision) if self._revision else None
        if changed is None:
            self._created = {key: _created(keys.record(key)) for key in keys.keys_between(start, end)}
            self.order = SortedList((created, key) for key, created in self._created.items())
        else:
            for key in changed:
                if start <= key < end:
                    self._change(key, keys.record(key))
        self._revision = keys.revision

    def _change(self, key: str, record: Value | None) -> None:
        created = self._created.pop(key, None)
        if created is not None:
            self.order.remove((created, key))
        if record is not None:
            self._created[key] = _created(record)
            self.order.add((self._created[key], key))


class CreationOrders:
    """The ranges of a shard that were asked for last."""

    def __init__(self) -> None:
        self._ranges: dict[tuple[str, str], _Range] = {}

    def oldest_first(self, keys: Keys, start: str, end: str) -> Sequence[tuple[int, str]]:
        """Return (revision of the creation, key) of all keys from ``start`` on and before ``end``, ascending."""
        asked = self._ranges.pop((start, end), None) or _Range()
        asked.follow(keys, start, end)
        self._ranges[start, end] = asked
        if len(self._ranges) > RANGES_MAX:
            del self._ranges[next(iter(self._ranges))]
        order: Sequence[tuple[int, str]] = asked.order
        return order

    def clear(self) -> None:
        """Forget all: keys have changed without a revision, since they were loaded."""
        self._ranges.clear()


def _created(record: Value | None) -> int:
    assert record is not None, "the key exists"
    return numbers_of(record)[1]
