"""Consensus messages carry group, receiver and incarnation, and are ignored by others (hazards 9 and 37)."""

import msgspec
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.raft import messages as raft
from twisted_kv.consensus.types import Entry
from twisted_kv.replica.log.entries_in_transit import ANSWER_SECONDS, WAITING_BYTES_MAX
from twisted_kv.replica.log.peer_messages import PeerMessenger
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.transport.peer_messages import STEP


class Note(msgspec.Struct, frozen=True, tag="n", array_like=True):
    sender: int
    to: int
    text: str


CODEC = Codec(tuple[Note, ...])
DIRECTORIES = {1: "i1", 2: "i2", 3: "i3", -4: "i4"}
ENDPOINTS = {1: "e1", 2: "e2", 3: "e3", 4: "e4"}


def make_messenger(me, incarnation=None, gid=7):
    network = ScriptedNetwork()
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


def test_messages_of_another_group_are_ignored():
    assert make_messenger(2)[0].decode(body_from(1, 2, gid=8)) == ()


def test_messages_of_a_wiped_member_do_not_count_as_the_voters():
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


class SlowPeer:
    """A messenger whose messages of more than 1,000 bytes are in transit until ``arrive``."""

    def __init__(self, codec):
        self.sent, self.clock, self._codec, self._in_transit = [], Clock(), codec, []
        parts = some_parts(gid=7, peers=ENDPOINTS, codec=codec, network=self, clock=self.clock)
        self.messenger = PeerMessenger(parts, 1, "i1", DIRECTORIES)

    def send(self, endpoint, verb, body):
        self.sent += self._codec.decode(STEP.decode(body).body)
        if len(body) <= 1000:
            return None
        self._in_transit.append(Deferred())
        return self._in_transit[-1]

    def arrive(self):
        self._in_transit.pop(0).callback(None)


def append(index, *sizes, to=2, term=1):
    return raft.Append(1, to, term, index - 1, 1, 0, tuple(Entry(index, term, (bytes(size),)) for size in sizes))


def test_entries_wait_behind_a_large_message_and_are_not_repeated_meanwhile():
    peer, heartbeat = SlowPeer(RAFT.codec), raft.Heartbeat(1, 2, 1, 0, 0, 0, 0, 0)
    large, small, next_large, last = append(1, 2000), append(2, 1), append(3, 2000), append(4, 1)
    for messages in ([large], [small, heartbeat], [large, small, append(3)], [next_large, last], [append(1, 1, to=3)]):
        peer.messenger.send(messages)
    assert peer.sent == [large, heartbeat, append(1, 1, to=3)]
    peer.arrive()
    peer.messenger.send([append(3, 1, term=2)])
    assert peer.sent[3:] == [small, next_large]
    peer.arrive()
    peer.messenger.send([large, append(5, 1)])
    assert peer.sent[5:] == [last, append(3, 1, term=2), append(5, 1)], "its answer may be on its way"
    peer.clock.advance(ANSWER_SECONDS)
    peer.messenger.send([large])
    assert peer.sent[8:] == [large], "it may have been lost"


def test_only_a_window_of_entries_waits_for_a_peer_that_is_slower_than_the_group():
    peer = SlowPeer(PAXOS.codec)
    for index in range(1, 20):
        peer.messenger.send([paxos.Accept(1, 2, 1, 0, (Entry(index, 1, (bytes(WAITING_BYTES_MAX // 4),)),))])
    peer.messenger.send([paxos.ChosenAnswer(1, 2, 1, 1, peer.sent[0].entries)])
    for _ in range(5):
        peer.arrive()
    assert [message.entries[0].index for message in peer.sent] == [1, 2, 3, 4, 5]
