"""Snapshots for peers whose next entry is compacted (Raft §7)."""

from tests.consensus.raft_single_node import Node, restored, select
from twisted_kv.consensus.raft.messages import (
    Append,
    AppendAck,
    AppendRefused,
    Heartbeat,
    HeartbeatAck,
    PreVoteRequest,
    SnapshotOffer,
)
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import (
    Entry,
    HardState,
    Position,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
)


def compacted_leader():
    """Return a leader whose log starts after 5, and which peer 3 has not followed."""
    node = Node(disk=restored(*[1] * 7))
    node.lead()
    node.ack(2)
    node.core.compact(5)
    return node


def test_a_peer_that_needs_compacted_entries_gets_only_a_snapshot_offer():
    node = compacted_leader()
    term = node.status.term
    offer = SnapshotOffer(1, 3, term, 5, 1)
    assert node.step(AppendRefused(3, 1, term, 7, 0, 0)) == [offer]
    node.core.propose(b"a")
    assert not [message for message in node.settle() if message.to == 3]
    assert node.step(HeartbeatAck(3, 1, term, 0)) == [offer], "the offer or its answer may be lost"


def test_entries_follow_when_the_peer_reaches_the_boundary():
    node = compacted_leader()
    term = node.status.term
    node.step(AppendRefused(3, 1, term, 7, 0, 0))
    assert node.ack(3, index=2) == [], "an old acknowledgment"
    (append,) = node.ack(3, index=5)
    assert (append.prev_index, append.prev_term, len(append.entries)) == (5, 1, 3)


def test_a_peer_at_the_boundary_gets_entries():
    node = compacted_leader()
    (append,) = node.step(AppendRefused(3, 1, node.status.term, 7, 5, 1))
    assert (append.prev_index, append.prev_term) == (5, 1)


def test_a_lost_append_that_is_compacted_leads_to_an_offer():
    node = Node(settings=CoreSettings(lets_voters_trail=False))
    node.lead()
    node.ack(2, 3)
    node.core.propose(b"a")
    node.settle()
    node.ack(2)
    node.core.propose(b"b")
    node.settle()
    node.ack(2)
    node.core.compact(3)
    term = node.status.term
    node.step(HeartbeatAck(3, 1, term, 0), HeartbeatAck(3, 1, term, 0))
    assert select(SnapshotOffer, node.step(AppendRefused(3, 1, term, 3, 1, term)), to=3)


def test_a_full_window_below_the_boundary_leads_to_an_offer():
    node = Node(settings=None)
    node.lead()
    node.ack(2, 3)
    node.core.state.role.peers[3].on_unreachable()
    node.step(HeartbeatAck(3, 1, node.status.term, 0))
    peer = node.core.state.role.peers[3]
    peer.on_ack(1, 0)
    peer.on_sent(2, 1 << 30)
    for _ in range(3):
        node.core.propose(b"a")
        node.settle()
        node.ack(2)
    node.core.compact(4)
    sent = node.step(*[HeartbeatAck(3, 1, node.status.term, 0)] * 2)
    assert select(SnapshotOffer, sent, to=3)


def test_a_snapshot_is_requested_once_per_attempt():
    node = Node(disk=restored(1, 1))
    offer = SnapshotOffer(2, 1, 3, 10, 2)
    assert node.step(offer, offer) == []
    assert [ready.fetch for ready in node.readies if ready.fetch] == [SnapshotSource(2, 10, 2)]
    node.step(offer)
    assert len([ready for ready in node.readies if ready.fetch]) == 1
    node.step(SnapshotFailed(), offer)
    assert len([ready for ready in node.readies if ready.fetch]) == 2


def test_the_log_starts_after_an_installed_snapshot():
    node = Node(disk=restored(1, 1))
    node.step(SnapshotOffer(2, 1, 3, 10, 2))
    assert node.step(SnapshotInstalled(12, 3)) == [AppendAck(1, 2, 3, 12)]
    status = node.status
    assert (status.first, status.last, status.commit, status.applied) == (13, 12, 12, 12)
    assert node.step(Append(2, 1, 3, 12, 3, 13, (Entry(13, 3, (b"a",)),))) == [AppendAck(1, 2, 3, 13)]
    assert node.readies[-1].committed == (Entry(13, 3, (b"a",)),) and node.readies[-1].cut is None


def test_an_offer_of_present_entries_is_answered_from_the_log():
    """A log that matches the snapshot is kept."""
    node = Node(disk=restored(1, 1, 1, 1))
    assert node.step(SnapshotOffer(2, 1, 2, 3, 1)) == [AppendAck(1, 2, 2, 3)]
    assert (node.status.commit, node.status.last) == (3, 4)
    assert node.step(SnapshotOffer(2, 1, 2, 1, 1)) == [AppendAck(1, 2, 2, 1)], "an even older one"
    assert node.status.commit == 3


def test_a_snapshot_replaces_a_contradicting_log():
    """The caller has reset the log on disk, so no entry after the snapshot may count as saved."""
    node = Node(disk=restored(1, 1, 1, 1))
    node.step(SnapshotOffer(2, 1, 3, 2, 2), SnapshotInstalled(2, 2))
    assert (node.status.first, node.status.last, node.core.log.saved) == (3, 2, 2)
    assert select(AppendAck, node.step(Append(2, 1, 3, 4, 1, 2, ()))) == []


def test_an_outdated_snapshot_changes_nothing():
    """The applied index never decreases."""
    node = Node()
    node.step(Append(2, 1, 1, 0, 0, 3, tuple(Entry(index, 1, (b"x",)) for index in (1, 2, 3))))
    node.step(SnapshotInstalled(2, 1))
    assert (node.status.commit, node.status.applied, node.status.last) == (3, 3, 3)


def test_nothing_is_acknowledged_while_a_snapshot_is_fetched():
    """The leader would count an entry that is then lost with the log."""
    node = Node(disk=restored(1, 1))
    node.step(SnapshotOffer(2, 1, 2, 10, 2))
    assert node.step(Append(3, 1, 3, 2, 1, 0, tuple(Entry(index, 3) for index in range(3, 20)))) == []
    assert node.step(Heartbeat(3, 1, 3, 2, 7)) == [HeartbeatAck(1, 3, 3, 7)], "it still follows the leader"
    assert node.status.last == 2
    node.step(SnapshotFailed())
    assert select(AppendAck, node.step(Append(3, 1, 3, 2, 1, 0, (Entry(3, 3),))))


def test_a_node_that_fetches_a_snapshot_does_not_campaign():
    node = Node()
    node.step(SnapshotOffer(2, 1, 2, 10, 2))
    assert node.tick(50) == []
    node.step(SnapshotFailed())
    assert select(PreVoteRequest, node.time_out())


def test_a_snapshot_of_a_later_term_raises_the_term():
    node = Node(disk=restored(term=4, vote=3))
    node.step(SnapshotOffer(2, 1, 4, 10, 2), SnapshotInstalled(10, 2))
    assert node.readies[-1].hard_state is None and node.core.state.vote == 3
    node.step(SnapshotInstalled(20, 6))
    assert node.readies[-1].hard_state == HardState(6, 0)


def test_only_applied_entries_are_compacted_and_the_last_term_is_kept():
    """§7."""
    node = compacted_leader()
    assert node.status.first == 6 and node.core.log.term_at(5) == 1
    node.core.compact(3)
    assert node.status.first == 6
    try:
        node.core.compact(99)
    except AssertionError:
        return
    raise AssertionError("compacted entries that are not applied")


def test_a_restart_after_compaction_starts_at_the_boundary():
    node = Node(disk=restored(2, 2, boundary=Position(10, 2)))
    assert (node.status.first, node.status.commit, node.status.applied, node.status.last) == (11, 10, 10, 12)
