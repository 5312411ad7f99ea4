"""A range of keys as it was at an earlier revision: the present keys, with the changes since then undone.

A client reads a long range in many pages at one revision. What differs from the present is collected for the first
page, and later ones add only the changes that are new. So a page costs about what it returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from typing import TYPE_CHECKING, Any

from sortedcontainers import SortedSet

if TYPE_CHECKING:
    from twisted_kv.state_machine.keys.history import ChangedKey


class PastRange:
    """The keys from ``start`` on and before ``end`` at a revision.

    Attributes:
        followed: the revision up to which changes were added.
        first_changes: key → its first change after the revision, which contains its record before.
        idle_checks: how long nobody has read it, as counted by its history.
    """

    def __init__(self, revision: int, start: str, end: str) -> None:
        self.revision = self.followed = revision
        self.first_changes: dict[str, ChangedKey] = {}
        self.idle_checks = 0
        self._start = start
        self._end = end
        # Keys that exist only in the present, and only in the past.
        self._created: Any = SortedSet()
        self._deleted: Any = SortedSet()

    def contains(self, revision: int, start: str, end: str) -> bool:
        """Return whether another range is a part of this one."""
        return revision == self.revision and self._start <= start and end <= self._end

    def follow(self, changes: Iterable[tuple[int, ChangedKey]]) -> None:
        """Add the changes after ``followed``, each with its revision."""
        first, exists = self.first_changes, dict[str, bool]()
        for self.followed, change in changes:
            if self._start <= change.key < self._end:
                first.setdefault(change.key, change)
                exists[change.key] = change.record is not None
        self._created.difference_update(exists)
        self._deleted.difference_update(exists)
        self._created.update([key for key, now in exists.items() if now and first[key].old is None])
        self._deleted.update([key for key, now in exists.items() if not now and first[key].old is not None])

    def count(self, present: int, start: str, end: str) -> int:
        """Return the number of keys in a part of the range, given their present number."""
        return present - _count(self._created, start, end) + _count(self._deleted, start, end)

    def keys(self, present: Iterable[str], start: str, end: str, reverse: bool) -> Iterator[str]:
        """Yield the keys in a part of the range, given the present ones in the same order."""
        remaining = (key for key in present if key not in self._created)
        return iter(merge(remaining, self._deleted.irange(start, end, (True, False), reverse), reverse=reverse))


def _count(keys: Any, start: str, end: str) -> int:
    return max(0, int(keys.bisect_left(end) - keys.bisect_left(start)))
