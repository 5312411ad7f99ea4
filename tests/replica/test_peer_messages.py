"""Consensus messages carry group, receiver and incarnation, and are ignored by others (hazards 9 and 37)."""

import msgspec
import pytest
from fake_parts import some_parts
from replica_fakes import RecordingNetwork

from twisted_kv.codec import Codec, Malformed
from twisted_kv.replica.log.peer_messages import PeerMessenger


class Note(msgspec.Struct, frozen=True, tag="n", array_like=True):
    sender: int
    to: int
    text: str


CODEC = Codec(tuple[Note, ...])
DIRECTORIES = {1: "i1", 2: "i2", 3: "i3", -4: "i4"}
ENDPOINTS = {1: "e1", 2: "e2", 3: "e3", 4: "e4"}


def make_messenger(me, incarnation=None, gid=7):
    network = RecordingNetwork()
    parts = some_parts(gid=gid, peers=ENDPOINTS, codec=CODEC, network=network)
    return PeerMessenger(parts, me, incarnation or f"i{abs(me)}", DIRECTORIES), network


def body_from(sender, to, **other):
    messenger, network = make_messenger(sender, **other)
    messenger.send([Note(sender, to, "x")])
    return network.sent[-1][2]


def test_messages_are_batched_by_receiver_in_order():
    messenger, network = make_messenger(1)
    messenger.send([Note(1, 2, "a"), Note(1, 3, "b"), Note(1, 2, "c")])
    assert [endpoint for endpoint, _, _ in network.sent] == ["e2", "e3"]
    assert [note.text for note in make_messenger(2)[0].decode(network.sent[0][2])] == ["a", "c"]


def test_hazard_37_messages_of_another_group_are_ignored():
    assert make_messenger(2)[0].decode(body_from(1, 2, gid=8)) == ()


def test_hazard_09_messages_of_a_wiped_member_do_not_count_as_the_voters():
    assert make_messenger(2)[0].decode(body_from(1, 2, incarnation="new")) == ()


def test_messages_of_a_learner_are_accepted_from_its_directory_only():
    assert len(make_messenger(2)[0].decode(body_from(-4, 2))) == 1
    assert make_messenger(2)[0].decode(body_from(-4, 2, incarnation="lost")) == ()


def test_a_copy_ignores_messages_to_the_voter():
    assert make_messenger(-2)[0].decode(body_from(1, 2)) == ()
    assert len(make_messenger(-2)[0].decode(body_from(1, -2))) == 1


def test_a_forged_sender_is_refused():
    messenger, network = make_messenger(1)
    messenger.send([Note(3, 2, "x")])
    with pytest.raises(Malformed):
        make_messenger(2)[0].decode(network.sent[0][2])
