"""Records: the numbers of a key and its value, in one text or byte string."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.keys.records import (
    entry_of,
    line_length,
    make_record,
    next_record,
    numbers_of,
    value_in,
    value_size,
)
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.packed_records import pack, unpack

VALUES = st.text() | st.binary()


@pytest.mark.slow
@given(VALUES, st.integers(1, 1 << 70), st.integers(1, 1 << 70), st.integers(1, 1 << 70))
def test_a_record_returns_what_was_stored(value: str | bytes, revision: int, created: int, version: int) -> None:
    record = make_record(value, revision, created, version)
    row = unpack(record)
    assert type(row) is type(value) is type(value_in(record)) and pack(row) == pack(record) == record
    assert type(record) is bytes or record.isascii(), "other text would need up to five times its size"
    assert size_of(row) == len(record), "the results of transactions are measured by it"
    assert value_in(record) == value and numbers_of(record) == (revision, created, version)
    assert row[: line_length(record)] + value == row
    assert value_size(record) == len(value.encode() if isinstance(value, str) else value)
    assert entry_of("k", record) == Entry("k", value, revision, created, version)


@given(VALUES, VALUES, VALUES)
def test_each_change_counts_whatever_the_types(first: str | bytes, second: str | bytes, third: str | bytes) -> None:
    record = next_record(next_record(next_record(None, first, 5), second, 7), third, 9)
    assert numbers_of(record) == (9, 5, 3) and value_in(record) == third
