"""Estimates which keys of a group's caches are the least valuable. Nothing here is stored or replicated.

A key's *staleness* is the time since its last use, divided by a weight that grows with its reads. The weight keeps
popular keys when many keys are used only once. Keys share a table of fixed-size slots, so a deletion costs nothing, and
a collision only makes a key seem more valuable.
"""

from array import array
from typing import Final

from zlib_ng.zlib_ng import crc32

SLOTS_PER_KEY: Final = 4
SLOTS_MIN: Final = 1 << 16
SLOTS_MAX: Final = 1 << 23
_WEIGHTS: Final = (1, 4, 8, 16)
"""The weight of a key by its number of reads, which the two lowest bits of its slot count."""
_READS: Final = 3
_TIMES: Final = 0xFFFFFFFC


class Recency:
    """The time of each key's last use, and its number of reads.

    >>> recency = Recency()
    >>> recency.reserve(100)
    >>> for key in "ab":
    ...     recency.on_write(key)
    >>> recency.on_read("a")
    >>> recency.tick()
    >>> recency.on_write("c")
    >>> sorted("abc", key=recency.staleness)
    ['c', 'a', 'b']
    """

    def __init__(self) -> None:
        self._slots = array("I", [0])
        self._now = 0

    def tick(self) -> None:
        """Advance the time. It wraps around after a billion ticks."""
        self._now = (self._now + _READS + 1) & _TIMES

    def reserve(self, keys: int) -> None:
        """Grow the table for this many keys. Repeating the slots keeps what is known about each key."""
        while len(self._slots) < min(max(SLOTS_MIN, SLOTS_PER_KEY * keys), SLOTS_MAX):
            self._slots *= 2

    def on_write(self, key: str) -> None:
        """Record a write. It resets the reads, because the slot may have belonged to a key that is gone."""
        self._slots[self._slot_of(key)] = self._now

    def on_read(self, key: str) -> None:
        """Record a read."""
        slot = self._slot_of(key)
        reads = self._slots[slot] & _READS
        self._slots[slot] = self._now + reads + (reads < _READS)

    def staleness(self, key: str) -> float:
        """Return a number that is higher for less valuable keys."""
        used = self._slots[self._slot_of(key)]
        return (((self._now - (used & _TIMES)) & _TIMES) + 1) / _WEIGHTS[used & _READS]

    def _slot_of(self, key: str) -> int:
        return crc32(key.encode()) & (len(self._slots) - 1)
