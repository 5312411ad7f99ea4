"""Raft elections, one rule at a time."""

import pytest

from tests.consensus.raft_single_node import VOTERS, Node, restored, select
from twisted_kv.consensus.raft.messages import (
    Append,
    Heartbeat,
    HeartbeatAck,
    NewerTerm,
    PreVoteAnswer,
    PreVoteRequest,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    NOBODY,
    DiskFull,
    Entry,
    HardState,
    PeerUnreachable,
    Role,
    SaveResumed,
    SaveStalled,
)

TICKS = CoreSettings().election_ticks


def test_timeouts_are_random_between_once_and_twice_the_election_timeout():
    """§5.2, §9.3."""
    fired = set()
    for seed in range(60):
        node, ticks = Node(seed=seed), 1
        while not node.tick():
            ticks += 1
        fired.add(ticks)
    assert min(fired) >= TICKS and max(fired) < 2 * TICKS and len(fired) > TICKS // 2


def test_a_pre_vote_comes_before_the_new_term():
    """§5.2, thesis §9.6."""
    node = Node(disk=restored(1, 1, term=3))
    assert node.time_out() == [PreVoteRequest(1, 2, 4, 2, 1), PreVoteRequest(1, 3, 4, 2, 1)]
    assert (node.status.role, node.status.term) == (Role.CANDIDATE, 3)
    sent = node.step(PreVoteAnswer(2, 1, 3, 4, True))
    assert sent == [VoteRequest(1, 2, 4, 2, 1, False), VoteRequest(1, 3, 4, 2, 1, False)]
    assert node.readies[-1].hard_state == HardState(4, 1)


def test_a_pre_vote_is_repeated_soon_and_does_not_raise_the_term():
    """Thesis §9.6: other nodes may notice the loss of the leader a tick later."""
    node = Node(disk=restored(1, 1, term=3))
    asked = node.time_out()
    soon = node.settings.heartbeat_ticks
    assert node.tick(soon - 1) == []
    assert node.tick() == asked
    assert node.tick(20 * soon) == asked * 20
    assert (node.status.term, node.readies[-1].hard_state) == (3, None)


def test_a_candidate_waits_a_full_timeout_before_the_next_election():
    """§5.2: each election raises the term."""
    node = Node(disk=restored(1, 1, term=3))
    node.campaign()
    assert node.tick(TICKS - 1) == []


def test_a_majority_elects_a_leader_which_appends_a_no_op():
    """§5.2, §8."""
    node = Node(disk=restored(1, 1))
    sent = node.lead()
    assert [message.entries for message in select(Append, sent)] == [(Entry(3, node.status.term),)] * 2
    assert node.status.leader == 1


def test_the_only_voter_leads_after_its_own_save():
    node = Node(voters=frozenset({1}))
    node.core.tick()
    ready = node.core.ready()
    assert ready.hard_state == HardState(1, 1) and node.status.role is Role.CANDIDATE
    node.core.advance(ready)
    assert node.status.role is Role.LEADER


def test_one_vote_per_term_first_come_first_served():
    """§5.2."""
    node = Node()
    assert node.step(VoteRequest(2, 1, 1, 0, 0, False)) == [VoteAnswer(1, 2, 1, True)]
    assert node.step(VoteRequest(3, 1, 1, 9, 1, False)) == [VoteAnswer(1, 3, 1, False)]
    assert node.step(VoteRequest(2, 1, 1, 0, 0, False)) == [VoteAnswer(1, 2, 1, True)], "the same answer again"


def test_messages_of_an_older_term_are_answered_with_the_newer_one():
    """§5.1."""
    node = Node(disk=restored(term=5))
    assert node.step(VoteRequest(2, 1, 4, 9, 4, False)) == [NewerTerm(1, 2, 5)]
    assert node.step(Heartbeat(2, 1, 4, 0, 0)) == [NewerTerm(1, 2, 5)]
    assert node.status.leader == NOBODY


def test_a_newer_term_makes_every_role_a_follower():
    """§5.1."""
    for reach in (Node.time_out, Node.campaign, Node.lead):
        node = Node()
        reach(node)
        node.step(NewerTerm(2, 1, 9))
        assert (node.status.role, node.status.term, node.status.leader) == (Role.FOLLOWER, 9, NOBODY)


def test_a_candidate_follows_the_winner_of_its_term():
    """§5.2."""
    node = Node()
    node.campaign()
    node.step(Heartbeat(3, 1, node.status.term, 0, 0))
    assert (node.status.role, node.status.leader) == (Role.FOLLOWER, 3)


def test_only_a_leader_or_a_granted_vote_resets_the_timer():
    """§5.2: otherwise other messages could delay an election for ever."""
    node = Node()
    for _ in range(2 * TICKS):
        sent = node.tick()
        if sent:
            return
        # A heartbeat of an older term, a pre-vote request and a refused vote do not reset the timer.
        node.step(
            Heartbeat(2, 1, 0, 0, 0) if node.status.term else NewerTerm(3, 1, 1),
            PreVoteRequest(2, 1, 9, 0, 0),
            VoteAnswer(2, 1, 1, False),
        )
    raise AssertionError("the timer never fired")


def test_a_broken_connection_to_the_leader_skips_the_minimum_timeout():
    """§5.2: the random part still keeps candidates apart."""
    fired = set()
    for seed in range(60):
        node, ticks = Node(seed=seed), 1
        node.step(Heartbeat(2, 1, 1, 0, 0), PeerUnreachable(3))
        assert not node.tick(TICKS - 1), "the other peer does not lead"
        node.step(Heartbeat(2, 1, 1, 0, 0), PeerUnreachable(2))
        while not node.tick():
            ticks += 1
        fired.add(ticks)
    assert min(fired) == 1 and max(fired) < TICKS and len(fired) > TICKS // 2


def test_a_heartbeat_after_a_broken_connection_resets_the_timer():
    """A working leader must not be deposed."""
    node = Node()
    node.step(Heartbeat(2, 1, 1, 0, 0), PeerUnreachable(2))
    assert select(PreVoteAnswer, node.step(PreVoteRequest(3, 1, 2, 0, 0)))
    node.step(Heartbeat(2, 1, 1, 0, 0))
    assert not node.step(PreVoteRequest(3, 1, 2, 0, 0)) and not node.tick(TICKS - 1)


def test_a_granted_vote_resets_the_timer():
    """§5.2."""
    node = Node()
    node.tick(TICKS - 1)
    node.step(VoteRequest(2, 1, 1, 0, 0, False))
    assert not node.tick(TICKS - 1)


def test_a_leader_without_a_quorum_steps_down_after_an_election_timeout():
    """Thesis §6.2. In a group of five, one follower is not enough."""
    node = Node(voters=frozenset({1, 2, 3, 4, 5}))
    node.lead()
    for _ in range(TICKS - 1):
        node.step(HeartbeatAck(2, 1, node.status.term, 0))
        node.tick()
    assert node.status.role is Role.LEADER
    node.tick()
    assert (node.status.role, node.status.leader) == (Role.FOLLOWER, NOBODY)


def test_a_leader_with_a_quorum_stays():
    node = Node()
    node.lead()
    for _ in range(5 * TICKS):
        node.step(HeartbeatAck(2, 1, node.status.term, 0))
        node.tick()
    assert node.status.role is Role.LEADER


@pytest.mark.parametrize("event", [SaveStalled(), DiskFull()])
def test_a_node_that_cannot_save_steps_down_and_does_not_campaign(event):
    node = Node()
    node.lead()
    node.step(event)
    assert node.status.role is Role.FOLLOWER
    assert node.tick(5 * TICKS) == [], "campaigned without a working disk"
    term = node.status.term
    assert node.step(PreVoteRequest(2, 1, term + 1, 9, term)) == [PreVoteAnswer(1, 2, term, term + 1, False)]
    node.step(SaveResumed())
    assert not node.tick(TICKS - 1), "a full timeout first"
    assert select(PreVoteRequest, node.time_out())


def test_a_node_with_a_full_disk_does_not_vote_but_one_with_a_slow_disk_may():
    """A vote would still fit on a full disk, but a leader elected by such votes could not append anything."""
    for event, granted in ((DiskFull(), False), (SaveStalled(), True)):
        node = Node()
        assert node.step(event, VoteRequest(2, 1, 1, 0, 0, False)) == [VoteAnswer(1, 2, 1, granted)]


@pytest.mark.parametrize("asked", [4, 5])
def test_a_pre_vote_for_the_current_or_an_older_term_is_refused(asked):
    """Thesis §9.6: the sender must learn the term first."""
    node = Node(disk=restored(1, term=5))
    assert node.step(PreVoteRequest(2, 1, asked, 99, 4)) == [PreVoteAnswer(1, 2, 5, asked, False)]


def test_two_pre_candidates_vote_for_each_other():
    node = Node(voters=VOTERS)
    node.time_out()
    assert node.step(PreVoteRequest(2, 1, 1, 0, 0)) == [PreVoteAnswer(1, 2, 0, 1, True)]
