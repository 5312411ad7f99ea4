"""Simulated TCP: a reactor for each host, and the connections between them.

Random numbers and the conditions of each link decide when bytes arrive, in what pieces, and when a connection breaks.
Protocols see what they would see with Twisted's own sockets:

- Written data is sent in the next turn of the host, split anywhere, as far as the receive window allows. A producer
  that writes more is paused.
- Loss delays all data that follows, and sometimes breaks the connection. Where a message is withheld, its direction of
  the connection is frozen until ``TcpConnections.thaw``.
- Data for a link that is cut is sent again at growing intervals. If the link stays cut, the sender gives up, and the
  other side notices this only when it sends.
- The operating system closes the sockets of a process that ends. After a power failure they stay open, and the host
  does not answer until it boots again.

Code of a process runs on the clock of its host, which can be paused; the work of the operating system is not delayed by
that. TLS and half-closed connections are not simulated. The two ends of a connection are in tcp_connection.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import CannotListenError, ConnectionRefusedError, TimeoutError, UserError
from twisted.internet.interfaces import IConnector, IDelayedCall, IListeningPort, IReactorTCP, IReactorTime
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.simulation.world.links import Links
from twisted_kv.simulation.world.name_resolver import LookupFault, SimulatedResolver
from twisted_kv.simulation.world.tcp_connection import Direction, SimulatedSocket, retransmit_delay
from twisted_kv.simulation.world.world import Host, World, between


class TcpConnections:
    """All TCP connections of a run.

    Args:
        links: the current conditions of each link.
    """

    def __init__(self, world: World, links: Links) -> None:
        self.world = world
        self.links = links
        self.random: Random = world.random_for("streams")
        self.ports: dict[tuple[str, int], Port] = {}
        self._sockets: dict[SimulatedSocket, None] = {}
        self._frozen: dict[Direction, None] = {}
        self._without_power: set[str] = set()
        self._last_port = 50_000

    def reactor(self, host: Host) -> HostReactor:
        """Return the reactor of a process that boots on a host."""
        self._without_power.discard(host.name)
        return HostReactor(self, host)

    def sockets_of(self, host: Host) -> Sequence[SimulatedSocket]:
        """Return the sockets of a process."""
        return [end for end in self._sockets if end.host is host]

    def process_died(self, host: Host, silent: bool = False) -> None:
        """Handle the end of a process: none of its code runs any more, and its sockets are closed.

        Args:
            silent: the host has lost power: its sockets are not closed, and it answers nothing.
        """
        if silent:
            self._without_power.add(host.name)
        for address, port in list(self.ports.items()):
            if port.host is host:
                del self.ports[address]
        for end in self.sockets_of(host):
            end.process_died(silent)

    def freeze(self, source: str, target: str) -> None:
        """Stop the data from source to target on all current connections, until ``thaw``."""
        for socket in self._sockets:
            if socket.host.name == source and socket.peer_name == target:
                self.freeze_direction(socket.outgoing)

    def thaw(self, of: Callable[[str], bool] | None = None) -> int:
        """Continue the delivery of frozen data.

        Args:
            of: selects sending hosts; None: all.

        Returns:
            the number of connections that had data waiting.
        """
        thawed = [way for way in self._frozen if of is None or of(way.source_name)]
        for way in thawed:
            del self._frozen[way]
        return sum(way.thaw() for way in thawed)

    # Called by HostReactor, SimulatedSocket and Direction only.

    def has_no_power(self, name: str) -> bool:
        """Whether the host has no power."""
        return name in self._without_power

    def free_port(self) -> int:
        self._last_port += 1
        return self._last_port

    def opened(self, end: SimulatedSocket) -> None:
        self._sockets[end] = None

    def closed(self, end: SimulatedSocket) -> None:
        self._sockets.pop(end, None)

    def freeze_direction(self, way: Direction) -> None:
        """Deliver nothing more in this direction until ``thaw``."""
        way.frozen = True
        self._frozen[way] = None

    def draw_latency(self, source: str, target: str, asking: bool) -> float:
        """Draw the latency from source to target. ``asking``: the source is the client of the connection."""
        link = self.links.link(source, target)
        return between(self.random, *(link.request_seconds if asking else link.reply_seconds))


@implementer(IReactorTime, IReactorTCP)
class HostReactor:
    """The reactor of one process."""

    def __init__(self, streams: TcpConnections, host: Host) -> None:
        self._streams = streams
        self._host = host
        self.seconds = host.clock.seconds
        self._calls: list[IDelayedCall] = []
        self._calls_max = 100
        self.nameResolver = SimulatedResolver(self, host.clock, self._lookup_fault)

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kwargs: object) -> IDelayedCall:
        if len(self._calls) > self._calls_max:
            self._calls_max = 100 + 2 * len(self.getDelayedCalls())
        call = self._host.clock.callLater(delay, callable, *args, **kwargs)
        self._calls.append(call)
        return call

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """Return the calls that were made through this reactor; the clock of the host has others too."""
        self._calls = [call for call in self._calls if call.active()]
        return list(self._calls)

    def _lookup_fault(self, name: str) -> LookupFault:
        return self._streams.links.names.get((self._host.name, name), "")

    def listenTCP(self, port: int, factory: Any, backlog: int = 50, interface: str = "") -> Port:
        return Port(self._streams, self._host, port, factory)

    def connectTCP(
        self, host: str, port: int, factory: Any, timeout: float = 30.0, bindAddress: object = None
    ) -> Connector:
        connector = Connector(self._streams, self._host, host, port, factory, timeout)
        connector.connect()
        return connector


@implementer(IListeningPort)
class Port:
    """A listening port."""

    def __init__(self, streams: TcpConnections, host: Host, port: int, factory: Any) -> None:
        self.host = host
        self.factory = factory
        self._streams = streams
        self._address = (host.name, port)
        self.startListening()

    def startListening(self) -> None:
        if self._address in self._streams.ports:
            raise CannotListenError("", self._address[1], OSError("in use"))
        self.factory.doStart()
        self._streams.ports[self._address] = self

    def stopListening(self) -> Deferred[None]:
        if self._streams.ports.get(self._address) is self:
            del self._streams.ports[self._address]
            self.factory.doStop()
        return succeed(None)

    def getHost(self) -> IPv4Address:
        return IPv4Address("TCP", *self._address)

    def accept(self, end: SimulatedSocket) -> None:
        """Accept a connection. The process handles it in its next turn."""
        end.call_soon(self._build, end)

    def _build(self, end: SimulatedSocket) -> None:
        if self._streams.ports.get(self._address) is self:
            protocol = self.factory.buildProtocol(end.getPeer())
            if protocol is not None:
                end.connect_protocol(protocol)
                return
        end.refuse()


@implementer(IConnector)
class Connector:
    """One attempt to connect."""

    def __init__(self, streams: TcpConnections, host: Host, name: str, port: int, factory: Any, timeout: float) -> None:
        self._streams = streams
        self._host = host
        self._address = (name, port)
        self._factory = factory
        self._timeout = timeout
        self._timer: IDelayedCall | None = None
        self._socket: SimulatedSocket | None = None
        self.connecting = False

    def connect(self) -> None:
        self.connecting = True
        self._factory.doStart()
        self._factory.startedConnecting(self)
        self._timer = self._host.clock.callLater(self._timeout, self._failed, TimeoutError())
        self._host.clock.callLater(0, self._start)

    def stopConnecting(self) -> None:
        self._failed(UserError())

    def disconnect(self) -> None:
        if self.connecting:
            self.stopConnecting()
        elif self._socket is not None:
            self._socket.loseConnection()

    def getDestination(self) -> IPv4Address:
        return IPv4Address("TCP", *self._address)

    def on_connected(self, end: SimulatedSocket) -> None:
        """Handle the confirmation of the other side, in a turn of the host."""
        if not self.connecting:
            end.refuse()
            return
        self._finish()
        self._socket = end
        protocol = self._factory.buildProtocol(end.getPeer())
        if protocol is None:
            end.refuse()
        else:
            end.connect_protocol(protocol)

    def on_lost(self, reason: Failure) -> None:
        self._factory.clientConnectionLost(self, reason)
        self._factory.doStop()

    def _start(self) -> None:
        self._send_later(self._reach_host, 0, self._host.name, self._address[0])

    def _reach_host(self, tries: int) -> None:
        """Reach the other host, unless the attempt was cancelled meanwhile."""
        streams, (name, number) = self._streams, self._address
        if not self.connecting or self._host.clock.stopped:
            return
        if streams.links.is_cut(self._host.name, name) or streams.has_no_power(name):
            self._retry(tries)
        elif (port := streams.ports.get(self._address)) is None:
            self._send_later(self._refused, tries, name, self._host.name)
        else:
            client = SimulatedSocket(streams, self._host, streams.free_port(), port.host, number, True, self)
            server = SimulatedSocket(streams, port.host, number, self._host, client.number, False)
            client.other, server.other = server, client
            streams.world.trace.record(self._host.name, "connects", to=f"{name}:{number}", port=client.number)
            # The confirmation is sent before any data of this side.
            server.outgoing.put(client.call_soon, self.on_connected, client)
            port.accept(server)

    def _refused(self, tries: int) -> None:
        if self._streams.links.is_cut(self._address[0], self._host.name):
            self._retry(tries)
        else:
            self._host.clock.callLater(0, self._failed, ConnectionRefusedError())

    def _retry(self, tries: int) -> None:
        wait = retransmit_delay(self._streams.random, tries)
        self._streams.world.clock.callLater(wait, self._reach_host, tries + 1)

    def _send_later(self, work: Callable[[int], None], tries: int, source: str, target: str) -> None:
        delay = self._streams.draw_latency(source, target, source == self._host.name)
        self._streams.world.clock.callLater(delay, work, tries)

    def _failed(self, error: Exception) -> None:
        if self.connecting:
            self._finish()
            self._factory.clientConnectionFailed(self, Failure(error))
            self._factory.doStop()

    def _finish(self) -> None:
        self.connecting = False
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
