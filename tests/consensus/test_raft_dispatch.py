"""Raft's dispatch table: it is complete, and it drops messages that are not for this node."""

import typing

import msgspec
import pytest

from tests.consensus.message_examples import RAFT as ONE_OF_EACH
from tests.consensus.raft_single_node import Node, restored
from tests.consensus.single_node import nodes_in_every_role
from twisted_kv.consensus import types
from twisted_kv.consensus.raft.dispatch import EVENT_HANDLERS, ROUTES, TermPolicy, _ignore
from twisted_kv.consensus.raft.messages import (
    Append,
    AppendAck,
    AppendRefused,
    HeartbeatAck,
    Message,
    NewerTerm,
    VoteRequest,
)
from twisted_kv.consensus.raft.roles import Learner, RoleState
from twisted_kv.consensus.types import Entry, LearnerSeen


def test_every_kind_of_message_has_a_handler_for_every_role():
    assert set(ROUTES) == set(typing.get_args(Message))
    for kind, row in ROUTES.items():
        assert set(row.handlers) == set(typing.get_args(RoleState)), kind


def test_every_local_event_has_a_handler():
    """Local events are the structs of consensus/types that are nothing else."""
    values = {types.Entry, types.HardState, types.Position, types.Restored, types.Ticket, types.ReadIndex}
    values |= {types.SnapshotSource, types.SoftState, types.Ready, types.PeerStatus, types.CoreStatus}
    structs = {each for each in vars(types).values() if isinstance(each, type) and issubclass(each, msgspec.Struct)}
    assert structs - values == set(EVENT_HANDLERS)


def test_learners_neither_vote_nor_campaign_nor_lead():
    """They handle only messages of a leader, and send only answers to it."""
    handled = {kind for kind, row in ROUTES.items() if row.handlers[Learner] is not _ignore}
    assert {ROUTES[kind].term_policy for kind in handled} == {TermPolicy.FROM_LEADER}
    senders = {kind for kind, row in ROUTES.items() if row.from_learners}
    assert senders == {AppendAck, AppendRefused, HeartbeatAck, NewerTerm}


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_messages_of_non_members_and_for_other_nodes_change_nothing(message):
    for node in nodes_in_every_role(Node, restored(1, 1)):
        me = node.status.node
        before = node.status
        for sender, to in ((9, me), (-9, me), (2, 3), (me, me), (2, -me), (0, me)):
            assert node.step(msgspec.structs.replace(message, sender=sender, to=to, term=50)) == []
        assert node.status == before


@pytest.mark.parametrize("message", ONE_OF_EACH, ids=lambda message: type(message).__name__)
def test_no_message_of_any_term_raises_in_any_role(message):
    for term in (0, 1, 2, 3, 50):
        for sender in (2, 3, -3):
            for node in nodes_in_every_role(Node, restored(1, 1)):
                node.step(LearnerSeen(-3))
                node.step(msgspec.structs.replace(message, sender=sender, to=node.status.node, term=term))
                node.tick(3)


@pytest.mark.parametrize(
    "entries",
    [
        (Entry(4, 2),),
        (Entry(3, 2), Entry(5, 2)),
        (Entry(3, 2), Entry(4, 1)),
        (Entry(3, 9),),
        (Entry(3, 0),),
    ],
    ids=["gap", "gap inside", "falling term", "beyond the term", "before prev_term"],
)
def test_malformed_appends_change_nothing(entries):
    node = Node(disk=restored(1, 1, term=2))
    assert node.step(Append(2, 1, 2, 2, 1, 0, entries)) == []
    assert node.status.last == 2


def test_other_objects_are_dropped():
    node = Node()
    assert node.step(None, 7, "AppendAck", object()) == []


def test_learners_may_send_only_answers_to_the_leader():
    node = Node()
    assert node.step(VoteRequest(-2, 1, 9, 9, 9, True)) == [] and node.status.term == 0
    node.lead()
    term = node.status.term
    node.step(AppendAck(-2, 1, term, 1), AppendRefused(-2, 1, term, 0, 0, 0), HeartbeatAck(-2, 1, term, 0))
    assert node.status.commit == 0 and [peer.node for peer in node.status.peers] == [2, 3]
