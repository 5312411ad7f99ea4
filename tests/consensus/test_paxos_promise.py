"""The promised ballot, and the leader that a node follows."""

from random import Random

import pytest

from tests.consensus.paxos_single_node import VOTERS, restored
from twisted_kv.consensus.leadership import has_active_leader
from twisted_kv.consensus.paxos.promise import become_follower, observe_ballot, promise
from twisted_kv.consensus.paxos.roles import Follower, Leader, PreCandidate
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.settings import DEFAULTS


@pytest.fixture
def state():
    return State(1, VOTERS, restored(2002, 2002), Random(1), 0, DEFAULTS)


def test_the_promised_ballot_never_decreases(state: State):
    """Paxos Made Simple §2.2."""
    promise(state, 1003)
    assert state.ballot == 2002
    with pytest.raises(AssertionError):
        become_follower(state, 1003)


def test_after_a_new_promise_earlier_acceptances_do_not_count(state: State):
    """The new leader may propose something else in these slots."""
    state.accepted_up_to = 2
    promise(state, 2002)
    assert state.accepted_up_to == 2
    promise(state, 3003)
    assert state.accepted_up_to == 0


def test_a_higher_ballot_ends_a_leadership_but_not_a_pre_vote(state: State):
    state.role = Leader(1, {}, 1)
    observe_ballot(state, 3003)
    assert isinstance(state.role, Follower) and state.elapsed < state.timeout
    state.role = PreCandidate(4001, {1})
    observe_ballot(state, 4003)
    assert isinstance(state.role, PreCandidate) and state.ballot == 4003


def test_a_leader_is_active_for_the_minimum_election_timeout(state: State):
    """Ongaro's thesis §4.2.3."""
    assert not has_active_leader(state)
    become_follower(state, 2002, leader=2)
    state.elapsed = DEFAULTS.election_ticks - 1
    assert has_active_leader(state)
    state.elapsed += 1
    assert not has_active_leader(state)
