"""Log replication and commitment: first the leader's part, then the followers'.

Source: Raft §5.3, §5.4.2; thesis §10.2.1 (pipelining).
"""

from twisted_kv.consensus import leadership
from twisted_kv.consensus.leadership import choose_trailing, confirm_reads, record_contact
from twisted_kv.consensus.quorum import committed_index
from twisted_kv.consensus.raft import snapshots, transfer
from twisted_kv.consensus.raft.messages import Append, AppendAck, AppendRefused, Heartbeat, HeartbeatAck
from twisted_kv.consensus.raft.progress import Progress, ReplicationMode
from twisted_kv.consensus.raft.roles import Follower, Leader, Learner
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import Entry, LearnerSeen, NodeID

# ── leader: sending ────────────────────────────────────────────────────────────────────────────────


def append_batch(state: State, role: Leader) -> None:
    """Append the pending commands, if any, as one entry."""
    if role.batch:
        state.log.append([Entry(state.log.last + 1, state.term, tuple(role.batch))])
        leadership.record_entry(state, role)


def send_appends(state: State, role: Leader) -> None:
    """Send entries or a snapshot offer to each peer whose window has room."""
    settings, log = state.settings, state.log
    for node, peer in role.peers.items():
        while peer.may_send(log.last, settings.window_messages, settings.window_bytes):
            if peer.next <= log.boundary.index:
                snapshots.offer(state, node, peer)
            elif peer.mode is ReplicationMode.STREAM and role.trailing.holds_back(node, peer.next):
                break
            else:
                _send_entries(state, node, peer)


def tick_heartbeats(state: State, role: Leader) -> None:
    """Count a leader's tick, and send heartbeats every ``heartbeat_ticks``."""
    if leadership.tick_heartbeats(state, role):
        for node, peer in role.peers.items():
            _send_heartbeat(state, role, node, peer)


def start_read_round(state: State, role: Leader) -> None:
    """Start a round of heartbeats for the waiting reads (thesis §6.4).

    Wait until an entry of the current term is committed. Before that, an earlier leader may have committed more than
    ``commit`` says.
    """
    if state.log.term_at(state.commit) == state.term:
        for node in leadership.start_round(state, role):
            _send_heartbeat(state, role, node, role.peers[node])


def _send_entries(state: State, node: NodeID, peer: Progress) -> None:
    entries, size = state.log.get_entries(peer.next, state.log.last, state.settings.append_bytes_max)
    _send_append(state, node, peer.next - 1, entries)
    peer.on_sent(peer.next + len(entries) - 1, size)


def _send_append(state: State, node: NodeID, prev_index: int, entries: tuple[Entry, ...]) -> None:
    prev_term = state.log.term_at(prev_index)
    assert prev_term is not None
    state.outbox.append(Append(state.node, node, state.term, prev_index, prev_term, state.commit, entries))


def _send_heartbeat(state: State, role: Leader, node: NodeID, peer: Progress) -> None:
    match, commit = peer.match, state.commit
    term = state.log.term_at(match) or 0
    # Without the term the follower cannot check that it has the entry, so it may not commit up to it.
    fields = (min(match, commit) if term else 0, role.reads.round, match, term, commit)
    state.outbox.append(Heartbeat(state.node, node, state.term, *fields))


# ── leader: answers ────────────────────────────────────────────────────────────────────────────────


def handle_append_ack(state: State, role: Leader, message: AppendAck) -> None:
    """Record what a peer has saved, which may commit entries or complete a leadership transfer."""
    peer = record_contact(role, message.sender)
    if peer is None or message.index > state.log.last:
        return
    if peer.on_ack(message.index, state.log.boundary.index) and message.index > state.commit:
        advance_commit(state, role)
    choose_trailing(state, role)
    transfer.finish_if_caught_up(state, role)


def handle_append_refused(state: State, role: Leader, message: AppendRefused) -> None:
    """Step back to the last entry that may match, skipping whole terms (§5.3, last part)."""
    peer = record_contact(role, message.sender)
    if peer is None or not peer.is_current_refusal(message.prev_index):
        return
    if message.prev_index <= peer.match:
        # The peer is missing entries that it has acknowledged, so its directory is an older copy. A voter stops when
        # the next heartbeat shows this, but a learner may start over.
        if message.sender not in state.voters:
            role.peers[message.sender] = Progress(state.log.last + 1)
    else:
        agreed = state.log.last_possible_match(min(message.hint_index, message.prev_index - 1), message.hint_term)
        peer.probe(agreed + 1)


def handle_heartbeat_ack(state: State, role: Leader, message: HeartbeatAck) -> None:
    """Confirm reads. If appends may have been lost, ask the peer which entries it has received."""
    peer = record_contact(role, message.sender)
    if peer is None:
        return
    peer.round = max(peer.round, min(message.round, role.reads.round))
    confirm_reads(state, role)
    choose_trailing(state, role)
    if peer.on_heartbeat_ack():
        if peer.next <= state.log.boundary.index:
            peer.probe(peer.next)
        else:
            # The answer to an empty append shows whether the entries before it have arrived.
            _send_append(state, message.sender, peer.next - 1, ())


def advance_commit(state: State, role: Leader) -> None:
    """Commit what a quorum has saved. This node counts only for the entries that it has finished saving."""
    acked = {node: peer.match for node, peer in role.peers.items()}
    acked[state.node] = state.log.saved
    index = committed_index(acked, state.voters)
    # Only entries of the current term are committed by counting; this commits older ones too (§5.4.2, Figure 8).
    if index > state.commit and state.log.term_at(index) == state.term:
        state.commit = index


def add_learner(state: State, event: LearnerSeen) -> None:
    """Start replicating to a learner."""
    role, node = state.role, event.node
    if isinstance(role, Leader) and node < 0 and (node not in role.peers or event.has_new_disk):
        role.peers[node] = Progress(state.log.last + 1)


# ── followers ──────────────────────────────────────────────────────────────────────────────────────


def handle_append(state: State, role: Follower | Learner, message: Append) -> None:
    """Append the leader's entries if they follow this log. Otherwise, report where the logs may match."""
    record_leader_contact(state, role, message.sender)
    if state.fetching is not None:
        # The snapshot will replace the whole log, so entries acknowledged now would be lost.
        return
    log, prev = state.log, message.prev_index
    # All entries committed here are in the leader's log too (§5.4.3), so only later ones need a check.
    if prev > state.commit and log.term_at(prev) != message.prev_term:
        _refuse_append(state, message)
        return
    matched = prev + len(message.entries)
    for place, entry in enumerate(message.entries):
        if entry.index <= state.commit:
            continue
        term = log.term_at(entry.index)
        if term == entry.term:
            continue
        if term is not None:
            # Delete entries only on a conflict, because a delayed, shorter message must not truncate the log.
            log.truncate_from(entry.index)
        log.append(message.entries[place:])
        break
    state.known_commit = max(state.known_commit, message.commit)
    # Commit and acknowledge only what this message has checked. Later entries may be from another leader.
    state.commit = max(state.commit, min(message.commit, matched))
    state.outbox.append(AppendAck(state.node, message.sender, state.term, matched))


def handle_heartbeat(state: State, role: Follower | Learner, message: Heartbeat) -> None:
    """Reset the election timer, commit and answer. Report any acknowledged entries that this node has lost."""
    record_leader_contact(state, role, message.sender)
    state.known_commit = max(state.known_commit, message.leader_commit)
    is_missing = _is_missing_acked_entry(state, message)
    if is_missing and isinstance(role, Follower):
        # Acknowledgments follow the save, and a log is never truncated below them in the same term.
        state.lost_index = message.matched
        return
    if state.fetching is None and not is_missing:
        state.commit = max(state.commit, min(message.commit, state.log.last))
    state.outbox.append(HeartbeatAck(state.node, message.sender, state.term, message.round))


def record_leader_contact(state: State, role: Follower | Learner, leader: NodeID) -> None:
    """Record the leader, and reset the election timer. Only the leader and a granted vote reset it (§5.2)."""
    role.leader = leader
    state.elapsed = 0


def _is_missing_acked_entry(state: State, message: Heartbeat) -> bool:
    """Return whether this node's log is missing an entry that, according to the leader, it has acknowledged."""
    log, matched = state.log, message.matched
    if matched > log.last:
        return True
    # If either node has compacted the entry, it is committed, so this log cannot contain another one.
    return matched > log.boundary.index and message.matched_term not in (0, log.term_at(matched))


def _refuse_append(state: State, message: Append) -> None:
    hint = max(state.commit, state.log.last_possible_match(message.prev_index, message.prev_term))
    hint_term = state.log.term_at(hint)
    assert hint_term is not None
    answer = AppendRefused(state.node, message.sender, state.term, message.prev_index, hint, hint_term)
    state.outbox.append(answer)
