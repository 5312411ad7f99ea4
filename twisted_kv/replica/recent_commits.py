"""Tracks what a group had committed a short while ago. A member that has these entries counts as caught up.

Lag is measured in time, because a number of entries says nothing about their size or the speed of a link.
"""

from collections import deque
from typing import Final

CAUGHT_UP_SECONDS: Final = 2.0


class RecentCommits:
    """The commit indexes that one member has known in the last seconds.

    >>> commits = RecentCommits()
    >>> for second, index in enumerate([10, 20, 30, 40]):
    ...     commits.add(second, index, 2.0)
    >>> commits.needed(45), RecentCommits().needed(45)
    (20, 45)

    Attributes:
        applied: the index that this member has applied, as of the last ``add``.
        applied_by: the index that each other member last reported as applied, or None if it reported none.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()
        self.applied = 0
        self.applied_by: dict[int, int | None] = {}

    def add(self, now: float, index: int, kept_seconds: float) -> None:
        """Record the current commit index, and forget samples older than ``kept_seconds``."""
        self._samples.append((now, index))
        while now - self._samples[0][0] > kept_seconds:
            self._samples.popleft()

    def needed(self, commit: int) -> int:
        """Return the index that a member must have in order to count as caught up, given the current commit index."""
        return min(commit, self._samples[0][1]) if self._samples else commit
