"""Accepts connections, limits their number, and closes idle, stuck or still unauthenticated connections.

When the limit is reached, a new connection evicts an existing one, chosen in this order:

1. an unauthenticated connection;
2. the connection that has been idle longest;
3. a connection that is only waiting in a long poll, such as a watch.

Such connections therefore cannot lock out the cluster's other servers, whose connections are never silent for long.

Unauthenticated connections have two limits: a low one for idle connections, and a higher one that includes handshakes
in progress. Clients that start together therefore do not evict each other. Only a few connections are accepted per
reactor iteration, so that a burst of connections does not delay a leader's heartbeats.
"""

import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IAddress, IListeningPort, IReactorTime
from twisted.logger import Logger
from twisted.protocols.policies import WrappingFactory
from twisted.spread import pb

from twisted_kv.common.constants import CONNECTIONS_DEFAULT_MIN
from twisted_kv.common.scheduling.tasks import Occurrence, Timer
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.transport.broker import LIMITS, LimitedBroker, Limits, Unread
from twisted_kv.transport.dispatcher import ConnectionRoot, Dispatcher
from twisted_kv.transport.jelly import PlainOnly
from twisted_kv.transport.rate_limited_log import RateLimitedLogger

CHECK_SECONDS: Final = 1.0
CHECK_AGAIN_SECONDS: Final = 0.05
CLOSED_PER_CHECK: Final = 20
WAITING_SECONDS: Final = 30.0
"""After this long without a new call, a connection with a pending call can be evicted. Its client retries the call."""
ACCEPTED_PER_ITERATION: Final = 8
"""With TLS, each accept takes up to a millisecond. Twisted's own limit starts at 100 and grows."""
DEFERRED_ACCEPT_SECONDS: Final = 15
SYN_COOKIES: Final = Path("/proc/sys/net/ipv4/tcp_syncookies")


class ConnectionLimits(NamedTuple):
    """The limits of a listening port.

    Attributes:
        connections_max: the maximum number of connections.
        unauthenticated_max: the maximum number of idle unauthenticated connections. These have either not started the
            TLS handshake, or have completed it but not started a login.
        handshakes_max: the maximum number of unauthenticated connections, including handshakes in progress.
        authentication_seconds: how long an unauthenticated connection may be idle.
        handshake_seconds: the time allowed for each step of the TLS handshake or the login. It is generous because a
            step can take seconds on a machine that is starting hundreds of processes, and restarting the handshake
            would only add to that machine's load.
        idle_seconds: how long a connection without pending calls may be silent before it is closed.
        stuck_seconds: how long a connection with unread answers or an incomplete request may be silent before it is
            closed.
        closing_seconds: the time allowed for clients to read pending answers when the server stops.
        limits: the limits on each connection.
    """

    connections_max: int = CONNECTIONS_DEFAULT_MIN
    unauthenticated_max: int = 200
    handshakes_max: int = 1000
    authentication_seconds: float = 5.0
    handshake_seconds: float = 20.0
    idle_seconds: float = 1800.0
    stuck_seconds: float = 30.0
    closing_seconds: float = 1.0
    limits: Limits = LIMITS


CONNECTION_LIMITS: Final = ConnectionLimits()


def log_connections_exceeded(logger: RateLimitedLogger, option: str, limit: int) -> None:
    """Log that a connection is being closed because the port set by ``option`` has reached its connection limit."""
    text = "Closing a connection: {option} has reached its limit of {limit}; raise --connections-max or ulimit -n"
    logger.warn(text, event="connections_exceeded", option=option, limit=limit)


class _Handshakes:
    """The unauthenticated connections of one port.

    Attributes:
        progressed_at: the time of each connection's start or latest step, oldest first.
    """

    def __init__(self, clock: IReactorTime, limits: ConnectionLimits) -> None:
        self._clock = clock
        self._limits = limits
        self.progressed_at: dict[LimitedBroker, float] = {}
        # The connections that are neither in the TLS handshake nor in a login, oldest first.
        self._idle: dict[LimitedBroker, None] = {}

    def add(self, broker: LimitedBroker) -> None:
        """Track a new connection until it is authenticated or discarded."""
        self.progressed_at[broker] = self._clock.seconds()
        self._idle[broker] = None
        broker.on_handshake_step = partial(self._on_step, broker)

    def discard(self, broker: LimitedBroker) -> None:
        """Forget a connection."""
        self.progressed_at.pop(broker, None)
        self._idle.pop(broker, None)

    def idle_longest(self) -> LimitedBroker | None:
        """Return the connection that has gone longest without progress."""
        return next(iter(self.progressed_at), None)

    def due(self, broker: LimitedBroker, made_at: float) -> float:
        """Return when a connection must have completed its next step."""
        is_busy = broker in self.progressed_at and broker not in self._idle
        seconds = self._limits.handshake_seconds if is_busy else self._limits.authentication_seconds
        return self.progressed_at.get(broker, made_at) + seconds

    def excess(self) -> LimitedBroker | None:
        """Return the connection to evict to make room for a new one, or None if the limits allow one more."""
        if len(self._idle) >= self._limits.unauthenticated_max:
            return next(iter(self._idle))
        return self.idle_longest() if len(self.progressed_at) >= self._limits.handshakes_max else None

    def _on_step(self, broker: LimitedBroker) -> None:
        if broker in self.progressed_at:
            self.discard(broker)
            if not broker.is_authenticated:
                self.progressed_at[broker] = self._clock.seconds()
                if broker.is_negotiated and broker.awaits_login:
                    self._idle[broker] = None


class ServerFactory(pb.PBServerFactory):
    """The connections of one listening port.

    Attributes:
        accepted: the number of accepted connections.
        refused: the number of rejected connections.
    """

    noisy = False

    def __init__(self, root: Dispatcher, clock: IReactorTime, limits: ConnectionLimits) -> None:
        pb.PBServerFactory.__init__(self, root, security=PlainOnly())
        self.reserve = root.reserve
        self._dispatcher = root
        self._clock = clock
        self._limits = limits
        self.accepted = self.refused = 0
        self._logger, self._unauthenticated_logger = RateLimitedLogger(clock), RateLimitedLogger(clock)
        self._limit_logger = RateLimitedLogger(clock, burst=1, per_second=0.1)
        self._unread = Unread()
        # Each connection's root object and start time, oldest first.
        self._connections: dict[LimitedBroker, tuple[ConnectionRoot, float]] = {}
        self._handshakes = _Handshakes(clock, limits)
        self._next_check = Timer(clock)
        self._close_timeout = Timer(clock)
        self._is_stopping = False
        self._emptied = Occurrence()

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._connections)

    @property
    def client_errors(self) -> int:
        """The number of errors that clients caused."""
        return self._logger.total + self._unauthenticated_logger.total

    def buildProtocol(self, addr: IAddress | None) -> LimitedBroker | None:
        if self._is_stopping or not self._make_room():
            self.refused += 1
            self._unauthenticated_logger.warn("no room for {peer}", event="connection_refused", peer=str(addr))
            return None
        self.accepted += 1
        root = self._dispatcher.rootObject(None)
        welcome = partial(self._dispatcher.start, root) if self._dispatcher.requires_authentication else None
        limits, unread = self._limits.limits, self._unread
        broker = LimitedBroker(False, self._clock, self._logger, limits, unread, welcome, self._unauthenticated_logger)
        broker.factory = self
        broker.setNameForLocal("root", root)
        broker.notifyOnDisconnect(lambda: self._lost(broker))
        self._connections[broker] = (root, self._clock.seconds())
        if not broker.is_authenticated:
            self._handshakes.add(broker)
        if not self._next_check.is_running:
            self._next_check.start(CHECK_SECONDS, self._check)
        return broker

    def stop(self) -> Deferred[None]:
        """Reject new connections, and close all open ones. Fires when the last one is closed."""
        if not self._is_stopping:
            self._is_stopping = True
            for broker in tuple(self._connections):
                broker.close()
            if self._connections:
                self._close_timeout.start(self._limits.closing_seconds, self._abort_all)
        emptied = self._emptied.wait()
        self._finish_close()
        return emptied

    def _make_room(self) -> bool:
        leaving, why = self._handshakes.excess(), "it has not authenticated"
        if leaving is None:
            if len(self._connections) < self._limits.connections_max:
                return True
            log_connections_exceeded(self._limit_logger, "--listen", self._limits.connections_max)
            leaving = self._handshakes.idle_longest()
        if leaving is None:
            idle = (broker for broker in self._connections if not broker.calls)
            leaving, why = min(idle, key=lambda broker: broker.received_at, default=None), "it has been idle longest"
        if leaving is None:
            leaving, why = min(self._connections, key=lambda broker: broker.called_at, default=None), "it only waits"
            if leaving is None or self._clock.seconds() - leaving.called_at < WAITING_SECONDS:
                return False
        if leaving.is_closed:
            leaving.abort()  # ``cut`` would leave this to the other side
        else:
            leaving.cut(f"{why}, and there are too many connections")
        self._lost(leaving)
        return True

    def _lost(self, broker: LimitedBroker) -> None:
        root, _ = self._connections.pop(broker, (None, 0.0))
        self._handshakes.discard(broker)
        if root is not None:
            root.connection_lost()
        self._finish_close()

    def _finish_close(self) -> None:
        if self._connections:
            return
        self._next_check.stop()
        self._close_timeout.stop()
        self._emptied.happen()

    def _abort_all(self) -> None:
        for broker in tuple(self._connections):
            broker.abort()

    def _check(self) -> None:
        self._next_check.start(CHECK_SECONDS, self._check)
        now, overdue = self._clock.seconds(), 0
        for broker, (root, made_at) in tuple(self._connections.items()):
            root.expire()
            if broker.is_closed:
                if not self._is_stopping:  # otherwise it has ``closing_seconds``
                    broker.abort()  # it was idle, and the other side does not close its end
            elif not (broker.is_negotiated and broker.is_authenticated):
                if now > self._handshakes.due(broker, made_at):
                    broker.cut(f"it did not {'authenticate' if broker.is_negotiated else 'negotiate'} in time")
                    overdue += 1
                    if overdue == CLOSED_PER_CHECK:
                        break
            elif broker.queued_bytes:
                if now - max(broker.received_at, broker.drained_at) > self._limits.stuck_seconds:
                    broker.cut("it does not read its answers")
            elif broker.has_partial_message:
                if now - broker.received_at > self._limits.stuck_seconds:
                    broker.cut("it has not completed a message in time")
            elif not broker.calls and now - broker.received_at > self._limits.idle_seconds:
                broker.close()
        if overdue == CLOSED_PER_CHECK and self._next_check.is_running:
            # Many connections are overdue. Closing them takes time, so the rest follow soon.
            self._next_check.start(CHECK_AGAIN_SECONDS, self._check)


class ListeningPort:
    """A listening port."""

    log: ClassVar[Logger] = Logger(__name__)

    def __init__(self, port: IListeningPort, factory: ServerFactory) -> None:
        self._port = port
        self._factory = factory
        _limit_accepts(port)
        _defer_accepts(port)
        self.log.info("listening on {address}", event="listening", address=str(port.getHost()))

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return self._factory.connections

    @property
    def accepted(self) -> int:
        """The number of accepted connections."""
        return self._factory.accepted

    @property
    def refused(self) -> int:
        """The number of rejected connections."""
        return self._factory.refused

    @property
    def client_errors(self) -> int:
        """The number of errors that clients caused, such as closed connections and failed calls."""
        return self._factory.client_errors

    @property
    def transfer_bytes(self) -> int:
        """The total size of the large requests and answers that are being transferred or executed."""
        return self._factory.reserve.used

    def getHost(self) -> Any:
        """Return the address, with the actual port number."""
        return self._port.getHost()

    def stop(self) -> Deferred[None]:
        """Stop listening, send pending answers and close all connections. Fires when that is done."""
        stopped: Deferred[Any] = maybeDeferred(self._port.stopListening)
        return gather([stopped, self._factory.stop()]).addCallback(lambda _: None)


def _defer_accepts(port: Any) -> None:
    """Make Linux delay accepting a new TLS connection until its first data arrives (TCP_DEFER_ACCEPT in tcp(7)).

    When hundreds of client processes start on one machine, seconds can pass between connecting and sending the first
    message, and the server would close those connections as idle. While they wait in the kernel's queue, they cost this
    process nothing.

    The option is set only if SYN cookies are enabled, because idle sockets could otherwise fill that queue and lock out
    other clients. It is not set without TLS, because the server then sends the first message.
    """
    if isinstance(getattr(port, "factory", None), WrappingFactory):
        with suppress(AttributeError, OSError):
            if int(SYN_COOKIES.read_text()):
                port.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, DEFERRED_ACCEPT_SECONDS)


def _limit_accepts(port: Any) -> None:
    """Limit the number of connections accepted per reactor iteration.

    The limit is set again before each iteration, because Twisted keeps raising ``numberAccepts``.
    """
    if not hasattr(port, "numberAccepts"):
        return
    take_in = port.doRead

    def take_in_few() -> Any:
        port.numberAccepts = ACCEPTED_PER_ITERATION
        return take_in()

    port.doRead = take_in_few
