"""Rows: their order, and their types after encoding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.common.codec import Codec
from twisted_kv.state_machine import rows as rows_module
from twisted_kv.state_machine.rows import MACHINE_SHARD, ChangedRows, Row, RowKey, merge_names

NAMES = st.text(max_size=6)
KEYS = st.builds(RowKey, st.integers(-1, 3), st.integers(0, 3), NAMES, NAMES)
ROWS = st.builds(Row, st.integers(-1, 3), st.integers(0, 3), NAMES, NAMES, st.one_of(st.none(), st.text(), st.binary()))


@pytest.mark.slow
@given(st.lists(KEYS))
def test_row_keys_are_ordered_by_their_fields(keys: list[RowKey]) -> None:
    fields = sorted((key.shard, key.num, key.space, key.name) for key in keys)
    assert [(key.shard, key.num, key.space, key.name) for key in sorted(keys)] == fields


@given(ROWS)
def test_encoding_preserves_the_type_of_a_value(row: Row) -> None:
    """Text must not be decoded as bytes."""
    codec: Codec[Row] = Codec(Row)
    copy = codec.decode(codec.encode(row))
    assert copy == row and type(copy.value) is type(row.value)


@given(ROWS)
def test_the_key_of_a_row(row: Row) -> None:
    assert row.key == RowKey(row.shard, row.num, row.space, row.name)


@pytest.mark.parametrize(("value", "size"), [(None, 19), ("abcd", 23), (b"abcd", 23)])
def test_the_size_of_a_row(value: str | bytes | None, size: int) -> None:
    assert Row(1, 2, "key", "abc", value).size == size


def test_rows_without_a_shard_come_first() -> None:
    assert RowKey(MACHINE_SHARD, 0, "z", "z") < RowKey(0, 0, "", "")


def test_changed_rows_are_returned_in_key_order():
    """So a store writes each page only once."""
    rows = {(1, 2, "key", "b"): "1", (1, 2, "key", "a"): None, (-1, 0, "owed", "x"): "2", (1, 2, "copy", ""): "3"}
    changed = ChangedRows.from_rows(rows)
    assert [row.key for row in changed.rows()] == sorted(row.key for row in changed.rows())
    assert list(changed) == sorted(rows)
    assert (len(changed), dict(changed)) == (4, rows)
    assert changed == rows and ChangedRows() == {}
    with pytest.raises(KeyError):
        changed[1, 2, "key", "c"]


def test_changed_rows_are_sorted_in_steps():
    """Sorting all at once would block the reactor."""
    count = 2 * rows_module.SORTED_AT_ONCE + 1
    rows = {(shard, 1, "key", f"{name * 7919 % 30_011:05}"): "v" for shard in (2, 0) for name in range(count)}
    changed = ChangedRows.from_rows(rows)
    assert len(list(changed.sort_in_steps())) == 2 * 3
    assert list(changed) == sorted(rows) and dict(changed) == rows


@pytest.mark.slow
@given(st.lists(NAMES, unique=True, max_size=40), st.integers(1, 5), st.integers(1, 9))
def test_merged_names_are_sorted_and_complete(names, list_count, count):
    lists = [sorted(names[number::list_count]) for number in range(list_count)]
    parts = list(merge_names(lists, count))
    assert [name for part in parts for name in part] == sorted(name for names in lists for name in names)


def test_merged_names_come_in_parts_of_limited_size():
    lists = [[f"{number:04}" for number in range(start, 3000, 3)] for start in range(3)]
    assert max(map(len, merge_names(lists, 100))) <= 100


def test_lists_that_follow_each_other_are_merged_in_whole_parts():
    """Such are the keys of a range that was deleted. Each part costs something for every list."""
    lists = [[f"{first + number:04}" for number in range(200)] for first in range(0, 4000, 200)]
    assert [*map(len, merge_names(lists, 100))] == [100] * 40
