"""The accepted entries of one node, in memory.

Source: Lamport, Paxos Made Simple §3: each slot is a separate instance, and they are decided in any order. There may
therefore be gaps, and accepted entries are deleted only when a checkpoint covers them.
"""

from collections.abc import Iterable, Iterator

from twisted_kv.consensus.types import Entry, Position, entry_bytes

_START = Position()


class Slots:
    """Entries by slot, after a boundary.

    Args:
        boundary: the last compacted entry, or (0, 0) if there is none.
        entries: the entries after it that are on disk.

    Attributes:
        last: the highest slot ever filled, or the boundary's index.
    """

    __slots__ = ("_entries", "_sizes", "_unsaved", "boundary", "last")

    def __init__(self, boundary: Position = _START, entries: Iterable[Entry] = ()) -> None:
        self.boundary = boundary
        self._entries = {entry.index: entry for entry in entries}
        self._sizes = {index: entry_bytes(entry) for index, entry in self._entries.items()}
        self.last = max(self._entries, default=boundary.index)
        self._unsaved: dict[int, Entry] = {}

    def get(self, index: int) -> Entry | None:
        """Return a slot's accepted entry, or None if there is none or it is compacted."""
        return self._entries.get(index)

    def size_of(self, index: int) -> int:
        """Return the size of a slot's entry in bytes."""
        return self._sizes[index]

    def entries_from(self, first: int) -> Iterator[Entry]:
        """Yield the entries from slot ``first`` on in order, skipping gaps."""
        for index in range(max(first, self.boundary.index + 1), self.last + 1):
            entry = self._entries.get(index)
            if entry is not None:
                yield entry

    def get_entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return entries from ``first`` to at most ``last``, up to the first gap.

        The entries total up to ``bytes_max``, but at least one is returned if there is any.
        """
        found: list[Entry] = []
        total = 0
        for index in range(first, last + 1):
            entry = self._entries.get(index)
            if entry is None:
                break
            total += self._sizes[index]
            if found and total > bytes_max:
                break
            found.append(entry)
        return tuple(found)

    def put(self, entry: Entry) -> None:
        """Accept an entry, replacing an earlier one in its slot."""
        index = entry.index
        assert index > self.boundary.index, "compacted slots are chosen"
        self._entries[index] = self._unsaved[index] = entry
        self._sizes[index] = entry_bytes(entry)
        self.last = max(self.last, index)

    def compact(self, place: Position) -> None:
        """Delete entries up to ``place``, which a checkpoint covers. Later ones may be the only copies left."""
        assert place.index > self.boundary.index
        for index in range(self.boundary.index + 1, min(place.index, self.last) + 1):
            if self._entries.pop(index, None) is not None:
                del self._sizes[index]
                self._unsaved.pop(index, None)
        self.boundary = place
        self.last = max(self.last, place.index)

    @property
    def first_unsaved(self) -> int:
        """The first slot whose entry has not yet been returned by ``take_unsaved``, or 0 if there is none."""
        return min(self._unsaved, default=0)

    def take_unsaved(self) -> tuple[Entry, ...]:
        """Return the entries that need saving. Each entry is returned only once."""
        if not self._unsaved:
            return ()
        taken = tuple([self._unsaved[index] for index in sorted(self._unsaved)])
        self._unsaved = {}
        return taken
