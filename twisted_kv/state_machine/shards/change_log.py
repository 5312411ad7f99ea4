"""The change log of a shard copy that moves while it is served: which rows changed, and in which order.

Changes are numbered from 1, and only the last change of each row is kept. The change log is itself stored as rows of
the copy, so a number means the same on every replica, also after a restart or a snapshot (docs/moving-shards.md).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from twisted_kv.state_machine.rows import Value

_SUPERSEDED_MAX = 1000


class ChangeLog:
    """Numbered changes of rows, without their values.

    Attributes:
        count: number of the newest change; 0 before the first.
    """

    __slots__ = ("_changed", "_is_sorted", "_numbers", "_order", "_rows", "count")

    def __init__(self) -> None:
        self.count = 0
        self._numbers: dict[tuple[str, str], int] = {}
        self._rows: dict[int, tuple[str, str]] = {}
        self._order: list[int] = []
        self._is_sorted = True
        self._changed: dict[str, Value | None] = {}

    @property
    def row_count(self) -> int:
        """The number of different rows that have changed."""
        return len(self._rows)

    def record(self, space: str, name: str) -> None:
        """Record that a row was written or deleted."""
        row = (space, name)
        self.count += 1
        superseded = self._numbers.get(row)
        if superseded is not None:
            del self._rows[superseded]
        self._numbers[row] = self.count
        self._rows[self.count] = row
        self._order.append(self.count)
        self._changed[f"{space}/{name}"] = str(self.count)

    def clear(self, count: int) -> None:
        """Forget all changes, which no checkpoint has written, and continue after this number."""
        self.count = count
        self._numbers, self._rows, self._order, self._changed = {}, {}, [], {}

    def changes_after(self, number: int) -> Iterator[tuple[int, str, str]]:
        """Yield (number, space, name) of each row whose last change has a higher number, in ascending order.

        The change log must not change during the iteration.
        """
        if not self._is_sorted or len(self._order) > 2 * len(self._rows) + _SUPERSEDED_MAX:
            self._order = sorted(self._rows)
            self._is_sorted = True
        for index in range(bisect_right(self._order, number), len(self._order)):
            row = self._rows.get(self._order[index])
            if row is not None:
                yield self._order[index], *row

    def take_changes(self) -> dict[str, Value | None]:
        """Return name → value of the rows of the change log itself that changed since the last call.

        The returned map belongs to the caller.
        """
        changed, self._changed = self._changed, {}
        return changed

    def load(self, name: str, value: str) -> None:
        """Restore a stored row of the change log itself."""
        space, _, row_name = name.partition("/")
        number = int(value)
        self._numbers[space, row_name] = number
        self._rows[number] = (space, row_name)
        self._order.append(number)
        self._is_sorted = False
        self.count = max(self.count, number)
