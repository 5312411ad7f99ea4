"""Tells how long an absent key has been absent, for reads across groups (docs/internals/snapshot-reads.md)."""

from array import array
from typing import Final

from zlib_ng.zlib_ng import crc32

_COUNTER_BITS: Final = 9
_SHIFT: Final = 32 - _COUNTER_BITS  # the keys of a shard agree in the low bits
_ASKED_MAX: Final = 256


class RecentDeletions:
    """An upper bound on the revision at which each key of a shard was last deleted.

    Keys share 512 counters, so the deletion of another key only rarely changes a key's bound. The keys that were
    last asked for have their own, because such a change makes a Redis transaction fail. This state is neither stored
    nor replicated. A leader change, a restart or a move can therefore only cause a retry.

    Args:
        revision: the shard's current revision. Any key may have been deleted until then.

    >>> deletions = RecentDeletions(7)
    >>> deletions.add("a", 9)
    >>> deletions.latest("a"), deletions.latest("b")
    (9, 7)
    """

    __slots__ = ("_asked", "_revisions")

    def __init__(self, revision: int) -> None:
        self._revisions = array("Q", [revision]) * (1 << _COUNTER_BITS)
        self._asked: dict[int, int] = {}

    def add(self, key: str, revision: int) -> None:
        """Record a deletion."""
        self._revisions[(checksum := crc32(key.encode())) >> _SHIFT] = revision
        if checksum in self._asked:
            self._asked[checksum] = revision

    def latest(self, key: str) -> int:
        """Return a revision after which the key has not been deleted."""
        if (checksum := crc32(key.encode())) not in self._asked:
            if len(self._asked) >= _ASKED_MAX:
                self._asked.clear()
            self._asked[checksum] = self._revisions[checksum >> _SHIFT]
        return self._asked[checksum]
