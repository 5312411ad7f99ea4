"""The two ends of a simulated TCP connection: buffers, flow control, and the faults of the link.

Connecting, listening and the end of processes are in tcp_reactor.py, which also describes the model.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionAborted, ConnectionDone, ConnectionLost, TCPTimedOutError
from twisted.internet.interfaces import IConsumer, IDelayedCall, IPushProducer, ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.simulation.world.world import Host, between, chance

if TYPE_CHECKING:
    from twisted_kv.simulation.world.tcp_reactor import Connector, TcpConnections

BUFFER_BYTES: Final = 1 << 16
"""A producer is paused when more than this is not sent yet, as in Twisted."""
READ_BYTES: Final = 1 << 16
WINDOW_BYTES: Final = 1 << 17
"""Receive window: the most that can be in flight or unread in one direction."""

RETRANSMIT_SECONDS: Final = (0.2, 0.4)
"""Time until lost data is sent again; it doubles with each further loss."""
RETRANSMIT_SECONDS_MAX: Final = 2.0
GIVE_UP_SECONDS: Final = (3.0, 20.0)
"""A sender whose data is not delivered breaks the connection after this time."""
WHOLE_WRITES_SHARE: Final = 0.7
"""Share of the writes that are sent in one piece."""

# A fault of a stream affects all messages that follow. So only this share of the faults that a link has for single
# messages is applied to a write: it is delayed, frozen, or its connection breaks.
DELAYED_SHARE: Final = 0.1
FROZEN_SHARE: Final = 0.05
BROKEN_SHARE: Final = 0.05


class Direction:
    """One direction of a connection. Everything is delivered in order, after some time.

    Attributes:
        frozen: nothing is delivered until ``thaw``.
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
        """Send something: ``work`` is called at the other side when it arrives.

        Args:
            delay: seconds in addition to the latency of the link.
            sure: repeated until it arrives; otherwise it is lost if the link is cut.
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

    The socket (``open``) belongs to the operating system. The program uses it (``connected``) from ``connect_protocol``
    until its protocol is informed that the connection is lost.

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

    # ── called by the protocol, in turns of its host ───────────────────────────────────────────────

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

    # ── called by ports and connectors, in turns of the host ───────────────────────────────────────

    def connect_protocol(self, protocol: Any) -> None:
        """Connect the protocol of the program."""
        self.connected = True
        self._protocol = protocol
        protocol.makeConnection(self)
        if self.open:
            self._read_soon()
        else:
            self.call_soon(self._connection_lost, ConnectionLost())

    def refuse(self) -> None:
        """Close the connection, which the program does not accept."""
        if self.open:
            self._close(reset=bool(self._unread))

    def call_soon(self, work: Callable[..., None], *arguments: object) -> None:
        """Call ``work`` in the next turn of the host."""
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
        """Handle a reset: the other side does not have this connection, or no longer."""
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
            self.outgoing.put(self.other.on_data, data[:size], delay=delay)
            data = data[size:]
        if chance(random, link.withhold * FROZEN_SHARE):
            self._streams.freeze_direction(self.outgoing)

    # ── closing ────────────────────────────────────────────────────────────────────────────────────

    def _close(self, reset: bool) -> None:
        """Close the socket and tell the other side."""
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
        """Tell the protocol that the connection is lost; called in a turn of the host."""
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
