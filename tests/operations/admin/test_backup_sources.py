"""Backups select, for each shard, the copy that has every acknowledged write."""

from typing import get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.operations.admin.backup_sources import FoundCopy, is_complete, parse_copy, select_copies
from twisted_kv.state_machine.configuration import ShardOwner
from twisted_kv.state_machine.shards.migration import Absent, Handing, Leaving, Parked, Pulling, Serving, State
from twisted_kv.state_machine.shards.shard_table import LocalShard, ShardTable

ONE, TWO, THREE = ShardOwner(1, 1, 1), ShardOwner(2, 1, 2), ShardOwner(3, 3, 3)


def test_served_and_parked_copies_are_selected() -> None:
    for state in (Serving(), Handing(TWO), Parked()):
        copy = FoundCopy(5, 1, state, 0)
        assert select_copies([copy], {5}) == {5: copy}
        assert select_copies([copy], {6}) == {}


def test_a_frozen_copy_is_selected_if_its_destination_is_pulling() -> None:
    frozen = FoundCopy(5, 1, Leaving(TWO), 0)
    assert select_copies([frozen, FoundCopy(5, 2, Pulling(ONE, ()), 1)], {5}) == {5: frozen}


def test_a_frozen_copy_alone_is_not_selected() -> None:
    """The destination may have served the shard, accepted writes and passed it on."""
    frozen = FoundCopy(5, 1, Leaving(TWO), 0)
    assert select_copies([frozen], {5}) == {}
    assert select_copies([frozen, FoundCopy(5, 3, Pulling(TWO, ()), 1)], {5}) == {}
    assert select_copies([frozen, FoundCopy(6, 2, Pulling(ONE, ()), 1)], {5}) == {}


def test_the_newer_of_two_complete_copies_is_selected() -> None:
    taken = FoundCopy(5, 2, Serving(), 1)
    for older in (Serving(), Leaving(TWO), Handing(TWO)):
        assert select_copies([taken, FoundCopy(5, 1, older, 0)], {5}) == {5: taken}


def test_shards_without_a_complete_copy_are_left_out() -> None:
    assert select_copies([FoundCopy(5, 2, Pulling(ONE, ()), 0)], {5}) == {}
    assert select_copies([], {5}) == {}
    assert [
        state for state in get_args(State) if not is_complete(state(*[ONE, ()][: len(state.__struct_fields__)][:2]))
    ] == [
        Absent,
        Pulling,
    ]


def test_a_copy_is_parsed_from_its_row() -> None:
    copy = LocalShard(ShardTable(), 5, 1)
    copy.set_state(2, Leaving(THREE))
    assert parse_copy(5, copy.row_value, 7) == FoundCopy(5, 2, Leaving(THREE), 7, 1)


@pytest.mark.slow
@settings(max_examples=250)
@given(st.data())
def test_the_selected_copy_has_every_acknowledged_write(data: st.DataObject) -> None:
    """One shard moves through all groups, and each group is read once, at any moment after the backup began.

    Model: copy k of the shard is in group k. The history is a list of the states of all copies, with steps in the only
    orders that the protocol allows.
    """
    copies = data.draw(st.integers(3, 4))
    history: list[tuple[object, ...]] = [(Serving(), *[Absent()] * (copies - 1))]
    holders = [ShardOwner(number + 1, 1, number + 1) for number in range(copies)]
    while not isinstance(history[-1][-1], Serving):
        now, following = history[-1], []
        for place, state in enumerate(now):
            later = now[place + 1] if place + 1 < copies else None
            if isinstance(state, Serving) and later is not None:
                following.append((place, Handing(holders[place + 1])))
            if isinstance(state, Handing) and isinstance(later, Pulling):
                following.append((place, Leaving(holders[place + 1])))
            if isinstance(state, Leaving) and not isinstance(later, Pulling) and place + 1 < copies:
                taken = isinstance(later, Serving | Handing | Leaving) or any(
                    not isinstance(each, Absent) for each in now[place + 2 :]
                )
                if taken:
                    following.append((place, Absent()))
            if isinstance(state, Absent) and place and isinstance(now[place - 1], Handing):
                following.append((place, Pulling(holders[place - 1], ())))
            if isinstance(state, Pulling) and isinstance(now[place - 1], Leaving):
                following.append((place, Serving()))
        place, state = data.draw(st.sampled_from(following))
        history.append((*now[:place], state, *now[place + 1 :]))
    asked = data.draw(st.integers(0, len(history) - 1))
    late = st.sampled_from([asked, len(history) - 1]) | st.integers(asked, len(history) - 1)
    looks = [data.draw(late) for _ in range(copies)]
    seen_copies = [FoundCopy(0, place + 1, history[look][place], place) for place, look in enumerate(looks)]
    chosen = select_copies(seen_copies, {0})
    # Every copy that was served before the backup began may have acknowledged writes.
    served = max(
        place for moment in history[: asked + 1] for place, state in enumerate(moment) if isinstance(state, Serving)
    )
    if chosen:
        assert chosen[0].snapshot >= served
    if len(set(looks)) == 1:
        assert chosen
