"""The log of one node in memory, and which part of it is on disk.

Source: Raft §5.3, §7. Entries up to ``_taken`` were returned by ``take_unsaved``; entries up to ``saved`` are on disk.
``saved`` ≤ ``_taken`` ≤ ``last`` always holds, and truncating the log lowers all three.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter

from twisted_kv.consensus.types import Entry, Position, entry_bytes

_term_of = attrgetter("term")
_START = Position()


class Log:
    """Consecutive entries after a boundary.

    Args:
        boundary: the last compacted entry, or (0, 0) if there is none.
        entries: the entries after it that are on disk.

    Attributes:
        saved: the last index that is on disk.
    """

    __slots__ = ("_cut", "_entries", "_sizes", "_taken", "boundary", "saved")

    def __init__(self, boundary: Position = _START, entries: Sequence[Entry] = ()) -> None:
        self.boundary = boundary
        self._entries = list(entries)
        self._sizes = [entry_bytes(entry) for entry in entries]
        self.saved = self._taken = self.last
        self._cut: int | None = None
        assert all(entry.index == self.first + place for place, entry in enumerate(entries)), "the log has a gap"

    # ── reading ────────────────────────────────────────────────────────────────────────────────────

    @property
    def first(self) -> int:
        """The index of the first entry, or of the next one if the log is empty."""
        return self.boundary.index + 1

    @property
    def last(self) -> int:
        """The index of the last entry, or of the boundary if the log is empty."""
        return self.boundary.index + len(self._entries)

    @property
    def last_term(self) -> int:
        """The term of the last entry, or of the boundary if the log is empty."""
        return self._entries[-1].term if self._entries else self.boundary.term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the boundary, or None if the log does not contain it."""
        place = index - self.boundary.index - 1
        if place == -1:
            return self.boundary.term
        return self._entries[place].term if 0 <= place < len(self._entries) else None

    def entry_at(self, index: int) -> Entry:
        """Return the entry at an index from ``first`` to ``last``."""
        assert self.first <= index <= self.last
        return self._entries[index - self.first]

    def get_entries(self, first: int, last: int, bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return entries from ``first`` to at most ``last`` and their size in bytes.

        The entries total up to ``bytes_max``, but at least one is returned if there is any.
        """
        assert self.first <= first
        start = first - self.first
        stop = min(last, self.last) - self.first + 1
        total = 0
        for place in range(start, stop):
            size = self._sizes[place]
            if total and total + size > bytes_max:
                stop = place
                break
            total += size
        return tuple(self._entries[start:stop]), total

    def last_possible_match(self, index: int, term: int) -> int:
        """Return the highest index up to ``index`` whose term is at most ``term``.

        Terms never decrease along a log, so whole terms are skipped in one step (§5.3, last part). If the boundary's
        term is higher too, the result is below the boundary.
        """
        stop = max(0, min(index, self.last) - self.boundary.index)
        place = bisect_right(self._entries, term, 0, stop, key=_term_of)
        if place or self.boundary.term <= term:
            return min(index, self.boundary.index + place)
        return min(index, self.boundary.index - 1)

    # ── writing ────────────────────────────────────────────────────────────────────────────────────

    def append(self, entries: Iterable[Entry]) -> None:
        """Append entries."""
        for entry in entries:
            assert entry.index == self.last + 1
            self._entries.append(entry)
            self._sizes.append(entry_bytes(entry))

    def truncate_from(self, index: int) -> None:
        """Delete the entry at ``index`` and all after it, because they conflict with the leader's log (§5.3)."""
        assert self.boundary.index < index <= self.last
        if index <= self._taken:
            # ``_taken`` falls below the cut, so a later cut that affects the disk is always lower.
            self._cut = index
        place = index - self.first
        del self._entries[place:], self._sizes[place:]
        self._taken = min(self._taken, index - 1)
        self.saved = min(self.saved, index - 1)

    def compact(self, index: int) -> None:
        """Delete the entries up to ``index``, which a checkpoint covers, but keep the last one's term."""
        assert self.boundary.index < index <= self.saved
        boundary = Position(index, self.entry_at(index).term)
        count = index - self.boundary.index
        del self._entries[:count], self._sizes[:count]
        self.boundary = boundary

    def reset(self, boundary: Position) -> None:
        """Start an empty log after a snapshot. The caller has already reset the log on disk."""
        self.boundary = boundary
        self._entries.clear()
        self._sizes.clear()
        self._cut = None
        self.saved = self._taken = boundary.index

    # ── saving ─────────────────────────────────────────────────────────────────────────────────────

    def take_unsaved(self) -> tuple[int | None, tuple[Entry, ...]]:
        """Return the index to truncate the saved log from (or None), and the new entries.

        Each is returned only once.
        """
        cut, self._cut = self._cut, None
        entries = tuple(self._entries[self._taken - self.boundary.index :])
        self._taken = self.last
        return cut, entries

    def mark_saved(self) -> None:
        """Mark the most recently taken entries as saved, except for any that have been deleted since."""
        self.saved = self._taken
