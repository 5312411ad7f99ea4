"""The position of a data file."""

import sqlite3

import pytest

from twisted_kv.consensus.types import Position
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.position import DataState, Totals, read_state, write_state
from twisted_kv.storage.schema import DATA, empty_file


@pytest.fixture
def connection(tmp_path):
    (tmp_path / "file").write_bytes(empty_file(DATA))
    opened = sqlite3.connect(tmp_path / "file")
    yield opened
    opened.close()


def test_a_position_is_replaced(connection):
    assert read_state(connection, "here") == DataState(Position(0, 0), Totals(0, 0))
    state = DataState(Position(7, 2), Totals(5, 1 << 40), 3)
    write_state(connection, state)
    assert read_state(connection, "here") == state


@pytest.mark.parametrize("column", ["idx", "term", "row_count", "crc_sum", "last_run"])
def test_every_field_is_checked(connection, column):
    write_state(connection, DataState(Position(7, 2), Totals(5, 9), 4))
    connection.execute(f"UPDATE position SET {column} = 1")
    with pytest.raises(Damaged, match="here is damaged \\(the position\\)"):
        read_state(connection, "here")


def test_totals_are_added_and_subtracted():
    assert Totals(5, 9).plus(Totals(1, 2)).minus(Totals(3, 3)) == Totals(3, 8)
