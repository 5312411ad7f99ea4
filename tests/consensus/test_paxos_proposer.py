"""Paxos phase 2, as the leader runs it."""

import pytest

from tests.consensus.paxos_single_node import Node, restored, select
from twisted_kv.consensus.paxos.messages import Accept, Accepted, BallotRefused, Heartbeat, HeartbeatAck, TakeOver
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    Entry,
    LearnerSeen,
    NotLeader,
    PeerUnreachable,
    ReadIndex,
    Role,
    TransferLeadership,
)


def leading(**knobs):
    """Return a leader whose barrier, slot 1, is decided."""
    node = Node(**knobs)
    node.lead()
    node.ack(*node.others)
    return node


def put(node: Node, *commands):
    """Propose each command in its own slot; return the messages sent."""
    sent = []
    for command in commands:
        node.core.propose(command)
        sent += node.settle()
    return sent


def beats(node: Node, peer, level, count=1):
    """Let a peer answer heartbeats, having accepted everything up to ``level``; return the messages sent."""
    sent = []
    for _ in range(count):
        sent += node.step(HeartbeatAck(peer, 1, node.status.term, 0, level, 0))
    return sent


# ── proposing ──────────────────────────────────────────────────────────────────────────────────────


def test_a_command_takes_one_round_trip():
    """Paxos Made Simple §3: phase 1 is over for all slots to come."""
    node = leading()
    sent = put(node, b"a")
    ballot = node.status.term
    assert sent == [Accept(1, peer, ballot, 1, (Entry(2, ballot, (b"a",)),)) for peer in (2, 3)]
    node.step(Accepted(2, 1, ballot, (2,), 2))
    assert node.readies[-1].committed == (Entry(2, ballot, (b"a",)),)


def test_commands_between_two_readies_share_slots_of_limited_size():
    node = leading(settings=CoreSettings(entry_bytes_max=4))
    tickets = [node.core.propose(command) for command in (b"aa", b"bb", b"cc")]
    assert [(ticket.index, ticket.position) for ticket in tickets] == [(2, 0), (2, 1), (3, 0)]
    (first, _) = select(Accept, node.settle())
    assert [entry.commands for entry in first.entries] == [(b"aa", b"bb"), (b"cc",)]


def test_messages_in_flight_to_a_peer_are_limited():
    """Ongaro's thesis §10.2.1; a peer that answers does not wait for the other."""
    node = leading(settings=CoreSettings(window_messages=2))
    put(node, b"a", b"b")
    assert select(Accept, put(node, b"c")) == []
    (accept,) = select(Accept, node.step(Accepted(3, 1, node.status.term, (2,), 2)))
    assert accept.to == 3 and [entry.index for entry in accept.entries] == [4]


def test_an_unreachable_peer_gets_no_proposals_until_it_answers():
    node = leading()
    node.step(PeerUnreachable(2))
    assert {accept.to for accept in select(Accept, put(node, b"a"))} == {3}
    assert select(Accept, beats(node, 2, 1), to=2)


def test_a_learner_gets_proposals_and_no_quorum_counts_it():
    node = leading()
    node.step(LearnerSeen(-3))
    assert {accept.to for accept in select(Accept, put(node, b"a"))} == {2, 3, -3}
    node.step(Accepted(-3, 1, node.status.term, (2,), 2))
    assert node.status.commit == 1


def test_a_leader_steps_down_for_a_learner_with_a_higher_ballot():
    """Its next ballot is above that one, so the learner can follow."""
    node = leading()
    node.step(LearnerSeen(-3))
    node.step(BallotRefused(-3, 1, 45_003))
    assert (node.status.role, node.status.term) == (Role.FOLLOWER, 45_003)


# ── counting ───────────────────────────────────────────────────────────────────────────────────────


def test_slots_are_decided_in_any_order_and_applied_in_order():
    """§3: a gap delays what is applied, not what is decided."""
    node = leading()
    put(node, b"a", b"b")
    ballot = node.status.term
    node.step(Accepted(2, 1, ballot, (3,), 0))
    assert list(node.core.state.role.undecided) == [2] and node.status.commit == 1
    node.step(Accepted(3, 1, ballot, (2,), 0))
    assert [entry.commands for entry in node.readies[-1].committed] == [(b"a",), (b"b",)]


def test_the_next_answer_replaces_a_lost_one():
    """It says up to which slot everything is saved."""
    node = leading()
    put(node, b"a", b"b")
    node.step(Accepted(2, 1, node.status.term, (3,), 3))
    assert node.status.commit == 3


def test_a_lost_last_answer_is_requested_again():
    """No later answer would replace it, so the slot would stay undecided."""
    node = leading()
    put(node, b"a")
    ballot = node.status.term
    assert select(Accept, beats(node, 2, 2)) == [], "the answer may be late"
    assert select(Accept, beats(node, 2, 2)) == [Accept(1, 2, ballot, 1, ())]
    node.step(Accepted(2, 1, ballot, (), 2))
    assert node.status.commit == 2


def test_a_lost_proposal_is_sent_again():
    """This happens after two answers to heartbeats without progress, and only to the peer that lacks it."""
    node = leading()
    put(node, b"a", b"b")
    ballot = node.status.term
    (again,) = select(Accept, beats(node, 2, 1, 2))
    assert again == Accept(1, 2, ballot, 1, (Entry(2, ballot, (b"a",)), Entry(3, ballot, (b"b",))))


def test_a_peer_with_a_slow_disk_does_not_get_everything_again():
    node = leading(settings=CoreSettings(window_messages=2))
    put(node, b"a", b"b", b"c")
    sent = beats(node, 2, 3, 8)
    assert not [accept for accept in select(Accept, sent) if accept.entries]


def test_decided_slots_leave_the_window_of_a_peer_that_lacks_them():
    """The peer requests them itself; meanwhile it gets proposals for new slots."""
    node = leading(settings=CoreSettings(window_messages=1, lets_voters_trail=False))
    put(node, b"a")
    node.ack(3)
    assert select(Accept, put(node, b"b"), to=2) == []
    (accept,) = select(Accept, beats(node, 2, 1, 2), to=2)
    assert [entry.index for entry in accept.entries] == [3]


# ── reading ────────────────────────────────────────────────────────────────────────────────────────


def test_a_read_waits_for_a_quorum_that_answers_after_it():
    """Ongaro's thesis §6.4."""
    node = leading()
    node.core.read(7)
    (beat, _) = select(Heartbeat, node.settle())
    node.step(HeartbeatAck(2, 1, node.status.term, beat.round, 1, 0))
    assert node.readies[-1].reads == (ReadIndex(7, 1),)


# ── compacted slots ────────────────────────────────────────────────────────────────────────────────


def test_minimum_is_the_first_slot_that_a_member_has_not_compacted():
    """A member that does not answer keeps it low."""
    node = leading()
    put(node, b"a", b"b")
    node.ack(2, 3)
    node.core.compact(3)
    ballot = node.status.term
    node.step(HeartbeatAck(2, 1, ballot, 0, 3, 3))
    assert node.core.min_needed_slot == 1
    node.step(HeartbeatAck(3, 1, ballot, 0, 3, 2))
    assert node.core.min_needed_slot == 3
    assert {beat.min_needed_slot for beat in select(Heartbeat, node.tick(2))} == {3}


# ── leadership transfer ────────────────────────────────────────────────────────────────────────────


def test_leadership_is_transferred_when_the_target_has_all_entries():
    """Ongaro's thesis §3.10."""
    node = leading()
    put(node, b"a")
    assert select(TakeOver, node.step(TransferLeadership(2))) == []
    with pytest.raises(NotLeader):
        node.core.propose(b"b")
    assert select(TakeOver, node.ack(3)) == []
    assert select(TakeOver, node.ack(2)) == [TakeOver(1, 2, node.status.term)]


def test_commands_before_a_transfer_are_decided_first():
    """Otherwise they would be lost with the leadership."""
    node = leading()
    node.core.propose(b"a")
    assert not select(TakeOver, node.step(TransferLeadership(2)))
    assert not select(TakeOver, beats(node, 2, 2)), "accepted, but perhaps not saved"
    assert select(TakeOver, node.ack(2)) and node.status.commit == 2


def test_the_default_target_is_the_most_up_to_date_voter():
    node = leading()
    node.step(LearnerSeen(-3))
    put(node, b"a")
    node.ack(-3, 3)
    assert [word.to for word in node.step(TransferLeadership())] == [3]


def test_a_transfer_is_cancelled_after_an_election_timeout():
    node = leading()
    node.step(TransferLeadership(2))
    for _ in range(node.settings.election_ticks):
        beats(node, 3, 1)
        node.tick()
    assert node.core.propose(b"a").index == 2


@pytest.mark.parametrize("to", [1, 9, -3])
def test_only_another_paxos_voter_can_be_the_target(to):
    node = leading()
    assert node.step(TransferLeadership(to)) == []
    assert node.core.propose(b"a").index == 2
    follower = Node(disk=restored())
    assert follower.step(TransferLeadership(2)) == [] and follower.status.role is Role.FOLLOWER
