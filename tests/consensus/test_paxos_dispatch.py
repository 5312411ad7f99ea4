"""Paxos' dispatch table: it is complete, and it drops messages that are not for this node."""

import typing

import msgspec
import pytest

from tests.consensus.message_examples import PAXOS as ONE_OF_EACH
from tests.consensus.paxos_single_node import Node, restored
from tests.consensus.single_node import nodes_in_every_role
from twisted_kv.consensus.paxos.dispatch import EVENT_HANDLERS, ROUTES, BallotPolicy, _ignore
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
    SlotsCompacted,
    TakeOver,
)
from twisted_kv.consensus.paxos.roles import Learner, RoleState
from twisted_kv.consensus.raft.dispatch import EVENT_HANDLERS as RAFT_EVENTS
from twisted_kv.consensus.types import Entry, LearnerSeen, Role


def test_every_kind_of_paxos_message_has_a_handler_for_every_role():
    assert set(ROUTES) == set(typing.get_args(Message))
    for kind, row in ROUTES.items():
        assert set(row.handlers) == set(typing.get_args(RoleState)), kind


def test_both_cores_handle_the_same_events():
    assert set(EVENT_HANDLERS) == set(RAFT_EVENTS)


def test_learners_neither_promise_nor_report_chosen_entries():
    """They only follow and learn."""
    handled = {kind for kind, row in ROUTES.items() if row.handlers[Learner] is not _ignore}
    assert handled == {Accept, Heartbeat, ChosenAnswer, SlotsCompacted}
    sent = {kind for kind, row in ROUTES.items() if row.from_learners}
    assert sent == {Accepted, HeartbeatAck, ChosenRequest, BallotRefused}


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_messages_of_non_members_and_for_other_nodes_change_nothing_in_paxos(message):
    for node in nodes_in_every_role(Node, restored(7, 7)):
        me = node.status.node
        before = node.status
        for sender, to in ((9, me), (-9, me), (2, 3), (me, me), (2, -me), (0, me)):
            assert node.step(msgspec.structs.replace(message, sender=sender, to=to, ballot=50_000 + sender)) == []
        assert node.status == before


@pytest.mark.slow
@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_no_message_of_any_ballot_raises_in_any_role(message):
    for ballot in (0, 7, 1002, 1003, 50_002):
        for sender in (2, 3, -3):
            for node in nodes_in_every_role(Node, restored(7, 7)):
                node.step(LearnerSeen(-3))
                node.step(msgspec.structs.replace(message, sender=sender, to=node.status.node, ballot=ballot))
                node.tick(3)


@pytest.mark.parametrize("kind", [Accept, Heartbeat, TakeOver, Prepare])
def test_only_its_owner_proposes_in_a_ballot(kind):
    """Paxos Made Simple §2.4."""
    example = next(message for message in ONE_OF_EACH if type(message) is kind)
    node = Node(disk=restored(term=7))
    assert node.step(msgspec.structs.replace(example, sender=3, to=1, ballot=1002)) == []
    assert node.status.term == 7


@pytest.mark.parametrize(
    "entries",
    [(Entry(4, 1002), Entry(3, 1002)), (Entry(3, 1002), Entry(3, 1002)), (Entry(3, 7),), (Entry(0, 1002),)],
    ids=["falling", "twice", "another ballot", "no slot"],
)
def test_malformed_proposals_change_nothing(entries):
    node = Node(disk=restored(7, 7))
    assert node.step(Accept(2, 1, 1002, 0, entries)) == [] and node.status.term == 7


def test_messages_of_other_ballots():
    """§2.2: a leader with a lower ballot is refused, one with a higher ballot followed. Answers count only in their
    ballot.
    """
    node = Node(disk=restored(term=2002))
    assert node.step(Heartbeat(3, 1, 1003, 0, 0, 1)) == [BallotRefused(1, 3, 2002)]
    node.step(Heartbeat(3, 1, 3003, 0, 0, 1))
    assert (node.status.term, node.status.leader) == (3003, 3)
    leader = Node()
    leader.lead()
    ballot = leader.status.term
    leader.step(Accepted(2, 1, ballot - 1000, (1,), 1), Accepted(3, 1, ballot + 1000, (1,), 1))
    assert leader.status.commit == 0 and leader.status.role is Role.LEADER
    assert {ROUTES[kind].ballot_policy for kind in (Accept, Heartbeat, TakeOver)} == {BallotPolicy.FROM_LEADER}


def test_other_objects_are_dropped_by_paxos():
    assert Node().step(None, 7, "Accepted", object()) == []
