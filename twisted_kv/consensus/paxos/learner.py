"""The learner, which finds out which values are chosen, and requests missing ones.

Source: Lamport, Paxos Made Simple §2.3 (learning a chosen value); Chandra et al., Paxos Made Live (catching up,
snapshots). A slot has one value per ballot, so an entry accepted in the leader's ballot is chosen when the leader says
that its slot is. Other missing entries are requested from a peer, which offers a snapshot if it has compacted them.

A chosen entry is never written again, because a checkpoint may refer to it.
"""

from twisted_kv.consensus.paxos.messages import ChosenAnswer, ChosenRequest, SlotsCompacted
from twisted_kv.consensus.paxos.promise import become_follower, observe_ballot
from twisted_kv.consensus.paxos.roles import Candidate, Leader
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.types import (
    NOBODY,
    Entry,
    NodeID,
    Position,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
)

# ── chosen values ──────────────────────────────────────────────────────────────────────────────────


def record_chosen(state: State, source: NodeID, chosen: int) -> None:
    """Record that all slots up to ``chosen`` are chosen, as reported by the current ballot's leader."""
    if chosen > state.commit:
        state.known_commit, state.commit_source = max(state.known_commit, chosen), source
        advance_commit(state, chosen)


def advance_commit(state: State, chosen: int = 0) -> None:
    """Advance the commit index up to the first slot whose chosen value is missing.

    Args:
        chosen: the slot up to which entries accepted in the current ballot are the chosen ones.
    """
    index = state.commit + 1
    while True:
        if index in state.learned_slots:
            state.learned_slots.discard(index)
        elif index > chosen or not is_accepted(state, index):
            break
        index += 1
    if index > state.commit + 1:
        state.commit = index - 1
        state.accepted_up_to = max(state.accepted_up_to, state.commit)
        state.waited = 0


def is_accepted(state: State, index: int) -> bool:
    """Return whether the slot's entry was accepted in the current ballot."""
    entry = state.slots.get(index)
    return entry is not None and entry.term == state.ballot


def store_chosen(state: State, entry: Entry) -> None:
    """Store a chosen entry, unless the slot already has this value in any ballot."""
    index = entry.index
    if index <= state.commit or index in state.learned_slots:
        return
    existing = state.slots.get(index)
    if existing is None or existing.commands != entry.commands:
        observe_ballot(state, entry.term)
        state.slots.put(entry)
    state.learned_slots.add(index)


# ── missing entries ────────────────────────────────────────────────────────────────────────────────


def tick_missing_entries(state: State) -> None:
    """Count a tick, and request missing chosen entries if they have not arrived on their own."""
    if state.known_commit > state.commit and state.fetching is None:
        state.waited += 1
        if state.waited > 2 * state.settings.heartbeat_ticks:
            request_missing_entries(state)


def request_missing_entries(state: State) -> None:
    """Request missing entries from the node that has them."""
    state.waited = 0
    if state.commit_source != NOBODY:
        state.outbox.append(ChosenRequest(state.node, state.commit_source, state.ballot, state.commit + 1))


def handle_chosen_request(state: State, role: object, message: ChosenRequest) -> None:
    """Send chosen entries, one message at a time, or report that they are compacted."""
    first, boundary = message.first, state.slots.boundary
    if first <= boundary.index:
        state.outbox.append(SlotsCompacted(state.node, message.sender, state.ballot, boundary))
    elif first <= state.commit:
        entries = state.slots.get_entries(first, state.commit, state.settings.append_bytes_max)
        state.outbox.append(ChosenAnswer(state.node, message.sender, state.ballot, state.commit, entries))


def handle_chosen_answer(state: State, role: object, message: ChosenAnswer) -> None:
    """Store the entries, and request the next ones immediately."""
    before = state.commit
    for entry in message.entries:
        store_chosen(state, entry)
    advance_commit(state)
    if message.chosen > state.commit:
        state.known_commit, state.commit_source = max(state.known_commit, message.chosen), message.sender
    if before < state.commit < state.known_commit:
        request_missing_entries(state)


# ── snapshots ──────────────────────────────────────────────────────────────────────────────────────


def handle_slots_compacted(state: State, role: object, message: SlotsCompacted) -> None:
    """Fetch a snapshot, because the peer has compacted the entries that are missing here.

    The snapshot may contain entries of any ballot up to the peer's, and the state's ballot must not exceed the log's.
    """
    if message.boundary.index > state.commit:
        observe_ballot(state, message.ballot)
    fetch_snapshot(state, message.sender, message.boundary)


def fetch_snapshot(state: State, peer: NodeID, boundary: Position) -> None:
    """Fetch a snapshot from a peer that has compacted slots whose chosen values are missing here.

    Until then this node must not propose, because it would treat these slots as unused.
    """
    if boundary.index <= state.commit:
        return
    if isinstance(state.role, (Candidate, Leader)):
        become_follower(state, state.ballot)
    if state.fetching is None:
        state.fetching = state.new_fetch = SnapshotSource(peer, boundary.index, boundary.term)


def handle_snapshot_installed(state: State, event: SnapshotInstalled) -> None:
    """Continue after the installed snapshot, keeping the accepted entries beyond it."""
    state.fetching = state.new_fetch = None
    if event.index <= state.applied:
        return
    observe_ballot(state, event.term)
    if event.index > state.slots.boundary.index:
        state.slots.compact(Position(event.index, event.term))
    state.applied = event.index
    state.commit = max(state.commit, event.index)
    state.accepted_up_to = max(state.accepted_up_to, state.commit)
    state.learned_slots = {index for index in state.learned_slots if index > state.commit}
    advance_commit(state)
    state.waited = 0
    if state.leader == NOBODY:
        # This node's own campaign showed that it needed the snapshot, and the group is waiting, so campaign now.
        state.elapsed = state.timeout


def handle_snapshot_failed(state: State, event: SnapshotFailed) -> None:
    """Allow another attempt to fetch a snapshot, the next time a response shows missing entries."""
    state.fetching = state.new_fetch = None
