"""Detects damage in an SQLite write-ahead log that would silently remove commits.

SQLite reads a -wal file up to the first frame with a wrong checksum, and ignores the rest as an unfinished write. That
is correct if a power failure interrupted the last transaction. If an earlier frame is damaged, however, SQLite drops
commits that were on disk, and integrity_check still reports "ok".

The two cases can be told apart. With synchronous=FULL, a transaction is written only after the previous one is synced.
A valid frame after a commit therefore proves that the commit was complete.

Two kinds of damage cannot be detected: damage in the very last transaction, which looks like an unfinished write, and a
file that is truncated between two frames. Frames that SQLite has accepted are not checked again, because checksums are
slow in Python.

Source: https://sqlite.org/fileformat2.html section 4, https://sqlite.org/walformat.html section 2.
"""

import struct
from collections.abc import Iterator, Sequence
from itertools import pairwise
from mmap import mmap
from typing import Final

_HEADER_BYTES: Final = 32
_FRAME_HEADER_BYTES: Final = 24
_INDEX_HEADER_BYTES: Final = 48
_MAGIC: Final = 0x377F0682  # with the lowest bit set, checksums read words big endian
_WORD: Final = 0xFFFFFFFF

Sum = tuple[int, int]


def accepted_frames(index: bytes) -> int:
    """Return how many frames SQLite has accepted, from the header of the -shm file, or 0 if that is invalid.

    Args:
        index: the file's first 96 bytes, which are two equal copies of the header, in native byte order.

    >>> accepted_frames(b"")
    0
    """
    head = index[:_INDEX_HEADER_BYTES]
    if len(head) < _INDEX_HEADER_BYTES or head != index[_INDEX_HEADER_BYTES : 2 * _INDEX_HEADER_BYTES] or not head[12]:
        return 0
    (frames,) = struct.unpack_from("=I", head, 16)
    return int(frames)


def find_damage(wal: bytes | mmap, right: int = 0) -> str | None:
    """Return what is wrong with the content of a -wal file, or None if SQLite loses no commit that was on disk.

    Args:
        right: the number of leading frames that are known to be valid.

    >>> find_damage(b"") is None
    True
    """
    if len(wal) < _HEADER_BYTES + _FRAME_HEADER_BYTES:
        return None
    magic, _version, page_bytes, _sequence, salt, other_salt, *stored = struct.unpack_from(">8I", wal)
    words = struct.unpack_from(">6I" if magic & 1 else "<6I", wal)
    if magic & ~1 != _MAGIC or _checksum(words, (0, 0)) != tuple(stored):
        # A restarted log gets new salts before its first frame, so a frame with the same salt belongs to this header.
        first = struct.unpack_from(">2I", wal, _HEADER_BYTES + 8)
        shares = salt == first[0] or other_salt == first[1]
        return "its header is damaged" if shares else None
    frames = _Frames(wal, page_bytes, bool(magic & 1), (salt, other_salt))
    right = min(right, len(frames))
    if not frames.may_have_commit_after(right):
        return None
    reached: Sum = frames.stored(right - 1) if right else (stored[0], stored[1])
    for number in range(right, len(frames)):
        computed = frames.computed(number, reached)
        if computed != frames.stored(number):
            lost = frames.has_commit_after(number, computed)
            return f"frame {number + 1} is damaged, and a commit follows it" if lost else None
        reached = computed
    return None


class _Frames:
    """The frames of a log: one changed page each, with a checksum that continues the previous frame's."""

    def __init__(self, wal: bytes | mmap, page_bytes: int, big_endian: bool, salts: tuple[int, int]) -> None:
        self._wal = wal
        self._salts = salts
        self._bytes = _FRAME_HEADER_BYTES + page_bytes
        order = ">" if big_endian else "<"
        self._head = struct.Struct(f"{order}2I")
        self._page = struct.Struct(f"{order}{page_bytes // 4}I")

    def __len__(self) -> int:
        return (len(self._wal) - _HEADER_BYTES) // self._bytes

    def stored(self, number: int) -> Sum:
        """Return the checksum in the frame."""
        first, second = struct.unpack_from(">2I", self._wal, self._at(number) + 16)
        return first, second

    def computed(self, number: int, before: Sum) -> Sum | None:
        """Compute a frame's checksum, given the previous frame's checksum ``before``.

        Return None if the frame's salts show that it is left over from an earlier use of the file.
        """
        at = self._at(number)
        if struct.unpack_from(">2I", self._wal, at + 8) != self._salts:
            return None
        head = _checksum(self._head.unpack_from(self._wal, at), before)
        return _checksum(self._page.unpack_from(self._wal, at + _FRAME_HEADER_BYTES), head)

    def may_have_commit_after(self, first: int) -> bool:
        """Return whether any frame from ``first`` on is a commit that is followed by a frame with this log's salts."""
        return any(
            self._commits(number) and struct.unpack_from(">2I", self._wal, self._at(follower) + 8) == self._salts
            for number, follower in pairwise(range(first, len(self)))
        )

    def has_commit_after(self, bad: int, computed: Sum | None) -> bool:
        """Return whether any frame from ``bad`` on is a commit that is followed by a valid frame.

        The following frame counts as valid only if its checksum continues the commit frame's checksum. That excludes
        frames of a rolled-back transaction, which can remain after the end of the log and are consistent with each
        other.
        """
        for number, follower in pairwise(range(bad, len(self))):
            if self._commits(number) and any(
                self.computed(follower, before) == self.stored(follower) for before in self._ends(number, bad, computed)
            ):
                return True
        return False

    def _ends(self, number: int, bad: int, computed: Sum | None) -> Iterator[Sum]:
        yield self.stored(number)
        if number == bad and computed is not None:
            yield computed  # the damage may be in the stored checksum itself

    def _commits(self, number: int) -> bool:
        (pages_after,) = struct.unpack_from(">I", self._wal, self._at(number) + 4)
        return bool(pages_after)

    def _at(self, number: int) -> int:
        return _HEADER_BYTES + number * self._bytes


def _checksum(words: Sequence[int], before: Sum) -> Sum:
    first, second = before
    pairs = iter(words)
    for even, odd in zip(pairs, pairs, strict=True):
        first = (first + even + second) & _WORD
        second = (second + odd + first) & _WORD
    return first, second
