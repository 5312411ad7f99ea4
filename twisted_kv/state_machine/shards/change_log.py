"""The change log of a shard copy that moves while it is served: which rows changed, and in which order.

Changes are numbered from 1, and only the last change of each row is kept. The change log is itself stored as rows of
the copy, so a number means the same on every replica, also after a restart or a snapshot.

The index of an entry would not do as the number, because one entry can change more rows than fit into a chunk.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableMapping
from typing import Final

from twisted_kv.state_machine.large_dict import discard, with_room
from twisted_kv.state_machine.object_sizes import shrink
from twisted_kv.state_machine.rows import Rows, Value

_PAGE_NUMBERS: Final = 4096


class ChangeLog:
    """Numbered changes of rows, without their values.

    Attributes:
        count: number of the newest change; 0 before the first.
    """

    __slots__ = ("_changed", "_numbers", "_pages", "count")

    def __init__(self) -> None:
        self.count = 0
        # A row is named "space/name". Row → its number, and for each page of numbers, number → row.
        self._numbers: MutableMapping[str, int] = {}
        self._pages: dict[int, dict[int, str]] = {}
        self._changed: MutableMapping[str, Value | None] = {}

    @property
    def row_count(self) -> int:
        """The number of different rows that have changed."""
        return len(self._numbers)

    @property
    def rows(self) -> Iterable[str]:
        """The names of the rows in which the change log itself is stored."""
        return self._numbers

    def record(self, space: str, name: str) -> None:
        """Record that a row was written or deleted."""
        row = f"{space}/{name}"
        self._add(row, self.count + 1)
        self._changed = with_room(self._changed, 1)
        self._changed[row] = str(self.count)

    def clear(self, count: int) -> None:
        """Forget all changes, which no checkpoint has written, and continue after this number."""
        self.count = count
        discard(self._pages.values())
        self._numbers, self._pages, self._changed = {}, {}, {}

    def changes_after(self, number: int) -> Iterator[tuple[int, str, str]]:
        """Yield (number, space, name) of each row whose last change has a higher number, in ascending order.

        The change log must not change during the iteration.
        """
        for page in sorted([page for page in self._pages if page >= number // _PAGE_NUMBERS]):
            for later, row in sorted(self._pages[page].items()):
                if later > number:
                    space, _, name = row.partition("/")
                    yield later, space, name

    def take_changes(self) -> Rows:
        """Return name → value of the rows of the change log itself that changed since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def load(self, name: str, value: str) -> None:
        """Restore a stored row of the change log itself."""
        self._add(name, int(value))

    def _add(self, row: str, number: int) -> None:
        superseded = self._numbers.get(row)
        if superseded is None:
            self._numbers = with_room(self._numbers, 1)
        else:
            page = self._pages[superseded // _PAGE_NUMBERS]
            del page[superseded]
            shrink(page)
            if not page:
                del self._pages[superseded // _PAGE_NUMBERS]
        self._numbers[row] = number
        self._pages.setdefault(number // _PAGE_NUMBERS, {})[number] = row
        self.count = max(self.count, number)
