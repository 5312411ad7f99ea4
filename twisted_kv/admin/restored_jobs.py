"""Keeps a restore from giving a job two states, such as waiting and failed.

A restore deletes no key. So a job that the cluster has in another state than the backup is left as it is.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from typing import Final

_JOB_KEY: Final = re.compile(
    r"(queue/\{[^{}]+\}/)(value|waiting|running|worker|delayed|failed-value|failed/[^/]*)/(.+)", re.DOTALL
)
_STATES: Final = ("waiting", "running", "failed-value")
"""Each job has a key of exactly one of these kinds (state_machine/keys/jobs)."""


class ChangedJobs:
    """The jobs whose state in the cluster is not that in the backup.

    Args:
        there: the keys of the cluster.
    """

    def __init__(self, there: Collection[str]) -> None:
        self._there = there
        matches = [found for key in there if (found := _JOB_KEY.match(key)) and found[2] in _STATES]
        # Each job of the cluster → the number of its keys that only the backup has.
        self._missing = Counter({(found[1], found[3]): 0 for found in matches})
        self._changed: set[tuple[str, str]] = set()

    def note(self, key: str) -> None:
        """Take note of a key of the backup."""
        if key not in self._there and (found := _JOB_KEY.match(key)) and (job := (found[1], found[3])) in self._missing:
            self._missing[job] += 1
            if found[2] in _STATES:
                self._changed.add(job)

    def is_skipped(self, key: str) -> bool:
        """Return whether a key belongs to such a job."""
        found = _JOB_KEY.match(key) if self._changed else None
        return found is not None and (found[1], found[3]) in self._changed

    def count_skipped(self) -> int:
        """Return the number of such keys that only the backup has."""
        return sum(self._missing[job] for job in self._changed)
