"""``Connection``: connects when it is used, reconnects after errors, and detects unresponsive peers."""

import random
from random import Random
from types import SimpleNamespace

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.task import Clock, deferLater
from twisted.logger import globalLogPublisher
from twisted.spread import pb

from tests.transport.pb_testing import MemoryTransport, echo
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import (
    CALL_TIMEOUT_SECONDS,
    MIB,
    OUTBOX_BYTES_MAX,
    WIRE_BODY_BYTES_MAX,
    WIRE_PART_BYTES,
)
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.errors import KeyTooLong, NotAuthorized, Overloaded
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.transport import chunks
from twisted_kv.transport.chunks import Uploads
from twisted_kv.transport.connection import MISSING_SECONDS, TIMEOUTS, Connection
from twisted_kv.transport.dispatcher import Dispatcher
from twisted_kv.transport.listener import CONNECTION_LIMITS, ServerFactory
from twisted_kv.transport.protocol import ANSWERS, SHARD_LOCK, Outcomes
from twisted_kv.transport.rate_limited_log import RateLimitedLogger


class Env:
    """A ``Connection`` and a fake endpoint, with a clock."""

    def __init__(self, handlers=None, plain=None, login=None):
        self.clock = Clock()
        self.got = []
        handlers = {"echo": echo, "step": self.step, "hang": lambda body: Deferred(), **(handlers or {})}
        self.factory = ServerFactory(Dispatcher(handlers, plain or {}, self.clock), self.clock, CONNECTION_LIMITS)
        self.attempts = []
        self.cancelled = 0
        self.retired = []
        self.lost = 0
        self.client = self.server = None
        logger = RateLimitedLogger(self.clock)
        self.connection = Connection(
            self.clock, "there", self, TIMEOUTS, logger, self.retired.append, self.lose, login, random=Random(1)
        )

    def lose(self):
        self.lost += 1

    def step(self, body):
        self.got.append(body)
        return succeed(b"")

    def connect(self, factory):
        """IStreamClientEndpoint."""

        def cancelled(deferred):
            self.cancelled += 1

        connecting = Deferred(cancelled)
        self.attempts.append((factory, connecting))
        return connecting

    def accept(self, silent=False):
        """Complete the connection attempt. A silent server accepts it but sends nothing."""
        factory, connecting = self.attempts[-1]
        client = factory.buildProtocol(None)
        self.client = MemoryTransport(client)
        client.makeConnection(self.client)
        connecting.callback(client)
        self.server = None
        if not silent:
            server = self.factory.buildProtocol(None)
            self.server = MemoryTransport(server)
            server.makeConnection(self.server)
            self.pump()

    def refuse(self):
        self.attempts[-1][1].errback(ConnectionRefusedError())

    def pump(self):
        while moved := self.turn():
            assert moved

    def turn(self):
        """Deliver the bytes that are written now, and return whether there were any."""
        moved = False
        for source, target in ((self.client, self.server), (self.server, self.client)):
            data = source.taken()
            for start in range(0, len(data), 65_536):
                moved = True
                if target.protocol is not None:
                    target.protocol.dataReceived(data[start : start + 65_536])
        return moved

    def call(self, verb="echo", body=b"x", timeout=10.0, *limit):
        fired = []
        call = self.connection.call(verb, body, timeout, *limit)
        call.addBoth(fired.append)
        return call, fired

    def advance(self, seconds, pumping=True):
        for _ in range(round(seconds * 10)):
            self.clock.advance(0.1)
            if pumping and self.server is not None and self.client.protocol is not None:
                self.pump()


def connected(**how):
    env = Env(**how)
    _, fired = env.call()
    env.accept()
    assert fired == [b"x"]
    return env


# ── connecting ─────────────────────────────────────────────────────────────────────────────────────


def test_it_connects_at_the_first_use():
    env = Env()
    env.advance(100)
    assert env.attempts == [] and env.clock.getDelayedCalls() == []


def test_calls_wait_while_it_connects():
    """Each waits until its own timeout."""
    env = Env()
    fired = [env.call(body=b"%d" % number)[1] for number in range(3)]
    env.advance(2, pumping=False)
    assert fired == [[], [], []] and len(env.attempts) == 1
    env.accept()
    assert fired == [[b"0"], [b"1"], [b"2"]]
    assert env.connection.backlog == 0


def test_a_call_that_times_out_while_connecting_is_not_sent():
    env = Env()
    _, fired = env.call("step", timeout=1.0)
    env.advance(2, pumping=False)
    assert type(fired[0].value) is NotSent
    env.accept()
    assert env.got == [] and env.connection.backlog == 0


def error_within(seconds, env, **call):
    """Return the error text of a call with this timeout."""
    _, fired = env.call(timeout=seconds, **call)
    env.clock.advance(seconds)
    return str(fired[0].value)


def test_errors_of_short_calls_contain_the_reason_of_the_last_attempt():
    """A call may have only 20 ms left; a text with that timeout would be misleading."""
    env = Env()
    assert error_within(1.0, env) == "there cannot be reached: no connection within 1 s"
    assert error_within(0.0200105, env) == "there cannot be reached: no connection within 1.02 s"
    env.advance(TIMEOUTS.connect)
    assert error_within(0.0200105, env) == "there cannot be reached: no connection within 3 s"
    env.clock.advance(1.0)
    env.refuse()
    assert "there cannot be reached: connection refused" in error_within(0.0200105, env)
    env.clock.advance(1.0)
    assert len(env.attempts) == 3 and "refused" in error_within(0.0200105, env), (
        "the reason is kept during the next attempt"
    )


def test_errors_of_short_calls_on_an_open_connection():
    env = connected()
    assert error_within(0.0200105, env, verb="hang") == "there: no answer within 0.02 s"
    large = bytes(WIRE_PART_BYTES + 1)
    assert error_within(0.0200105, env, body=large) == "there: not all was sent within 0.02 s"


def test_a_refused_connection_fails_all_waiting_calls_at_once():
    """So that a Clerk can try the next server."""
    env = Env()
    fired = [env.call()[1] for _ in range(3)]
    env.refuse()
    assert [type(got[0].value) for got in fired] == [NotSent] * 3
    assert env.clock.getDelayedCalls() == []


def test_pauses_between_attempts_grow_to_a_second():
    """The defaults of Twisted's ``backoffPolicy`` are too slow for Raft."""
    env = Env()
    pauses = []
    for _ in range(12):
        began = env.clock.seconds()
        _, fired = env.call()
        while env.attempts[-1][1].called:
            env.clock.advance(0.01)
        env.refuse()
        assert type(fired[0].value) is NotSent
        pauses.append(round(env.clock.seconds() - began, 2))
    assert pauses[0] == 0 and 0.02 < pauses[1] < 0.07
    assert pauses[:6] == sorted(pauses[:6])
    assert all(0.5 <= pause <= 1.02 for pause in pauses[6:])
    assert len({*pauses[6:]}) > 3, "many clients must not reconnect together"


def test_a_stable_connection_resets_the_pauses():
    """Earlier failures must not delay a connection to a restarted server."""
    env = Env()
    for _ in range(8):
        env.call()
        while env.attempts[-1][1].called:
            env.clock.advance(0.05)
        env.refuse()
    _, fired = env.call()
    env.advance(1, pumping=False)
    env.accept()
    assert fired == [b"x"]
    env.advance(TIMEOUTS.stable + 0.5)
    env.client.lose()
    attempts = len(env.attempts)
    env.call()
    assert len(env.attempts) == attempts + 1
    env.refuse()
    env.call()
    env.advance(0.1, pumping=False)
    assert len(env.attempts) == attempts + 2


def test_a_peer_without_a_greeting_times_out():
    """The TCP connection exists, but the peer sends no greeting."""
    env = Env()
    _, fired = env.call(timeout=30)
    env.accept(silent=True)
    env.advance(TIMEOUTS.handshake_max - 0.5, pumping=False)
    assert fired == []
    env.advance(4, pumping=False)
    assert env.client.aborted and type(fired[0].value) is NotSent
    assert env.clock.getDelayedCalls() == []


def test_a_connection_attempt_times_out():
    env = Env()
    _, fired = env.call()
    env.advance(TIMEOUTS.connect + 0.5, pumping=False)
    assert env.cancelled == 1 and type(fired[0].value) is NotSent


def test_it_reconnects_to_a_peer_that_closes_at_once():
    """Twisted's ``ClientService`` does."""
    env = Env()
    for _ in range(5):
        _, fired = env.call()
        while len(env.attempts) == 0 or env.attempts[-1][1].called:
            env.clock.advance(0.05)
        env.accept(silent=True)
        env.client.lose()
        assert type(fired[0].value) is NotSent
    _, fired = env.call()
    env.advance(1, pumping=False)
    env.accept()
    assert fired == [b"x"]


def test_one_way_messages_wait_for_an_attempt_but_not_for_a_pause():
    """One-way messages may be lost, but ``send`` never raises an exception."""
    env = Env()
    env.connection.send("step", b"first")
    env.refuse()
    env.connection.send("step", b"in the pause")
    env.advance(0.2, pumping=False)
    env.connection.send("step", b"second")
    env.accept()
    env.connection.send("step", b"third")
    env.pump()
    assert env.got == [b"second", b"third"]
    assert env.connection.backlog == 0


# ── lost connections ───────────────────────────────────────────────────────────────────────────────


def test_a_lost_connection_fails_calls_and_is_reopened_at_the_next_use():
    """Scenario 51."""
    env = connected()
    env.advance(2)
    _, fired = env.call("hang")
    env.pump()
    env.client.lose()
    assert type(fired[0].value) is LostAnswer
    assert len(env.attempts) == 1
    _, fired = env.call()
    assert len(env.attempts) == 2
    env.accept()
    assert fired == [b"x"]


def test_short_connections_are_not_reopened_without_pauses():
    env = Env()
    for _ in range(20):
        env.connection.send("step", b"x")
        if env.attempts and not env.attempts[-1][1].called:
            env.accept()
            env.client.lose()
        env.clock.advance(0.01)
    assert len(env.attempts) < 6


def test_a_call_without_an_answer_in_time_is_a_lost_answer():
    """Twisted's ``callRemote`` has no timeout."""
    env = connected()
    _, fired = env.call("hang", timeout=1.0)
    env.advance(1.5)
    assert type(fired[0].value) is LostAnswer
    assert env.client.protocol.waitingForAnswers == {}
    _, fired = env.call()
    env.pump()
    assert fired == [b"x"]


def test_a_connection_without_input_is_aborted():
    """Hazard S6: TCP alone would take minutes to detect a half-open connection."""
    env = connected()
    env.connection.send("step", b"lost")
    env.advance(TIMEOUTS.ping_after + TIMEOUTS.ping + 1.5, pumping=False)
    assert env.client.aborted
    env.connection.send("step", b"x")
    env.advance(0.1, pumping=False)
    env.accept()
    env.connection.send("step", b"y")
    env.pump()
    assert env.got == [b"y"] or env.got == [b"x", b"y"]


def test_a_silent_connection_is_aborted_although_the_process_was_paused_while_sending_the_ping(monkeypatch):
    env = connected()
    env.connection.send("step", b"lost")
    call_remote, call_later, paused = pb.RemoteReference.callRemote, env.clock.callLater, []

    def pause_and_call(reference, name):
        paused.append(name)
        env.clock.rightNow += TIMEOUTS.ping_after + 0.2
        return call_remote(reference, name)

    def call_later_like_a_reactor(delay, *arguments):
        assert delay >= 0
        return call_later(delay, *arguments)

    monkeypatch.setattr(pb.RemoteReference, "callRemote", pause_and_call)
    monkeypatch.setattr(env.clock, "callLater", call_later_like_a_reactor)
    env.advance(TIMEOUTS.ping_after + TIMEOUTS.ping + 1.5, pumping=False)
    assert paused == [chunks.PING] and env.client.aborted


def test_a_connection_with_answers_is_not_aborted_because_of_a_late_ping():
    """On a slow link it waits behind requests. Their calls would fail, and be sent again on a new connection."""
    waiting = []
    env = connected(handlers={"slow": lambda body: waiting.append(Deferred()) or waiting[-1]})
    calls = [env.call("slow", timeout=100.0)[1] for _ in range(10)]
    env.pump()
    env.advance(TIMEOUTS.ping_after + 1, pumping=False)
    for answer in waiting:
        env.advance(1, pumping=False)
        answer.callback(b"done")
        env.client.protocol.dataReceived(env.server.taken())
    assert calls == [[b"done"]] * 10 and not env.client.aborted
    env.advance(TIMEOUTS.ping + 1, pumping=False)
    assert env.client.aborted


def test_one_way_messages_alone_do_not_cause_a_reconnect():
    env = connected()
    for _ in range(60):
        env.connection.send("step", b"beat")
        env.advance(0.5)
    assert len(env.attempts) == 1 and len(env.got) == 60


def test_a_slow_answer_does_not_end_the_connection():
    env = connected()
    _, fired = env.call("hang", timeout=60.0)
    env.advance(30)
    assert fired == [] and len(env.attempts) == 1 and not env.client.aborted


def test_an_unused_connection_is_closed_and_reported_as_retired():
    env = connected()
    env.advance(TIMEOUTS.idle - 1)
    assert not env.client.disconnecting
    env.advance(2)
    assert env.client.disconnecting and env.retired == [env.connection]
    env.client.lose()
    assert env.lost == 0
    assert env.clock.getDelayedCalls() == [] or env.factory.connections


def test_a_loss_is_reported_only_after_a_successful_connection():
    env = Env()
    env.call()
    env.refuse()
    assert env.lost == 0, "it was never connected"
    env.advance(1, pumping=False)
    env.call()
    env.accept()
    env.client.lose()
    assert env.lost == 1


def test_a_connection_with_a_pending_call_is_not_idle():
    env = connected()
    env.call("hang", timeout=1_000.0)
    env.advance(TIMEOUTS.idle * 2)
    assert env.retired == []


def test_a_clock_that_is_set_back_does_not_prevent_reconnecting():
    env = Env()
    env.clock.advance(1_000_000)
    env.call()
    env.refuse()
    env.clock.rightNow = 0.0
    _, fired = env.call(timeout=100.0)
    env.advance(2, pumping=False)
    assert len(env.attempts) == 2
    env.accept()
    assert fired == [b"x"]


# ── errors, cancellation, limits ───────────────────────────────────────────────────────────────────


def test_definite_errors_are_not_sent_and_others_lost_answers(logged_errors):
    """``NotSent`` means that the call had no effect."""

    def late(body):
        raise ValueError("secret")

    env = connected(handlers={"late": late})
    _, fired = env.call("late")
    env.pump()
    assert type(fired[0].value) is LostAnswer and "secret" not in str(fired[0].value)
    logged_errors.clear()
    _, fired = env.call("unknown")
    env.pump()
    assert type(fired[0].value) is NotSent and "BadRequest" in str(fired[0].value)


def test_ask_returns_the_servers_own_error():
    def status(section="all"):
        if section == "bad":
            raise KeyTooLong("5000 bytes")
        return succeed({"section": section, "members": [1, 2]})

    env = connected(plain={"status": status})
    fired = []
    for arguments in ((), ("bad",)):
        env.connection.ask("status", arguments, 5.0).addBoth(fired.append)
    env.pump()
    assert fired[0] == {"section": "all", "members": [1, 2]}
    assert type(fired[1].value) is KeyTooLong and fired[1].value.text == "5000 bytes"


@pytest.mark.parametrize("state", ["connecting", "in flight", "handing over", "fetching"])
def test_a_call_can_be_cancelled_at_any_time(state):
    entered = []
    large = b"x" * 5 * WIRE_PART_BYTES
    handlers = {"large": lambda body: succeed(large), "write": lambda body: (entered.append(body), Deferred())[1]}
    if state == "connecting":
        env = Env(handlers=handlers)
        call, fired = env.call()
    else:
        env = connected(handlers=handlers)
        calls = {"in flight": ("hang", b""), "handing over": ("write", large), "fetching": ("large", b"")}
        call, fired = env.call(*calls[state])
        for _ in range(3):
            env.turn()
    assert fired == []
    call.cancel()
    assert fired[0].check(CancelledError)
    if state == "connecting":
        env.accept()
    env.pump()
    assert entered == [] and env.connection.backlog == 0
    assert env.client.protocol.waitingForAnswers == {}
    _, fired = env.call("large", large)
    env.pump()
    assert fired == [large]


@pytest.mark.parametrize("size", [1, 5 * WIRE_PART_BYTES])
def test_a_large_answer_that_comes_too_late_uses_no_memory_of_the_server(size):
    """After a pause of the server, such answers would leave no room for others."""
    answer = Deferred()
    env = connected(handlers={"slow": lambda body: answer})
    _, fired = env.call("slow", b"x" * size, 1.0, 1.0)
    env.advance(2)
    assert type(fired[0].value) is LostAnswer
    answer.callback(b"x" * 5 * WIRE_PART_BYTES)
    env.pump()
    assert env.factory.reserve.used == 0


def test_the_callback_of_a_failed_call_can_cancel_others():
    """As a program does that needs all of several answers."""
    env = Env()
    first, _ = env.call()
    second, fired = env.call()
    results = []
    first.addBoth(lambda _: second.cancel()).addBoth(results.append)
    env.refuse()
    assert results == [None]
    assert len(fired) == 1 and fired[0].check(CancelledError)


def test_large_bodies():
    """Scenario 50."""
    env = connected()
    for size in (WIRE_PART_BYTES, WIRE_PART_BYTES + 1, 3 * MIB):
        body = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
        _, fired = env.call("echo", body, timeout=100.0)
        env.pump()
        assert fired == [body]


def test_heartbeats_overtake_large_bodies():
    """Only the parts in flight are sent before it."""
    order = []
    large = b"x" * 20 * WIRE_PART_BYTES

    def write(body):
        order.append("large")
        return succeed(large)

    env = connected(handlers={"write": write, "beat": lambda body: (order.append(body), succeed(b""))[1]})
    _, fired = env.call("write", large)
    turns = 0
    while not fired:
        if turns in (3, 90):
            env.connection.send("beat", b"beat %d" % turns)
        turns += 1
        assert env.turn()
    assert fired == [large]
    assert order == [b"beat 3", "large", b"beat 90"]


def test_a_large_one_way_message():
    env = connected()
    large = b"x" * 3 * WIRE_PART_BYTES
    env.connection.send("step", large)
    assert env.connection.backlog >= len(large)
    env.pump()
    assert env.got == [large] and env.connection.backlog == 0


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_sender_learns_when_a_large_one_way_message_is_no_longer_in_transit(is_lost):
    env, large = connected(), b"x" * 3 * WIRE_PART_BYTES
    assert env.connection.send("step", b"small") is None
    arrived = env.connection.send("step", large)
    env.turn()
    assert not arrived.called
    arrived.addCallback(lambda _: env.connection.send("step", b"later"))
    env.client.lose() if is_lost else env.pump()
    assert arrived.called and env.got == ([b"small"] if is_lost else [b"small", large, b"later"])


def test_a_partly_sent_request_was_not_sent():
    """The parts have no effect on their own."""
    entered = []
    env = connected(handlers={"write": lambda body: (entered.append(body), Deferred())[1]})
    _, fired = env.call("write", b"x" * 5 * WIRE_PART_BYTES)
    env.turn()
    env.client.lose()
    assert type(fired[0].value) is NotSent and entered == []
    env = connected()
    _, timed_out = env.call("echo", b"x" * 5 * WIRE_PART_BYTES, timeout=1.0)
    env.advance(2, pumping=False)
    assert type(timed_out[0].value) is NotSent


def test_an_incomplete_answer_is_a_lost_answer():
    """The call has been executed."""
    env = connected(handlers={"large": lambda body: succeed(b"x" * 9 * WIRE_PART_BYTES)})
    _, fired = env.call("large")
    for _ in range(3):
        env.turn()
    env.client.lose()
    assert type(fired[0].value) is LostAnswer


def test_unsent_bytes_are_limited():
    """Beyond OUTBOX_BYTES_MAX, one-way messages are dropped and calls fail."""
    env = connected()
    piece = b"x" * 200_000
    for _ in range(2 * OUTBOX_BYTES_MAX // len(piece)):
        env.connection.send("step", piece)
    assert OUTBOX_BYTES_MAX - len(piece) - 1_000 < env.connection.backlog <= OUTBOX_BYTES_MAX + 20_000
    _, fired = env.call("step", piece)
    assert type(fired[0].value) is NotSent
    env.pump()
    assert env.connection.backlog == 0 and len(env.got) < 2 * OUTBOX_BYTES_MAX // len(piece)


def test_bytes_that_wait_for_a_connection_are_limited():
    env = Env()
    large = b"x" * WIRE_BODY_BYTES_MAX
    _, first = env.call("echo", large)
    _, second = env.call("echo", large)
    env.connection.send("step", large)
    assert first == [] and type(second[0].value) is NotSent
    assert env.connection.backlog == len(large)
    env.refuse()
    assert env.connection.backlog == 0


def test_a_body_that_is_too_large_is_not_sent():
    env = connected()
    _, fired = env.call("echo", b"x" * (WIRE_BODY_BYTES_MAX + 1))
    assert type(fired[0].value) is NotSent
    env.connection.send("step", b"x" * (WIRE_BODY_BYTES_MAX + 1))
    env.pump()
    assert env.got == []


# ── closing ────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("state", ["at rest", "connecting", "negotiating", "pausing", "connected"])
def test_close_in_every_state(state):
    """The Deferred fires when the connection is closed."""
    env, fired, closed = Env(), [], []
    if state != "at rest":
        _, fired = env.call("hang")
    if state == "negotiating":
        env.accept(silent=True)
    if state == "connected":
        env.accept()
    if state == "pausing":
        env.refuse()
        _, fired = env.call()
    env.connection.close().addCallback(closed.append)
    env.connection.close().addCallback(closed.append)
    if state in ("negotiating", "connected"):
        assert closed == [] and env.client.disconnecting
        env.client.lose()
    assert closed == [None, None]
    if fired:
        assert type(fired[0].value) is (LostAnswer if state == "connected" else NotSent)
    if state == "connected":
        env.server.lose()
    assert env.clock.getDelayedCalls() == []
    env.connection.send("step", b"x")
    _, fired = env.call()
    assert type(fired[0].value) is NotSent


def test_close_has_a_timeout():
    env, closed = connected(), []
    env.connection.close().addCallback(closed.append)
    env.advance(TIMEOUTS.close + 0.5, pumping=False)
    assert closed == [None] and env.client.aborted


def test_a_server_that_hangs_sends_no_greeting():
    env = Env()
    env.call()
    env.accept(silent=True)
    assert error_within(0.5, env) == (
        "there cannot be reached: the server sent no handshake within 0.5 s; if it uses TLS, connect with "
        "tls:HOST:PORT, otherwise it may hang"
    )


# ── login ──────────────────────────────────────────────────────────────────────────────────────────


def test_calls_wait_for_the_login():
    """Calls wait until then."""
    answers = Deferred()
    env = Env(plain={"login": lambda name: answers}, login=lambda call, transport: call("login", "bob"))
    _, fired = env.call("echo", b"later")
    env.connection.send("step", b"meanwhile")
    env.accept()
    assert fired == [] and env.got == []
    answers.callback(None)
    env.pump()
    assert fired == [b"later"] and env.got == [b"meanwhile"]
    _, again = env.call()
    env.pump()
    assert again == [b"x"]


def test_a_refused_login_fails_all_calls_at_once():
    def refuse(name):
        raise NotAuthorized("the secret is wrong")

    env = Env(plain={"login": refuse}, login=lambda call, transport: call("login", "bob"))
    fired = [env.call()[1] for _ in range(2)]
    env.accept()
    assert [type(got[0].value) for got in fired] == [CallNotAuthorized] * 2
    assert "the secret is wrong" in str(fired[0][0].value)
    assert env.client.aborted and env.connection.backlog == 0
    assert len(env.attempts) == 1, "it does not connect again"


def test_calls_after_a_refused_login_are_refused_too():
    """Else the client would use up the logins that the server allows, and report that it cannot be reached."""
    logins, later = [], []

    def refuse(name):
        logins.append(name)
        raise NotAuthorized("the secret is wrong")

    env = Env(plain={"login": refuse}, login=lambda call, transport: call("login", "bob"))
    env.connection.call("echo", b"x", 10.0).addErrback(lambda _: later.append(env.call()[1]))
    env.accept()
    later.append(env.call(timeout=0.01)[1])
    env.clock.advance(0.02)
    assert [type(fired[0].value) for fired in later] == [CallNotAuthorized] * 2 and len(logins) == 1
    later.append(env.call()[1])
    env.clock.advance(1.0)
    env.refuse()
    assert type(later[-1][0].value) is NotSent, "another reason"


def test_too_many_logins_are_retried_after_a_pause():
    answers = iter([Overloaded("too many logins by this name")] * 2 + [None])

    def login(name):
        answer = next(answers)
        if answer is not None:
            raise answer

    env = Env(plain={"login": login}, login=lambda call, transport: call("login", "bob"))
    _, first = env.call()
    env.accept()
    assert type(first[0].value) is NotSent and "too many logins" in str(first[0].value)
    _, short = env.call(timeout=0.01)
    env.clock.advance(0.02)
    assert type(short[0].value) is NotSent and "too many logins" in str(short[0].value), "it has not reconnected yet"


def test_each_step_of_a_login_has_the_whole_handshake_timeout():
    steps = [Deferred() for _ in range(3)]

    async def log_in(call):
        for number in range(len(steps)):
            await call("login", number)

    env = Env(
        plain={"login": lambda number: steps[number]},
        login=lambda call, transport: Deferred.fromCoroutine(log_in(call)),
    )
    _, fired = env.call(timeout=100)
    env.accept()
    for step in steps:
        env.advance(TIMEOUTS.handshake - 1)
        step.callback(None)
        env.pump()
    assert fired == [b"x"] and len(env.attempts) == 1


@pytest.mark.parametrize("stuck_at", ["negotiation", "login"])
def test_a_call_with_the_default_timeout_outlasts_three_stuck_handshakes(stuck_at):
    """A balancer sends them to a frozen backend."""
    env = Env(
        plain={"login": lambda: Deferred() if len(env.attempts) < 4 else None},
        login=lambda call, transport: call("login"),
    )
    _, fired = env.call(timeout=CALL_TIMEOUT_SECONDS)
    stuck = []
    for number in range(1, 4):
        env.accept(silent=stuck_at == "negotiation")
        stuck.append(env.client)
        env.clock.pump([0.25] * 12)
        assert len(env.attempts) == number + 1
        assert sum(not each.aborted for each in stuck) == 1, "only one is kept"
    env.accept()
    assert fired == [b"x"] and all(each.aborted for each in stuck)


def test_a_slow_handshake_is_not_discarded_for_later_ones():
    """An overloaded server would otherwise never complete one."""
    logins = []
    env = Env(
        plain={"login": lambda: logins.append(Deferred()) or logins[-1]}, login=lambda call, transport: call("login")
    )
    _, fired = env.call(timeout=100)
    env.accept()
    first = env.client, env.server
    for _ in range(3):
        env.clock.pump([0.25] * 12)
        env.accept()
    env.clock.pump([0.25] * 24)
    last, (env.client, env.server) = env.client, first
    logins[0].callback(None)
    env.pump()
    assert fired == [b"x"] and last.aborted and env.lost == 0


def test_a_stalled_handshake_that_resumes_ends_the_second_one():
    """An overloaded server would otherwise do the work of both."""
    steps = []

    async def log_in(call):
        await call("login")
        await call("login")

    env = Env(
        plain={"login": lambda: steps.append(Deferred()) or steps[-1]},
        login=lambda call, transport: Deferred.fromCoroutine(log_in(call)),
    )
    _, fired = env.call(timeout=100)
    env.accept()
    first = env.client, env.server
    env.clock.pump([0.25] * 12)
    env.accept(silent=True)
    second, (env.client, env.server) = env.client, first
    steps[0].callback(None)
    env.pump()
    assert second.aborted and not fired
    steps[1].callback(None)
    env.pump()
    assert fired == [b"x"]


@pytest.mark.parametrize("further", ["stuck", "refused"])
def test_a_stuck_handshake_causes_only_three_further_connections(further):
    """Each adds to the load of a server that may be stuck because all its clients are reconnecting."""
    env = Env()
    env.call(timeout=100)
    env.accept(silent=True)
    for _ in range(4 * round(TIMEOUTS.handshake_max - 1)):
        env.clock.advance(0.25)
        if not env.attempts[-1][1].called:
            env.refuse() if further == "refused" else env.accept(silent=True)
    assert len(env.attempts) == 4


def test_a_stuck_handshake_that_no_call_waits_for_causes_no_further_connections():
    env = Env()
    env.connection.keep_open()
    env.accept(silent=True)
    env.advance(2 * TIMEOUTS.handshake_max, pumping=False)
    assert len(env.attempts) == 1 and env.client.aborted


def test_close_ends_both_handshakes():
    env = Env()
    _, fired = env.call()
    env.accept(silent=True)
    env.clock.pump([0.25] * 12)
    closed = env.connection.close()
    assert env.cancelled == 1 and not closed.called
    env.client.lose()
    assert closed.called and type(fired[0].value) is NotSent and env.clock.getDelayedCalls() == []


def test_a_process_that_was_not_running_does_not_abandon_its_connection_attempt():
    env = Env()
    _, fired = env.call(timeout=100)
    for _ in range(3):
        env.clock.advance(2 * TIMEOUTS.connect)
    env.accept()
    assert fired == [b"x"] and len(env.attempts) == 1


def test_a_login_times_out():
    env = Env(plain={"login": lambda: Deferred()}, login=lambda call, transport: call("login"))
    _, fired = env.call(timeout=30)
    env.accept()
    env.advance(1)
    assert error_within(0.5, env) == "there cannot be reached: no answer to the login within 1.5 s"
    env.advance(TIMEOUTS.handshake_max + 3)
    assert type(fired[0].value) is NotSent
    assert str(fired[0].value) == "there cannot be reached: the server did not answer the login", "TLS is not the cause"


def test_a_call_without_the_right_is_not_authorized():
    def refuse(body):
        raise NotAuthorized("join is not for user bob")

    env = connected(handlers={"ctl_change": refuse})
    _, fired = env.call("ctl_change")
    env.pump()
    assert type(fired[0].value) is CallNotAuthorized and "join is not for" in str(fired[0].value)


def test_the_reason_of_a_missing_connection_is_logged_at_growing_intervals():
    env, events = Env(), []
    globalLogPublisher.addObserver(events.append)

    def fail_for(seconds):
        """Keep sending to a server that refuses connections, and return the logged reasons."""
        before, end = len(events), env.clock.seconds() + seconds
        while env.clock.seconds() < end:
            env.connection.send("step", b"")
            if not env.attempts[-1][1].called:
                env.refuse()
            env.clock.advance(0.1)
        return [event["reason"] for event in events[before:] if event.get("event") == "link_missing"]

    try:
        assert fail_for(MISSING_SECONDS - 1) == []
        assert fail_for(3) == ["connection refused"]
        assert fail_for(8 * MISSING_SECONDS) == []
        assert fail_for(4 * MISSING_SECONDS) == ["connection refused"]
        env.clock.advance(2)
        env.connection.send("step", b"")
        env.clock.advance(2)
        env.accept()
        env.client.protocol.transport.lose()
        assert len(fail_for(MISSING_SECONDS + 3)) == 1, "it was connected meanwhile"
    finally:
        globalLogPublisher.removeObserver(events.append)
    env.connection.close()


def test_the_part_of_a_transaction_that_has_begun_waits_for_no_upload_of_a_client():
    """Its home would abort the transaction before its turn, again and again."""
    body, answered = bytes(chunks.ARRIVING_BYTES_MAX // 2 + 1), []
    env = connected(handlers={SHARD_LOCK: lambda _: succeed(b"lock")})
    for verb in ("hang", "step", SHARD_LOCK):
        env.connection.call(verb, body, 10).addCallbacks(answered.append, lambda _: None)
        env.advance(0.3)
    assert answered == [b"lock"]
    env.connection.close()


# ── with the retries of a client ───────────────────────────────────────────────────────────────────

EXECUTED = Outcomes(1, ())


def write_with_retries(env, size):
    """Return a list that gets the answer, and whether an earlier attempt may have been executed."""
    network = SimpleNamespace(call=lambda _, *request: env.connection.call(*request))
    client = LeaderClient(["there"], env.clock, random.Random(1), network)
    fired = []
    Deferred.fromCoroutine(client.call("write", b"x" * size, 120.0, is_write=True)).addBoth(fired.append)
    return fired


@pytest.mark.parametrize("refused", ["part", "request"])
def test_a_server_that_has_refused_gets_the_usual_time_for_its_next_answer(refused, monkeypatch):
    """The short attempt for an unreachable server would make the outcome of the write unknown."""
    refusals = [refused]

    def refuses(what):
        return refusals == [what] and bool(refusals.pop())

    def write(_):
        return fail(Overloaded()) if refuses("request") else deferLater(env.clock, 0.8, ANSWERS.encode, EXECUTED)

    monkeypatch.setattr(request_memory, "exceeds", lambda *_: refuses("part"))
    monkeypatch.setattr(Uploads, "wait_for_slot", lambda *_: fail(Overloaded()))
    env = connected(handlers={"write": write})
    fired = write_with_retries(env, WIRE_PART_BYTES + 1)
    env.advance(5)
    assert not refusals and fired == [(EXECUTED, False)]
