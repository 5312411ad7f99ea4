"""Leader election: pre-votes and phase 1 (prepare and promise).

Source: Lamport, Paxos Made Simple §2.2 (phase 1), §2.4 (distinguished proposer), §3 (phase 1 for all slots together,
no-ops for unused slots); Ongaro's thesis §9.6 (pre-vote: ask whether a majority would promise, before a new ballot is
taken).
"""

from typing import Final

from twisted_kv.consensus.leadership import has_active_leader, may_campaign
from twisted_kv.consensus.paxos import learner
from twisted_kv.consensus.paxos.ballots import next_ballot
from twisted_kv.consensus.paxos.messages import (
    BallotRefused,
    Prepare,
    PrePromiseAnswer,
    PrePromiseRequest,
    Promise,
    TakeOver,
)
from twisted_kv.consensus.paxos.progress import Progress
from twisted_kv.consensus.paxos.promise import become_follower, promise
from twisted_kv.consensus.paxos.roles import Candidate, Follower, Leader, Learner, PreCandidate
from twisted_kv.consensus.paxos.state import State
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NOBODY, DiskFull, Entry, NodeID, SaveStalled

SLOTS_BEHIND_MAX: Final = 16
"""The number of chosen slots that a new leader may learn from promises.

A node that is missing more catches up before it campaigns.
"""

# ── campaigns ──────────────────────────────────────────────────────────────────────────────────────


def start_pre_vote(state: State) -> None:
    """Ask whether the others would promise a new ballot, without changing this node's ballot (thesis §9.6)."""
    state.role = PreCandidate(next_ballot(state.node, state.ballot), {state.node})
    state.reset_election_timer()
    # Other nodes may notice the loss of the leader a tick later, so ask again soon. A pre-vote uses up no ballot.
    state.timeout = min(state.timeout, state.settings.heartbeat_ticks)
    # The node that knew of more chosen slots may be gone. The responses will identify a reachable one.
    state.known_commit, state.commit_source = state.commit, NOBODY
    for to in state.others:
        state.outbox.append(PrePromiseRequest(state.node, to, state.role.ballot))
    prepare_if_possible(state)


def prepare_if_possible(state: State) -> None:
    """Start phase 1 if a quorum has granted the pre-vote, and this node is missing only a few chosen slots.

    Promises can carry a few missing slots. Many would arrive from every acceptor at the same time, so they are
    requested separately first.
    """
    role = state.role
    if not isinstance(role, PreCandidate) or not is_quorum(role.granted, state.voters):
        return
    if state.known_commit <= state.commit + SLOTS_BEHIND_MAX and state.fetching is None:
        prepare(state, role.highest_ballot, transfer=False)


def prepare(state: State, above: int, transfer: bool) -> None:
    """Phase 1a: promise a new ballot and ask the others to promise it.

    This node's own promise counts, and the requests are sent, only after the save, because no ballot may be started
    twice, even after a crash.
    """
    promise(state, next_ballot(state.node, max(above, state.ballot)))
    state.role = Candidate()
    state.reset_election_timer()
    for to in state.others:
        state.outbox.append(Prepare(state.node, to, state.ballot, state.commit + 1, transfer))


def become_leader(state: State, role: Candidate) -> None:
    """End phase 1: propose a value for every open slot, and then a no-op that serves as the barrier.

    For a slot that any node in the quorum has accepted, propose the value with the highest ballot, because no other
    value can have been chosen (P2c). If none has accepted anything, nothing was chosen, so propose a no-op (§3). If
    other nodes know that a value was chosen in such a slot, directories were restored from older copies, and this node
    must not lead.
    """
    answers = [answer for node in role.promised if node in role.parts for answer in role.parts[node].values()]
    for answer in answers:
        for entry in answer.entries:
            if entry.index <= answer.chosen:
                learner.store_chosen(state, entry)
    learner.advance_commit(state)
    accepted = {entry.index: entry for entry in state.slots.entries_from(state.commit + 1)}
    for answer in answers:
        for entry in answer.entries:
            known = accepted.get(entry.index)
            if entry.index > state.commit and (known is None or known.term < entry.term):
                accepted[entry.index] = entry
    reported = max([state.reported, *[answer.reported for answer in answers]])
    if any(index not in accepted for index in range(state.commit + 1, reported + 1)):
        become_follower(state, state.ballot)
        return
    barrier = max(accepted, default=state.commit) + 1
    peers = {peer: Progress(state.commit + 1) for peer in state.others}
    state.role = Leader(state.node, peers, barrier)
    state.learned_slots.clear()
    for index in range(state.commit + 1, barrier + 1):
        found = accepted.get(index)
        state.slots.put(Entry(index, state.ballot, () if found is None else found.commands))
        state.role.undecided[index] = set()
    state.reset_election_timer()


# ── answers ────────────────────────────────────────────────────────────────────────────────────────


def handle_pre_promise_request(state: State, role: object, message: PrePromiseRequest) -> None:
    """Answer whether this node would promise the ballot, without changing any state."""
    if not has_active_leader(state):
        granted = state.disk_problem is None
        answer = PrePromiseAnswer(state.node, message.sender, state.ballot, message.ballot, granted, state.commit)
        state.outbox.append(answer)


def handle_pre_promise_answer(state: State, role: PreCandidate, message: PrePromiseAnswer) -> None:
    """Count an answer to the current pre-vote. If this node is missing many slots, request them first."""
    if message.requested_ballot != role.ballot:
        return
    role.highest_ballot = max(role.highest_ballot, message.ballot)
    if message.granted:
        role.granted.add(message.sender)
    if message.chosen > state.known_commit:
        state.known_commit, state.commit_source = message.chosen, message.sender
        if message.chosen > state.commit + SLOTS_BEHIND_MAX:
            learner.request_missing_entries(state)
    prepare_if_possible(state)


def handle_promise(state: State, role: Candidate, message: Promise) -> None:
    """Phase 1b: collect the parts of a promise, and become the leader once a quorum has promised."""
    if message.boundary.index > state.commit:
        learner.fetch_snapshot(state, message.sender, message.boundary)
        return
    parts = role.parts.setdefault(message.sender, {})
    parts[message.part] = message
    if len(parts) == message.parts and _has_all_chosen(state, parts):
        add_promise(state, role, message.sender)


def add_promise(state: State, role: Candidate, node: NodeID) -> None:
    """Add a complete and saved promise, and become the leader if that makes a quorum."""
    role.promised.add(node)
    if is_quorum(role.promised, state.voters):
        become_leader(state, role)


def _has_all_chosen(state: State, parts: dict[int, Promise]) -> bool:
    """Return whether a promise contains every slot that it reports as chosen and that this node does not have."""
    received = {entry.index for part in parts.values() for entry in part.entries}
    chosen = max(part.chosen for part in parts.values())
    return all(index in received for index in range(state.commit + 1, chosen + 1))


def handle_ballot_refused(state: State, role: object, message: BallotRefused) -> None:
    """Become a follower if another node has promised a higher ballot, since it now rejects this node's ballot."""
    if message.ballot > state.ballot:
        become_follower(state, message.ballot)


def handle_take_over(state: State, role: Follower, message: TakeOver) -> None:
    """Start phase 1 without a timeout or pre-vote, because the leader is transferring leadership."""
    if may_campaign(state):
        prepare(state, state.ballot, transfer=True)


# ── disk problems ──────────────────────────────────────────────────────────────────────────────────


def handle_disk_problem(state: State, event: SaveStalled | DiskFull) -> None:
    """Step down and stop campaigning. If the disk is full, also stop making promises."""
    state.disk_problem = event
    if not isinstance(state.role, (Follower, Learner)):
        become_follower(state, state.ballot)
