"""The position of each change continues right after it, also among changes that came together."""

from typing import Any

import pytest

from twisted_kv.client.coordination.watch_permissions import UNREPORTED
from twisted_kv.client.coordination.watched_changes import (
    Change,
    convert,
    convert_last,
    encode_position,
    highest,
    parse_position,
)
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.commands import ShardChange, ShardPosition

KNOWN = {1: ShardPosition(1, 5), 2: ShardPosition(2, 7)}


def change(shard: int, revision: int, key: str) -> ShardChange:
    return ShardChange(shard, revision, key, Entry(key, "new", revision, 1, 2), Entry(key, "old", 1, 1, 1))


def test_each_position_contains_the_changes_before_it() -> None:
    changes = [change(1, 5, "a"), change(1, 5, "b"), change(2, 7, "c")]
    first, second, third = convert("prod", [KNOWN], changes)
    assert (first.key, first.value, first.previous, first.revision) == ("a", "new", "old", 5)
    assert parse_position(first.position) == (
        "prod",
        {1: ShardPosition(1, 5, "a"), 2: ShardPosition(2, 7)},
        UNREPORTED,
    )
    assert parse_position(second.position) == (
        "prod",
        {1: ShardPosition(1, 5, "b"), 2: ShardPosition(2, 7)},
        UNREPORTED,
    )
    assert parse_position(third.position) == (
        "prod",
        {1: ShardPosition(1, 5, "b"), 2: ShardPosition(2, 7, "c")},
        UNREPORTED,
    )


class CountedChanges(list[ShardChange]):
    """Counts the changes that are read in slices."""

    read = 0

    def __getitem__(self, index: Any) -> Any:
        found = super().__getitem__(index)
        self.read += len(found) if isinstance(index, slice) else 1
        return found


def test_a_position_continues_from_that_of_an_earlier_change() -> None:
    """Programs that store the position of every change would become slower with each one of a long page."""
    changes = CountedChanges(change(1 + number % 2, 10 + number, "a") for number in range(50))
    found = convert("prod", [KNOWN], changes)
    positions = [each.position for each in found]
    assert changes.read == 50
    assert positions[::-1] == [each.position for each in found[::-1]]
    assert parse_position(positions[48]) == (
        "prod",
        {1: ShardPosition(1, 58, "a"), 2: ShardPosition(2, 57, "a")},
        UNREPORTED,
    )


def test_another_watch_continues_only_after_the_whole_state() -> None:
    """It would lack the keys that this one has returned."""
    present = [Change("a", "1", 4, None, True, True)]
    (alone,) = convert_last(present, [], "end")
    assert (alone, alone.position) == (present[0], "end")
    state, last = convert_last(present, [change(1, 5, "a")], "end")
    assert (state.position, last.position, last.value, last.previous) == ("", "end", "new", "old")


def test_the_highest_position_of_each_shard_counts() -> None:
    assert highest([KNOWN, {1: ShardPosition(1, 5, "a"), 2: ShardPosition(2, 6)}]) == {
        1: ShardPosition(1, 5, "a"),
        2: ShardPosition(2, 7),
    }


def test_positions_are_checked() -> None:
    assert parse_position(None) == parse_position("") == ("", {}, UNREPORTED)
    assert parse_position(encode_position("prod", KNOWN.values())) == ("prod", KNOWN, UNREPORTED)
    with pytest.raises(BadRequest):
        parse_position("{}")
    with pytest.raises(WrongType):
        parse_position(7)
