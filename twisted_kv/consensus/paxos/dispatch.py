"""Checks incoming messages, applies the rules for ballots, and calls the handler for the current role.

Source: Lamport, Paxos Made Simple §2.2, §2.4. A message that is malformed, misaddressed or from a non-member is
ignored.
"""

import enum
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted_kv.consensus import leadership
from twisted_kv.consensus.paxos import acceptor, election, learner, proposer
from twisted_kv.consensus.paxos.ballots import owner_of
from twisted_kv.consensus.paxos.messages import (
    Accept,
    Accepted,
    BallotRefused,
    ChosenAnswer,
    ChosenRequest,
    Heartbeat,
    HeartbeatAck,
    Message,
    Prepare,
    PrePromiseAnswer,
    PrePromiseRequest,
    Promise,
    SlotsCompacted,
    TakeOver,
)
from twisted_kv.consensus.paxos.promise import become_follower
from twisted_kv.consensus.paxos.roles import Candidate, Follower, Leader, Learner, PreCandidate, RoleState
from twisted_kv.consensus.paxos.state import State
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


class BallotPolicy(enum.Enum):
    """How to treat a message whose ballot differs from the promised one, before its handler is called."""

    FROM_LEADER = "message of the leader"
    """Answer a lower ballot with ``BallotRefused``. Promise a higher ballot, and follow its owner."""

    ANSWER = "answer"
    """Drop a message with any other ballot."""

    ANY = "any ballot"
    """Handle the message in any ballot."""


class Route(NamedTuple):
    """How one kind of message is handled.

    Attributes:
        ballot_policy: what to do if it has a different ballot.
        from_learners: whether learners may send it.
        handlers: the handler for each role.
    """

    ballot_policy: BallotPolicy
    from_learners: bool
    handlers: dict[type[RoleState], MessageHandler]


def step(state: State, message: Any) -> None:
    """Handle a peer's message or a local event, and drop anything else."""
    kind = type(message)
    handler = EVENT_HANDLERS.get(kind)
    if handler is not None:
        handler(state, message)
    else:
        route = ROUTES.get(kind)
        if route is None or not (_is_valid(state, route, message) and _apply_ballot_rules(state, route, message)):
            return
        role = state.role
        route.handlers[type(role)](state, role, message)
    if isinstance(state.role, PreCandidate):
        # The message may have delivered the entries that the campaign was waiting for.
        election.prepare_if_possible(state)


def _is_valid(state: State, route: Route, message: Message) -> bool:
    sender = message.sender
    if message.to != state.node or sender == state.node:
        return False
    if not leadership.is_known(state, sender, route.from_learners):
        return False
    if route.ballot_policy is BallotPolicy.FROM_LEADER or isinstance(message, Prepare):
        # Only the owner of a ballot proposes in it (§2.4).
        return owner_of(message.ballot) == sender and (not isinstance(message, Accept) or _has_valid_entries(message))
    return True


def _has_valid_entries(message: Accept) -> bool:
    """Return whether the slots are ascending, and all entries have the message's ballot."""
    index = 0
    for entry in message.entries:
        if entry.index <= index or entry.term != message.ballot:
            return False
        index = entry.index
    return True


def _apply_ballot_rules(state: State, route: Route, message: Message) -> bool:
    """Apply the ballot rules (§2.2), which may change the ballot and role. Return whether to handle the message."""
    ballot = message.ballot
    if route.ballot_policy is BallotPolicy.ANY:
        return True
    if route.ballot_policy is BallotPolicy.ANSWER:
        return ballot == state.ballot
    if ballot < state.ballot:
        acceptor.refuse_ballot(state, message.sender)
        return False
    if ballot < state.reported_ballot:
        return False  # a paused leader; a restored older directory has forgotten the later promise
    if ballot > state.ballot or isinstance(state.role, PreCandidate):
        become_follower(state, ballot, message.sender)
    return True


def _ignore(state: State, role: Any, message: Any) -> None:
    """Ignore a message that has no meaning for this role."""


def _route(
    policy: BallotPolicy,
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


def _to_voters(handler: MessageHandler) -> Route:
    """Route a request to all voters, whatever their role. Learners never answer it."""
    return _route(BallotPolicy.ANY, follower=handler, pre_candidate=handler, candidate=handler, leader=handler)


def _from_leader(handler: MessageHandler) -> Route:
    """Route a message from the leader. The receiver is a follower by now, because a ballot has only one leader."""
    return _route(BallotPolicy.FROM_LEADER, follower=handler, learner=handler)


def _to_leader(handler: MessageHandler) -> Route:
    """Route an answer to the leader."""
    return _route(BallotPolicy.ANSWER, leader=handler, from_learners=True)


ROUTES: Final[dict[type, Route]] = {
    PrePromiseRequest: _to_voters(election.handle_pre_promise_request),
    PrePromiseAnswer: _route(BallotPolicy.ANY, pre_candidate=election.handle_pre_promise_answer),
    Prepare: _to_voters(acceptor.handle_prepare),
    Promise: _route(BallotPolicy.ANSWER, candidate=election.handle_promise),
    # A learner that has campaigned as a voter can have a higher ballot than the leader, and would never follow it.
    BallotRefused: _to_voters(election.handle_ballot_refused)._replace(from_learners=True),
    Accept: _from_leader(acceptor.handle_accept),
    Accepted: _to_leader(proposer.handle_accepted),
    Heartbeat: _from_leader(acceptor.handle_heartbeat),
    HeartbeatAck: _to_leader(proposer.handle_heartbeat_ack),
    TakeOver: _route(BallotPolicy.FROM_LEADER, follower=election.handle_take_over),
    ChosenRequest: _route(
        BallotPolicy.ANY,
        follower=learner.handle_chosen_request,
        pre_candidate=learner.handle_chosen_request,
        candidate=learner.handle_chosen_request,
        leader=learner.handle_chosen_request,
        from_learners=True,
    ),
    ChosenAnswer: _route(
        BallotPolicy.ANY,
        follower=learner.handle_chosen_answer,
        learner=learner.handle_chosen_answer,
        pre_candidate=learner.handle_chosen_answer,
    ),
    SlotsCompacted: _route(
        BallotPolicy.ANY,
        follower=learner.handle_slots_compacted,
        learner=learner.handle_slots_compacted,
        pre_candidate=learner.handle_slots_compacted,
        candidate=learner.handle_slots_compacted,
        leader=learner.handle_slots_compacted,
    ),
}

EVENT_HANDLERS: Final[dict[type, Callable[[State, Any], None]]] = {
    SaveStalled: election.handle_disk_problem,
    DiskFull: election.handle_disk_problem,
    SaveResumed: leadership.handle_disk_recovery,
    SnapshotInstalled: learner.handle_snapshot_installed,
    SnapshotFailed: learner.handle_snapshot_failed,
    TransferLeadership: proposer.start_transfer,
    LearnerSeen: proposer.add_learner,
    PeerUnreachable: leadership.handle_peer_unreachable,
    AnswerLate: leadership.handle_answer_late,
    FollowerReading: leadership.handle_follower_reading,
}
