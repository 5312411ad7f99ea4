"""Stores a replica's log: its term, vote and entries, and the identity of the member that owns the directory.

Each save is one transaction. A save that only adds entries uses a single statement where possible, because in a thread,
each statement may have to wait for the GIL.

Every entry has a checksum over its index, term and commands. A damaged entry prevents startup, and is never treated as
an unfinished write at the end of the log. Entries need not be contiguous, because Paxos stores slots in any order.
"""

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored
from twisted_kv.storage.schema import LOG, checksum
from twisted_kv.storage.sqlite_file import SqliteFile, Statement, check_pages, damaged, insertions, reading

_ENTRIES: Codec[Entry] = Codec(Entry)

_UPSERT_MAX: Final = 64
# The time to delete an entry depends on its size, so a slice is limited in bytes too.
_TRIM_BYTES: Final = MIB // 2


class LogReader:
    """Reads a log and checks all checksums.

    Args:
        connection: a connection to the file, which may be read-only.
        path: the file's path, for error messages.
    """

    def __init__(self, connection: sqlite3.Connection, path: str) -> None:
        self._connection = connection
        self._path = path

    def identity(self) -> Mapping[str, str]:
        with reading(self._path):
            facts = self._connection.execute("SELECT name, value, crc FROM identity").fetchall()
        for name, value, crc in facts:
            self._check(checksum(name, value) == crc, f"the identity's {name}")
        return {name: value for name, value, _ in facts}

    def restore(self) -> Restored:
        """Return everything that was saved, checking every page and decoding every entry.

        Raises:
            Damaged: a page or an entry was changed.
        """
        check_pages(self._connection, self._path)
        with reading(self._path):
            boundary = self.boundary()
            return Restored(self.hard_state(), boundary, tuple(self._entries_above(boundary.index)))

    def hard_state(self) -> HardState:
        """Return the saved term and vote."""
        return HardState(*self._one_row("SELECT term, vote, crc FROM hard_state", "the hard state"))

    def boundary(self) -> Position:
        """Return the position after which the log begins. Any stored entries up to that position are ignored."""
        return Position(*self._one_row("SELECT idx, term, crc FROM boundary", "the boundary"))

    def holds(self, position: Position) -> bool:
        """Return whether the log contains this position, or begins right after it.

        With Raft, finding an entry with this index and term is enough, because all entries before it then match too.
        With Paxos, an earlier slot may be missing, or hold a value that was not chosen. The saved number of chosen
        slots (``HardState.vote``) must therefore also be at least this index.
        """
        if position == self.boundary():
            return True
        if self._is_paxos() and self.hard_state().vote < position.index:
            return False
        with reading(self._path):
            found = self._connection.execute(
                "SELECT 1 FROM entries WHERE idx = ? AND term = ?", (position.index, position.term)
            )
            return found.fetchone() is not None

    def _is_paxos(self) -> bool:
        return self.identity().get("consensus") == "paxos"

    def entry_bytes(self) -> int:
        """Return the size of the stored entries after the boundary."""
        (size,) = self._connection.execute(
            "SELECT coalesce(sum(length(entry)), 0) FROM entries WHERE idx > (SELECT idx FROM boundary)"
        ).fetchone()
        return int(size)

    def _entries_above(self, index: int) -> Iterator[Entry]:
        found = self._connection.execute("SELECT idx, term, entry FROM entries WHERE idx > ? ORDER BY idx", (index,))
        for idx, term, sealed in found:
            try:
                entry = _ENTRIES.decode(sealed)
            except Malformed as error:
                raise damaged(self._path, f"entry {idx}: {error}") from None
            self._check((entry.index, entry.term) == (idx, term), f"entry {idx} says that it is {entry.index}")
            yield entry

    def _one_row(self, sql: str, what: str) -> tuple[int, int]:
        with reading(self._path):
            row = self._connection.execute(sql).fetchone()
        self._check(row is not None and checksum(*row[:2]) == row[2], what)
        return row[0], row[1]

    def _check(self, right: bool, what: str) -> None:
        if not right:
            raise damaged(self._path, what)


class LogStore(LogReader):
    """An ILogStore in one SQLite file.

    Args:
        path: an existing file, to which no other process may write.
        synchronous: SQLite's setting, as for ``open_directory``.
    Raises:
        StartRefused: the file is not a log, or has a newer format.
    """

    def __init__(self, path: str, synchronous: str) -> None:
        self.file = SqliteFile(path, LOG, synchronous)
        super().__init__(self.file.connection, path)

    def bind(self, identity: Mapping[str, str]) -> None:
        if identity:
            self.file.write(_facts(identity), 0)

    def begin_epoch(
        self, identity: Mapping[str, str], hard_state: HardState, first: int, entries: Sequence[Entry] = ()
    ) -> None:
        """Save the identity and hard state, and replace the entries from ``first`` on, all in one transaction."""
        statements: list[Statement] = [*_facts(identity), _hard_state(hard_state)]
        statements.append(("DELETE FROM entries WHERE idx >= ?", (first,)))
        inserted, size = _insertions(entries)
        self.file.write([*statements, *inserted], size)

    def save(self, ready: Ready) -> None:
        statements: list[Statement] = []
        if ready.hard_state is not None:
            statements.append(_hard_state(ready.hard_state))
        if ready.cut is not None:
            statements.append(("DELETE FROM entries WHERE idx >= ?", (ready.cut,)))
        inserted, size = _insertions(ready.entries)
        statements += inserted
        if statements:
            self.file.write(statements, size)

    def trim(self, index: int, term: int, rows_max: int) -> bool:
        """Make the log begin after ``index``, and delete at most ``rows_max`` of the entries up to that index.

        Return whether all those entries are now deleted. Any that remain, for example after a crash, are ignored by
        readers and deleted by a later call.
        """
        statements: list[Statement] = []
        if index > self.boundary().index:
            statements.append(_boundary(index, term))
        last = self._last_of_slice(index, rows_max)
        if last is not None:
            statements.append(("DELETE FROM entries WHERE idx <= ?", (last,)))
        if statements:
            self.file.write(statements, 0)
        left = self.file.connection.execute("SELECT 1 FROM entries WHERE idx <= ? LIMIT 1", (index,))
        return left.fetchone() is None

    def reset(self, index: int, term: int) -> None:
        # Leave the entries up to the boundary to ``trim``, because deleting them all here would block the reactor.
        statements = [_boundary(index, term)]
        # In Raft, later entries continue the old history. In Paxos, one can be the only copy of a chosen value.
        if not self._is_paxos():
            statements.append(("DELETE FROM entries WHERE idx > ?", (index,)))
        self.file.write(statements, 0)

    def shrink(self) -> None:
        self.file.shrink()

    def bytes_used(self) -> int:
        """Return the number of bytes used by the file and its write-ahead log."""
        return self.file.bytes_used()

    def truncate_wal(self) -> None:
        """Truncate the write-ahead log, waiting up to a second for readers."""
        self.file.checkpoint_wal("TRUNCATE")

    def close(self) -> None:
        self.file.close()

    def _last_of_slice(self, index: int, rows_max: int) -> int | None:
        found = self.file.connection.execute(
            "SELECT idx, length(entry) FROM entries WHERE idx <= ? ORDER BY idx LIMIT ?", (index, rows_max)
        )
        last, size = None, 0
        for idx, entry_bytes in found:
            size += entry_bytes
            if last is not None and size > _TRIM_BYTES:
                break
            last = idx
        found.close()
        return last


def _insertions(entries: Sequence[Entry]) -> tuple[list[Statement], int]:
    """Return the statements that store entries, and the entries' total size."""
    rows = [(entry.index, entry.term, _ENTRIES.encode(entry)) for entry in entries]
    return insertions("REPLACE INTO entries VALUES", rows, _UPSERT_MAX), sum([len(sealed) for _, _, sealed in rows])


def _facts(identity: Mapping[str, str]) -> list[Statement]:
    facts = [(name, value, checksum(name, value)) for name, value in identity.items()]
    return [("REPLACE INTO identity VALUES (?, ?, ?)", fact) for fact in facts]


def _hard_state(state: HardState) -> Statement:
    return "REPLACE INTO hard_state VALUES (1, ?, ?, ?)", (state.term, state.vote, checksum(state.term, state.vote))


def _boundary(index: int, term: int) -> Statement:
    return "REPLACE INTO boundary VALUES (1, ?, ?, ?)", (index, term, checksum(index, term))
