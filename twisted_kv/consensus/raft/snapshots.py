"""Snapshots for peers whose next entry is compacted.

Source: Raft §7. The core moves no data: the leader offers a snapshot, and the follower's caller fetches it
(``SnapshotSource``) and reports the result (``SnapshotInstalled``, ``SnapshotFailed``).
"""

from twisted_kv.consensus.raft.messages import AppendAck, SnapshotOffer
from twisted_kv.consensus.raft.progress import Progress
from twisted_kv.consensus.raft.roles import Follower, Learner
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import NOBODY, NodeID, Position, SnapshotFailed, SnapshotInstalled, SnapshotSource


def offer(state: State, node: NodeID, peer: Progress) -> None:
    """Offer a snapshot to a peer. This is repeated after each heartbeat that it answers."""
    boundary = state.log.boundary
    peer.await_snapshot()
    state.outbox.append(SnapshotOffer(state.node, node, state.term, boundary.index, boundary.term))


def handle_offer(state: State, role: Follower | Learner, message: SnapshotOffer) -> None:
    """Request the snapshot, unless this log contains its last entry or another one is being fetched."""
    role.leader = message.sender
    state.elapsed = 0
    state.known_commit = max(state.known_commit, message.index)
    if state.fetching is not None:
        return
    index, term = message.index, message.boundary_term
    if index > state.commit:
        if state.log.term_at(index) != term:
            state.fetching = state.new_fetch = SnapshotSource(message.sender, index, term)
            return
        # Compacted entries are committed, and this log matches up to there (§5.3, Log Matching).
        state.commit = index
    state.outbox.append(AppendAck(state.node, message.sender, state.term, index))


def handle_snapshot_installed(state: State, event: SnapshotInstalled) -> None:
    """Start the log after the installed snapshot, and acknowledge it to the leader."""
    state.fetching = state.new_fetch = None
    if event.index <= state.commit or not isinstance(state.role, (Follower, Learner)):
        return
    if event.term > state.term:
        # The snapshot is from a later term, and no log entry may have a higher term than the node.
        state.term, state.vote = event.term, NOBODY
    state.log.reset(Position(event.index, event.term))
    state.commit = state.applied = event.index
    leader = state.role.leader
    if leader != NOBODY:
        state.outbox.append(AppendAck(state.node, leader, state.term, event.index))


def handle_snapshot_failed(state: State, event: SnapshotFailed) -> None:
    """Accept entries and snapshot offers again."""
    state.fetching = state.new_fetch = None
