"""Codecs of the Raft and Paxos messages."""

import typing

import msgspec
import pytest

from tests.consensus import message_examples
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.raft import messages as raft

BOTH = pytest.mark.parametrize(
    ("core", "examples"), [(raft, message_examples.RAFT), (paxos, message_examples.PAXOS)], ids=["raft", "paxos"]
)


@BOTH
def test_every_kind_is_decoded_as_it_was_encoded(core, examples):
    assert core.MESSAGES.decode(core.MESSAGES.encode(examples)) == examples
    assert {type(message) for message in examples} == set(typing.get_args(core.Message)), "a kind is not tested"


@BOTH
def test_every_message_has_sender_receiver_and_term(core, examples):
    """In Paxos, ballots correspond to terms."""
    term = ("term", 3) if core is raft else ("ballot", 1001)
    for message in examples:
        assert (abs(message.sender), abs(message.to), getattr(message, term[0])) == (1, 2, term[1])
        assert message.__struct_config__.frozen


@pytest.mark.parametrize(
    ("core", "fields"),
    [
        (raft, ["h", 1, 2, -3, 4, 5]),
        (raft, ["h", 1, 2, 3, -4, 5]),
        (raft, ["h", 1, 2, 3]),
        (raft, ["?", 1, 2, 3]),
        (raft, 7),
        (paxos, ["h", 1, 2, -3, 4, 5, 1]),
        (paxos, ["a+", 1, 2, 3, [-4], 5]),
        (paxos, ["h", 1, 2, 3]),
        (paxos, ["?", 1, 2, 3]),
    ],
)
def test_negative_numbers_and_other_forms_are_refused(core, fields):
    """Forged terms, ballots and indexes do not reach the core."""
    with pytest.raises(Malformed):
        core.MESSAGES.decode(Codec(typing.Any).encode([fields]))


def test_a_heartbeat_is_short():
    assert len(msgspec.msgpack.encode(raft.Heartbeat(1, 2, 7, 1000, 12))) < 16
    assert len(msgspec.msgpack.encode(paxos.Heartbeat(1, 2, 7001, 1000, 12, 900))) < 20


@pytest.mark.parametrize("number", [(1 << 62) + 1, 1 << 63, (1 << 64) - 1])
def test_numbers_too_large_for_the_disk_are_refused(number):
    """A node that saved a term of 64 bits could not save the next one."""
    for message in (
        raft.HeartbeatAck(-2, 1, number, 1),
        raft.VoteRequest(2, 1, number, 0, 0, False),
        raft.Heartbeat(2, 1, 1, number, 0),
    ):
        with pytest.raises(Malformed):
            raft.MESSAGES.decode(raft.MESSAGES.encode((message,)))


def test_raft_refuses_paxos_messages():
    """Peers with different ``--consensus`` are refused earlier; if a message arrives nevertheless, it is malformed."""
    with pytest.raises(Malformed):
        raft.MESSAGES.decode(paxos.MESSAGES.encode((paxos.Accept(1, 2, 1001, 3, ()),)))
