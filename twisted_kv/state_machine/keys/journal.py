"""The recent changes of a shard copy, which it keeps until its backups have them (state_machine/journal_commands).

The journal is stored and moves with the shard, so a failover, a restart or a move loses nothing. Readers usually
acknowledge an entry within seconds, so few entries are ever written to a checkpoint.

It is separate from the history of watches (history), whose length each member chooses for itself.
"""

import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import MIB
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.journal_commands import (
    BRIEF_READER,
    READERS_MAX,
    AdvanceJournals,
    JournalEntry,
    JournalState,
    Origin,
    Reader,
)
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.rows import Rows, Value
from twisted_kv.state_machine.slices import KEY_WORK, Work

JOURNAL_SPACE: Final = "journal"
ENTRY_BYTES: Final = 300
"""The memory of an entry besides its key and records."""
_SPLIT_BYTES: Final = 1 * MIB
"""A change with larger records has two entries, so that no entry is much larger than the largest value."""
_STATE_ROW: Final = "state"
_TRIMMED_AT_ONCE: Final = 200
_ENTRIES: Final[Codec[JournalEntry]] = Codec(JournalEntry)
_STATES: Final[Codec[JournalState]] = Codec(JournalState)


class Cause:
    """The origin of the changes that a group is making, which all its journals share.

    Attributes:
        quotas: the group's quotas. Changes of caches are not recorded.
    """

    def __init__(self) -> None:
        self.origin = Origin()
        self.quotas = QuotaIndex()

    def attributing[T](
        self, work: Work[T], user: str | None, transaction: tuple[int, ...], stamp: int | None = None
    ) -> Work[T]:
        """Return ``work``, whose changes belong to a transaction. They have the command's stamp unless one is given."""
        if not (origin := self.origin).stamp:
            return work
        return self._run(work, Origin(origin.stamp if stamp is None else stamp, user, transaction, origin.at))

    def _run[T](self, work: Work[T], origin: Origin) -> Work[T]:
        previous, self.origin = self.origin, origin
        result = yield from work
        self.origin = previous
        return result


class Journal:
    """A StoredTable with a row for each entry, and one for the JournalState.

    Attributes:
        is_kept: whether it has readers. The KeyTable adds entries only then.
        entries: by number.
        bytes: their approximate memory.
    """

    def __init__(self) -> None:
        self.cause = Cause()
        self.is_kept = False
        self.entries: dict[int, JournalEntry] = {}
        self.last = self.stamp = self.bytes = 0
        self.readers: dict[str, Reader] = {}
        self._locks: dict[TransactionId, int] = {}
        # The entries up to ``_trimmed`` are deleted. ``_deleted`` has those among them that a checkpoint may contain.
        self._trimmed = self._saved_last = 0
        self._deleted: list[int] = []
        self._installed: set[int] = set()
        self._is_changed = False
        self._listener: Callable[[str], None] | None = None

    def __len__(self) -> int:
        return len(self.entries)

    def add(
        self,
        revision: int,
        key: str,
        new: Value | None,
        old: Value | None,
        ttl_ms: int,
        old_ttl_ms: int,
        is_first_half: bool = False,
    ) -> None:
        """Record a change. The arguments are as in JournalEntry."""
        size = (len(new) if new else 0) + (len(old) if old else 0)
        if size > _SPLIT_BYTES and new and old:
            self.add(revision, key, None, old, 0, 0, is_first_half=True)
            old, size = None, len(new)
        self.last += 1
        self.entries[self.last] = JournalEntry(
            self.cause.origin, revision, key, new, old, ttl_ms, old_ttl_ms, is_first_half
        )
        self.bytes += ENTRY_BYTES + len(key) + size
        if self._listener is not None:
            self._listener(str(self.last))
            self._listener(_STATE_ROW)

    def advance(
        self, command: AdvanceJournals, position: int, stamp: int, locks: Collection[TransactionId]
    ) -> Work[None]:
        """Apply a command. ``stamp`` is the group's stamp, and ``locks`` are the shard's current locks."""
        reader = self.readers.get(command.reader)
        if reader is not None and max(command.stored, command.sealed) >= self.stamp:
            # This stamp was never sealed here, so the group was started from older copies of its directories.
            yield from self.close([command.reader])
            return
        if reader is None and command.opens and len(self.readers) >= READERS_MAX:
            brief = [(each.position, name) for name, each in self.readers.items() if name.startswith(BRIEF_READER)]
            yield from self.close([name for _, name in sorted(brief)[:1]])
        if reader is not None:
            position = max(reader.position, min(position, self.last))
            self.readers[command.reader] = Reader(position, max(reader.stored, command.stored))
        elif command.opens and len(self.readers) < READERS_MAX:
            self.last += 1
            self.readers[command.reader] = Reader(self.last, stamp)
        else:
            return
        self._locks = {id_: self._locks.get(id_, self.stamp) for id_ in locks}
        self.stamp = stamp
        yield from self._trim()

    def close(self, readers: Collection[str]) -> Work[None]:
        """Remove these readers, and the entries that only they need."""
        if any(name in self.readers for name in readers):
            self.readers = {name: reader for name, reader in self.readers.items() if name not in readers}
            yield from self._trim()

    def floor(self, locks: Collection[TransactionId]) -> int:
        """Return the lowest stamp that a future entry can have, given the shard's current locks."""
        return min([self.stamp, *[self._locks[id_] for id_ in locks if id_ in self._locks]])

    def highest_stamp(self) -> int:
        """Return the stamp that the shard's next owner must have."""
        return max([self.stamp, *[entry.origin.stamp for entry in self.entries.values()]])

    def _trim(self) -> Work[None]:
        self.is_kept, self._is_changed = bool(self.readers), True
        end, entries = self._first_needed() - 1, self.entries
        for number in range(self._trimmed + 1, end + 1) if entries else ():
            if (entry := entries.pop(number, None)) is not None:
                self.bytes -= _size_of(entry)
                if number <= self._saved_last:
                    self._deleted.append(number)
                if self._listener is not None:
                    self._listener(str(number))
            if not number % _TRIMMED_AT_ONCE:
                yield _TRIMMED_AT_ONCE * KEY_WORK // 2
        self._trimmed = end
        if not entries:
            self.entries = {}  # a dict never shrinks
        if self._listener is not None:
            self._listener(_STATE_ROW)

    def _first_needed(self) -> int:
        return 1 + min([reader.position for reader in self.readers.values()], default=self.last)

    # ── StoredTable ────────────────────────────────────────────────────────────────────────────────

    def set_listener(self, listener: Callable[[str], None] | None) -> None:
        """Call ``listener`` with the name of each row that changes from now on."""
        self._listener = listener

    def names(self) -> list[str]:
        """Return the names of all rows."""
        return [*map(str, self.entries), *([_STATE_ROW] if self.last else [])]

    def row_value(self, name: str) -> bytes | None:
        """Return the current value of a row, or None if there is no such row."""
        if name != _STATE_ROW:
            return _encode(self.entries.get(int(name)))
        state = JournalState(self.last, self.stamp, dict(sorted(self.readers.items())), (*sorted(self._locks.items()),))
        return _STATES.encode(state) if self.last else None

    def take_changes(self) -> Rows:
        """Return the rows that changed since the last call; None: deleted."""
        if not (self._is_changed or self.last != self._saved_last):
            return {}
        new = range(max(self._saved_last, self._trimmed) + 1, self.last + 1)
        changed: dict[int, JournalEntry | None] = dict.fromkeys(self._deleted)
        changed |= {number: self.entries.get(number) for number in self._installed}
        changed |= {number: self.entries[number] for number in new if number in self.entries}
        self._deleted, self._installed, self._saved_last, self._is_changed = [], set(), self.last, False
        return _ChangedRows(changed, self.row_value(_STATE_ROW))

    def install(self, rows: Mapping[str, Value | None]) -> None:
        """Store rows received from a shard's source group, for the next checkpoint to write. None deletes a row."""
        self._installed.update([int(name) for name in rows if name != _STATE_ROW])
        self._is_changed = True
        self.load(rows)

    def load(self, rows: Mapping[str, Value | None]) -> None:
        """Restore stored rows. A value replaces one that was loaded before; None deletes the row."""
        for name, value in rows.items():
            if name == _STATE_ROW:
                state = JournalState() if value is None else _STATES.decode(value)
                self.last = self._saved_last = state.last
                self.stamp, self.readers, self._locks = state.stamp, dict(state.readers), dict(state.locks)
                self.is_kept, self._trimmed = bool(self.readers), self._first_needed() - 1
                continue
            if (replaced := self.entries.pop(int(name), None)) is not None:
                self.bytes -= _size_of(replaced)
            if value is not None:
                entry = self.entries[int(name)] = _ENTRIES.decode(value)
                self.bytes += _size_of(entry)

    def digest(self) -> int:
        """Return a hash of all rows, independent of their order."""
        return sum([zlib.crc32(self.row_value(name) or b"", zlib.crc32(name.encode())) for name in self.names()])


class _ChangedRows(Mapping[str, Value | None]):
    """Rows that are encoded only when a checkpoint reads them, since there are many while a destination is down."""

    def __init__(self, entries: Mapping[int, JournalEntry | None], state: bytes | None) -> None:
        self._entries = entries
        self._state = state

    def __len__(self) -> int:
        return len(self._entries) + 1

    def __iter__(self) -> Iterator[str]:
        yield from map(str, self._entries)
        yield _STATE_ROW

    def __getitem__(self, name: str) -> Value | None:
        return self._state if name == _STATE_ROW else _encode(self._entries[int(name)])


def _encode(entry: JournalEntry | None) -> bytes | None:
    if entry is None:
        return None
    origin = entry.origin
    return _ENTRIES.encode(replace(entry, origin=Origin(origin.stamp, origin.user, origin.transaction)))


def _size_of(entry: JournalEntry) -> int:
    return ENTRY_BYTES + len(entry.key) + len(entry.new or "") + len(entry.old or "")
