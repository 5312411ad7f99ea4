"""What counts as a lost write, and the table of results."""

import pytest

from benchmarks.loads.shard_move import Chain, Move, Values, tag_of
from benchmarks.shard_move import arriving
from twisted_kv.state_machine.configuration import shard_of


@pytest.mark.parametrize(
    ("value", "wrong"),
    [("1 3 ", 0), ("1 2 3 ", 0), ("1 ", 1), ("1 1 3 ", 1), ("3 1 ", 1), ("1 3 4 ", 1), ("", 2)],
)
def test_appends_are_there_once_and_in_order(value: str, wrong: int) -> None:
    """Number 2 has an unknown outcome, so it may be there."""
    chain = Chain("k")
    chain.acknowledged, chain.unknown = [1, 3], {2}
    assert chain.count_errors(value) == wrong


def test_possible_values() -> None:
    values = Values("t", 10, 30)
    assert len(values.value(3, 1)) == 30
    assert values.is_right(3, values.value(3, 0)), "the first value"
    values.record(3, 7, acknowledged=True)
    assert values.is_right(3, values.value(3, 7)) and not values.is_right(3, values.value(3, 0))
    values.record(3, 8, acknowledged=False)
    assert values.is_right(3, values.value(3, 7)) and values.is_right(3, values.value(3, 8))
    values.record(3, 9, acknowledged=True)
    assert not values.is_right(3, values.value(3, 8)), "a later one was acknowledged"
    assert not values.is_right(3, values.value(4, 9)) and not values.is_right(3, "")


def test_all_keys_are_of_one_shard() -> None:
    values = Values(tag_of(7, 128), 10, 30)
    assert {shard_of(values.key(number), 128) for number in range(10)} == {7}


def test_tasks_are_read_back_from_their_argument() -> None:
    move = Move(("c",), ("a", "b"), 1, 2, 10, 20, 0.3, 1.0, 2.0)
    assert Move.from_argument(move.as_argument()) == move


def test_unfinished_copies_are_reported_by_the_target() -> None:
    status = {"groups": {"100": [{"arriving": []}], "200": [{"node": 1}, {"arriving": [{"shard": 3}]}]}}
    assert arriving(status) == [{"shard": 3}]
