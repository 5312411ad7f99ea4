"""TCP proxies between all processes, one per source and target, which can behave like a faulty network.

A link can refuse, hold, drop, delay, throttle or reset connections. As TCP demands, bytes arrive in order and without
gaps: a direction that has lost bytes carries no others, and its connection breaks when the link heals.
"""

import socket
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Literal

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Factory, Protocol
from zope.interface import implementer

HOST: Final = "127.0.0.1"
HELD_BYTES_MAX: Final = 1 << 20
"""Bytes that one direction may hold before its sender has to wait, like a full socket buffer."""
BACKLOG: Final = 128

Handling = Literal["pass", "hold", "drop"]
"""Bytes are forwarded, or kept until the link heals, or lost."""


@dataclass(frozen=True)
class LinkConditions:
    """The state of a link.

    Attributes:
        refuse: refuse new connections, like a port without a listener, and reset the present ones.
        out, back: handling of bytes from client to server, and from server to client. The close of a connection is held
            or dropped too: it is half open.
        delay_seconds: minimum and maximum delay of each piece of a stream.
        bytes_per_second: limit for each direction of each connection, or None.
        resets_per_second: mean rate at which each connection breaks.
        reset_chance: probability that a connection breaks instead of forwarding a piece of a stream, such as an answer.
    """

    refuse: bool = False
    out: Handling = "pass"
    back: Handling = "pass"
    delay_seconds: tuple[float, float] = (0.0, 0.0)
    bytes_per_second: float | None = None
    resets_per_second: float = 0.0
    reset_chance: float = 0.0


HEALTHY: Final = LinkConditions()
CUT: Final = LinkConditions(refuse=True)
FROZEN: Final = LinkConditions(out="hold", back="hold")
BLACK_HOLE: Final = LinkConditions(out="drop", back="drop")


class Mesh:
    """All links, by (source, target).

    Args:
        port_of: returns the port on which a server listens now, or None.
    """

    def __init__(self, reactor: Any, random: Random, port_of: Callable[[str], int | None]) -> None:
        self._reactor = reactor
        self._random = random
        self._port_of = port_of
        self.links: dict[tuple[str, str], Link] = {}

    def endpoint(self, source: str, target: str) -> str:
        """Return the client endpoint through which ``source`` reaches ``target``; creates the link if necessary."""
        link = self.links.get((source, target))
        if link is None:
            link = Link(self._reactor, self._random, lambda: self._port_of(target))
            self.links[source, target] = link
        return f"tcp:{HOST}:{link.port}"

    def set_conditions(self, conditions: Mapping[tuple[str, str], LinkConditions]) -> None:
        """Change the state of these links."""
        for link_key, new_conditions in conditions.items():
            if link_key in self.links:
                self.links[link_key].conditions = new_conditions

    def heal(self, links: Iterable[tuple[str, str]] | None = None) -> None:
        """Make these links healthy, or all."""
        for each in self.links if links is None else links:
            if each in self.links:
                self.links[each].conditions = HEALTHY

    def close(self) -> Deferred[Any]:
        """Close all links; fires when all ports are closed."""
        return gatherResults([link.close() for link in self.links.values()])


class Link(Factory):
    """The way to one server. It keeps its port, also while it refuses connections."""

    noisy = False

    def __init__(self, reactor: Any, random: Random, port_of: Callable[[], int | None]) -> None:
        self.reactor = reactor
        self.random = random
        self.port_of = port_of
        self.connections: set[ProxiedConnection] = set()
        self._conditions = HEALTHY
        self._reset_timer: Any = None
        self._socket = bind_permanently()
        self._socket.listen(BACKLOG)
        self.port: int = self._socket.getsockname()[1]
        self._listening = reactor.adoptStreamPort(self._socket.fileno(), socket.AF_INET, self)

    def buildProtocol(self, address: Any) -> Protocol:
        return ProxiedConnection(self).client_side

    @property
    def conditions(self) -> LinkConditions:
        """The present state."""
        return self._conditions

    @conditions.setter
    def conditions(self, conditions: LinkConditions) -> None:
        before, self._conditions = self._conditions, conditions
        if conditions.refuse and not before.refuse:
            # The port stays bound, so no other process gets it, and the kernel refuses connections.
            self._listening.stopReading()
            self._socket.shutdown(socket.SHUT_RDWR)
            for connection in list(self.connections):
                connection.abort()
        if before.refuse and not conditions.refuse:
            self._socket.listen(BACKLOG)
            self._listening.startReading()
        for connection in list(self.connections):
            connection.conditions_changed()
        if conditions.resets_per_second > 0 and self._reset_timer is None:
            self._reset_later()

    def close(self) -> Deferred[None]:
        """Close all connections; fires when the port is closed."""
        if self._reset_timer is not None:
            self._reset_timer.cancel()
        for connection in list(self.connections):
            connection.abort()
        self._socket.close()
        closed: Deferred[None] = maybeDeferred(self._listening.stopListening)
        return closed

    def _reset_later(self) -> None:
        rate = max(self._conditions.resets_per_second, 0.01)
        self._reset_timer = self.reactor.callLater(self.random.expovariate(rate), self._reset)

    def _reset(self) -> None:
        self._reset_timer = None
        if self._conditions.resets_per_second > 0:
            for connection in list(self.connections):
                if self.random.random() < 0.5:
                    connection.abort()
            self._reset_later()


def bind_permanently() -> socket.socket:
    """Return a socket bound to a free port, which it keeps while it does not listen.

    A port that was requested as 0 is released when listening ends; one that was requested by number is not. So a first
    socket finds the port, and a second one requests it while the first still holds it.
    """
    with socket.socket() as first:
        first.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        first.bind((HOST, 0))
        second = socket.socket()
        second.setblocking(False)
        second.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        second.bind(first.getsockname())
    return second


class ProxiedConnection:
    """A client's connection to the proxy, and the proxy's connection to the server."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.client_side, self.server_side = Side(self), Side(self)
        self.out = Direction(self, self.client_side, self.server_side)
        self.back = Direction(self, self.server_side, self.client_side)
        self.client_side.direction, self.server_side.direction = self.out, self.back
        self._closed = False
        link.connections.add(self)

    def connected(self, end: Side) -> None:
        """Handle a new connection of one side; the client's causes the one to the server."""
        if end is self.server_side:
            self.out.open()
            self.back.open()
            return
        self._connect()

    def ended(self, end: Side) -> None:
        """Handle the close of one side: the other is closed after all bytes on the way, if these get through."""
        direction = self.out if end is self.client_side else self.back
        direction.finish()
        if not (self.client_side.up or self.server_side.up):
            self._forget()

    def conditions_changed(self) -> None:
        """Apply the new state of the link."""
        for direction in (self.out, self.back):
            if direction.handling == "pass" and direction.has_lost_bytes:
                self.abort()
                return
        for direction in (self.out, self.back):
            if self.link.conditions == HEALTHY:
                direction.deliver_all_now()
            direction.deliver_due()

    def abort(self) -> None:
        """Reset both sides."""
        self._forget()
        for end in (self.client_side, self.server_side):
            if end.up:
                end.transport.abortConnection()

    def _connect(self) -> None:
        port = self.link.port_of()
        if port is None:
            self.abort()
            return
        factory = Factory.forProtocol(lambda: self.server_side)
        factory.noisy = False
        connecting = TCP4ClientEndpoint(self.link.reactor, HOST, port, timeout=10).connect(factory)
        connecting.addCallbacks(lambda _: self.abort() if self._closed else None, lambda _: self.abort())

    def _forget(self) -> None:
        self._closed = True
        self.link.connections.discard(self)
        self.out.stop()
        self.back.stop()


class Side(Protocol):
    """One of the two sockets of a proxied connection."""

    direction: Direction

    def __init__(self, connection: ProxiedConnection) -> None:
        self._pair = connection
        self.up = False

    def connectionMade(self) -> None:
        self.up = True
        self.transport.setTcpNoDelay(True)
        self._pair.connected(self)

    def dataReceived(self, data: bytes) -> None:
        self.direction.receive(data)

    def connectionLost(self, reason: Any) -> None:
        self.up = False
        self._pair.ended(self)


@implementer(IPushProducer)
class Direction:
    """One direction of a proxied connection: bytes wait here until they are due, in order."""

    def __init__(self, connection: ProxiedConnection, source: Side, target: Side) -> None:
        self._pair = connection
        self._source = source
        self._target = target
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._held_bytes = 0
        self._due = 0.0
        self._timer: Any = None
        self._opened = False
        self._blocked = False
        self._finished = False
        self._slowed = False
        self.has_lost_bytes = False

    @property
    def handling(self) -> Handling:
        """The present handling of its bytes."""
        conditions = self._pair.link.conditions
        return conditions.out if self is self._pair.out else conditions.back

    def open(self) -> None:
        """Start forwarding: the target is connected."""
        self._opened = True
        self._target.transport.registerProducer(self, True)
        self.deliver_due()

    def receive(self, data: bytes) -> None:
        """Handle bytes from the source."""
        if self.handling == "drop" or self.has_lost_bytes:
            self.has_lost_bytes = True
            return
        clock, conditions = self._pair.link.reactor, self._pair.link.conditions
        if conditions.reset_chance and self._pair.link.random.random() < conditions.reset_chance:
            self._pair.abort()
            return
        least, most = conditions.delay_seconds
        arrival = clock.seconds() + least + (most - least) * self._pair.link.random.random()
        # No reordering: this is one stream.
        self._due = max(self._due, arrival)
        if conditions.bytes_per_second is not None:
            self._due += len(data) / conditions.bytes_per_second
        self._waiting.append((self._due, data))
        self._held_bytes += len(data)
        self.deliver_due()
        if self._held_bytes > HELD_BYTES_MAX and not self._slowed and self._source.up:
            self._slowed = True
            self._source.transport.pauseProducing()

    def finish(self) -> None:
        """Close the target after the remaining bytes: the source is closed."""
        self._finished = True
        self.deliver_due()

    def deliver_all_now(self) -> None:
        """End all delays."""
        self._due = 0.0
        self._waiting = deque((0.0, data) for _, data in self._waiting)

    def deliver_due(self) -> None:
        """Forward all bytes that are due."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._opened or self._blocked or self.handling != "pass":
            return
        now = self._pair.link.reactor.seconds()
        while self._waiting and not self._blocked and self._target.up:
            due, data = self._waiting[0]
            if due > now:
                self._timer = self._pair.link.reactor.callLater(due - now, self._wake)
                return
            self._waiting.popleft()
            self._held_bytes -= len(data)
            self._target.transport.write(data)
        if self._slowed and self._held_bytes < HELD_BYTES_MAX // 2 and self._source.up:
            self._slowed = False
            self._source.transport.resumeProducing()
        if self._finished and not self._waiting and self._target.up:
            self._target.transport.unregisterProducer()
            self._target.transport.loseConnection()

    def stop(self) -> None:
        """Forward nothing more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._opened = False
        self._waiting.clear()

    # Called by the target's transport when its buffer is full or empty again.

    def pauseProducing(self) -> None:
        self._blocked = True

    def resumeProducing(self) -> None:
        self._blocked = False
        self.deliver_due()

    def stopProducing(self) -> None:
        self.stop()

    def _wake(self) -> None:
        self._timer = None
        self.deliver_due()
