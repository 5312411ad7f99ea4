"""State of a Paxos node after a start."""

from random import Random

import pytest

from tests.consensus.paxos_single_node import VOTERS, restored
from twisted_kv.consensus.paxos.roles import Follower, Learner
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.settings import DEFAULTS
from twisted_kv.consensus.types import NOBODY, Position


@pytest.mark.parametrize(("node", "role"), [(1, Follower), (-1, Learner), (4, Learner)])
def test_a_paxos_node_that_is_no_voter_starts_as_a_learner(node, role):
    state = State(node, VOTERS, restored(), Random(1), 0, DEFAULTS)
    assert type(state.role) is role and state.leader == NOBODY
    assert state.others == tuple(sorted(VOTERS - {node}))


def test_only_applied_entries_are_known_to_be_chosen():
    disk = restored(7, 7, 7, boundary=Position(4, 7))
    for applied, chosen in ((0, 4), (6, 6)):
        state = State(1, VOTERS, disk, Random(1), applied, DEFAULTS)
        assert (state.commit, state.applied, state.known_commit) == (chosen, chosen, chosen)


def test_a_saved_commit_index_is_restored():
    disk = restored(7, 7, 7, vote=6, boundary=Position(4, 7))
    state = State(1, VOTERS, disk, Random(1), 5, DEFAULTS)
    assert (state.commit, state.applied, state.accepted_up_to) == (6, 5, 6)


def test_election_timeouts_are_random_except_for_the_only_voter():
    state = State(1, VOTERS, restored(), Random(1), 0, DEFAULTS)
    timeouts = set()
    for _ in range(100):
        state.reset_election_timer()
        timeouts.add(state.timeout)
    assert timeouts == set(range(DEFAULTS.election_ticks, 2 * DEFAULTS.election_ticks))
    assert State(1, frozenset({1}), restored(), Random(1), 0, DEFAULTS).timeout == 1
