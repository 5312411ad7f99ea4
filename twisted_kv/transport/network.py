"""Sends requests to endpoints and listens on them, over Perspective Broker.

All requests to an endpoint share one connection, except for consensus messages, which have their own. The calls that a
server makes for its clients therefore cannot exhaust the limits of the connection that consensus depends on. Similarly,
if there are thousands of long polls, they use additional connections, so that they leave room for other calls
(pending_polls).
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred, fail

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, IConnections, NotSent, Random
from twisted_kv.transport.connection import TIMEOUTS, Connection
from twisted_kv.transport.dispatcher import Authenticate, Dispatcher, PlainFunction
from twisted_kv.transport.endpoints import IServerTls, ITlsClient, client_endpoint, server_endpoint
from twisted_kv.transport.forwarded_node import ForwardedNode
from twisted_kv.transport.handshake import Login, Timeouts
from twisted_kv.transport.listener import CONNECTION_LIMITS, ConnectionLimits, ListeningPort, ServerFactory
from twisted_kv.transport.pending_polls import POLL_BYTES_MIN, PendingPolls
from twisted_kv.transport.protocol import CONSENSUS_VERBS, CTL_QUERY, KV_WAIT, KV_WATCH, POLL_SECONDS
from twisted_kv.transport.rate_limited_log import RateLimitedLogger
from twisted_kv.transport.resolver import shared_resolver

CONSENSUS_HANDSHAKE_SECONDS: Final = 5.0
"""A shorter handshake limit for consensus. Members retry constantly, and a stuck handshake would exclude one."""
_MAIN, _CONSENSUS = 0, 1
"""The numbers of an endpoint's connections. Higher ones carry only long polls."""


class ITlsContext(ITlsClient, IServerTls, Protocol):
    """The TLS settings (transport/tls) that a network needs."""

    def problem_with(self, transport: Any) -> str: ...
    def revoke(self, hosts: Collection[str]) -> None: ...


class PBNetwork:
    """An INetwork over Perspective Broker.

    Args:
        timeouts: the connections' timeouts.
        limits: the listening ports' limits.
        security: the TLS settings. If it is None, listening ports do not use TLS.
        login: logs in on new connections, or is None if no login is needed.
        random: the source of jitter for reconnections, or None for no jitter.

    Attributes:
        security: the TLS settings that were passed in.
    """

    def __init__(
        self,
        reactor: Any,
        timeouts: Timeouts = TIMEOUTS,
        limits: ConnectionLimits = CONNECTION_LIMITS,
        security: ITlsContext | None = None,
        login: Login | None = None,
        random: Random | None = None,
        part_bytes: int = WIRE_PART_BYTES,
    ) -> None:
        self._part_bytes = part_bytes
        self._random = random
        self._reactor = reactor
        self._timeouts = timeouts
        self._limits = limits
        self.security = security
        self._login = login
        self._resolver = shared_resolver(reactor)
        self._logger = RateLimitedLogger(reactor)
        # The connections, by endpoint and connection number.
        self._connections: dict[tuple[str, int], Connection] = {}
        self._pending_polls: dict[Connection, PendingPolls] = {}
        self._watchers: dict[str, list[Callable[[], None]]] = {}
        self._retiring: set[Connection] = set()
        self._node = ForwardedNode()
        self._closed = False

    @property
    def is_connecting(self) -> bool:
        """Whether there are connections, or attempts to make one."""
        return bool(self._connections)

    @property
    def connections(self) -> IConnections:
        """This object, which implements IConnections."""
        return self

    def keep_open(self, endpoint: str) -> None:
        """Open a connection to the endpoint, or postpone closing an idle one (see ``IConnections``)."""
        with suppress(NotSent):
            self._connection(endpoint, "").keep_open()

    def busy_until(self) -> float:
        """Return the latest ``handshake_due`` of all connections (see ``IConnections``)."""
        latest = max([link.handshake_due for link in self._connections.values()], default=-inf)
        # A due time is never that far ahead, unless the system's clock has been set back.
        return latest if latest <= self._reactor.seconds() + self._timeouts.connect else -inf

    def handshake_due(self, endpoint: str) -> float:
        """Return the time until which a slow handshake could explain the endpoint's silence (see ``IConnections``)."""
        link = self._connections.get((self._node.resolve(endpoint), _MAIN))
        return -inf if link is None else link.handshake_due

    def ping_due(self, endpoint: str) -> float:
        """Return when the endpoint will be pinged unless it sends data first (see ``IConnections``)."""
        link = self._connections.get((self._node.resolve(endpoint), _MAIN))
        return inf if link is None else link.ping_due

    def transferred_at(self, endpoint: str) -> float:
        """Return when a part of a large message was last transferred to or from the endpoint (see ``IConnections``)."""
        link = self._connections.get((self._node.resolve(endpoint), _MAIN))
        return -inf if link is None else link.transferred_at

    def send(self, endpoint: str, verb: str, body: bytes) -> Deferred[None] | None:
        """Send a one-way message, which may be lost. Small messages overtake large ones (``INetwork.send``)."""
        try:
            link = self._connection(endpoint, verb)
        except NotSent as error:
            self._logger.warn(
                "cannot send to {endpoint}: {error}", event="endpoint_unusable", endpoint=endpoint, error=str(error)
            )
            return None
        return link.send(verb, body)

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        """Send a request. The Deferred fires with the answer, and can be canceled.

        It fails with NotSent if the request was definitely not executed (bad endpoint, no connection, rejected, or only
        partly sent), and with LostAnswer if it may have been.
        """
        try:
            # A large write stays on the main connection, where the leader monitor sees its progress.
            if verb == KV_WATCH or (verb == KV_WAIT and len(body) <= POLL_BYTES_MIN):
                return self._poll(endpoint, verb, body, timeout, seconds_max)
            answer = self._connection(endpoint, verb).call(verb, body, timeout, seconds_max)
        except NotSent as error:
            return fail(error)
        return answer.addCallback(self._node.learn, endpoint) if verb == CTL_QUERY else answer

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        """Call a plain remote name, as a script would.

        Fails like ``call``, or with the server's KVError.
        """
        try:
            return self._connection(endpoint, name).ask(name, arguments, timeout)
        except NotSent as error:
            return fail(error)

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        """Call ``lost`` whenever the established consensus connection to this endpoint is lost."""
        self._watchers.setdefault(endpoint, []).append(lost)

    def backlog(self, endpoint: str) -> int:
        """Return the number of bytes for this endpoint that were accepted but not yet passed to a transport."""
        return sum([link.backlog for (target, _), link in self._connections.items() if target == endpoint])

    def listen(
        self,
        endpoint: str,
        handlers: Mapping[str, Handler],
        plain: Mapping[str, PlainFunction],
        receive: Authenticate | None = None,
    ) -> Deferred[ListeningPort]:
        """Listen on a Twisted server endpoint, with TLS if this network has security settings.

        Args:
            handlers, plain: the handlers (transport/dispatcher).
            receive: authenticates connections. If it is None, every client may call everything.

        Fails with StartRefused if the endpoint is not valid or cannot be bound.
        """
        try:
            server = server_endpoint(self._reactor, endpoint)
        except ValueError as error:
            return fail(StartRefused(str(error)))
        if self.security is not None:
            server = self.security.server_endpoint(server)
        root = Dispatcher(handlers, plain, self._reactor, authenticate=receive, part_bytes=self._part_bytes)
        factory = ServerFactory(root, self._reactor, self._limits)

        def refused(failure: Any) -> ListeningPort:
            raise StartRefused(f"cannot listen on {endpoint}: {failure.getErrorMessage()}") from failure.value

        return server.listen(factory).addCallbacks(ListeningPort, refused, callbackArgs=(factory,))

    def reset(self, security: ITlsContext | None, login: Login | None) -> None:
        """Close all outgoing connections, and use these TLS settings and this login for new ones."""
        self.security, self._login, self._node = security, login, ForwardedNode()
        for link in [*self._connections.values()]:
            self._on_idle(link)

    def close(self) -> Deferred[None]:
        """Close all outgoing connections, and fire when that is done. Listening ports have their own ``stop``."""
        if self._resolver is not None and not self._closed:
            self._resolver.close()
        self._closed = True
        links = [*self._connections.values(), *self._retiring]
        return gather([link.close() for link in links]).addCallback(lambda _: None)

    def _poll(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float) -> Deferred[bytes]:
        """Send a long poll on the first connection that has capacity for it."""
        number = _MAIN
        while True:
            link = self._connection(endpoint, verb, number)
            polls = self._pending_polls.get(link) or self._pending_polls.setdefault(link, PendingPolls(self._reactor))
            if not polls.is_full():
                return polls.add(link.call(verb, body, timeout, seconds_max), len(body), POLL_SECONDS[verb])
            number = max(number, _CONSENSUS) + 1

    def _connection(self, endpoint: str, verb: str, number: int = _MAIN) -> Connection:
        if verb != CTL_QUERY:
            endpoint = self._node.resolve(endpoint)
        key = endpoint, _CONSENSUS if verb in CONSENSUS_VERBS else number
        link = self._connections.get(key)
        if link is not None:
            return link
        if self._closed:
            raise NotSent("the network is closed")
        try:
            client = client_endpoint(self._reactor, endpoint, self.security, self._resolver)
        except ValueError as error:
            raise NotSent(str(error)) from None
        trouble_with = None if self.security is None else self.security.problem_with
        timeouts = self._timeouts
        if key[1] == _CONSENSUS:
            timeouts = timeouts._replace(handshake_max=CONSENSUS_HANDSHAKE_SECONDS)
        link = Connection(
            self._reactor,
            endpoint,
            client,
            timeouts,
            self._logger,
            self._on_idle,
            partial(self._on_lost, *key),
            self._login,
            trouble_with,
            self._random,
            self._part_bytes,
        )
        for abandoned in [each for each in self._connections.values() if each.is_abandoned]:
            self._on_idle(abandoned)  # its server is gone, so it has no timer that would retire it
        self._connections[key] = link
        return link

    def _on_lost(self, endpoint: str, number: int) -> None:
        for lost in self._watchers.get(endpoint, ()) if number == _CONSENSUS else ():
            lost()

    def _on_idle(self, link: Connection) -> None:
        """Forget a connection that was closed for being idle. The next use of its endpoint opens a new one."""
        self._connections = {key: other for key, other in self._connections.items() if other is not link}
        self._pending_polls.pop(link, None)
        self._retiring.add(link)
        link.close().addCallback(lambda _: self._retiring.discard(link))
