"""Records which rows of a moving shard have changed while it is still served, and in which order.

Changes are numbered from 1, and only the last change of each row is kept. The change log is itself stored as rows of
the copy, so a number means the same on every replica, also after a restart or a snapshot.

The log index cannot serve as the number, because one entry can change more rows than fit into a chunk.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from typing import Final

from twisted_kv.state_machine.large_dict import LARGE_KEYS, discard, with_room
from twisted_kv.state_machine.object_sizes import shrink_now
from twisted_kv.state_machine.rows import Rows, Value

_PAGE_NUMBERS: Final = 4096
_RECENT_MAX: Final = 256


class ChangeLog:
    """Numbered changes of rows, without their values.

    Attributes:
        count: number of the newest change; 0 before the first.
    """

    __slots__ = ("_changed", "_large_keys", "_numbers", "_pages", "_recent", "count")

    def __init__(self, large_keys: int = LARGE_KEYS) -> None:
        self._large_keys = large_keys
        self.count = 0
        # A row is named "space/name". Row → its number, and for each page of numbers, number → row.
        self._numbers: MutableMapping[str, int] = {}
        self._pages: defaultdict[int, dict[int, str]] = defaultdict(dict)
        self._changed: MutableMapping[str, Value | None] = {}
        # Recent changes that are not in the tables above yet, as row → number. Most changes affect the same few rows.
        self._recent: dict[str, int] = {}

    @property
    def row_count(self) -> int:
        """The number of different rows that have changed."""
        self._file_recent()
        return len(self._numbers)

    @property
    def rows(self) -> Iterable[str]:
        """The names of the rows in which the change log itself is stored."""
        self._file_recent()
        return self._numbers

    def record(self, space: str, name: str) -> None:
        """Record that a row was written or deleted."""
        self.count = self._recent[f"{space}/{name}"] = self.count + 1
        if len(self._recent) > _RECENT_MAX:
            self._file_recent()

    def clear(self, count: int) -> None:
        """Discard all changes, and number later changes from ``count + 1``.

        No stored rows are deleted, so the caller must delete any that a checkpoint has written.
        """
        self.count = count
        discard(self._pages.values())
        self._numbers, self._pages, self._changed, self._recent = {}, defaultdict(dict), {}, {}

    def changes_after(self, number: int) -> Iterator[tuple[int, str, str]]:
        """Yield (number, space, name) of each row whose last change has a higher number, in ascending order.

        The change log must not change during the iteration.
        """
        self._file_recent()
        for page in sorted([page for page in self._pages if page >= number // _PAGE_NUMBERS]):
            for later, row in sorted(self._pages[page].items()):
                if later > number:
                    space, _, name = row.partition("/")
                    yield later, space, name

    def take_changes(self) -> Rows:
        """Return name → value of the rows of the change log itself that changed since the last call."""
        self._file_recent()
        changed, self._changed = self._changed, {}
        return changed

    def load(self, name: str, value: str) -> None:
        """Restore a stored row of the change log itself."""
        self._add({name: int(value)})
        self.count = max(self.count, int(value))

    def _file_recent(self) -> None:
        numbers, self._recent = self._recent, {}
        self._add(numbers)
        self._changed = with_room(self._changed, len(numbers), self._large_keys)
        self._changed.update(zip(numbers, map(str, numbers.values()), strict=True))

    def _add(self, numbers: Mapping[str, int]) -> None:
        self._numbers = with_room(self._numbers, len(numbers), self._large_keys)
        pages, former, thinned = self._pages, self._numbers.get, set[int]()
        for row, number in numbers.items():
            pages[number // _PAGE_NUMBERS][number] = row
            if (superseded := former(row)) is not None:
                del pages[superseded // _PAGE_NUMBERS][superseded]
                thinned.add(superseded // _PAGE_NUMBERS)
        for index in thinned:
            shrink_now(pages[index])
            if not pages[index]:
                del pages[index]
        self._numbers.update(numbers)
