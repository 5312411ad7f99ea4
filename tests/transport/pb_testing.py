"""Helpers for the transport tests: tests on the real reactor, and brokers connected in memory."""

import functools
from collections.abc import Awaitable, Callable
from typing import Any

import pytest_twisted
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.spread import banana, pb

from twisted_kv.transport.broker import LIMITS, LimitedBroker
from twisted_kv.transport.dispatcher import Dispatcher
from twisted_kv.transport.listener import CONNECTION_LIMITS, ConnectionLimits, ServerFactory
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.rate_limited_log import RateLimitedLogger

WRITE_BUFFER_BYTES = 64 * 1024


def reactor_test(timeout: float = 120.0) -> Callable[[Any], Any]:
    """Run an async test on the real reactor, with a timeout (pytest-timeout cannot stop a reactor)."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Any:
        @pytest_twisted.ensureDeferred
        @functools.wraps(test)
        async def bounded(*args: Any, **kwargs: Any) -> None:
            from twisted.internet import reactor

            await Deferred.fromCoroutine(test(*args, **kwargs)).addTimeout(timeout, reactor)

        return bounded

    return decorate


async def turns(count: int = 1) -> None:
    """Wait for some reactor iterations."""
    from twisted.internet import reactor

    for _ in range(count):
        turned: Deferred[None] = Deferred()
        reactor.callLater(0, turned.callback, None)
        await turned


async def until(true: Callable[[], bool]) -> None:
    """Wait until a condition holds; the test's timeout applies."""
    while not true():
        await turns()


class LoopbackServer:
    """A ``PBNetwork`` with one listening port on loopback, for ``async with``."""

    def __init__(self, handlers: Any = None, plain: Any = None, **options: Any) -> None:
        from twisted.internet import reactor

        self.reactor = reactor
        self.handlers = handlers or {}
        self.plain = plain or {}
        self.network = PBNetwork(reactor, **options)

    async def __aenter__(self) -> LoopbackServer:
        self.listening = await self.network.listen("tcp:0:interface=127.0.0.1", self.handlers, self.plain)
        self.port = self.listening.getHost().port
        self.endpoint = f"tcp:127.0.0.1:{self.port}"
        return self

    async def __aexit__(self, *ignored: object) -> None:
        await self.network.close()
        await self.listening.stop()

    def call(self, verb: str, body: bytes = b"", timeout: float = 60.0) -> Deferred[bytes]:
        return self.network.call(self.endpoint, verb, body, timeout)


async def stock_root(served: LoopbackServer) -> pb.RemoteReference:
    """Return the root object as a script with plain Twisted gets it."""
    factory = pb.PBClientFactory()
    factory.noisy = False
    served.reactor.connectTCP("127.0.0.1", served.port, factory)
    return await factory.getRootObject()


def echo(body: bytes) -> Deferred[bytes]:
    return succeed(body)


class MemoryTransport:
    """A transport in memory, which pauses its producer when the write buffer is full, as TCP does."""

    def __init__(self, protocol: Any) -> None:
        self.protocol = protocol
        self.written: list[bytes] = []
        self.producer: Any = None
        self.full = False
        self.reading = True
        self.aborted = False
        self.disconnecting = False

    def write(self, data: bytes) -> None:
        self.written.append(data)
        if self.producer and not self.full and sum(map(len, self.written)) > WRITE_BUFFER_BYTES:
            self.full = True
            self.producer.pauseProducing()

    def writeSequence(self, data: list[bytes]) -> None:
        for part in data:
            self.write(part)

    def taken(self) -> bytes:
        """Return and remove the written bytes, as the other end would read them."""
        data = b"".join(self.written)
        self.written.clear()
        if self.full:
            self.full = False
            if self.producer:
                self.producer.resumeProducing()
        return data

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        assert streaming
        self.producer = producer

    def unregisterProducer(self) -> None:
        self.producer = None

    def pauseProducing(self) -> None:
        self.reading = False

    def resumeProducing(self) -> None:
        self.reading = True

    def loseConnection(self) -> None:
        self.disconnecting = True

    def abortConnection(self) -> None:
        self.aborted = True
        self.lose()

    def lose(self) -> None:
        if self.protocol is not None:
            protocol, self.protocol = self.protocol, None
            protocol.connectionLost(Failure(ConnectionDone()))

    def getPeer(self) -> IPv4Address:
        return IPv4Address("TCP", "192.0.2.7", 4242)


class Wire:
    """A server's broker and a client's, connected in memory, with one clock.

    Args:
        handlers, plain: remote names of the server.
        stock: the client is Twisted's own broker.
        raw: there is no client; the test sends bytes with ``feed``.
        greeted: with ``raw``, the greeting is sent first.
    """

    def __init__(
        self,
        handlers: Any = None,
        plain: Any = None,
        stock: bool = False,
        raw: bool = False,
        greeted: bool = True,
        limits: ConnectionLimits = CONNECTION_LIMITS,
        clock: Clock | None = None,
        factory: ServerFactory | None = None,
    ) -> None:
        self.clock = clock or Clock()
        self.factory = factory or ServerFactory(Dispatcher(handlers or {}, plain or {}, self.clock), self.clock, limits)
        server = self.factory.buildProtocol(None)
        assert server is not None
        self.server = server
        self.server_transport = MemoryTransport(server)
        server.makeConnection(self.server_transport)
        self.client: Any = None
        if raw:
            if greeted:
                self.feed(encoded(b"pb") + encoded([b"version", 6]))
                self.server_transport.taken()
            return
        client_factory = pb.PBClientFactory()
        if stock:
            self.client = client_factory.buildProtocol(None)
        else:
            self.client = LimitedBroker(True, self.clock, RateLimitedLogger(self.clock), LIMITS)
            self.client.factory = client_factory
        self.client_transport = MemoryTransport(self.client)
        self.client.makeConnection(self.client_transport)
        self.pump()
        self.root = self.client.remoteForName("root")

    @property
    def aborted(self) -> bool:
        return self.server_transport.aborted

    def feed(self, data: bytes, piece_bytes: int = 65_536) -> int:
        """Send raw bytes to the server, and return how many bytes it received before it aborted the connection."""
        for start in range(0, len(data), piece_bytes):
            if self.aborted:
                return start
            self.server.dataReceived(data[start : start + piece_bytes])
        return len(data)

    def pump(self) -> None:
        """Deliver bytes in both directions until none are left."""
        delivered = True
        while delivered:
            delivered = False
            for source, target in ((self.client_transport, self.server), (self.server_transport, self.client)):
                data = source.taken()
                if data:
                    delivered = True
                    for start in range(0, len(data), 65_536):
                        target.dataReceived(data[start : start + 65_536])

    def call(self, name: str, *args: Any, **kw: Any) -> list[Any]:
        """Call a remote name and deliver all bytes; the returned list gets the result or failure."""
        fired: list[Any] = []
        self.root.callRemote(name, *args, **kw).addBoth(fired.append)
        self.pump()
        return fired


def encoded(expression: Any) -> bytes:
    """Encode with Twisted's own Banana, without the vocabulary of a dialect."""
    return banana.encode(expression)


def message(name: bytes, args: list[Any], request: int = 1, answered: int = 1) -> bytes:
    """Encode a call as Twisted's own client would."""
    return encoded([b"message", request, b"root", name, answered, [b"tuple", *args], [b"dictionary"]])
