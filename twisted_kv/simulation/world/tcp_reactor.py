"""Simulated TCP: a reactor for each host, and the connections between them.

Random numbers and the conditions of each link decide when bytes arrive, in what pieces, and when a connection breaks.
Protocols see what they would see with Twisted's own sockets:

- Written data is sent in the next iteration of the host, split anywhere, as far as the receive window allows. A
  producer that writes more is paused.
- The connections of a link with a bandwidth share one queue, from which the data arrives in packets.
- Loss delays all data that follows, and sometimes breaks the connection. Where a message is withheld, its direction of
  the connection is frozen until ``TcpConnections.thaw``.
- Data for a link that is cut is sent again at growing intervals. If the link stays cut, the sender gives up, and the
  other side notices this only when it sends.
- The operating system closes the sockets of a process that ends. After a power failure they stay open, and the host
  does not answer until it boots again.

Code of a process runs on the clock of its host, which can be paused; the work of the operating system is not delayed by
that. TLS and half-closed connections are not simulated.
"""

import zlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import (
    CannotListenError,
    ConnectionAborted,
    ConnectionDone,
    ConnectionLost,
    ConnectionRefusedError,
    TCPTimedOutError,
    TimeoutError,
    UserError,
)
from twisted.internet.interfaces import (
    IConnector,
    IConsumer,
    IDelayedCall,
    IListeningPort,
    IPushProducer,
    IReactorTCP,
    IReactorTime,
    ITransport,
)
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.simulation.world.links import Links
from twisted_kv.simulation.world.name_resolver import LookupFault, SimulatedResolver
from twisted_kv.simulation.world.world import Host, World, between, chance

BUFFER_BYTES: Final = 1 << 16
"""A producer is paused when more than this is not sent yet, as in Twisted."""
READ_BYTES: Final = 1 << 16
WINDOW_BYTES: Final = 1 << 17
"""Receive window: the most that can be in flight or unread in one direction."""
PACKET_BYTES: Final = 1 << 14
"""The largest piece of data that arrives over a bandwidth-limited link."""

RETRANSMIT_SECONDS: Final = (0.2, 0.4)
"""Time until lost data is sent again; it doubles with each further loss."""
RETRANSMIT_SECONDS_MAX: Final = 2.0
GIVE_UP_SECONDS: Final = (3.0, 20.0)
"""A sender whose data is not delivered breaks the connection after this time."""
WHOLE_WRITES_SHARE: Final = 0.7
"""Share of the writes that are sent in one piece."""

# A stream fault affects all later messages. So only these shares of a link's per-message faults are applied to a write,
# to delay it, freeze it, or break its connection.
DELAYED_SHARE: Final = 0.1
FROZEN_SHARE: Final = 0.05
BROKEN_SHARE: Final = 0.05


class Direction:
    """One direction of a connection. Everything is delivered in order, after some time.

    Attributes:
        frozen: whether nothing is delivered until ``thaw``.
    """

    def __init__(self, streams: TcpConnections, source: SimulatedSocket) -> None:
        self._streams = streams
        self._source = source
        self.source_name = source.host.name
        self._queue: deque[tuple[float, bool, Callable[[], None]]] = deque()
        self._last_due = 0.0
        self._timer: IDelayedCall | None = None
        self._tries = 0
        self._give_up_at = 0.0
        self.frozen = False

    def put(self, work: Callable[..., None], *arguments: object, delay: float = 0.0, sure: bool = True) -> None:
        """Send something in this direction. ``work`` is called on the receiving side when it arrives.

        Args:
            delay: seconds in addition to the latency of the link.
            sure: whether to retransmit it until it arrives. Otherwise it is lost if the link is cut.
        """
        source, target = self.source_name, self._source.peer_name
        now = self._streams.world.clock.seconds()
        due = now + delay + self._streams.draw_latency(source, target, self._source.is_client)
        self._last_due = max(self._last_due, due)
        self._queue.append((self._last_due, sure, partial(work, *arguments)))
        self._schedule()

    def thaw(self) -> bool:
        """Continue the delivery. Returns whether anything was waiting."""
        self.frozen = False
        self._schedule()
        return bool(self._queue)

    def clear(self) -> None:
        """Discard everything that is not delivered yet."""
        self._queue.clear()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None

    def _schedule(self, wait: float = 0.0) -> None:
        if self._timer is None and self._queue and not self.frozen:
            clock = self._streams.world.clock
            delay = max(self._queue[0][0] - clock.seconds(), wait)
            self._timer = clock.callLater(delay, self._deliver)

    def _deliver(self) -> None:
        self._timer = None
        if self.frozen:
            return
        clock, random = self._streams.world.clock, self._streams.random
        now = clock.seconds()
        target = self._source.peer_name
        if self._streams.links.is_cut(self.source_name, target) or self._streams.has_no_power(target):
            while self._queue and not self._queue[0][1]:
                self._queue.popleft()
            if self._tries == 0:
                self._give_up_at = now + between(random, *GIVE_UP_SECONDS)
            if now > self._give_up_at:
                self._source.break_connection(TCPTimedOutError(), "gives up")
                return
            self._tries += 1
            self._schedule(retransmit_delay(random, self._tries))
            return
        self._tries = 0
        while self._queue and self._queue[0][0] <= now:
            self._queue.popleft()[2]()
        self._schedule()


@implementer(ITransport, IConsumer, IPushProducer)
class SimulatedSocket:
    """One end of a connection: the transport of a protocol.

    ``open`` says whether the operating system still has the socket. ``connected`` says whether the program is using it,
    which lasts from ``connect_protocol`` until the protocol is notified that the connection is lost.

    Attributes:
        number: port number.
        is_client: whether this side opened the connection.
    """

    other: SimulatedSocket
    disconnecting = False

    def __init__(
        self,
        streams: TcpConnections,
        host: Host,
        number: int,
        peer: Host,
        peer_number: int,
        is_client: bool,
        connector: Connector | None = None,
    ) -> None:
        self.host = host
        self.number = number
        self.is_client = is_client
        self.peer_name = peer.name
        self.outgoing = Direction(streams, self)
        self.open = True
        self.connected = False
        self._streams = streams
        self._peer_number = peer_number
        self._connector = connector
        self._protocol: Any = None
        self._producer: Any = None
        self._producer_paused = False
        self._reading = True
        self._aborted = False
        # Written and not yet sent; the free bytes of the receive window.
        self._unsent: list[bytes] = []
        self._unsent_bytes = 0
        self._window = WINDOW_BYTES
        self._flush_due = False
        # Received and not yet read; whether the other side has closed the connection.
        self._unread: list[bytes] = []
        self._unread_bytes = 0
        self._read_bytes = 0
        self._read_due = False
        self._peer_closed = False
        streams.opened(self)

    # ── called by the protocol, in iterations of its host ──────────────────────────────────────────

    def write(self, data: bytes) -> None:
        if not (self.connected and self.open) or not data:
            return
        self._unsent.append(data)
        self._unsent_bytes += len(data)
        if self._producer is not None and not self._producer_paused and self._unsent_bytes > BUFFER_BYTES:
            self._producer_paused = True
            self._producer.pauseProducing()
        self._flush_soon()

    def writeSequence(self, iovec: Iterable[bytes]) -> None:
        for data in iovec:
            self.write(data)

    def loseConnection(self) -> None:
        """Close the connection when everything is written. Nothing more is read."""
        if self.connected and not self.disconnecting:
            self.disconnecting = True
            self._flush_soon()

    def abortConnection(self) -> None:
        if self.connected and not self._aborted:
            self._aborted = True
            self._close(reset=True)
            self.call_soon(self._connection_lost, ConnectionAborted())

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        assert streaming and self._producer is None
        if self.connected:
            self._producer = producer
        else:
            producer.stopProducing()

    def unregisterProducer(self) -> None:
        self._producer = None
        self._flush_soon()

    def pauseProducing(self) -> None:
        self._reading = False

    def resumeProducing(self) -> None:
        if self.connected and not self.disconnecting:
            self._reading = True
            self._read_soon()

    def stopProducing(self) -> None:
        self.loseConnection()

    def getHost(self) -> IPv4Address:
        return IPv4Address("TCP", self.host.name, self.number)

    def getPeer(self) -> IPv4Address:
        return IPv4Address("TCP", self.peer_name, self._peer_number)

    # ── called by ports and connectors, in iterations of the host ──────────────────────────────────

    def connect_protocol(self, protocol: Any) -> None:
        """Attach the program's protocol to this socket."""
        self.connected = True
        self._protocol = protocol
        protocol.makeConnection(self)
        if self.open:
            self._read_soon()
        else:
            self.call_soon(self._connection_lost, ConnectionLost())

    def refuse(self) -> None:
        """Close a connection that the program does not accept."""
        if self.open:
            self._close(reset=bool(self._unread))

    def call_soon(self, work: Callable[..., None], *arguments: object) -> None:
        """Call ``work`` in the next iteration of the host."""
        self.host.clock.callLater(0, work, *arguments)

    # ── work of the operating system ───────────────────────────────────────────────────────────────

    def process_died(self, silent: bool) -> None:
        """Handle the end of the process."""
        self.connected = False
        self._protocol = self._producer = None
        if silent:
            self.outgoing.clear()
            self.open = False
            self._streams.closed(self)
        elif self.open:
            self._close(reset=bool(self._unread))

    def break_connection(self, error: Exception, event: str) -> None:
        """Break the connection on this side."""
        if not self.open:
            self.outgoing.clear()
            return
        self._close_socket(event)
        self.outgoing.clear()
        self.call_soon(self._connection_lost, error)

    def on_data(self, data: bytes) -> None:
        if not self.open:
            self.outgoing.put(self.other.on_reset, sure=False)
            return
        self._unread.append(data)
        self._unread_bytes += len(data)
        self._read_soon()

    def on_window_update(self, size: int) -> None:
        """Handle an update of the receive window: the other side has read this many bytes."""
        self._window += size
        if self._unsent_bytes:
            self._flush_soon()

    def on_close(self) -> None:
        """Handle the close of the other side. All of its data has arrived."""
        if self.open:
            self._peer_closed = True
            self._read_soon()

    def on_reset(self) -> None:
        """Handle a TCP reset, which means that the other side does not know this connection."""
        self.break_connection(ConnectionLost(), "is reset")

    # ── receiving ──────────────────────────────────────────────────────────────────────────────────

    def _read_soon(self) -> None:
        if self.connected and self._reading and not self._read_due and (self._unread or self._peer_closed):
            self._read_due = True
            self.call_soon(self._read)

    def _read(self) -> None:
        self._read_due = False
        if not (self.connected and self.open and self._reading) or self.disconnecting:
            return
        if self._unread:
            data = b"".join(self._unread)
            rest = data[READ_BYTES:]
            data = data[:READ_BYTES]
            self._unread, self._unread_bytes = [rest] if rest else [], len(rest)
            self._read_bytes += len(data)
            if self._read_bytes >= WINDOW_BYTES // 4:
                self.outgoing.put(self.other.on_window_update, self._read_bytes)
                self._read_bytes = 0
            trace = self._streams.world.trace
            trace.record(self.host.name, "reads", port=self.number, size=len(data), crc=zlib.crc32(data))
            self._protocol.dataReceived(data)
            self._read_soon()
        elif self._peer_closed:
            self._close_socket("is closed")
            self._connection_lost(ConnectionDone())

    # ── sending ────────────────────────────────────────────────────────────────────────────────────

    def _flush_soon(self) -> None:
        if self.connected and self.open and not self._flush_due:
            self._flush_due = True
            self.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        if not (self.connected and self.open):
            return
        if self._unsent and self._window:
            data = b"".join(self._unsent)
            rest = data[self._window :]
            data = data[: self._window]
            self._unsent, self._unsent_bytes = [rest] if rest else [], len(rest)
            self._window -= len(data)
            self._send(data)
        if self._unsent or not self.open:
            return
        if self._producer is not None and self._producer_paused:
            self._producer_paused = False
            self._producer.resumeProducing()
        elif self.disconnecting:
            # As with real sockets: closing with unread data resets the connection, and the reset may overtake data
            # that the other side has not read yet.
            self._close(reset=bool(self._unread))
            self._connection_lost(ConnectionDone())

    def _send(self, data: bytes) -> None:
        random = self._streams.random
        link = self._streams.links.link(self.host.name, self.peer_name)
        loss = link.request_loss if self.is_client else link.reply_loss
        delay = 0.0
        if chance(random, loss * DELAYED_SHARE):
            delay += between(random, *RETRANSMIT_SECONDS)
        if chance(random, link.late * DELAYED_SHARE):
            delay += between(random, *link.late_seconds)
        if chance(random, (loss + link.duplicate) * BROKEN_SHARE):
            self.outgoing.put(self.other.on_reset)
            self._streams.world.clock.callLater(between(random, *link.error_seconds), self.on_reset)
            return
        while data:
            size = len(data) if chance(random, WHOLE_WRITES_SHARE) else 1 + int(random.random() * len(data))
            queued = 0.0
            if link.bytes_per_second < inf:
                size = min(size, PACKET_BYTES)
                queued = self._streams.occupy(self.host.name, self.peer_name, size / link.bytes_per_second)
            self.outgoing.put(self.other.on_data, data[:size], delay=delay + queued)
            data = data[size:]
        if chance(random, link.withhold * FROZEN_SHARE):
            self._streams.freeze_direction(self.outgoing)

    # ── closing ────────────────────────────────────────────────────────────────────────────────────

    def _close(self, reset: bool) -> None:
        """Close the socket, and notify the other side."""
        self._close_socket("resets" if reset else "closes")
        if reset:
            self.outgoing.put(self.other.on_reset, sure=False)
        else:
            self.outgoing.put(self.other.on_close)

    def _close_socket(self, event: str) -> None:
        self.open = False
        self._streams.closed(self)
        self._unread.clear()
        self._unsent.clear()
        self._unread_bytes = self._unsent_bytes = 0
        self._streams.world.trace.record(
            self.host.name, event, port=self.number, peer=f"{self.peer_name}:{self._peer_number}"
        )

    def _connection_lost(self, error: Exception) -> None:
        """Notify the protocol that the connection is lost. This runs in a reactor iteration of the host."""
        if not self.connected:
            return
        self.connected = False
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.stopProducing()
        protocol, self._protocol = self._protocol, None
        reason = Failure(error)
        protocol.connectionLost(reason)
        if self._connector is not None:
            self._connector.on_lost(reason)


def retransmit_delay(random: Random, tries: int) -> float:
    """Return the delay before lost data is sent for the nth time."""
    return min(between(random, *RETRANSMIT_SECONDS) * 2.0 ** min(tries, 8), RETRANSMIT_SECONDS_MAX)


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
        self._link_free_at: dict[tuple[str, str], float] = {}
        self._last_port = 50_000

    def reactor(self, host: Host) -> HostReactor:
        """Return a new reactor for a process that starts on a host."""
        self._without_power.discard(host.name)
        return HostReactor(self, host)

    def sockets_of(self, host: Host) -> Sequence[SimulatedSocket]:
        """Return the sockets of a process."""
        return [end for end in self._sockets if end.host is host]

    def process_died(self, host: Host, silent: bool = False) -> None:
        """Handle the end of a process: none of its code runs any more, and its sockets are closed.

        Args:
            silent: whether the host has lost power, so that its sockets are not closed and it does not respond.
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
            of: selects the sending hosts. None selects all.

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

    def occupy(self, source: str, target: str, seconds: float) -> float:
        """Occupy a link for ``seconds``, after the data that it already carries. Return the time until it is free."""
        now = self.world.clock.seconds()
        free_at = self._link_free_at[source, target] = max(now, self._link_free_at.get((source, target), 0.0)) + seconds
        return free_at - now

    def draw_latency(self, source: str, target: str, asking: bool) -> float:
        """Draw the latency from source to target. ``asking`` means that the source is the client of the connection."""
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
        """Accept a connection. The process handles it in its next iteration."""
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
        """Complete the connection once the server has accepted it. This runs in the client host's reactor."""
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
        """Deliver the connection request to the other host, unless the attempt was cancelled meanwhile."""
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
