"""Rules for leaders and candidates that Raft and Paxos share.

Source: Ongaro's thesis §3.10 (leadership transfer), §4.2.3 (followers of an active leader ignore candidates), §6.2 (a
leader without a quorum steps down), §6.4 (heartbeats that confirm reads).
"""

from typing import Any

from twisted_kv.consensus.progress import PeerProgress
from twisted_kv.consensus.quorum import committed_index, is_quorum, majority
from twisted_kv.consensus.roles import LeaderBase, Transfer
from twisted_kv.consensus.state import CoreState
from twisted_kv.consensus.types import (
    NOBODY,
    AnswerLate,
    FollowerReading,
    NodeID,
    PeerUnreachable,
    SaveResumed,
    TransferLeadership,
)

# ── elections ──────────────────────────────────────────────────────────────────────────────────────


def is_election_due(state: CoreState[Any]) -> bool:
    """Count a non-leader's tick. Return whether its election timer has expired and it may campaign."""
    state.elapsed += 1
    return state.elapsed >= state.timeout and may_campaign(state)


def may_campaign(state: CoreState[Any]) -> bool:
    """Return whether this node may start an election.

    It must be a voter whose disk works, that is not fetching a snapshot, and that has the entry ``state.needed``.
    """
    can_save = state.disk_problem is None and state.fetching is None
    return state.node in state.voters and can_save and state.has_needed


def has_active_leader(state: CoreState[Any]) -> bool:
    """Return whether this node leads, or its leader was active within the minimum election timeout.

    If so, candidates are ignored, because a node that was disconnected must not depose a working leader (thesis
    §4.2.3).
    """
    return isinstance(state.role, LeaderBase) or (
        state.leader != NOBODY and state.elapsed < state.settings.election_ticks
    )


def handle_disk_recovery(state: CoreState[Any], event: SaveResumed) -> None:
    """Let the node vote again, and campaign after a full election timeout."""
    if state.disk_problem is not None:
        state.disk_problem = None
        state.reset_election_timer()


# ── the leader's peers ─────────────────────────────────────────────────────────────────────────────


def is_known(state: CoreState[Any], sender: NodeID, from_learners: bool) -> bool:
    """Return whether messages from ``sender`` are accepted.

    Args:
        from_learners: whether learners may send this kind of message to the leader that replicates to them.
    """
    if sender in state.voters:
        return True
    role = state.role
    replicates = isinstance(role, LeaderBase) and sender in role.peers
    return from_learners and sender < 0 and (replicates or -sender in state.voters)


def keeps_quorum(state: CoreState[Any], role: LeaderBase[Any]) -> bool:
    """Count a leader's tick. Return False if no quorum has answered for an election timeout (thesis §6.2)."""
    ticks = state.settings.election_ticks
    for peer in role.peers.values():
        peer.silent_ticks += 1
    active = {node for node, peer in role.peers.items() if peer.silent_ticks < ticks}
    if not is_quorum(active | {state.node}, state.voters):
        return False
    for node in [node for node in role.peers if node < 0 and node not in active]:
        # A learner that comes back will ask again (``LearnerSeen``).
        del role.peers[node]
    return True


def record_contact[P: PeerProgress](role: LeaderBase[P], node: NodeID) -> P | None:
    """Record a message from a peer, and return the peer's progress, or None if the peer is unknown."""
    peer = role.peers.get(node)
    if peer is not None:
        peer.silent_ticks = 0
    return peer


def confirm_reads(state: CoreState[Any], role: LeaderBase[Any]) -> None:
    """Confirm the reads of all rounds that a quorum has answered."""
    answered = {node: peer.round for node, peer in role.peers.items()}
    answered[state.node] = role.reads.round
    state.confirmed_reads += role.reads.confirm(committed_index(answered, state.voters))


def handle_peer_unreachable(state: CoreState[Any], event: PeerUnreachable) -> None:
    """Handle a broken connection to a peer.

    If the peer was the leader, it has probably failed, so the minimum election timeout is treated as expired. The
    random part remains, and keeps candidates apart. If the leader is alive, its next heartbeat resets the timer, or the
    pre-vote fails.
    """
    role = state.role
    if isinstance(role, LeaderBase):
        if event.node in role.peers:
            role.peers[event.node].on_unreachable()
            if event.node not in role.trailing.nodes:
                role.trailing.involve_all()
    elif role.leader == event.node:
        state.elapsed = max(state.elapsed, state.settings.election_ticks)


# ── trailing voters ─────────────────────────────────────────────────────────────────────────────────


def lets_voters_trail(state: CoreState[Any]) -> bool:
    """Return whether a leader of this group needs only some of the other voters."""
    return len(state.others) > 1 and state.settings.lets_voters_trail


def record_entry(state: CoreState[Any], role: LeaderBase[Any]) -> None:
    """Record that the pending commands have become the last entry."""
    if lets_voters_trail(state):
        role.trailing.on_entry(state.last, role.batch_bytes, state.settings.append_bytes_max)
        role.trailing.on_call(state.last, 0)
    role.batch = []
    role.batch_bytes = 0


def start_round(state: CoreState[Any], role: LeaderBase[Any]) -> list[NodeID]:
    """Start a round for the waiting reads, if there are any. Return the voters that need a heartbeat for a round."""
    trailing = role.trailing
    former, trailing.lack_round = trailing.lack_round, frozenset()
    if not role.reads.start_round(state.commit):
        return sorted(former) if former and role.reads.is_confirming else []
    if not state.others:
        confirm_reads(state, role)
    elif lets_voters_trail(state):
        # A voter that is fetching a snapshot confirms reads, but would delay the writes.
        trailing.on_call(state.commit, role.reads.round)
    return [node for node in state.others if node not in trailing.nodes]


def tick_heartbeats(state: CoreState[Any], role: LeaderBase[Any]) -> bool:
    """Count a leader's tick, and return whether heartbeats are due."""
    role.beat_ticks = (role.beat_ticks + 1) % state.settings.heartbeat_ticks
    if lets_voters_trail(state):
        role.trailing.on_tick(state.last)
        if not role.beat_ticks:
            role.trailing.involve_all()
            role.trailing.lack_round = frozenset()
    return not role.beat_ticks


def choose_trailing(state: CoreState[Any], role: LeaderBase[Any]) -> None:
    """After an answer, choose the trailing voters if it has decided a race."""
    if role.transfer is None:
        role.trailing.on_answer(role.peers, state.others, majority(state.voters) - 1)


def awaited_voters(state: CoreState[Any], role: LeaderBase[Any]) -> list[NodeID]:
    """Return the voters that still have to answer a call that the trailing voters have not been sent."""
    if not (trailing := role.trailing.nodes):
        return []
    last = state.last if state.commit < state.last else 0
    round = role.reads.round if role.reads.is_confirming else 0
    peers = role.peers
    return [
        node
        for node in state.others
        if node not in trailing and (peers[node].saved_up_to < last or peers[node].round < round)
    ]


def handle_answer_late(state: CoreState[Any], event: AnswerLate) -> None:
    """Send the trailing voters what they lack, and do not rely on the late voters for a while."""
    if isinstance(role := state.role, LeaderBase) and (late := awaited_voters(state, role)):
        role.trailing.involve_all(frozenset(late))


def handle_follower_reading(state: CoreState[Any], event: FollowerReading) -> None:
    """Have no trailing voters for a heartbeat interval, because a follower's read waits for the newest entries."""
    if isinstance(state.role, LeaderBase) and lets_voters_trail(state):
        state.role.trailing.involve_all(frozenset(state.others), state.settings.heartbeat_ticks + 1)


# ── leadership transfer ────────────────────────────────────────────────────────────────────────────


def start_transfer(state: CoreState[Any], event: TransferLeadership) -> bool:
    """Start a transfer to the given or the most up-to-date voter, replacing any earlier transfer.

    The leader rejects commands during a transfer. Returns whether a transfer has started.
    """
    role = state.role
    if not isinstance(role, LeaderBase):
        return False
    target = event.to if event.to != NOBODY else _most_up_to_date_voter(state, role)
    if target not in state.others or (role.transfer is not None and role.transfer.to == target):
        return False
    role.transfer = Transfer(target)
    role.trailing.involve_all()
    return True


def cancel_transfer_if_late(state: CoreState[Any], role: LeaderBase[Any]) -> None:
    """Count a leader's tick, and cancel a transfer that has lasted an election timeout."""
    if role.transfer is not None:
        role.transfer.ticks += 1
        if role.transfer.ticks >= state.settings.election_ticks:
            role.transfer = None


def _most_up_to_date_voter(state: CoreState[Any], role: LeaderBase[Any]) -> NodeID:
    """Return the active voter that has saved the most, or NOBODY."""
    ticks = state.settings.election_ticks
    active = [node for node in state.others if role.peers[node].silent_ticks < ticks]
    return max(active, key=lambda node: (role.peers[node].saved_up_to, -node), default=NOBODY)
