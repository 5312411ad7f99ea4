"""Values that both cores take and return."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.consensus.types import Entry, HardState, NotLeader, Ready, Role, SnapshotSource, SoftState, entry_bytes


@pytest.mark.parametrize("ready", [Ready(hard_state=HardState(1, 1)), Ready(cut=3), Ready(entries=(Entry(1, 1),))])
def test_term_vote_cut_and_entries_must_be_saved(ready):
    assert ready.must_save


@pytest.mark.parametrize(
    "ready",
    [
        Ready(),
        Ready(committed=(Entry(1, 1),)),
        Ready(soft_state=SoftState(Role.FOLLOWER, 1, 2)),
        Ready(fetch=SnapshotSource(1, 2, 3)),
    ],
)
def test_nothing_else_must_be_saved(ready):
    assert not ready.must_save


def test_not_leader_names_the_leader():
    assert NotLeader(3).leader == 3


@pytest.mark.slow
@given(st.integers(0, 1 << 62), st.integers(0, 1 << 62), st.lists(st.binary(max_size=300)))
def test_an_entry_is_never_larger_than_estimated(index, term, commands):
    """Otherwise a message could exceed the limit of the transport."""
    entry = Entry(index, term, tuple(commands))
    assert len(msgspec.msgpack.encode(entry)) <= entry_bytes(entry)
