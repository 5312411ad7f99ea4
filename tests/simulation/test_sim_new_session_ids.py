"""After its session was forgotten, a Clerk must use a new id; everything else is allowed."""

from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.simulation.checkers.checkers import NEW_SESSION_ID
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.new_session_ids import SessionIdChecker
from twisted_kv.state_machine.commands import OPENS, WRITES, Done, Expired, Open, Operation, Write
from twisted_kv.transport.protocol import ANSWERS, KV_OPEN, KV_READ, KV_WRITE, Busy, Outcomes

SHARDS = 5
SHARD = shard_of_key("k", SHARDS)
NONCE, OTHER = bytes(16), bytes([1]) * 16


def violations_in(*exchange):
    """Return the violations in an exchange of requests and answers, which must pass unchanged."""
    scripted = (ANSWERS.encode(answer) for _, answer in exchange)
    found, wire = [], ScriptedNetwork(others=lambda _: next(scripted))
    network = SessionIdChecker(wire, lambda checker, text: found.append(checker), "client-1", SHARDS)
    for (verb, body), answer in exchange:
        answers = []
        network.call("e", verb, body, 1.0).addCallback(answers.append)
        assert ANSWERS.decode(answers[0]) == answer
    assert wire.calls == [("e", verb, body, 1.0) for (verb, body), _ in exchange]
    return found


def opens(nonce, *shards):
    return KV_OPEN, OPENS.encode(Open(shards, nonce))


WRITES_K = KV_WRITE, WRITES.encode(Write((Operation("a", "k", "x", 7, 1, 1),)))
OPENED, FORGOTTEN = Outcomes(1, (Done(7),)), Outcomes(1, (Expired(),))


def test_the_id_of_a_forgotten_session_may_not_be_used_again():
    before = ((opens(NONCE, SHARD), OPENED), (WRITES_K, FORGOTTEN))
    assert violations_in(*before, (opens(NONCE, SHARD), OPENED)) == [NEW_SESSION_ID]
    assert violations_in(*before, (opens(OTHER, SHARD), OPENED)) == []
    assert violations_in(*before, (opens(NONCE, (SHARD + 1) % SHARDS), OPENED)) == []


def test_only_outcomes_that_the_clerk_received_count():
    assert (
        violations_in((opens(NONCE, SHARD), Busy(1, 0.1)), (WRITES_K, FORGOTTEN), (opens(NONCE, SHARD), OPENED)) == []
    )
    assert violations_in((opens(NONCE, SHARD), OPENED), (WRITES_K, Busy(1, 0.1)), (opens(NONCE, SHARD), OPENED)) == []
    assert (
        violations_in((opens(NONCE, SHARD), OPENED), (WRITES_K, Outcomes(1, (Done(),))), (opens(NONCE, SHARD), OPENED))
        == []
    )
    assert violations_in(((KV_READ, b"anything"), OPENED)) == []
