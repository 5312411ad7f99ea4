import asyncio
import socket
import ssl
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.python import threadable

from twisted_kv.adapters.asyncio_reactor import LoopClient, LoopReactor


def on_a_loop(step: Any) -> Any:
    """Run ``step(reactor)`` on a new loop; check that the reactor leaves nothing in it."""

    async def run() -> Any:
        loop: Any = asyncio.get_running_loop()
        before = set(loop._selector.get_map())
        reactor = LoopReactor(loop)
        try:
            return await step(reactor)
        finally:
            reactor.close()
            assert set(loop._selector.get_map()) == before
            assert [timer for timer in loop._scheduled if not timer.cancelled()] == []

    return asyncio.run(run())


def test_only_an_earlier_call_restarts_the_timer_in_the_loop() -> None:
    async def step(reactor: Any) -> None:
        loop: Any = asyncio.get_running_loop()
        readings = iter(range(10**6))  # a busy machine must not stretch the time between them
        loop.time = reactor.seconds = lambda: 1e-6 * next(readings)
        reactor.callLater(1000, print)
        timers = [*loop._scheduled]
        for _ in range(10):
            reactor.callLater(2000, print)
        assert loop._scheduled == timers
        reactor.callLater(1, print)
        assert [timer.when() < 2 for timer in loop._scheduled if not timer.cancelled()] == [True]
        del loop.time

    on_a_loop(step)


def test_timers_do_not_follow_the_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timer must still fire when the wall clock is set back."""

    async def step(reactor: Any) -> None:
        loop = asyncio.get_running_loop()
        await deferLater(reactor, 0).asFuture(loop)
        monkeypatch.setattr(time, "time", lambda: 0.0)
        await asyncio.wait_for(deferLater(reactor, 0.001).asFuture(loop), 10)
        assert abs(reactor.seconds() - loop.time()) < 10

    on_a_loop(step)


def test_calls_without_a_delay_need_no_timer() -> None:
    async def step(reactor: Any) -> None:
        loop: Any = asyncio.get_running_loop()
        ran: list[int] = []
        calls = [reactor.callLater(0, ran.append, number) for number in range(3)]
        calls[1].cancel()
        assert not ran and not loop._scheduled
        await asyncio.sleep(0)
        assert ran == [0, 2] and not any(call.active() for call in calls)

    on_a_loop(step)


def test_it_changes_neither_the_loop_nor_the_process() -> None:
    """It is not registered as the I/O thread, sets no signal handlers and does not stop the loop."""
    import signal

    handlers = [signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)]
    io_thread = threadable.ioThread

    async def step(reactor: Any) -> None:
        assert [signal.getsignal(signum) for signum in (signal.SIGTERM, signal.SIGCHLD)] == handlers[1:]
        reactor.stop()
        await asyncio.sleep(0.01)  # Not stopped, or asyncio.run would complain.

    on_a_loop(step)
    assert threadable.ioThread == io_thread


def test_close_cancels_timers() -> None:
    async def step(reactor: Any) -> None:
        reactor.callLater(1000, lambda: None)

    on_a_loop(step)


def test_it_closes_without_the_private_attribute_of_twisted() -> None:
    async def close() -> None:
        reactor: Any = LoopReactor(asyncio.get_running_loop())
        del reactor._timerHandle
        reactor.close()

    asyncio.run(close())


def test_threads_can_call_it() -> None:
    async def step(reactor: Any) -> None:
        received: Deferred[str] = Deferred()
        thread = threading.Thread(target=reactor.callFromThread, args=(received.callback, "from a thread"))
        thread.start()
        assert await received.asFuture(asyncio.get_running_loop()) == "from a thread"
        thread.join()

    on_a_loop(step)


def test_close_closes_connections() -> None:
    lost: list[Any] = []

    class Noting(Protocol):
        def connectionLost(self, reason: Any = None) -> None:
            lost.append(reason)

    async def step(reactor: Any) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            endpoint = clientFromString(reactor, f"tcp:localhost:{listener.getsockname()[1]}")
            await endpoint.connect(Factory.forProtocol(Noting)).asFuture(asyncio.get_running_loop())
            assert lost == []
        assert reactor.threadpool is None, "its threads would be waited for"

    on_a_loop(step)
    assert len(lost) == 1


@pytest.mark.parametrize(
    "text", ["tls:localhost:{}:trustRoots={}", "ssl:127.0.0.1:{}:hostname=localhost:caCertsDir={}"]
)
def test_tls_uses_its_clock(text: str, tmp_path: Path) -> None:
    """Twisted gives TLS the clock of the global reactor, which may never run; small writes would wait for it."""
    pytest.importorskip("OpenSSL")
    trustme = pytest.importorskip("trustme")
    authority = trustme.CA()
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("localhost").configure_cert(context)

    async def step(reactor: Any) -> None:
        received: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        disconnected = asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            received.set_result(await reader.readexactly(5))
            await reader.read()
            writer.close()
            await writer.wait_closed()
            disconnected.set()

        server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
        port = server.sockets[0].getsockname()[1]
        endpoint = clientFromString(reactor, text.format(port, tmp_path))
        connected = endpoint.connect(Factory.forProtocol(Protocol))
        protocol: Any = await connected.asFuture(asyncio.get_running_loop())
        protocol.transport.write(b"small")
        assert await asyncio.wait_for(received, 10) == b"small"
        protocol.transport.loseConnection()
        await asyncio.wait_for(disconnected.wait(), 10)
        server.close()
        await server.wait_closed()

    on_a_loop(step)


class Receiver:
    """Records the results of a name resolver."""

    def __init__(self) -> None:
        self.results: list[Any] = []
        self.complete = asyncio.Event()

    def resolutionBegan(self, resolution: Any) -> None:
        self.results.append(resolution.name)

    def addressResolved(self, address: Any) -> None:
        self.results.append(address)

    def resolutionComplete(self) -> None:
        self.complete.set()


def resolve(name: str, *arguments: Any) -> list[Any]:
    async def step(reactor: Any) -> Any:
        receiver: Any = Receiver()
        reactor.nameResolver.resolveHostName(receiver, name, *arguments)
        await asyncio.wait_for(receiver.complete.wait(), 10)
        return receiver.results

    results: list[Any] = on_a_loop(step)
    return results


def test_addresses_of_a_name() -> None:
    assert resolve("127.0.0.1", 80) == ["127.0.0.1", IPv4Address("TCP", "127.0.0.1", 80)]
    assert resolve("::1", 80) == ["::1", IPv6Address("TCP", "::1", 80)]
    assert resolve("::1", 80, [IPv4Address]) == ["::1"]
    assert resolve("127.0.0.1", 53, None, "UDP")[1:] == [IPv4Address("UDP", "127.0.0.1", 53)]


@pytest.mark.parametrize("name", ["a" * 70 + ".example", "a..b", "unknown"])
def test_an_invalid_or_unknown_name_has_no_addresses(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def getaddrinfo(name: str, *_: Any, real: Any = socket.getaddrinfo, **__: Any) -> Any:
        if name == "unknown":
            raise socket.gaierror("as a name server would say")
        return real(name, *_, **__)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    assert resolve(name) == [name]


def test_a_slow_name_server_delays_neither_loop_nor_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its answer after the loop was closed is ignored."""
    answer = threading.Event()

    def never(*_: Any, **__: Any) -> list[Any]:
        answer.wait(10)
        return []

    monkeypatch.setattr(socket, "getaddrinfo", never)

    async def look_up() -> threading.Thread:
        before = set(threading.enumerate())
        receiver: Any = Receiver()
        LoopReactor(asyncio.get_running_loop()).nameResolver.resolveHostName(receiver, "name")
        [thread] = set(threading.enumerate()) - before
        return thread

    thread = asyncio.run(look_up())
    assert thread.is_alive()
    assert thread.daemon
    answer.set()
    thread.join(10)
    assert not thread.is_alive()


class SlowClient:
    """A client whose ``close`` is settled by the test."""

    def __init__(self, reactor: Any) -> None:
        self.closed: list[Deferred[None]] = []

    def close(self) -> Deferred[None]:
        self.closed.append(Deferred())
        return self.closed[-1]


def test_concurrent_calls_of_close_close_the_client_once() -> None:
    async def run() -> None:
        loop = asyncio.get_running_loop()
        client = LoopClient(loop, SlowClient)
        first, second = client.close(), client.close()
        first.addErrback(lambda _: None).cancel()
        assert not second.called
        [closed] = client.wrapped.closed
        closed.callback(None)
        await second.asFuture(loop)
        await client.close().asFuture(loop)
        assert len(client.wrapped.closed) == 1

    asyncio.run(run())


def test_a_forked_child_closes_connections_without_notifying_the_server() -> None:
    """The connection belongs to the parent."""

    async def run() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            reactors: list[Any] = []
            client = LoopClient(loop, lambda reactor: reactors.append(reactor) or SlowClient(reactor))
            endpoint = clientFromString(reactors[0], f"tcp:127.0.0.1:{listener.getsockname()[1]}")
            protocol: Any = await endpoint.connect(Factory.forProtocol(Protocol)).asFuture(loop)
            accepted, _ = listener.accept()
            of_the_parent = protocol.transport.socket.dup()
            loop.remove_reader(protocol.transport.socket)
            client.close_after_fork()
            accepted.settimeout(0)
            with pytest.raises(BlockingIOError):
                accepted.recv(1)
            of_the_parent.send(b"still here")
            accepted.settimeout(10)
            assert accepted.recv(100) == b"still here"
            of_the_parent.close()
            accepted.close()

    asyncio.run(run())
