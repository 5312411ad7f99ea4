"""Checks incoming messages, applies the rules for terms, and calls the handler for the current role.

Source: Raft §5.1 and Figure 2, "Rules for Servers". A message that is malformed, misaddressed or from a non-member is
ignored.
"""

import enum
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted_kv.consensus import leadership
from twisted_kv.consensus.raft import election, replication, snapshots, transfer
from twisted_kv.consensus.raft.messages import (
    Append,
    AppendAck,
    AppendRefused,
    Heartbeat,
    HeartbeatAck,
    Message,
    NewerTerm,
    PreVoteAnswer,
    PreVoteRequest,
    SnapshotOffer,
    TimeoutNow,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.consensus.raft.roles import Candidate, Follower, Leader, Learner, PreCandidate, RoleState
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.types import (
    AnswerLate,
    DiskFull,
    FollowerReading,
    LearnerSeen,
    PeerUnreachable,
    SaveResumed,
    SaveStalled,
    SnapshotFailed,
    SnapshotInstalled,
    TransferLeadership,
)

MessageHandler = Callable[[State, Any, Any], None]


class TermPolicy(enum.Enum):
    """How to treat a message whose term differs from the node's, before its handler is called."""

    FROM_LEADER = "message of the leader"
    """Answer an older term with ``NewerTerm``, and adopt a newer term."""

    VOTE_REQUEST = "vote request"
    """Answer an older term with ``NewerTerm``. Adopt a newer term, but ignore the request while a leader is active."""

    ANSWER = "answer"
    """Drop a message with an older term, and adopt a newer term."""

    PRE_VOTE_ANSWER = "answer to a pre-vote"
    """Handle a message with an older term, and adopt a newer term."""

    PRE_VOTE_REQUEST = "pre-vote request"
    """Handle the message in any term, and never change this node's term (thesis §9.6)."""


class Route(NamedTuple):
    """How one kind of message is handled.

    Attributes:
        term_policy: what to do if it has a different term.
        from_learners: whether learners may send it.
        handlers: the handler for each role.
    """

    term_policy: TermPolicy
    from_learners: bool
    handlers: dict[type[RoleState], MessageHandler]


def step(state: State, message: Any) -> None:
    """Handle a peer's message or a local event, and drop anything else."""
    kind = type(message)
    handler = EVENT_HANDLERS.get(kind)
    if handler is not None:
        handler(state, message)
        return
    route = ROUTES.get(kind)
    if route is not None and _is_valid(state, route, message) and _apply_term_rules(state, route, message):
        role = state.role
        route.handlers[type(role)](state, role, message)


def _is_valid(state: State, route: Route, message: Message) -> bool:
    sender = message.sender
    if message.to != state.node or sender == state.node:
        return False
    if not leadership.is_known(state, sender, route.from_learners):
        return False
    return not isinstance(message, Append) or _has_valid_entries(message)


def _has_valid_entries(message: Append) -> bool:
    """Return whether indexes are consecutive, and terms neither decrease nor exceed the sender's."""
    index, term = message.prev_index, message.prev_term
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term:
            return False
        term = entry.term
    return term <= message.term


def _apply_term_rules(state: State, route: Route, message: Message) -> bool:
    """Apply the term rules (§5.1), which may change the term and role. Return whether to handle the message."""
    policy, term = route.term_policy, message.term
    if policy is TermPolicy.PRE_VOTE_REQUEST:
        return True
    if term < state.term:
        if policy in (TermPolicy.FROM_LEADER, TermPolicy.VOTE_REQUEST):
            state.outbox.append(NewerTerm(state.node, message.sender, state.term))
        return policy is TermPolicy.PRE_VOTE_ANSWER
    if policy is TermPolicy.FROM_LEADER and term < state.reported[0]:
        return False  # a paused leader; a restored older directory has forgotten the later term
    if term > state.term:
        if isinstance(message, VoteRequest) and not message.transfer and leadership.has_active_leader(state):
            return False
        election.become_follower(state, term)
    if policy is TermPolicy.FROM_LEADER and isinstance(state.role, (PreCandidate, Candidate)):
        # Another candidate has won this term (§5.2).
        election.become_follower(state, term, message.sender)
    return True


def _ignore(state: State, role: Any, message: Any) -> None:
    """Ignore a message that has no meaning for this role."""


def _route(
    policy: TermPolicy,
    *,
    follower: MessageHandler = _ignore,
    learner: MessageHandler = _ignore,
    pre_candidate: MessageHandler = _ignore,
    candidate: MessageHandler = _ignore,
    leader: MessageHandler = _ignore,
    from_learners: bool = False,
) -> Route:
    handlers: dict[type[RoleState], MessageHandler] = {
        Follower: follower,
        Learner: learner,
        PreCandidate: pre_candidate,
        Candidate: candidate,
        Leader: leader,
    }
    return Route(policy, from_learners, handlers)


def _to_voters(policy: TermPolicy, handler: MessageHandler) -> Route:
    """Route a request to all voters, whatever their role. Learners never answer it."""
    return _route(policy, follower=handler, pre_candidate=handler, candidate=handler, leader=handler)


def _from_leader(handler: MessageHandler) -> Route:
    """Route a message from the leader. A candidate has become a follower by now (§5.2)."""
    return _route(TermPolicy.FROM_LEADER, follower=handler, learner=handler)


def _to_leader(handler: MessageHandler) -> Route:
    """Route an answer to the leader."""
    return _route(TermPolicy.ANSWER, leader=handler, from_learners=True)


ROUTES: Final[dict[type, Route]] = {
    PreVoteRequest: _to_voters(TermPolicy.PRE_VOTE_REQUEST, election.handle_pre_vote_request),
    PreVoteAnswer: _route(TermPolicy.PRE_VOTE_ANSWER, pre_candidate=election.handle_pre_vote_answer),
    VoteRequest: _to_voters(TermPolicy.VOTE_REQUEST, election.handle_vote_request),
    VoteAnswer: _route(TermPolicy.ANSWER, candidate=election.handle_vote_answer),
    Append: _from_leader(replication.handle_append),
    AppendAck: _to_leader(replication.handle_append_ack),
    AppendRefused: _to_leader(replication.handle_append_refused),
    Heartbeat: _from_leader(replication.handle_heartbeat),
    HeartbeatAck: _to_leader(replication.handle_heartbeat_ack),
    SnapshotOffer: _from_leader(snapshots.handle_offer),
    TimeoutNow: _route(TermPolicy.FROM_LEADER, follower=election.handle_timeout_now),
    NewerTerm: _route(TermPolicy.ANSWER, from_learners=True),
}

EVENT_HANDLERS: Final[dict[type, Callable[[State, Any], None]]] = {
    SaveStalled: election.handle_disk_problem,
    DiskFull: election.handle_disk_problem,
    SaveResumed: leadership.handle_disk_recovery,
    SnapshotInstalled: snapshots.handle_snapshot_installed,
    SnapshotFailed: snapshots.handle_snapshot_failed,
    TransferLeadership: transfer.start,
    LearnerSeen: replication.add_learner,
    PeerUnreachable: leadership.handle_peer_unreachable,
    AnswerLate: leadership.handle_answer_late,
    FollowerReading: leadership.handle_follower_reading,
}
