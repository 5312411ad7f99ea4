"""A kv-node stops if a copy of its directories has grown to a cluster."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.fencing import GROWN, refusal_of
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.server.node import stop_if_grown
from twisted_kv.state_machine.members import GroupMember, Membership, formed_members
from twisted_kv.transport.peer_messages import HELLO, Hello


def handshake(identity, is_later=True):
    members = formed_members({1: "a"}, {1: "e1"}, identity).with_learner(GroupMember(2, "b", "e2"))
    return Hello("controller", 0, 2, "b", "raft", "member", Membership(members.with_voter(2) if is_later else members))


@pytest.mark.parametrize(
    ("request_body", "answer", "stops"),
    [
        (HELLO.encode(handshake("own")), handshake("own"), True),
        (HELLO.encode(handshake("own")), None, False),
        (HELLO.encode(handshake("own")), handshake("other"), False),
        (HELLO.encode(handshake("other")), handshake("other"), False),
        (HELLO.encode(handshake("own", is_later=False)), handshake("own", is_later=False), False),
        (b"garbage", handshake("own"), False),
    ],
    ids=["grown", "no answer", "forged", "another cluster", "same epoch", "malformed"],
)
def test_only_a_later_record_of_its_own_controller_stops_it(request_body, answer, stops):
    facts, failures = {}, []
    record = SimpleNamespace(members=formed_members({1: "a"}, {}, "own"))

    def stop_for_good(verdict):
        facts.update(verdict.facts)
        raise StartRefused(verdict.message)

    record.stop_for_good = stop_for_good
    handshakes = Handshakes(SimpleNamespace(clock=Clock()), record)
    handshakes.own = lambda: handshake("own", is_later=False)
    handshakes.ask = lambda endpoint: succeed(answer if endpoint == "e2" else None)
    handle = stop_if_grown(lambda _: succeed(b"hello"), record, handshakes, failures.append)
    assert handle(request_body).result == b"hello"
    assert [failure.value.text for failure in failures] == [GROWN.format("e2")] * stops
    assert refusal_of(facts, "own", is_node=True) == (GROWN.format("e2") if stops else None)
