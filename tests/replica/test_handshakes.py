"""Only the answer of a server for the same group counts."""

import pytest
from twisted.internet.defer import ensureDeferred, succeed

from tests.replica.member_group import GID
from twisted_kv.common.codec import Codec
from twisted_kv.state_machine.members import Membership, formed_members
from twisted_kv.transport.peer_messages import HELLO, Hello
from twisted_kv.transport.protocol import PEER_HELLO, PEER_STEP

EARLIER_HELLO = Codec(tuple).encode(("group", GID, 3, "i3", "raft", ((1, "i1"),), True))
EARLIER_STEP = Codec(tuple).encode((GID, 3, "i3", 1, b"", 4, 0))


def test_a_server_of_an_earlier_version_is_named_once(make_group, events):
    group = make_group()
    group.leader()
    group.stop(3)
    group.network.handlers["e3"] = {PEER_HELLO: lambda body: succeed(EARLIER_HELLO), PEER_STEP: lambda body: None}
    group.advance(3)
    [line] = [event["error"] for event in events if event.get("event") == "hello_unreadable"]
    assert line == "e3 runs a version of twisted-kv that cannot be in a group with this one: upgrade it"
    refusals = []
    group.members[1].handlers[PEER_STEP](EARLIER_STEP).addErrback(refusals.append)
    assert "another version" in refusals[0].value.text


def test_a_greeting_of_another_group_is_logged_once(make_group, events):
    member = make_group(size=1).members[1]
    for _ in range(2):
        answer = member.handlers[PEER_HELLO](HELLO.encode(Hello("group", 8, 2, "x", "raft", "waiting")))
        assert HELLO.decode(answer.result).membership is None
    assert [event["gid"] for event in events if event.get("event") == "stranger_heard"] == [8]


@pytest.mark.parametrize("endpoint", ["", "nobody"])
def test_silence_is_no_answer(make_group, endpoint):
    assert ensureDeferred(make_group(size=1).members[1].handshakes.ask(endpoint)).result is None


def test_forged_greetings_do_not_stop_a_member(make_group):
    """Found by fuzzing: two handshakes with the names of two peers stopped a member of a formed group."""
    group = make_group()
    group.leader()
    members = group.members[1].record.members
    foreign = formed_members(dict.fromkeys((1, 2, 3), "x"), {}, "other")
    for forged in (foreign, members.without(1), members.recovered(members.voters[1], "later")):
        for node in (2, 3):
            hello = Hello("group", GID, node, "x", "raft", "member", Membership(forged))
            group.members[1].handlers[PEER_HELLO](HELLO.encode(hello))
        group.advance(2)
    assert group.failures == [] and group.members[1].record.members == members


def test_every_greeting_of_a_spare_says_that_it_is_one(make_group):
    """Also the one that it gives while it loads its directory: else ``member add`` would let it vote."""
    member = make_group(size=1).members[1]
    object.__setattr__(member.parts, "is_spare", True)
    assert member.handshakes.own().is_spare
