"""Phase 2: the leader proposes entries, counts acceptors, and decides slots in any order.

Source: Lamport, Paxos Made Simple §2.2 (phase 2), §3 (parallel slots under one leader).
"""

from itertools import takewhile

from twisted_kv.consensus import leadership
from twisted_kv.consensus.leadership import choose_trailing, confirm_reads, record_contact
from twisted_kv.consensus.paxos.learner import is_accepted
from twisted_kv.consensus.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck, TakeOver
from twisted_kv.consensus.paxos.progress import Progress
from twisted_kv.consensus.paxos.roles import Leader
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import Entry, LearnerSeen, NodeID, TransferLeadership

# ── sending ────────────────────────────────────────────────────────────────────────────────────────


def propose_batch(state: State, role: Leader) -> None:
    """Propose the pending commands, if any, in the next slot."""
    if role.batch:
        index = state.slots.last + 1
        state.slots.put(Entry(index, state.ballot, tuple(role.batch)))
        role.undecided[index] = set()
        leadership.record_entry(state, role)


def send_proposals(state: State, role: Leader) -> None:
    """Propose undecided slots to each peer whose window has room. Peers request decided ones themselves.

    A trailing voter also gets the proposals that were held back and have been decided since.
    """
    settings = state.settings
    for node, peer in role.peers.items():
        if node in role.trailing.nodes:
            peer.owed_up_to = state.slots.last
        while peer.next <= state.slots.last and peer.has_room(settings.window_messages, settings.window_bytes):
            if role.trailing.holds_back(node, peer.next):
                break
            owed = peer.owed_up_to if peer.next > state.slots.boundary.index else 0
            entries, size = _proposals(state, role, node, peer.next, state.slots.last, owed)
            if not entries:
                peer.next = state.slots.last + 1
                break
            state.outbox.append(Accept(state.node, node, state.ballot, state.commit, entries))
            peer.on_sent(entries[-1].index, size)


def tick_heartbeats(state: State, role: Leader) -> None:
    """Count a leader's tick, and send heartbeats every ``heartbeat_ticks``."""
    if leadership.tick_heartbeats(state, role):
        for node in role.peers:
            _send_heartbeat(state, role, node)


def start_read_round(state: State, role: Leader) -> None:
    """Start a round of heartbeats for the waiting reads (thesis §6.4).

    Wait until the barrier is decided. Before that, an earlier leader may have decided more than this node knows.
    """
    if state.commit >= role.barrier:
        for node in leadership.start_round(state, role):
            _send_heartbeat(state, role, node)


def _proposals(
    state: State, role: Leader, node: NodeID, first: int, last: int, owed: int = 0
) -> tuple[tuple[Entry, ...], int]:
    """Return up to one message's worth of undecided entries that a peer has not accepted, and their size.

    Up to the slot ``owed``, this ballot's decided proposals are included.
    """
    slots = state.slots
    entries: list[Entry] = []
    total = 0
    for index in range(first if first <= owed else max(first, state.commit + 1), last + 1):
        acceptors = role.undecided.get(index)
        if node in acceptors if acceptors is not None else index > owed or not is_accepted(state, index):
            continue
        size = slots.size_of(index)
        if entries and total + size > state.settings.append_bytes_max:
            break
        entry = slots.get(index)
        assert entry is not None, "a leader has all entries that it proposes"
        entries.append(entry)
        total += size
    return tuple(entries), total


def _send_heartbeat(state: State, role: Leader, node: NodeID) -> None:
    fields = (state.commit, role.reads.round, state.min_needed_slot, role.peers[node].last_saved)
    state.outbox.append(Heartbeat(state.node, node, state.ballot, *fields))


# ── answers ────────────────────────────────────────────────────────────────────────────────────────


def handle_accepted(state: State, role: Leader, message: Accepted) -> None:
    """Record the slots that a peer has saved. Its ``accepted_up_to`` makes up for lost earlier answers."""
    peer = record_contact(role, message.sender)
    if peer is None:
        return
    slots, accepted_up_to = message.slots, message.accepted_up_to
    last = max(slots, default=accepted_up_to)
    peer.on_accepted(last, accepted_up_to)
    record_accepted(state, role, message.sender, (*takewhile(accepted_up_to.__ge__, role.undecided), *slots))
    if last > accepted_up_to:
        _resend_missing(state, role, message.sender, peer, last)
    choose_trailing(state, role)
    finish_transfer_if_caught_up(state, role)


def _resend_missing(state: State, role: Leader, node: NodeID, peer: Progress, last: int) -> None:
    """Resend the slots before ``last`` that the peer is missing, but only once. They were lost or delayed.

    If they are lost again, the heartbeat answers will show it.
    """
    missing, _ = _proposals(state, role, node, max(peer.accepted_up_to, peer.resent_up_to) + 1, last - 1)
    if missing:
        peer.resent_up_to = missing[-1].index
        state.outbox.append(Accept(state.node, node, state.ballot, state.commit, missing))


def record_accepted(state: State, role: Leader, node: NodeID, slots: tuple[int, ...]) -> None:
    """Record slots that a node has saved in this ballot. Slots saved by a quorum are chosen, in any order."""
    for index in slots:
        acceptors = role.undecided.get(index)
        if acceptors is not None:
            acceptors.add(node)
            if is_quorum(acceptors, state.voters):
                del role.undecided[index]
    while state.commit < state.slots.last and state.commit + 1 not in role.undecided:
        state.commit += 1


def handle_heartbeat_ack(state: State, role: Leader, message: HeartbeatAck) -> None:
    """Confirm reads, and resend any messages that may have been lost."""
    peer = record_contact(role, message.sender)
    if peer is None:
        return
    peer.round = max(peer.round, min(message.round, role.reads.round))
    peer.compacted_up_to = max(peer.compacted_up_to, message.compacted_up_to)
    confirm_reads(state, role)
    choose_trailing(state, role)
    _update_min_needed_slot(state, role)
    unanswered = _first_unacknowledged(role, message.sender, peer.next)
    if peer.on_heartbeat_ack(message.accepted_up_to, unanswered):
        if 0 < unanswered <= message.accepted_up_to:
            # The peer has the slot, so either its disk is slow or its answer was lost.
            state.outbox.append(Accept(state.node, message.sender, state.ballot, state.commit, ()))
        else:
            peer.resend_from(unanswered or peer.next)
    finish_transfer_if_caught_up(state, role)


def add_learner(state: State, event: LearnerSeen) -> None:
    """Start replicating to a learner."""
    role, node = state.role, event.node
    if isinstance(role, Leader) and node < 0 and (node not in role.peers or event.has_new_disk):
        role.peers[node] = Progress(state.commit + 1)


def _first_unacknowledged(role: Leader, node: NodeID, next: int) -> int:
    """Return the lowest open slot that was sent to a peer and not acknowledged, or 0."""
    for index, acceptors in role.undecided.items():
        if index < next and node not in acceptors:
            return index
    return 0


def _update_min_needed_slot(state: State, role: Leader) -> None:
    """Update the lowest slot that any member still needs, based on what each has compacted."""
    compacted = [role.peers[node].compacted_up_to for node in state.others]
    state.min_needed_slot = max(state.min_needed_slot, min([state.slots.boundary.index, *compacted]) + 1)


# ── leadership transfer ────────────────────────────────────────────────────────────────────────────


def start_transfer(state: State, event: TransferLeadership) -> None:
    """Start a transfer, and complete it immediately if the target has accepted all slots."""
    if leadership.start_transfer(state, event) and isinstance(state.role, Leader):
        finish_transfer_if_caught_up(state, state.role)


def finish_transfer_if_caught_up(state: State, role: Leader) -> None:
    """Once all slots are decided and the target has accepted them, ask it to campaign. It is asked only once."""
    current = role.transfer
    if current is None or current.was_sent or role.batch or role.undecided:
        return
    if role.peers[current.to].accepted_up_to >= state.slots.last:
        current.was_sent = True
        state.outbox.append(TakeOver(state.node, current.to, state.ballot))
