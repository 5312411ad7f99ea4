"""A data file's position (the index and term up to which entries are applied), and the totals of its rows."""

import sqlite3
from typing import NamedTuple

from twisted_kv.consensus.types import Position
from twisted_kv.storage.schema import checksum
from twisted_kv.storage.sqlite_file import damaged, reading


class Totals(NamedTuple):
    """Totals that detect missing or extra data: the number of rows, and the sum of the checksums of their runs."""

    row_count: int = 0
    crc_sum: int = 0

    def plus(self, other: Totals) -> Totals:
        """Return the totals after other rows were added."""
        return Totals(self.row_count + other.row_count, self.crc_sum + other.crc_sum)

    def minus(self, other: Totals) -> Totals:
        """Return the totals after other rows were deleted."""
        return Totals(self.row_count - other.row_count, self.crc_sum - other.crc_sum)


class DataState(NamedTuple):
    """A summary of a data file's contents.

    ``last_run`` is the ID of the last valid run (a block of rows). Later runs belong to an unfinished checkpoint.
    """

    position: Position
    totals: Totals
    last_run: int = 0


def read_state(connection: sqlite3.Connection, path: str) -> DataState:
    """Return a data file's position and totals.

    Raises:
        Damaged: they were changed.
    """
    with reading(path):
        row = connection.execute("SELECT * FROM position").fetchone()
    if row is None or checksum(*row[1:5], *row[6:]) != row[5]:
        raise damaged(path, "the position")
    _, index, term, row_count, crc_sum, _, last_run = row
    return DataState(Position(index, term), Totals(row_count, crc_sum), last_run)


def write_state(connection: sqlite3.Connection, state: DataState) -> None:
    """Replace the position and totals in the open transaction."""
    facts = (state.position.index, state.position.term, *state.totals)
    values = (*facts, checksum(*facts, state.last_run), state.last_run)
    connection.execute("REPLACE INTO position VALUES (1, ?, ?, ?, ?, ?, ?)", values)
