"""Leadership transfer (thesis §3.10)."""

import pytest

from tests.consensus.raft_single_node import Node, restored, select
from twisted_kv.consensus.raft.messages import Append, HeartbeatAck, PreVoteRequest, TimeoutNow, VoteAnswer, VoteRequest
from twisted_kv.consensus.types import NotLeader, Role, SaveStalled, TransferLeadership


def leading():
    node = Node()
    node.lead()
    node.ack(2, 3)
    return node


def test_an_up_to_date_target_campaigns_at_once():
    node = leading()
    assert node.step(TransferLeadership(3)) == [TimeoutNow(1, 3, node.status.term)]


def test_a_target_that_is_behind_gets_the_entries_first():
    node = leading()
    node.core.propose(b"a")
    assert not select(TimeoutNow, node.step(TransferLeadership(3)))
    assert not select(TimeoutNow, node.ack(2))
    assert select(TimeoutNow, node.ack(3), to=3)
    assert not select(TimeoutNow, node.ack(3)), "it is sent once"


def test_the_default_target_is_the_most_up_to_date_follower():
    node = leading()
    node.core.propose(b"a")
    node.settle()
    node.ack(3)
    assert node.step(TransferLeadership()) == [TimeoutNow(1, 3, node.status.term)]


def test_commands_are_refused_until_the_transfer_ends_or_times_out():
    node = leading()
    node.step(TransferLeadership(3))
    with pytest.raises(NotLeader) as refusal:
        node.core.propose(b"a")
    assert refusal.value.leader == 3
    for _ in range(node.settings.election_ticks):
        node.step(HeartbeatAck(2, 1, node.status.term, 0))
        node.tick()
    assert node.status.role is Role.LEADER
    node.core.propose(b"a")


def test_only_another_voter_can_be_the_target():
    node = leading()
    assert node.step(TransferLeadership(1), TransferLeadership(-2), TransferLeadership(9)) == []
    node.core.propose(b"a")
    assert select(Append, node.settle())


def test_a_follower_ignores_a_transfer():
    assert Node().step(TransferLeadership(2)) == []


def test_the_targets_vote_request_is_marked():
    """There is no pre-vote. Because of the mark, voters do not ignore the request although the leader is active."""
    node = Node(disk=restored(1, term=4))
    sent = node.step(TimeoutNow(2, 1, 4))
    assert sent == [VoteRequest(1, 2, 5, 1, 1, True), VoteRequest(1, 3, 5, 1, 1, True)]


def test_followers_of_an_active_leader_vote_for_its_target():
    node = Node(disk=restored(1))
    node.step(Append(2, 1, 1, 1, 1, 0, ()))
    assert node.step(VoteRequest(3, 1, 2, 1, 1, False)) == []
    assert node.step(VoteRequest(3, 1, 2, 1, 1, True)) == [VoteAnswer(1, 3, 2, True)]


def test_a_target_that_cannot_save_and_a_learner_do_not_campaign():
    node = Node()
    assert node.step(SaveStalled(), TimeoutNow(2, 1, 1)) == []
    assert not select(PreVoteRequest, Node(node=-1).step(TimeoutNow(2, -1, 1)))
