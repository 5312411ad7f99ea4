"""Tells how long an absent key has been absent, for reads across groups (docs/internals/snapshot-reads.md)."""

from __future__ import annotations

from array import array
from typing import Final

from zlib_ng.zlib_ng import crc32

_COUNTER_BITS: Final = 9


class RecentDeletions:
    """An upper bound on the revision at which each key of a shard was last deleted.

    Keys share 512 counters, so the deletion of another key only rarely changes a key's bound. This state is neither
    stored nor replicated. A leader change, a restart or a move can therefore only cause another round of reads.

    Args:
        revision: the shard's current revision. Any key may have been deleted until then.

    >>> deletions = RecentDeletions(7)
    >>> deletions.add("a", 9)
    >>> deletions.latest("a"), deletions.latest("b")
    (9, 7)
    """

    __slots__ = ("_revisions",)

    def __init__(self, revision: int) -> None:
        self._revisions = array("Q", [revision]) * (1 << _COUNTER_BITS)

    def add(self, key: str, revision: int) -> None:
        """Record a deletion."""
        self._revisions[_counter_of(key)] = revision

    def latest(self, key: str) -> int:
        """Return a revision after which the key has not been deleted."""
        return self._revisions[_counter_of(key)]


def _counter_of(key: str) -> int:
    return crc32(key.encode()) >> (32 - _COUNTER_BITS)  # the keys of a shard agree in the low bits
