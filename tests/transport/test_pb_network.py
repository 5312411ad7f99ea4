"""``PBNetwork`` over real sockets on loopback, and its use by scripts with plain Twisted."""

import pytest
from twisted.internet.defer import CancelledError, Deferred, DeferredList, fail, gatherResults, succeed
from twisted.internet.error import ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure
from twisted.spread import pb

from tests.transport.pb_testing import (
    LoopbackServer,
    MemoryTransport,
    echo,
    encoded,
    reactor_test,
    stock_root,
    turns,
    until,
)
from twisted_kv.common.constants import MIB, WATCH_POLL_SECONDS
from twisted_kv.errors import KeyTooLong, StartRefused, Unavailable
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.transport.broker import LIMITS
from twisted_kv.transport.connection import TIMEOUTS
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.pending_polls import POLLS_MAX, PendingPolls
from twisted_kv.transport.protocol import KV_WAIT, KV_WATCH, POLL_SECONDS


async def error_of(deferred):
    """Return the exception with which a Deferred fails."""
    with pytest.raises(Exception) as caught:
        await deferred
    return caught.value


@reactor_test()
async def test_many_calls_in_flight():
    async with LoopbackServer({"echo": echo}) as served:
        bodies = [b"%d" % number for number in range(500)]
        assert await gatherResults([served.call("echo", body) for body in bodies]) == bodies
        assert served.listening.connections == 1


@reactor_test()
async def test_bodies_of_16_mib():
    """Scenario 50."""
    body = bytes(range(256)) * (16 * MIB // 256)
    async with LoopbackServer({"echo": echo}) as served:
        assert await served.call("echo", body, timeout=60) == body
        assert served.network.backlog(served.endpoint) == 0


@reactor_test()
async def test_a_listener_reports_the_memory_of_large_bodies():
    waiting = Deferred()
    async with LoopbackServer({"hang": lambda body: waiting}) as served:
        call = served.call("hang", b"x" * MIB, timeout=60)
        await until(lambda: served.listening.transfer_bytes == MIB)
        waiting.callback(b"y" * MIB)
        assert await call == b"y" * MIB
        assert served.listening.transfer_bytes == 0


@reactor_test()
async def test_small_bodies_overtake_a_large_one():
    """So that heartbeats are not delayed."""
    order = []
    async with LoopbackServer({"write": lambda body: succeed(b"")}) as served:
        large = served.call("write", b"x" * 16 * MIB, timeout=60)
        large.addCallback(lambda _: order.append("large"))
        for number in range(5):
            await served.call("write", b"small")
            order.append(number)
        await large
    assert order == [0, 1, 2, 3, 4, "large"]


@reactor_test()
async def test_one_way_messages_arrive():
    got = []
    async with LoopbackServer({"step": lambda body: (got.append(body), succeed(b""))[1]}) as served:
        for number in range(20):
            served.network.send(served.endpoint, "step", b"%d" % number)
        await until(lambda: len(got) == 20)
    assert got == [b"%d" % number for number in range(20)]


@reactor_test()
async def test_it_reconnects_to_a_restarted_server():
    """Scenario 51."""
    async with LoopbackServer({"echo": echo, "hang": lambda body: Deferred()}) as served:
        assert await served.call("echo", b"before") == b"before"
        hanging = served.call("hang")
        await served.call("echo", b"x")
        await served.listening.stop()
        assert type(await error_of(hanging)) is LostAnswer
        assert type(await error_of(served.call("echo"))) is NotSent
        served.listening = await served.network.listen(f"tcp:{served.port}:interface=127.0.0.1", {"echo": echo}, {})
        assert await served.call("echo", b"after") == b"after"


@reactor_test()
async def test_a_call_without_a_listener_fails_at_once():
    async with LoopbackServer({"echo": echo}) as served:
        await served.listening.stop()
        assert type(await error_of(served.call("echo", timeout=60))) is NotSent


@pytest.mark.parametrize("endpoint", ["nonsense", "tcp:127.0.0.1", "tcp:127.0.0.1:x", "", "tcp:127.0.0.1:70000"])
@reactor_test()
async def test_calls_to_an_invalid_endpoint_fail(endpoint):
    """And ``send`` raises no exception."""
    from twisted.internet import reactor

    network = PBNetwork(reactor)
    error = await error_of(network.call(endpoint, "echo", b"", 5))
    assert type(error) is NotSent and (endpoint in str(error))
    assert type(await error_of(network.ask(endpoint, "status", timeout=60))) is NotSent
    network.send(endpoint, "echo", b"")
    assert network.backlog(endpoint) == 0
    await network.close()


class Silent(Protocol):
    """Accepts the connection and sends nothing."""


class Closing(Protocol):
    """Closes the connection at once."""

    def connectionMade(self):
        self.transport.loseConnection()


@pytest.mark.parametrize("kind", [Silent, Closing])
@reactor_test()
async def test_peers_that_send_nothing_or_close_at_once_time_out(kind):
    """With endpoints, Twisted's own ``getRootObject`` would wait for ever."""
    from twisted.internet import reactor

    factory = Factory.forProtocol(kind)
    factory.noisy = False
    port = reactor.listenTCP(0, factory, interface="127.0.0.1")
    network = PBNetwork(reactor, TIMEOUTS._replace(handshake=0.1, handshake_max=0.1))
    error = await error_of(network.call(f"tcp:127.0.0.1:{port.getHost().port}", "echo", b"", 5))
    assert type(error) is NotSent
    await network.close()
    await port.stopListening()


@reactor_test()
async def test_timeouts_and_cancellation():
    """A call that was sent and not answered fails with ``LostAnswer``."""
    async with LoopbackServer({"hang": lambda body: Deferred(), "echo": echo}) as served:
        await served.call("echo")
        assert type(await error_of(served.call("hang", timeout=0.05))) is LostAnswer
        call = served.call("hang")
        call.cancel()
        assert type(await error_of(call)) is CancelledError
        assert await served.call("echo", b"x") == b"x"


@reactor_test()
async def test_calls_fail_after_close():
    async with LoopbackServer({"echo": echo, "hang": lambda body: Deferred()}) as served:
        hanging = served.call("hang")
        await served.call("echo")
        await served.network.close()
        assert type(await error_of(hanging)) is LostAnswer
        assert type(await error_of(served.call("echo"))) is NotSent
        assert type(await error_of(served.network.call("tcp:127.0.0.1:1", "echo", b"", 1))) is NotSent
        await until(lambda: served.listening.connections == 0)
        await served.network.close()


@pytest.mark.slow
@reactor_test()
async def test_an_idle_connection_is_closed_and_reopened():
    async with LoopbackServer({"echo": echo}, timeouts=TIMEOUTS._replace(idle=0.0)) as served:
        assert await served.call("echo", b"1") == b"1"
        await until(lambda: served.listening.connections == 0)
        assert await served.call("echo", b"2") == b"2"


def test_close_waits_for_idle_connections_that_are_closing():
    """The Deferred of ``close`` fires when no connection is left."""
    reactor, closed = MemoryReactorClock(), []
    network = PBNetwork(reactor)
    network.send("tcp:127.0.0.1:7001", "step", b"")
    protocol = reactor.tcpClients[0][2].buildProtocol(None)
    transport = MemoryTransport(protocol)
    protocol.makeConnection(transport)
    protocol.dataReceived(encoded([b"pb"]))
    while not transport.disconnecting:
        assert reactor.seconds() < 2 * TIMEOUTS.idle
        reactor.advance(0.5)
        protocol.dataReceived(encoded([b"answer", 2, b""]) if b"wire_ping" in transport.taken() else b"")
    network.close().addCallback(closed.append)
    assert closed == []
    transport.lose()
    assert closed == [None] and reactor.getDelayedCalls() == []


@reactor_test()
async def test_stop_frees_the_port_and_closes_connections():
    async with LoopbackServer(plain={"get": succeed}) as served:
        root = await stock_root(served)
        assert await root.callRemote("get", 1) == 1
        lost = Deferred()
        root.notifyOnDisconnect(lambda ref: lost.callback(None))
        await served.listening.stop()
        await lost
        again = await served.network.listen(f"tcp:{served.port}:interface=127.0.0.1", {}, {})
        await again.stop()


@reactor_test()
async def test_an_unusable_listening_endpoint_refuses_the_start():
    async with LoopbackServer() as served:
        for endpoint in (
            f"tcp:{served.port}:interface=127.0.0.1",
            "nonsense:1",
            "tcp:x",
            "unix:/nowhere/at/all/kv.sock",
        ):
            error = await error_of(served.network.listen(endpoint, {}, {}))
            assert type(error) is StartRefused
            assert endpoint in error.text and "\n" not in error.text


@reactor_test()
async def test_unix_sockets(tmp_path):
    """Any endpoint of Twisted can be used."""
    async with LoopbackServer() as served:
        listening = await served.network.listen(f"unix:{tmp_path}/kv.sock", {"echo": echo}, {})
        large = b"x" * MIB
        assert await served.network.call(f"unix:{tmp_path}/kv.sock", "echo", large, 5) == large
        await listening.stop()


# ── scripts with plain Twisted ─────────────────────────────────────────────────────────────────────


def plain_names():
    store = {}

    def put(key, value):
        if len(key) > 100:
            return fail(KeyTooLong(f"{len(key)} bytes"))
        store[key] = value
        return succeed(None)

    def get(key):
        return succeed(store.get(key, ""))

    def query(num):
        return succeed({"num": num, "shards": [100, 0], "groups": {100: ["tcp:127.0.0.1:7101"]}})

    def down():
        return fail(Unavailable("no leader answered within 10 s"))

    return {"put": put, "get": get, "query": query, "down": down, "big": lambda: succeed("é" * 400_000)}


@reactor_test()
async def test_a_script_with_plain_twisted_can_use_a_server():
    async with LoopbackServer(plain=plain_names()) as served:
        root = await stock_root(served)
        assert await root.callRemote("put", "k", "v") is None
        assert await root.callRemote("get", "k") == "v"
        assert await root.callRemote("put", "b", b"\x00\xff") is None
        assert await root.callRemote("get", "b") == b"\x00\xff"
        assert await root.callRemote("get", key="missing") == ""
        assert await root.callRemote("query", -1) == {
            "num": -1,
            "shards": [100, 0],
            "groups": {100: ["tcp:127.0.0.1:7101"]},
        }
        root.broker.transport.loseConnection()


@reactor_test()
async def test_a_script_gets_errors_with_name_and_text():
    async with LoopbackServer(plain=plain_names()) as served:
        root = await stock_root(served)
        for args, kind, text in (
            (("put", "k" * 101, "v"), b"KeyTooLong", "KeyTooLong: 101 bytes; definite; final"),
            (("down",), b"Unavailable", "Unavailable: no leader answered within 10 s; definite; retryable"),
            (("missing",), b"BadRequest", "BadRequest: there is no remote name missing; definite; final"),
        ):
            error = await error_of(root.callRemote(*args))
            assert type(error) is pb.RemoteError
            assert (error.remoteType, str(error)) == (b"twisted_kv.errors." + kind, text)
        error = await error_of(root.callRemote("big"))
        assert error.remoteType == b"twisted_kv.errors.ValueTooLarge"
        assert str(error).startswith("ValueTooLarge: ") and str(error).endswith("; definite; final")
        assert await root.callRemote("get", "k") == ""
        root.broker.transport.loseConnection()


@reactor_test()
async def test_a_script_that_sends_an_unsupported_type_gets_an_error():
    async with LoopbackServer(plain=plain_names()) as served:
        root = await stock_root(served)
        for unsupported in ({1, 2}, pb.Referenceable(), frozenset((1,))):
            error = await error_of(root.callRemote("put", "k", unsupported))
            assert error.remoteType == b"twisted_kv.errors.WrongType"
        root.broker.transport.loseConnection()


@reactor_test()
async def test_ask_calls_plain_functions():
    async with LoopbackServer(plain=plain_names()) as served:
        assert await served.network.ask(served.endpoint, "put", "k", [1, {"a": None}], timeout=60) is None
        assert await served.network.ask(served.endpoint, "get", "k", timeout=60) == [1, {"a": None}]
        error = await error_of(served.network.ask(served.endpoint, "put", "k" * 101, "v", timeout=60))
        assert type(error) is KeyTooLong and error.text == "101 bytes"


@reactor_test()
async def test_a_client_with_another_protocol_is_disconnected():
    from twisted.internet import reactor

    class OtherProtocol(Protocol):
        def connectionMade(self):
            self.transport.write(b"\x01\x80" * 100_000)

        def connectionLost(self, reason):
            self.factory.lost.callback(reason.check(ConnectionDone, ConnectionLost))

    async with LoopbackServer({"echo": echo}) as served:
        await served.call("echo")
        factory = Factory.forProtocol(OtherProtocol)
        factory.lost = Deferred()
        connecting = protocol_connected(reactor, served.port, factory)
        assert await factory.lost is not None
        await connecting
        assert await served.call("echo", b"x") == b"x"
        assert served.listening.connections == 1


def protocol_connected(reactor, port, factory):
    from twisted.internet.endpoints import TCP4ClientEndpoint

    factory.noisy = False
    return TCP4ClientEndpoint(reactor, "127.0.0.1", port).connect(factory)


@reactor_test()
async def test_all_calls_end_when_the_server_stops():
    """Scenario 51."""
    async with LoopbackServer({"echo": echo, "hang": lambda body: Deferred()}) as served:
        calls = [served.call("hang", b"%d" % number) for number in range(50)]
        calls += [served.call("hang", b"x" * MIB) for _ in range(5)]
        await turns(5)
        await served.listening.stop()
        results = await DeferredList(calls, consumeErrors=True)
        assert {failure.type for ok, failure in results} <= {LostAnswer, NotSent}
        assert not any(ok for ok, _ in results)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "count", "size", "is_canceled"),
    [
        (KV_WATCH, LIMITS.calls_max + 100, 1, False),
        (KV_WATCH, LIMITS.calls_max + 100, 1, True),
        (KV_WATCH, LIMITS.call_bytes_max // 15_000, 16_000, False),
        (KV_WAIT, LIMITS.calls_max + 100, 1, False),
    ],
)
@reactor_test()
async def test_long_polls_do_not_use_up_the_limits_of_other_calls(monkeypatch, verb, count, size, is_canceled):
    monkeypatch.setitem(POLL_SECONDS, verb, 600.0)
    held = []
    handlers = {"echo": echo, verb: lambda body: held.append(Deferred()) or held[-1]}
    async with LoopbackServer(handlers) as served:
        polls = []
        while len(polls) < count:
            polls.extend(served.call(verb, bytes(size)) for _ in range(50))
            await until(lambda: len(held) == len(polls) or polls[-1].called)
            assert len(held) == len(polls)
            for poll in polls[-50:] if is_canceled else ():
                poll.addErrback(lambda failure: failure.trap(CancelledError)).cancel()
            polls.append(served.call(verb, b""))
        assert await served.call("echo", b"x") == b"x"
        await until(lambda: len(held) == len(polls))
        for answer in held:
            answer.callback(b"")
        await gatherResults(polls)


def test_a_poll_counts_until_its_answer_or_if_canceled_until_its_time_is_up():
    clock = MemoryReactorClock()
    held = PendingPolls(clock)
    polls = [held.add(Deferred(), 1, WATCH_POLL_SECONDS).addErrback(lambda _: None) for _ in range(POLLS_MAX)]
    polls[0].cancel()
    assert held.is_full()
    polls[1].callback(b"")
    assert not held.is_full()
    held.add(Deferred(), 1, WATCH_POLL_SECONDS)
    clock.advance(WATCH_POLL_SECONDS + 1)
    assert not held.is_full()


def test_the_connections_of_servers_that_are_gone_are_forgotten():
    reactor = MemoryReactorClock()
    network = PBNetwork(reactor)
    for port in range(1, 11):
        reactor.advance(TIMEOUTS.idle + 1)
        network.call(f"tcp:127.0.0.1:{port}", "echo", b"", 1).addErrback(lambda failure: failure.trap(NotSent))
        reactor.tcpClients[-1][2].clientConnectionFailed(None, Failure(ConnectionRefusedError()))
    assert len(network._connections) == 1 and not network._retiring
