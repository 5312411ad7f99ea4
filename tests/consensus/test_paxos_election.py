"""Paxos phase 1, as the proposer runs it, and all changes of leadership."""

import pytest

from tests.consensus.paxos_single_node import START, Node, restored, select, value
from twisted_kv.consensus.paxos.election import SLOTS_BEHIND_MAX
from twisted_kv.consensus.paxos.messages import (
    Accept,
    ChosenAnswer,
    ChosenRequest,
    Heartbeat,
    Prepare,
    PrePromiseAnswer,
    PrePromiseRequest,
    Promise,
    SlotsCompacted,
    TakeOver,
)
from twisted_kv.consensus.types import (
    Entry,
    HardState,
    PeerUnreachable,
    Position,
    Restored,
    Role,
    SaveStalled,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
)

# ── pre-vote ───────────────────────────────────────────────────────────────────────────────────────


def test_a_pre_vote_comes_before_the_new_ballot():
    """Thesis §9.6: nothing is saved for it."""
    node = Node(disk=restored(1001, term=2002))
    assert node.time_out() == [PrePromiseRequest(1, 2, 3001), PrePromiseRequest(1, 3, 3001)]
    assert node.status.term == 2002 and not [ready for ready in node.readies if ready.must_save]


def test_a_pre_vote_is_repeated_soon_with_the_same_ballot():
    """Other nodes may notice the loss of the leader a tick later."""
    node = Node()
    first = node.time_out()
    assert node.tick(node.settings.heartbeat_ticks) == first


def test_a_broken_connection_to_the_leader_skips_the_minimum_timeout():
    """The random part still keeps candidates apart."""
    fired = set()
    for seed in range(60):
        node, ticks = Node(seed=seed), 1
        node.step(Heartbeat(2, 1, 1002, 0, 0, 0), PeerUnreachable(3))
        assert not node.tick(node.settings.election_ticks - 1), "the other peer does not lead"
        node.step(Heartbeat(2, 1, 1002, 0, 0, 0), PeerUnreachable(2))
        while not node.tick():
            ticks += 1
        fired.add(ticks)
    assert min(fired) == 1 and max(fired) < node.settings.election_ticks and len(fired) > 3


def test_the_new_ballot_is_higher_than_all_known_ones():
    """Paxos Made Simple §2.4: a lower one would be refused."""
    node = Node()
    node.time_out()
    assert {prepare.ballot for prepare in select(Prepare, node.step(node.pre_promise_answer(2, ballot=7003)))} == {8001}


def test_a_refused_pre_vote_does_not_count():
    node = Node()
    node.time_out()
    assert node.step(node.pre_promise_answer(2, granted=False)) == []


def test_a_node_that_lacks_many_chosen_slots_catches_up_first():
    node = Node()
    node.time_out()
    last = SLOTS_BEHIND_MAX + 1
    assert node.step(node.pre_promise_answer(2, chosen=last)) == [ChosenRequest(1, 2, 0, 1)]
    sent = node.step(ChosenAnswer(2, 1, 1003, last, (value(1, 1003),)))
    assert {prepare.first for prepare in select(Prepare, sent)} == {2}


def test_a_few_missing_slots_are_learned_from_promises():
    node = Node()
    node.time_out()
    sent = node.step(node.pre_promise_answer(2, chosen=SLOTS_BEHIND_MAX))
    assert {prepare.first for prepare in select(Prepare, sent)} == {1}


def test_no_campaign_while_a_snapshot_is_fetched():
    """It would replace the state of a leader."""
    node = Node()
    node.time_out()
    node.step(SlotsCompacted(3, 1, 0, Position(9, 0)))
    assert node.readies[-1].fetch == SnapshotSource(3, 9, 0)
    assert node.step(node.pre_promise_answer(2)) == []
    assert select(Prepare, node.step(SnapshotInstalled(9, 0)))


def test_a_leader_that_has_stepped_down_for_a_snapshot_campaigns_as_soon_as_it_has_it():
    """Otherwise the group has no leader for another election timeout."""
    node = Node()
    node.lead()
    node.step(SlotsCompacted(3, 1, 1001, Position(9, 0)))
    node.step(SnapshotInstalled(9, 0))
    assert select(PrePromiseRequest, node.tick())


# ── phase 1 ────────────────────────────────────────────────────────────────────────────────────────


def test_a_quorum_of_promises_makes_a_leader_which_proposes_a_barrier():
    node = Node()
    (first, _) = select(Accept, node.lead())
    assert first.entries == (Entry(1, 1001),)


def test_the_value_of_the_highest_ballot_is_adopted():
    """§2.2, P2c: among its own entries and those in promises."""
    node = Node(disk=Restored(HardState(3003), START, (value(1, 2002, b"own"), value(2, 3003, b"own"))))
    node.campaign()
    (accept, _) = select(Accept, node.step(node.promise(2, value(1, 3003, b"other"), value(2, 1001, b"other"))))
    ballot = node.status.term
    assert accept.entries == (value(1, ballot, b"other"), value(2, ballot, b"own"), Entry(3, ballot))


def test_unused_slots_are_filled_with_no_ops():
    """§3: nothing can be chosen in a slot that no member of a quorum has accepted."""
    node = Node()
    (accept, _) = select(Accept, node.lead(value(3, 7)))
    assert [entry.commands for entry in accept.entries] == [(), (), (b"a",), ()]


def test_a_node_with_an_empty_log_can_become_leader():
    """Unlike in Raft: it learns the entries from promises."""
    node = Node()
    (accept, _) = select(Accept, node.lead(*(value(index, 7) for index in range(1, 5))))
    assert [entry.commands for entry in accept.entries] == [(b"a",)] * 4 + [()]


def test_chosen_entries_in_a_promise_are_not_proposed_again():
    node = Node()
    node.campaign()
    (accept, _) = select(Accept, node.step(node.promise(2, value(1, 7), value(2, 7), chosen=1)))
    assert node.status.commit == 1 and [entry.index for entry in accept.entries] == [2, 3]


def test_a_promise_in_parts_counts_when_all_of_them_are_here():
    """The parts arrive in any order, and repeatedly."""
    node = Node()
    node.campaign()
    ballot = node.status.term
    parts = [Promise(2, 1, ballot, 0, START, part, 3, (value(part + 1, 7),)) for part in range(3)]
    assert node.step(parts[2], parts[0], parts[0], parts[2]) == []
    (accept, _) = select(Accept, node.step(parts[1]))
    assert [entry.index for entry in accept.entries] == [1, 2, 3, 4]


def test_parts_of_different_acceptors_are_no_complete_promise():
    node = Node()
    node.campaign()
    ballot = node.status.term
    one, other = (Promise(peer, 1, ballot, 0, START, peer - 2, 2, ()) for peer in (2, 3))
    assert node.step(one, other) == []


def test_compacted_slots_of_an_acceptor_are_not_taken_for_unused_ones():
    """A no-op would replace a chosen value: a snapshot must be fetched first."""
    node = Node()
    node.campaign()
    assert node.step(node.promise(2, forgotten=Position(4, 7), chosen=4)) == []
    assert node.status.role is Role.FOLLOWER and node.readies[-1].fetch == SnapshotSource(2, 4, 7)
    assert node.tick(2 * node.settings.election_ticks) == []
    node.step(SnapshotFailed())
    assert select(PrePromiseRequest, node.time_out())


def test_a_failed_campaign_is_followed_by_another_pre_vote():
    node = Node()
    node.campaign()
    assert select(PrePromiseRequest, node.time_out()) == [PrePromiseRequest(1, 2, 2001), PrePromiseRequest(1, 3, 2001)]


def test_the_only_paxos_voter_leads_after_its_own_save():
    node = Node(voters=frozenset({1}))
    node.tick()
    assert node.status.role is Role.LEADER and node.status.commit == 1


# ── exceptions ─────────────────────────────────────────────────────────────────────────────────────


def test_the_target_of_a_transfer_campaigns_at_once():
    node = Node(disk=restored(term=1002))
    assert node.step(TakeOver(2, 1, 1002)) == [Prepare(1, 2, 2001, 1, True), Prepare(1, 3, 2001, 1, True)]


@pytest.mark.parametrize("kind", [PrePromiseRequest, Prepare])
def test_a_node_that_cannot_save_does_not_campaign(kind):
    node = Node(disk=restored(term=1002))
    node.step(SaveStalled())
    assert select(kind, node.tick(100) + node.step(TakeOver(2, 1, 1002))) == []
    assert node.step(PrePromiseRequest(3, 1, 9003)) == [PrePromiseAnswer(1, 3, 1002, 9003, False, 0)]
