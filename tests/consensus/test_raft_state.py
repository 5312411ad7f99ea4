"""State of a Raft node after a start."""

from random import Random

import pytest

from tests.consensus.raft_single_node import VOTERS, restored
from twisted_kv.consensus.raft.roles import Follower, Learner
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.settings import DEFAULTS
from twisted_kv.consensus.types import NOBODY, Position


@pytest.mark.parametrize(("node", "role"), [(1, Follower), (-1, Learner), (4, Learner)])
def test_a_node_that_is_no_voter_starts_as_a_learner(node, role):
    state = State(node, VOTERS, restored(), Random(1), 0, DEFAULTS)
    assert type(state.role) is role and state.leader == NOBODY
    assert state.others == tuple(sorted(VOTERS - {node}))


def test_applied_entries_are_committed_as_far_as_the_log_contains_them():
    disk = restored(1, 1, 1, boundary=Position(4, 1))
    for applied, expected in ((0, (4, 4)), (6, (6, 6)), (99, (7, 99))):
        state = State(1, VOTERS, disk, Random(1), applied, DEFAULTS)
        assert (state.commit, state.applied) == expected
