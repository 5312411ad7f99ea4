"""The broker with limits: attacks, unread answers, and differences from Twisted's own broker."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.logger import globalLogPublisher
from twisted.spread import pb

from tests.transport.pb_testing import MemoryTransport, Wire, echo, encoded, message
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.errors import BadRequest, KeyTooLong, Overloaded, ValueTooLarge, WrongType
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.transport.broker import LIMITS, REQUEST, LimitedBroker, Limits
from twisted_kv.transport.listener import CONNECTION_LIMITS
from twisted_kv.transport.rate_limited_log import RateLimitedLogger

GREETING = encoded(b"pb") + encoded([b"version", 6])


def limited(**limits):
    return CONNECTION_LIMITS._replace(limits=Limits(**limits))


# ── attacks (hazard S3) ────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
@pytest.mark.parametrize("greeted", [True, False])
@pytest.mark.parametrize(
    ("attack", "taken_max"),
    [
        pytest.param(lambda: b"\x01\x80" * 1_000_000, 64 * KIB, id="nested list openers"),
        pytest.param(
            lambda: b"\x7f\x7f\x27\x80" + encoded(b"x" * 1_000) * 12_000, 64 * KIB, id="a list that never ends"
        ),
        pytest.param(
            lambda: b"\x00\x02\x80" + encoded(b"x" * 600_000) * 20, 2 * MIB, id="a short list of long strings"
        ),
        pytest.param(lambda: encoded([1] * 240_000), 64 * KIB, id="many small ints"),
        pytest.param(
            lambda: message(b"get", [[b"set", *[k * (2**61 - 1) for k in range(1, 7_000)]]]), 128 * KIB, id="a set"
        ),
        pytest.param(lambda: message(b"get", [1 << 400]), 64 * KIB, id="big ints"),
        pytest.param(lambda: b"\x01" * 1_000_000, 64 * KIB, id="digits without end"),
        pytest.param(lambda: b"\x7f\x7f\x7f\x7f\x82" + b"x" * MIB, 64 * KIB, id="a string of 256 MiB"),
    ],
)
def test_attacks_abort_the_connection_early(attack, taken_max, greeted):
    """The server aborts the connection after a small part of the data, which only the test makes: it is large."""
    wire = Wire(plain={"get": succeed}, raw=True, greeted=greeted)
    taken = wire.feed(attack())
    assert wire.aborted
    assert taken <= taken_max
    assert wire.factory.connections == 0


def test_a_set_is_refused_before_it_is_built():
    """Building it from integers with equal hashes would take long."""
    wire = Wire(plain={"get": succeed}, raw=True)
    wire.feed(message(b"get", [[b"set", *[k * (2**61 - 1) for k in range(1, 400)]]]))
    assert not wire.aborted
    assert b"WrongType" in wire.server_transport.taken()


@pytest.mark.parametrize("deferred", [False, True])
def test_many_unread_answers_abort_the_connection(deferred):
    """Hazard S5."""
    reply = b"x" * 500_000
    wire = Wire(plain={"get": lambda: succeed(reply) if deferred else reply}, raw=True)
    for request in range(1, 401):
        if wire.aborted:
            break
        wire.feed(message(b"get", [], request))
    assert wire.aborted
    assert request * 500_000 < LIMITS.unread_bytes_ceiling + 2 * MIB


def test_a_burst_of_answers_aborts_the_connection_only_if_it_stays_unread():
    """Hazard S5."""
    for reads in (False, True):
        wire = Wire(plain={"get": lambda: b"x" * 500_000}, raw=True)
        for request in range(1, 21):
            wire.feed(message(b"get", [], request))
        assert wire.server.queued_bytes > LIMITS.unread_bytes_max
        wire.clock.advance(LIMITS.unread_seconds / 2)
        if reads:
            while wire.server.queued_bytes:
                wire.server_transport.taken()
        wire.clock.advance(LIMITS.unread_seconds)
        assert wire.aborted is not reads
        if reads:
            assert not wire.clock.getDelayedCalls() or wire.factory.connections == 1


def test_no_requests_are_read_while_answers_are_unread():
    """Hazard S5: this backpressure comes before the connection is aborted."""
    wire = Wire(plain={"get": lambda: b"x" * 500_000}, raw=True)
    for request in range(1, 6):
        wire.feed(message(b"get", [], request))
    assert not wire.server_transport.reading
    answers = b""
    while data := wire.server_transport.taken():
        answers += data
    assert wire.server_transport.reading
    assert wire.server.queued_bytes == 0
    assert answers.count(b"x") == 5 * 500_000


# ── messages that are no part of the protocol ──────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.0\r\n\r\n",
        encoded(b"none"),
        encoded([b"pb"]),
        encoded(5),
        encoded(b"pb") + message(b"echo", [b"x"]),
        encoded(b"pb") + encoded([b"message", 1, b"root", b"echo", 1, b"", b""]),
        encoded(b"pb") + encoded([b"version", 7]),
        encoded(b"pb") + encoded(b"version"),
        encoded(b"pb") + encoded([b"version", 6, b"x" * 300]),
        GREETING + encoded([b"answer", 1, b"x"]),
        GREETING + encoded([b"error", 1, b"x"]),
        GREETING + encoded([b"decref", b"root"]),
        GREETING + encoded([b"decache", 1]),
        GREETING + encoded([b"uncache", 1]),
        GREETING + encoded([b"cachemessage", 1, 1, b"x", 1, [b"tuple"], [b"dictionary"]]),
        GREETING + encoded([b"didNotUnderstand", b"x"]),
        GREETING + encoded([b"connectionLost", b"x"]),
        GREETING + encoded([b"message", 1]),
        GREETING + encoded([b"message", b"1", b"root", b"echo", 1, [b"tuple", b"x"], [b"dictionary"]]),
        GREETING + encoded([b"message", 1, [b"root"], b"echo", 1, [b"tuple", b"x"], [b"dictionary"]]),
        GREETING + encoded([b"message", 1, b"root", 5, 1, [b"tuple", b"x"], [b"dictionary"]]),
        GREETING + encoded([]),
        GREETING + encoded([[b"message"]]),
        GREETING + b"\x7f\x87",
        GREETING + b"\x01\x99",
    ],
)
def test_invalid_messages_abort_the_connection(data):
    """Hazard S3."""
    wire = Wire(handlers={"echo": echo}, raw=True, greeted=False)
    wire.feed(data)
    assert wire.aborted


@given(st.binary(max_size=60) | st.just(b""), st.booleans())
def test_no_bytes_raise_an_exception(data, greeted):
    """Random bytes."""
    wire = Wire(handlers={"echo": echo}, raw=True, greeted=greeted)
    wire.feed(data)


jelly_like = st.recursive(
    st.sampled_from([b"root", b"echo", b"get", b"tuple", b"dictionary", b"list", b"unicode", b"wire_part"])
    | st.integers(-1, 3),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.slow
@given(st.lists(jelly_like, min_size=6, max_size=6), st.sampled_from([b"message", b"version", b"answer"]))
def test_no_expression_raises_an_exception(parts, command):
    """Random expressions, and calls with wrong types."""
    wire = Wire(handlers={"echo": echo}, plain={"get": succeed}, raw=True)
    wire.feed(encoded([command, *parts]))
    wire.feed(encoded([command, 1, b"root", b"get", 1, *parts[:2]]))


def test_a_call_to_an_unknown_object_is_a_bad_request():
    wire = Wire(handlers={"echo": echo})
    other = wire.client.remoteForName("other")
    fired = []
    other.callRemote("echo", b"x").addErrback(lambda failure: fired.append(failure.value))
    wire.pump()
    assert type(fired[0]) is BadRequest and not wire.aborted


@pytest.mark.slow
def test_large_valid_calls_are_within_the_limits():
    """Such as large strings, and a configuration with many groups."""
    wire = Wire(plain={"get": succeed}, stock=True)
    for value in ("x" * 640 * KIB, b"x" * 640 * KIB, {gid: ["tcp:127.0.0.1:7001"] * 3 for gid in range(1_000)}):
        assert wire.call("get", value) == [value]
    assert REQUEST.depth_max >= 16


# ── errors that Twisted's own broker handles badly ─────────────────────────────────────────────────


def test_an_argument_that_is_too_large_fails_the_call():
    """Twisted's own ``callRemote`` raises an exception and leaks an entry in its table."""
    wire = Wire(handlers={"echo": echo})
    for argument, kind in (("x" * 700_000, ValueTooLarge), ({1}, WrongType), (1 << 80, WrongType)):
        (failure,) = wire.call("echo", argument)
        assert type(failure.value) is kind
    assert wire.client.waitingForAnswers == {}
    assert wire.call("echo", b"still there") == [b"still there"]


@pytest.mark.slow
@pytest.mark.parametrize("deferred", [False, True])
@pytest.mark.parametrize("reply", [b"x" * 700_000, "x" * 700_000, [1] * 655_360])
def test_an_answer_that_is_too_large_is_an_error(reply, deferred):
    """The next call works."""
    wire = Wire(plain={"get": lambda: succeed(reply) if deferred else reply, "echo": succeed}, stock=True)
    (failure,) = wire.call("get")
    assert failure.type == b"twisted_kv.errors.ValueTooLarge"
    assert wire.call("echo", 1) == [1]


def test_calls_on_a_lost_connection_fail():
    """Twisted's own ``callRemote`` raises DeadReferenceError."""
    wire = Wire(handlers={"echo": echo})
    wire.client_transport.lose()
    (failure,) = wire.call("echo", b"x")
    assert type(failure.value) is NotSent
    assert wire.root.callRemote("echo", b"x", pbanswer=False) is None


def test_a_coroutine_as_an_answer_is_an_internal_error(logged_errors):
    """Twisted's own broker would return an Unpersistable."""

    async def get():
        return 1

    answer = get()
    wire = Wire(plain={"get": lambda: answer}, stock=True)
    (failure,) = wire.call("get")
    assert failure.value == "OutcomeUnknown: internal error; unknown; final"
    assert len(logged_errors) == 1
    logged_errors.clear()
    answer.close()


# ── calls ──────────────────────────────────────────────────────────────────────────────────────────


def test_unexpected_errors_are_logged_and_not_sent(logged_errors):
    """Hazard S12: the caller only learns that the outcome is unknown."""
    wire = Wire(plain={"a": lambda: 1 / 0, "b": lambda: fail(ValueError("secret"))}, stock=True)
    for name in ("a", "b"):
        (failure,) = wire.call(name)
        assert failure.value == "OutcomeUnknown: internal error; unknown; final"
    assert [event["log_failure"].type for event in logged_errors] == [ZeroDivisionError, ValueError]
    logged_errors.clear()


def test_expected_errors_are_not_logged():
    """Twisted's own broker logs a traceback for each."""
    events = []
    wire = Wire(plain={"a": lambda: fail(KeyTooLong("x"))}, stock=True)
    globalLogPublisher.addObserver(events.append)
    wire.call("a")
    wire.call("unknown")
    wire.call("a", 1, 2, 3)
    globalLogPublisher.removeObserver(events.append)
    assert events == []


@pytest.mark.slow
def test_many_bad_calls_and_connections_leave_few_log_lines():
    """Hazard S13."""
    events = []
    wire = Wire(handlers={"echo": echo}, raw=True)
    globalLogPublisher.addObserver(events.append)
    wire.feed(message(b"unknown\n", [], answered=0) * 20_000)
    for _ in range(1_000):
        Wire(raw=True, greeted=False, clock=wire.clock, factory=wire.factory).feed(b"GET / HTTP/1.0\r\n\r\n")
    globalLogPublisher.removeObserver(events.append)
    logged = Counter(event["event"] for event in events)
    assert logged == {"one_way_call_failed": 10, "connection_cut": 10}
    assert wire.server_transport.taken() == b""


def test_one_way_calls_are_executed_and_not_answered():
    got = []
    wire = Wire(handlers={"step": lambda body: (got.append(body), succeed(b""))[1]})
    assert wire.root.callRemote("step", b"x", pbanswer=False) is None
    wire.pump()
    assert got == [b"x"] and wire.client.waitingForAnswers == {} and wire.server.calls == 0


def test_answers_are_sent_in_the_order_of_completion():
    waiting = {}

    def handler(body):
        waiting[body] = Deferred()
        return waiting[body]

    wire, fired = Wire(handlers={"ask": handler}), []
    for name in (b"1", b"2", b"3"):
        wire.root.callRemote("ask", name).addCallback(lambda answer, asked: fired.append((asked, answer)), name)
    wire.pump()
    assert list(waiting) == [b"1", b"2", b"3"]
    for name in (b"3", b"1", b"2"):
        waiting[name].callback(name)
        wire.pump()
    assert fired == [(b"3", b"3"), (b"1", b"1"), (b"2", b"2")], "each call has its own answer"


def test_the_number_of_calls_in_flight_is_limited():
    """Hazard S5."""
    waiting = []

    def handler(body):
        waiting.append(Deferred())
        return waiting[-1]

    wire = Wire(handlers={"hang": handler}, limits=limited(calls_max=2))
    first = [wire.call("hang"), wire.call("hang", b"1"), wire.call("hang", b"2")]
    (failure,) = wire.call("hang", b"3")
    assert type(failure.value) is Overloaded
    waiting[0].callback(b"")
    wire.pump()
    assert wire.call("hang", b"4") == []
    assert first[1] == [b""] and len(waiting) == 3


def test_the_bytes_of_calls_in_flight_are_limited():
    """Hazard S5."""
    waiting = Deferred()
    handlers = {"hang": lambda body: waiting, "echo": echo}
    wire = Wire(handlers=handlers, limits=limited(call_bytes_max=100_000))
    assert wire.call("hang", b"x" * 60_000) == []
    (failure,) = wire.call("echo", b"x" * 60_000)
    assert type(failure.value) is Overloaded
    waiting.callback(b"")
    assert wire.call("echo", b"x" * 60_000) == [b"x" * 60_000]


def test_the_answer_of_a_cancelled_call_is_ignored():
    """Twisted's own table keeps the entry until the answer arrives."""
    waiting = Deferred()
    wire, fired = Wire(handlers={"hang": lambda body: waiting, "echo": echo}), []
    call = wire.root.callRemote("hang", b"")
    call.addErrback(lambda failure: fired.append(failure.type))
    wire.pump()
    call.cancel()
    assert fired == [CancelledError] and wire.client.waitingForAnswers == {}
    waiting.callback(b"late")
    wire.pump()
    assert wire.call("echo", b"x") == [b"x"]


def test_a_lost_connection_fails_all_calls_even_if_one_cancels_another():
    """The calls may have had an effect."""
    wire, fired = Wire(handlers={"hang": lambda body: Deferred()}), []
    calls = [wire.root.callRemote("hang", b"") for _ in range(3)]
    calls[0].addErrback(lambda failure: (fired.append(failure.type), calls[1].cancel()))
    for call in calls[1:]:
        call.addErrback(lambda failure: fired.append(failure.type))
    wire.pump()
    wire.client_transport.lose()
    assert fired == [LostAnswer, CancelledError, LostAnswer]


def test_an_answer_after_the_connection_is_lost_is_discarded():
    waiting = Deferred()
    wire = Wire(handlers={"hang": lambda body: waiting})
    wire.call("hang", b"")
    wire.server_transport.lose()
    waiting.callback(b"late")
    assert wire.server.calls == 0


@pytest.mark.parametrize(
    "data",
    [
        message(b"echo", [b"x"]),
        encoded([b"answer", 1, b"x"]),
        encoded([b"error", 99, b"x"]),
        encoded([b"answer", b"1", b"x"]),
    ],
)
def test_a_client_aborts_on_calls_and_unexpected_answers(data):
    wire = Wire(handlers={"echo": echo})
    wire.client.dataReceived(data)
    assert wire.client_transport.aborted


def test_an_invalid_answer_is_a_lost_answer():
    wire = Wire(handlers={"hang": lambda body: Deferred()})
    fired = wire.call("hang", b"")
    wire.client.dataReceived(encoded([b"answer", 1, [b"set", 1]]))
    assert type(fired[0].value) is LostAnswer


def test_errors_of_other_perspective_broker_servers_are_understood():
    """An address may be that of another Perspective Broker server."""

    class Other(pb.Root):
        def remote_raise(self):
            raise pb.Error("theirs")

    clock = Clock()
    server = pb.PBServerFactory(Other()).buildProtocol(None)
    client = LimitedBroker(True, clock, RateLimitedLogger(clock), LIMITS)
    client.factory = pb.PBClientFactory()
    transports = [MemoryTransport(server), MemoryTransport(client)]
    transports[0].registerProducer = lambda producer, streaming: None
    server.makeConnection(transports[0])
    client.makeConnection(transports[1])
    fired = []
    for _ in range(6):
        client.dataReceived(transports[0].taken())
        server.dataReceived(transports[1].taken() or encoded([b"version", 6])[:0])
        if client.currentDialect and not fired:
            fired.append(None)
            client.remoteForName("root").callRemote("raise").addErrback(lambda failure: fired.append(failure.value))
    assert not fired[1].definite and "theirs" in fired[1].text


# ── the connection ─────────────────────────────────────────────────────────────────────────────────


def test_nodelay_and_keepalive_are_enabled():
    """Without NODELAY, some messages are delayed by 40 ms."""
    switched = []
    clock = Clock()
    broker = LimitedBroker(True, clock, RateLimitedLogger(clock), LIMITS)
    transport = MemoryTransport(broker)
    transport.setTcpNoDelay = lambda on: switched.append(("nodelay", on))
    transport.setTcpKeepAlive = lambda on: switched.append(("keepalive", on))
    broker.makeConnection(transport)
    assert switched == [("nodelay", True), ("keepalive", True)]


def test_close_sends_queued_answers_and_ignores_new_calls():
    """Earlier answers are still sent."""
    wire = Wire(plain={"get": lambda: b"x" * 100_000}, raw=True)
    for request in (1, 2, 3):
        wire.feed(message(b"get", [], request))
    assert wire.server.queued_bytes
    wire.server.close()
    wire.feed(message(b"get", [], 4))
    assert wire.server_transport.disconnecting and not wire.aborted
    assert wire.server_transport.taken().count(b"x") == 300_000


@pytest.mark.pure
def test_a_bug_in_the_broker_is_logged_and_aborts_one_connection(logged_errors, monkeypatch):
    """No input may raise an exception into the reactor."""
    wire = Wire(handlers={"echo": echo}, raw=True)
    monkeypatch.setattr(wire.server._decoder, "receive", lambda expression: 1 / 0)
    wire.feed(message(b"echo", [b"x"]))
    assert wire.aborted and len(logged_errors) == 1
    logged_errors.clear()


def test_unread_answers_of_all_connections_together_are_limited():
    """Hazard S5, found by a load test: 200 slow readers, each within its own limit, took 700 MB."""
    limits = Limits(unread_bytes_together=4 * MIB)
    first = Wire(plain={"get": lambda: b"x" * 500_000}, raw=True, limits=CONNECTION_LIMITS._replace(limits=limits))
    wires = [first, *[Wire(raw=True, factory=first.factory, clock=first.clock) for _ in range(9)]]
    idle = Wire(raw=True, factory=first.factory, clock=first.clock)
    for wire in wires:
        for request in (1, 2, 3):
            wire.feed(message(b"get", [], request))
    assert not idle.aborted
    assert any(wire.aborted for wire in wires) and not first.aborted
    waiting = sum(wire.server.queued_bytes for wire in wires if not wire.aborted)
    assert waiting <= limits.unread_bytes_together + MIB
    for wire in wires:
        while wire.server_transport.taken():
            pass
    again = Wire(raw=True, factory=first.factory, clock=first.clock)
    for request in (1, 2):
        again.feed(message(b"get", [], request))
    assert not again.aborted, "answers that were read or discarded still count"
