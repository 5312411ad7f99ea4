"""Limits on connections of a listening port: number, authentication time, idle time; and stopping it."""

from itertools import pairwise

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.logger import globalLogPublisher
from twisted.protocols.policies import WrappingFactory

from tests.transport.pb_testing import MemoryTransport, Wire, echo, encoded, message
from twisted_kv.errors import NotAuthorized
from twisted_kv.transport.dispatcher import Dispatcher
from twisted_kv.transport.listener import (
    ACCEPTED_PER_ITERATION,
    CLOSED_PER_CHECK,
    CONNECTION_LIMITS,
    ListeningPort,
    ServerFactory,
)


def factory_with(clock, handlers=None, **options):
    return ServerFactory(
        Dispatcher(handlers or {"echo": echo}, {}, clock), clock, CONNECTION_LIMITS._replace(**options)
    )


def advance(clock, seconds):
    """Advance in steps: connections are checked once a second."""
    for _ in range(round(seconds * 2)):
        clock.advance(0.5)


@pytest.mark.parametrize("data", [b"", encoded(b"pb"), encoded(b"pb")[:2]])
def test_connections_without_a_greeting_are_aborted(data):
    """Hazard S6."""
    wire = Wire(raw=True, greeted=False)
    wire.feed(data)
    advance(wire.clock, CONNECTION_LIMITS.authentication_seconds - 1)
    assert not wire.aborted
    advance(wire.clock, 3)
    assert wire.aborted and wire.clock.getDelayedCalls() == []


def test_idle_connections_are_closed_after_a_long_time():
    """Hazard S6: an interactive script may wait for its user."""
    wire = Wire(handlers={"echo": echo})
    advance(wire.clock, 600)
    assert wire.call("echo", b"x") == [b"x"]
    advance(wire.clock, CONNECTION_LIMITS.idle_seconds - 5)
    assert not wire.server_transport.disconnecting
    advance(wire.clock, 10)
    assert wire.server_transport.disconnecting


def test_idle_connections_that_the_client_does_not_close_are_aborted():
    """It may read nothing, or not answer the end of TLS. Input after the end does not keep the connection."""
    wire = Wire(handlers={"echo": echo})
    advance(wire.clock, CONNECTION_LIMITS.idle_seconds + 1)
    assert wire.server_transport.disconnecting and not wire.aborted
    wire.server.dataReceived(b"x")
    advance(wire.clock, 2)
    assert wire.aborted and wire.factory.connections == 0 and wire.clock.getDelayedCalls() == []


def test_a_connection_that_is_being_closed_is_aborted_when_it_is_replaced():
    """Otherwise its socket would stay open and not be counted."""
    clock = Clock()
    factory = factory_with(clock, connections_max=1)
    closing = Wire(clock=clock, factory=factory)
    closing.server.close()
    newest = Wire(clock=clock, factory=factory)
    assert closing.aborted and not newest.aborted and factory.connections == 1


def test_a_connection_with_a_pending_call_is_not_idle():
    wire = Wire(handlers={"hang": lambda body: Deferred()})
    wire.call("hang", b"")
    advance(wire.clock, CONNECTION_LIMITS.idle_seconds + 10)
    assert not wire.server_transport.disconnecting


def test_connections_with_unread_answers_are_aborted_in_time():
    """Hazard S5: also with few unread bytes."""
    wire = Wire(plain={"get": lambda: b"x" * 500_000}, raw=True)
    wire.feed(message(b"get", []) + message(b"get", []))
    assert 0 < wire.server.queued_bytes < CONNECTION_LIMITS.limits.unread_bytes_max
    advance(wire.clock, CONNECTION_LIMITS.stuck_seconds - 2)
    assert not wire.aborted
    advance(wire.clock, 4)
    assert wire.aborted


def test_a_large_unread_answer_ends_the_connection_in_time():
    """Hazard S5: only scripts get such answers, in one message. Many of them would use up the memory."""
    wire = Wire(plain={"items": lambda: [b"x" * 600_000] * 60}, raw=True)
    wire.feed(message(b"items", []))
    assert wire.server.queued_bytes > CONNECTION_LIMITS.limits.unread_bytes_ceiling
    advance(wire.clock, CONNECTION_LIMITS.stuck_seconds - 2)
    assert not wire.aborted
    advance(wire.clock, 4)
    assert wire.aborted


@pytest.mark.slow
def test_large_unread_answers_of_all_connections_together_are_limited():
    clock = Clock()
    first = Wire(plain={"items": lambda: [b"x" * 600_000] * 60}, raw=True, clock=clock)
    wires = [first, *(Wire(clock=clock, factory=first.factory, raw=True) for _ in range(4))]
    for wire in wires:
        wire.feed(message(b"items", []))
    assert [wire.aborted for wire in wires] == [False, False, False, True, True]


def test_a_client_that_reads_slowly_gets_a_large_answer():
    """More than the limit of unread answers, and for longer than these may wait."""
    wire = Wire(plain={"items": lambda: [b"x" * 600_000] * 60, "get": lambda: b"the next answer"}, raw=True)
    wire.feed(message(b"items", []) + message(b"get", []))
    received = []
    while data := wire.server_transport.taken():
        received.append(data)
        advance(wire.clock, 1)
    assert sum(map(len, received)) > 36_000_000 and received[-1].endswith(b"the next answer")
    assert not wire.aborted and wire.server.queued_bytes == 0


def test_unauthenticated_connections_cannot_suppress_log_lines_about_others():
    """The log of unauthenticated connections has a rate limit of its own."""
    clock, events = Clock(), []
    factory = factory_with(clock, connections_max=50)
    member = Wire(clock=clock, factory=factory, raw=True)
    globalLogPublisher.addObserver(events.append)
    try:
        unauthenticated = [Wire(clock=clock, factory=factory, raw=True, greeted=False) for _ in range(40)]
        for wire in unauthenticated:
            wire.feed(b"\x01\x80" * 200)
        assert 0 < len(events) < len(unauthenticated)
        member.feed(b"\x01\x80" * 200)
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert member.aborted and events[-1]["reason"] == "an expression nested more than 16 deep"
    assert factory.client_errors == len(unauthenticated) + 1


@pytest.mark.parametrize("length", [1, 20, -1])
def test_connections_with_an_incomplete_request_are_aborted_in_time(length):
    """Hazard S3: half a request can take a megabyte of memory."""
    data = message(b"get", [b"k"])
    wire = Wire(plain={"get": lambda key: b"x"}, raw=True)
    wire.feed(data + data[:length])
    advance(wire.clock, CONNECTION_LIMITS.stuck_seconds - 2)
    assert not wire.aborted
    advance(wire.clock, 4)
    assert wire.aborted
    whole = Wire(plain={"get": lambda key: b"x"}, raw=True)
    whole.feed(data)
    advance(whole.clock, CONNECTION_LIMITS.stuck_seconds + 4)
    assert not whole.aborted


def test_incomplete_transfers_expire():
    clock = Clock()
    wire = Wire(handlers={"read": lambda body: succeed(b"x" * 1_000_000)}, clock=clock)
    ((number, _),) = wire.call("read", b"")
    advance(clock, 60)
    (failure,) = wire.call("wire_fetch", number, 0)
    assert failure.value.definite and not wire.aborted


def test_a_new_connection_replaces_the_one_idle_for_longest():
    """Hazard S6: peers send heartbeats, so idle sockets cannot displace them."""
    clock = Clock()
    factory = factory_with(clock, {"echo": echo, "hang": lambda body: Deferred()}, connections_max=3)
    busy, peer, idle = (Wire(clock=clock, factory=factory) for _ in range(3))
    busy.call("hang", b"")
    for _ in range(5):
        clock.advance(1)
        peer.call("echo", b"beat")
    newest = Wire(clock=clock, factory=factory)
    assert (busy.aborted, peer.aborted, idle.aborted) == (False, False, True)
    assert newest.call("echo", b"x") == [b"x"]
    assert factory.connections == 3


@pytest.mark.slow
def test_five_thousand_idle_sockets_do_not_stop_a_peer():
    """Hazard S6."""
    clock = Clock()
    factory = factory_with(clock, connections_max=50)
    peer = Wire(clock=clock, factory=factory)
    for number in range(5_000):
        broker = factory.buildProtocol(None)
        broker.makeConnection(MemoryTransport(broker))
        if number % 20 == 0:
            clock.advance(0.01)
            assert peer.call("echo", b"beat") == [b"beat"]
    assert factory.connections == 50 and not peer.aborted


def test_an_aborted_connection_is_replaced_only_once():
    """A real transport reports the loss one turn later, and a turn can accept many connections."""
    clock = Clock()
    factory = factory_with(clock, connections_max=3)
    aborted = []
    for _ in range(10):
        broker = factory.buildProtocol(None)
        transport = MemoryTransport(broker)
        transport.abortConnection = lambda transport=transport: aborted.append(transport)
        broker.makeConnection(transport)
        clock.advance(0.01)
    assert factory.connections == 3 and len(aborted) == len(set(aborted)) == 7
    for transport in aborted:
        transport.lose()
    assert factory.connections == 3


def test_a_new_connection_is_refused_when_all_have_pending_calls():
    clock = Clock()
    factory = factory_with(clock, {"hang": lambda body: Deferred()}, connections_max=1)
    Wire(clock=clock, factory=factory).call("hang", b"")
    assert factory.buildProtocol(None) is None
    assert (factory.accepted, factory.refused, factory.client_errors) == (1, 1, 1)


def test_a_new_connection_replaces_one_that_only_waits_for_changes():
    """Otherwise no server could reconnect while as many clients as there is room for watch keys."""
    clock = Clock()
    factory = factory_with(clock, {"echo": echo, "hang": lambda body: Deferred()}, connections_max=3)
    watching, peer, calling = (Wire(clock=clock, factory=factory) for _ in range(3))
    for wire in (watching, peer):
        wire.call("hang", b"")
    for _ in range(60):
        clock.advance(1)
        watching.call("wire_ping")
        peer.call("echo", b"beat")
    calling.call("hang", b"")
    newest = Wire(clock=clock, factory=factory)
    assert (watching.aborted, peer.aborted, calling.aborted) == (True, False, False)
    newest.call("hang", b"")
    assert factory.buildProtocol(None) is None, "the others are in use"


class Session:
    """A fake session, authenticated by the remote name ``enter``."""

    def __init__(self, connection):
        self.connection = connection
        self.is_authenticated = False

    def handler(self, name):
        return None

    def plain_function(self, name):
        def enter():
            self.is_authenticated = True
            self.connection.on_authenticated()

        return enter


@pytest.mark.parametrize("caps", [{"unauthenticated_max": 2}, {"connections_max": 3}])
def test_a_new_connection_replaces_the_oldest_unauthenticated_one(caps):
    """Hazard S6: authenticated connections and the newest ones are kept."""
    clock = Clock()
    root = Dispatcher({}, {}, clock, authenticate=Session)
    factory = ServerFactory(root, clock, CONNECTION_LIMITS._replace(**caps))
    member = Wire(clock=clock, factory=factory)
    member.call("enter")
    active, idle = (Wire(clock=clock, factory=factory) for _ in range(2))
    for _ in range(3):
        clock.advance(1)
        active.server.dataReceived(b"")
    newest = Wire(clock=clock, factory=factory)
    assert (member.aborted, active.aborted, idle.aborted, newest.aborted) == (False, True, False, False)
    newest.call("enter")
    others = [Wire(clock=clock, factory=factory) for _ in range(5)]
    assert (member.aborted, newest.aborted, idle.aborted, others[-1].aborted) == (False, False, True, False)


def test_stop_closes_all_connections():
    """Twisted's own services leave connections open."""
    clock, stopped = Clock(), []
    factory = factory_with(clock)
    wires = [Wire(clock=clock, factory=factory) for _ in range(3)]
    factory.stop().addCallback(stopped.append)
    factory.stop().addCallback(stopped.append)
    assert all(wire.server_transport.disconnecting for wire in wires)
    assert factory.buildProtocol(None) is None
    for wire in wires:
        assert stopped == []
        wire.server_transport.lose()
    assert stopped == [None, None] and clock.getDelayedCalls() == []


def test_stop_has_a_timeout():
    clock, stopped = Clock(), []
    factory = factory_with(clock)
    wire = Wire(clock=clock, factory=factory)
    factory.stop().addCallback(stopped.append)
    clock.advance(CONNECTION_LIMITS.closing_seconds)
    assert wire.aborted and stopped == [None] and clock.getDelayedCalls() == []


def test_stop_without_connections_fires_at_once():
    clock, stopped = Clock(), []
    factory_with(clock).stop().addCallback(stopped.append)
    assert stopped == [None]


class Port:
    """A fake port; the test decides when it is closed."""

    def __init__(self):
        self.closed = Deferred()

    def getHost(self):
        return "here"

    def stopListening(self):
        return self.closed


def test_stop_waits_for_the_port_and_the_connections():
    clock, port, stopped = Clock(), Port(), []
    factory = factory_with(clock)
    listening = ListeningPort(port, factory)
    wire = Wire(clock=clock, factory=factory)
    assert listening.getHost() == "here" and listening.connections == 1
    listening.stop().addCallback(stopped.append)
    wire.server_transport.lose()
    assert stopped == []
    port.closed.callback(None)
    assert stopped == [None]


def test_the_connections_aborted_in_one_turn_are_limited():
    clock = Clock()
    factory = factory_with(clock)
    member = Wire(clock=clock, factory=factory)
    clock.advance(0.5)
    unauthenticated = [Wire(clock=clock, factory=factory, raw=True, greeted=False) for _ in range(3 * CLOSED_PER_CHECK)]
    aborted = []
    for _ in range(round(CONNECTION_LIMITS.authentication_seconds * 100) + 200):
        clock.advance(0.01)
        aborted.append(sum(wire.aborted for wire in unauthenticated))
    assert aborted[-1] == len(unauthenticated) and not member.aborted
    assert max(after - before for before, after in pairwise(aborted)) == CLOSED_PER_CHECK


def test_the_connections_accepted_in_one_turn_are_limited():
    """Twisted would accept more and more per turn, which delays the messages of peers."""
    port, clock = Port(), Clock()
    port.numberAccepts, accepted = 100, []

    def accept():
        accepted.append(port.numberAccepts)
        port.numberAccepts += 20

    port.doRead = accept
    ListeningPort(port, factory_with(clock))
    for _ in range(3):
        port.doRead()
    assert accepted == [ACCEPTED_PER_ITERATION] * 3


# ── authentication ─────────────────────────────────────────────────────────────────────────────────


class EchoSession:
    """A fake session, authenticated by the remote name ``enter``; then ``echo`` is available."""

    def __init__(self, connection):
        self.connection = connection
        self.is_authenticated = False

    def handler(self, name):
        return echo if self.is_authenticated and name == "echo" else None

    def plain_function(self, name):
        return self.enter if name == "enter" else None

    def enter(self):
        self.is_authenticated = True
        self.connection.on_authenticated()


def authenticating_wire(sessions=None, **options):
    clock = Clock()

    def authenticate(connection):
        session = EchoSession(connection)
        if sessions is not None:
            sessions.append(session)
        return session

    factory = ServerFactory(Dispatcher({}, {}, clock, authenticate=authenticate), clock, CONNECTION_LIMITS)
    return Wire(clock=clock, factory=factory, **options)


def test_a_session_begins_with_the_greeting():
    """By then, the TLS handshake is complete."""
    sessions = []
    wire = authenticating_wire(sessions, raw=True, greeted=False)
    assert sessions == []
    wire.feed(encoded(b"pb") + encoded([b"version", 6]))
    assert len(sessions) == 1


def test_unauthenticated_connections_are_aborted_in_time():
    """Hazard S6."""
    wire = authenticating_wire()
    advance(wire.clock, CONNECTION_LIMITS.authentication_seconds - 1)
    assert not wire.aborted
    advance(wire.clock, 3)
    assert wire.aborted
    wire = authenticating_wire()
    wire.call("enter")
    advance(wire.clock, 60)
    assert not wire.aborted and wire.call("echo", b"x") == [b"x"]


HANDSHAKE = (encoded(b"pb"), encoded([b"version", 6]), message(b"login", []), message(b"enter", [], 2))


def wrapped_connection(factory):
    """Return the socket of a new connection that has a layer like TLS below the broker."""
    transport = MemoryTransport(WrappingFactory(factory).buildProtocol(None))
    transport.protocol.makeConnection(transport)
    return transport


def test_a_handshake_that_makes_progress_is_kept():
    wire = authenticating_wire()
    slow = wrapped_connection(wire.factory)
    idle, busy = CONNECTION_LIMITS.authentication_seconds, CONNECTION_LIMITS.handshake_seconds
    for seconds, data in zip((idle, busy, idle, busy), HANDSHAKE, strict=True):
        advance(wire.clock, seconds)
        assert not slow.aborted
        slow.protocol.dataReceived(data)
    advance(wire.clock, 60)
    assert not slow.aborted


def test_no_handshake_takes_longer_than_seventy_seconds():
    wire = authenticating_wire()
    slow = wrapped_connection(wire.factory)
    advance(wire.clock, 5)
    slow.protocol.dataReceived(HANDSHAKE[0])
    advance(wire.clock, 20)
    slow.protocol.wrappedProtocol.handshakeCompleted()
    for seconds, data in zip((20, 5), HANDSHAKE[1:-1], strict=True):
        advance(wire.clock, seconds)
        slow.protocol.dataReceived(data)
    advance(wire.clock, 20)
    assert not slow.aborted
    advance(wire.clock, 1)
    assert slow.aborted


@pytest.mark.parametrize(("steps", "limit_seconds"), [(1, 20), (2, 5), (3, 20)])
def test_input_that_completes_no_new_step_does_not_prolong_a_handshake(steps, limit_seconds):
    wire = authenticating_wire()
    stuck = wrapped_connection(wire.factory)
    stuck.protocol.dataReceived(b"".join(HANDSHAKE[:steps]))
    for second in range(limit_seconds + 1):
        assert not stuck.aborted
        if second % 4 == 0:
            stuck.protocol.dataReceived(b"\x01" if steps == 1 else HANDSHAKE[steps - 1])
        advance(wire.clock, 1)
    assert stuck.aborted


def test_handshakes_in_progress_are_evicted_neither_by_each_other_nor_by_idle_sockets():
    wire = authenticating_wire()
    factory, burst = wire.factory, []
    for _ in range(300):
        burst.append(wrapped_connection(factory))
        burst[-1].protocol.dataReceived(HANDSHAKE[0])
    advance(wire.clock, 4)
    idle = [wrapped_connection(factory) for _ in range(1000)]
    assert not any(each.aborted for each in burst)
    assert sum(not each.aborted for each in idle) == CONNECTION_LIMITS.unauthenticated_max


def test_handshakes_in_progress_are_limited():
    clock = Clock()
    limits = CONNECTION_LIMITS._replace(unauthenticated_max=2, handshakes_max=4)
    factory = ServerFactory(Dispatcher({}, {}, clock, authenticate=EchoSession), clock, limits)
    wires = []
    for _ in range(6):
        wires.append(Wire(clock=clock, factory=factory))
        wires[-1].call("login")
    assert [wire.aborted for wire in wires] == [True] * 2 + [False] * 4


def test_unauthenticated_connections_have_lower_limits():
    """Hazard S3: messages are smaller, and large bodies not accepted."""
    wire = authenticating_wire(raw=True)
    wire.feed(message(b"echo", [b"x" * 5000]))
    assert wire.aborted
    wire = authenticating_wire()
    (failure,) = wire.call("wire_part", 1, 0, 10, b"x")
    assert type(failure.value) is NotAuthorized
    assert wire.call("wire_ping") == [None]
    wire.call("enter")
    assert wire.call("echo", b"x" * 100_000) == [b"x" * 100_000]


def test_unauthenticated_connections_are_replaced_first():
    """Hazard S6."""
    clock = Clock()
    factory = ServerFactory(
        Dispatcher({}, {}, clock, authenticate=EchoSession), clock, CONNECTION_LIMITS._replace(connections_max=3)
    )
    authenticated = Wire(clock=clock, factory=factory)
    authenticated.call("enter")
    clock.advance(1)
    unauthenticated = [Wire(clock=clock, factory=factory) for _ in range(5)]
    assert not authenticated.aborted
    assert [wire.aborted for wire in unauthenticated] == [True, True, True, False, False]


def test_handshakes_that_fill_the_port_neither_displace_nor_lock_out_authenticated_clients():
    early = authenticating_wire()
    early.call("enter")

    def begin_handshakes(count):
        for _ in range(count):
            wrapped_connection(early.factory).protocol.dataReceived(HANDSHAKE[0])

    begin_handshakes(CONNECTION_LIMITS.handshakes_max + 1)
    assert early.factory.connections == CONNECTION_LIMITS.connections_max
    late = Wire(clock=early.clock, factory=early.factory)
    begin_handshakes(300)
    late.call("enter")
    begin_handshakes(CONNECTION_LIMITS.connections_max)
    for wire in (early, late):
        assert not wire.aborted and wire.call("echo", b"x") == [b"x"]
