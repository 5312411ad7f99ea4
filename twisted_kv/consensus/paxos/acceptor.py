"""The acceptor, which answers prepare and accept messages.

Source: Lamport, Paxos Made Simple §2.2 (P1a: accept a proposal unless a higher ballot is promised), §2.5 (answers
follow the save, so promises and accepted values survive a crash).
"""

from twisted_kv.consensus.leadership import has_active_leader
from twisted_kv.consensus.paxos import learner
from twisted_kv.consensus.paxos.messages import (
    Accept,
    Accepted,
    BallotRefused,
    Heartbeat,
    HeartbeatAck,
    Prepare,
    Promise,
    SlotsCompacted,
)
from twisted_kv.consensus.paxos.promise import become_follower
from twisted_kv.consensus.paxos.roles import Follower, Learner
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.types import DiskFull, Entry, NodeID


def handle_prepare(state: State, role: object, message: Prepare) -> None:
    """Phase 1b: promise a higher ballot, and list what was accepted in lower ones.

    A repeated request gets no second answer, because its parts could be mixed up with the first answer's.
    """
    if message.ballot < state.ballot:
        refuse_ballot(state, message.sender)
    if message.ballot <= state.ballot or isinstance(state.disk_problem, DiskFull):
        return
    if has_active_leader(state) and not message.transfer:
        return
    become_follower(state, message.ballot)
    state.reset_election_timer()
    parts = _split_entries(state, message.first)
    for part, entries in enumerate(parts):
        promise = Promise(
            state.node,
            message.sender,
            state.ballot,
            state.commit,
            state.slots.boundary,
            part,
            len(parts),
            entries,
            state.reported,
        )
        state.outbox.append(promise)


def refuse_ballot(state: State, proposer: NodeID) -> None:
    """Notify a proposer that a higher ballot has been promised (§2.4)."""
    state.outbox.append(BallotRefused(state.node, proposer, state.ballot))


def handle_accept(state: State, role: Follower | Learner, message: Accept) -> None:
    """Phase 2b: accept each entry, whether or not earlier slots are filled.

    If this node has compacted slots that the leader does not know to be chosen, it accepts nothing, because the entries
    there cannot be compared.
    """
    record_leader_contact(state, role, message.sender)
    slots = state.slots
    if message.chosen < slots.boundary.index:
        state.outbox.append(SlotsCompacted(state.node, message.sender, state.ballot, slots.boundary))
        return
    for entry in message.entries:
        index = entry.index
        is_chosen = index <= state.commit or index in state.learned_slots
        if not is_chosen and not learner.is_accepted(state, index):
            slots.put(entry)
    learner.record_chosen(state, message.sender, message.chosen)
    accepted = tuple([entry.index for entry in message.entries])
    state.outbox.append(Accepted(state.node, message.sender, state.ballot, accepted, _update_accepted_up_to(state)))


def handle_heartbeat(state: State, role: Follower | Learner, message: Heartbeat) -> None:
    """Reset the election timer and answer, which confirms that no higher ballot is promised (Ongaro's thesis §6.4)."""
    record_leader_contact(state, role, message.sender)
    learner.record_chosen(state, message.sender, message.chosen)
    state.min_needed_slot = max(state.min_needed_slot, message.min_needed_slot)
    last_saved, slots = message.last_saved, state.slots
    if last_saved > slots.boundary.index and slots.get(last_saved) is None and isinstance(role, Follower):
        # Answers follow the save, and accepted entries are deleted only when a checkpoint covers them.
        state.lost_index = last_saved
        return
    boundary = state.slots.boundary.index
    answer = HeartbeatAck(
        state.node, message.sender, state.ballot, message.round, _update_accepted_up_to(state), boundary
    )
    state.outbox.append(answer)


def record_leader_contact(state: State, role: Follower | Learner, leader: NodeID) -> None:
    """Record the leader, and reset the election timer. Only the leader's messages and a promise reset it."""
    role.leader = leader
    state.elapsed = 0


def _update_accepted_up_to(state: State) -> int:
    """Update and return the slot up to which this node has accepted all of the leader's proposals."""
    while learner.is_accepted(state, state.accepted_up_to + 1):
        state.accepted_up_to += 1
    return state.accepted_up_to


def _split_entries(state: State, first: int) -> list[tuple[Entry, ...]]:
    """Return all accepted entries from slot ``first`` on, split into message-sized parts, or one empty part."""
    parts: list[tuple[Entry, ...]] = []
    part: list[Entry] = []
    size = 0
    for entry in state.slots.entries_from(first):
        entry_size = state.slots.size_of(entry.index)
        if part and size + entry_size > state.settings.append_bytes_max:
            parts.append(tuple(part))
            part, size = [], 0
        part.append(entry)
        size += entry_size
    return [*parts, tuple(part)]
