"""Leader election: pre-votes, votes, and all role changes.

Source: Raft §5.2, §5.4.1; thesis §9.6 (pre-vote).
"""

from twisted_kv.consensus.leadership import has_active_leader, may_campaign
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.raft.messages import PreVoteAnswer, PreVoteRequest, TimeoutNow, VoteAnswer, VoteRequest
from twisted_kv.consensus.raft.progress import Progress
from twisted_kv.consensus.raft.roles import Candidate, Follower, Leader, Learner, PreCandidate
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import NOBODY, DiskFull, Entry, NodeID, SaveStalled

# ── changes of role ────────────────────────────────────────────────────────────────────────────────


def become_follower(state: State, term: int, leader: NodeID = NOBODY) -> None:
    """Become a follower in this term, which is the current or a later one (§5.1)."""
    assert term >= state.term
    if term > state.term:
        state.term, state.vote = term, NOBODY
    previous = state.role
    state.role = Follower(leader) if state.node in state.voters else Learner(leader)
    if not isinstance(previous, (Follower, Learner)):
        # A former leader or candidate needs a new timeout, because the old one was stopped or has expired.
        state.reset_election_timer()


def start_pre_vote(state: State) -> None:
    """Ask whether the others would vote for this node, without changing its term or vote (thesis §9.6)."""
    if not is_up_to_date(state, state.log.last, state.log.last_term):
        state.reset_election_timer()
        return
    state.role = PreCandidate({state.node})
    state.reset_election_timer()
    # Other nodes may notice the loss of the leader a tick later, so ask again soon. A pre-vote does not raise terms.
    state.timeout = min(state.timeout, state.settings.heartbeat_ticks)
    if is_quorum(state.role.granted, state.voters):
        start_election(state, transfer=False)
        return
    log = state.log
    for to in state.others:
        state.outbox.append(PreVoteRequest(state.node, to, state.term + 1, log.last, log.last_term))


def start_election(state: State, transfer: bool) -> None:
    """Start an election: enter a new term, vote for this node and request votes (§5.2).

    The node's own vote counts only once it is saved. Otherwise, it could vote for another node after a crash.
    """
    state.term, state.vote = state.term + 1, state.node
    state.role = Candidate(set())
    state.reset_election_timer()
    log = state.log
    for to in state.others:
        state.outbox.append(VoteRequest(state.node, to, state.term, log.last, log.last_term, transfer))


def become_leader(state: State) -> None:
    """Become the leader, and append a no-op, which commits the earlier entries with it (§5.4.2, §8)."""
    last = state.log.last
    state.role = Leader(state.node, {peer: Progress(last + 1) for peer in state.others})
    state.log.append([Entry(last + 1, state.term)])
    state.reset_election_timer()


# ── votes ──────────────────────────────────────────────────────────────────────────────────────────


def is_up_to_date(state: State, last_index: int, last_term: int) -> bool:
    """Return whether a log with this last entry is at least as up to date as this node's (§5.4.1).

    It must also reach the ``reported`` entry, because this node's log may have been restored from an older copy.
    """
    if (last_term, last_index) < state.reported:
        return False
    if not state.has_needed:
        # This node has acknowledged nothing in this epoch, and all candidates have what was committed before it.
        return True
    return (last_term, last_index) >= (state.log.last_term, state.log.last)


def handle_pre_vote_request(state: State, role: object, message: PreVoteRequest) -> None:
    """Answer whether this node would vote for the sender in ``message.term``, without changing its term or vote.

    A sender that is behind, as a trailing voter usually is, cannot win. This node then campaigns immediately.
    """
    if has_active_leader(state):
        return
    is_behind = not is_up_to_date(state, message.last_index, message.last_term)
    granted = message.term > state.term and state.disk_problem is None and not is_behind
    state.outbox.append(PreVoteAnswer(state.node, message.sender, state.term, message.term, granted))
    if (
        is_behind
        and state.settings.lets_voters_trail
        and isinstance(role, Follower)
        and state.elapsed >= state.settings.election_ticks
        and may_campaign(state)
        and is_up_to_date(state, state.log.last, state.log.last_term)
    ):
        start_pre_vote(state)


def handle_vote_request(state: State, role: object, message: VoteRequest) -> None:
    """Grant at most one vote per term, first come, first served (§5.2)."""
    granted = (
        state.vote in (NOBODY, message.sender)
        and state.leader == NOBODY
        and not isinstance(state.disk_problem, DiskFull)
        and is_up_to_date(state, message.last_index, message.last_term)
    )
    if granted:
        state.vote = message.sender
        state.reset_election_timer()
    state.outbox.append(VoteAnswer(state.node, message.sender, state.term, granted))


def handle_pre_vote_answer(state: State, role: PreCandidate, message: PreVoteAnswer) -> None:
    """Start an election once a quorum would vote for this node. Answers to earlier requests are ignored."""
    if message.granted and message.requested_term == state.term + 1:
        role.granted.add(message.sender)
        if is_quorum(role.granted, state.voters):
            start_election(state, transfer=False)


def handle_vote_answer(state: State, role: Candidate, message: VoteAnswer) -> None:
    """Count a granted vote."""
    if message.granted:
        add_vote(state, role, message.sender)


def add_vote(state: State, role: Candidate, voter: NodeID) -> None:
    """Add a saved vote, and become the leader if that makes a quorum."""
    role.granted.add(voter)
    if is_quorum(role.granted, state.voters):
        become_leader(state)


def handle_timeout_now(state: State, role: Follower, message: TimeoutNow) -> None:
    """Start an election without a timeout or pre-vote, because the leader is transferring leadership (thesis §3.10)."""
    if may_campaign(state):
        start_election(state, transfer=True)


# ── disk problems ──────────────────────────────────────────────────────────────────────────────────


def handle_disk_problem(state: State, event: SaveStalled | DiskFull) -> None:
    """Step down and stop campaigning. If the disk is full, also stop voting."""
    state.disk_problem = event
    if not isinstance(state.role, (Follower, Learner)):
        become_follower(state, state.term)
