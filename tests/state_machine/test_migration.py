"""The table of transitions of a moving shard."""

import itertools
import typing

import msgspec
import pytest

from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.rows import Cursor
from twisted_kv.state_machine.shards.migration import (
    BLOCKING_STATES,
    EVENTS,
    ROUNDS_MAX,
    ROUNDS_PER_CHUNK,
    SERVED_STATES,
    TRANSITIONS,
    Absent,
    Cancelled,
    ChunkReceived,
    Event,
    Frozen,
    Gained,
    Handing,
    LastChunkReceived,
    Leaving,
    Lost,
    Parked,
    Pulling,
    Regained,
    Released,
    Serving,
    StartedEmpty,
    State,
    Unowned,
    event_for,
    next_state,
)

A, B = ShardOwner(1, 1, 1), ShardOwner(2, 1, 2)
HALF, MORE = Cursor(("key", "k"), False, 0), Cursor(("key", "m"), False, 0)
EXAMPLES = {
    Absent: Absent(),
    Pulling: Pulling(A, ("ep",), 2, HALF),
    Serving: Serving(),
    Handing: Handing(B),
    Leaving: Leaving(B),
    Parked: Parked(),
}
BEFALLS = {
    StartedEmpty: StartedEmpty(1),
    Gained: Gained(2, A, ("ep",)),
    Regained: Regained(3),
    Lost: Lost(B),
    Unowned: Unowned(),
    Cancelled: Cancelled(),
    ChunkReceived: ChunkReceived(2, MORE, False, 100),
    LastChunkReceived: LastChunkReceived(2),
    Frozen: Frozen(),
    Released: Released(),
}


def test_the_table_has_every_state_with_every_event():
    assert set(typing.get_args(State)) == set(EXAMPLES)
    assert set(EVENTS) == set(typing.get_args(Event)) == set(BEFALLS)
    assert set(TRANSITIONS) == set(itertools.product(EXAMPLES, EVENTS))


MOVES = {
    (Absent, StartedEmpty): Serving(),
    (Absent, Gained): Pulling(A, ("ep",)),
    (Pulling, ChunkReceived): Pulling(A, ("ep",), 3, MORE, False, 0, 100),
    (Pulling, LastChunkReceived): Serving(),
    (Serving, Lost): Handing(B),
    (Serving, Unowned): Parked(),
    (Pulling, Cancelled): Absent(),
    (Handing, Frozen): Leaving(B),
    (Handing, Regained): Serving(),
    (Handing, Lost): Handing(B),
    (Handing, Unowned): Parked(),
    (Leaving, Regained): Serving(),
    (Leaving, Lost): Leaving(B),
    (Leaving, Unowned): Parked(),
    (Leaving, Released): Absent(),
    (Parked, Regained): Serving(),
    (Parked, Lost): Leaving(B),
}
STAYS = {
    (Absent, Lost),
    (Absent, Unowned),
    (Serving, Regained),
    (Parked, Unowned),
}


@pytest.mark.parametrize(("state", "event"), sorted(TRANSITIONS, key=str))
def test_every_transition(state, event):
    """A configuration that contradicts the state is refused. Any other event that does not fit the state changes
    nothing."""
    after = next_state(EXAMPLES[state], BEFALLS[event])
    if (state, event) in MOVES:
        assert after == MOVES[state, event]
    elif (state, event) in STAYS or event in (ChunkReceived, LastChunkReceived, Frozen, Released):
        assert after is EXAMPLES[state]
    else:
        assert after is None


@pytest.mark.parametrize("chunk", [0, 1, 3])
def test_only_the_next_chunk_counts(chunk):
    """Repeated and late chunks are ignored, and those that come too early."""
    pulling = EXAMPLES[Pulling]
    assert next_state(pulling, ChunkReceived(chunk, Cursor(("key", "z")), False, 1)) is pulling
    assert next_state(pulling, LastChunkReceived(chunk)) is pulling


def test_the_freeze_is_requested_when_no_changes_are_left_or_too_many_come():
    """Never before all rows were copied once."""
    walked, pulling = Cursor(("key", "m"), True, 7), EXAMPLES[Pulling]
    assert not next_state(pulling, ChunkReceived(2, MORE, True, 1)).needs_freeze
    assert next_state(pulling, ChunkReceived(2, walked, True, 1)).needs_freeze
    state = next_state(pulling, ChunkReceived(2, walked, False, 1))
    for chunk in range(3, 3 + ROUNDS_MAX):
        assert not state.needs_freeze
        state = next_state(state, ChunkReceived(chunk, walked, False, 1))
    assert state.needs_freeze


def test_a_large_shard_may_take_more_rounds():
    """Rows that are not copied before the freeze prolong the time in which the shard is not served."""
    walked, pulling = Cursor(("key", "m"), True, 7), EXAMPLES[Pulling]
    large = ChunkReceived(2, walked, False, 100 * ROWS_CHUNK_BYTES)
    state = next_state(pulling, large)
    for chunk in range(3, 3 + ROUNDS_MAX + 100 * ROUNDS_PER_CHUNK):
        assert not state.needs_freeze
        state = next_state(state, msgspec.structs.replace(large, chunk=chunk))
    assert state.needs_freeze


def test_which_states_are_served_and_which_block_configurations():
    assert {Serving, Handing} == SERVED_STATES
    assert {Pulling, Handing} == BLOCKING_STATES


def test_states_can_be_stored_as_json():
    for state in EXAMPLES.values():
        assert msgspec.json.decode(msgspec.json.encode(state), type=State) == state


def configured(gid, holder, source):
    members = (GroupEntry(1, 1, ("ep:1",)), GroupEntry(2, 1, ("ep:2",)))
    return Configuration(5, (gid,), members, (holder,), (source,))


@pytest.mark.parametrize(
    ("gid", "holder", "source", "own_gid", "num", "state", "event"),
    [
        (0, None, None, False, 0, Absent(), Unowned()),
        (0, A, None, False, 1, Serving(), Unowned()),
        (2, B, A, False, 1, Serving(), Lost(B)),
        (1, ShardOwner(1, 5, 5), A, False, 1, Parked(), Lost(ShardOwner(1, 5, 5))),  # other servers with the same gid
        (1, ShardOwner(1, 1, 5), None, True, 0, Absent(), StartedEmpty(5)),
        (1, ShardOwner(1, 1, 5), B, True, 0, Absent(), Gained(5, B, ("ep:2",))),
        (1, A, None, True, 1, Serving(), Regained(1)),
        (1, ShardOwner(1, 5, 5), A, True, 1, Parked(), Regained(5)),
        (
            1,
            ShardOwner(1, 1, 5),
            B,
            True,
            1,
            Parked(),
            Gained(5, B, ("ep:2",)),
        ),  # contradicts the state: refused by the table
        (1, ShardOwner(1, 1, 5), A, True, 1, Serving(), Gained(5, A, ("ep:1",))),  # same
    ],
)
def test_the_event_that_a_configuration_causes(gid, holder, source, own_gid, num, state, event):
    """The number of the copy decides whether the group already has the data, never gid or address."""
    assert event_for(configured(gid, holder, source), 0, own_gid, num, state) == event
