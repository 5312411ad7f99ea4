"""A simulated network that runs the production transport (PBNetwork) on simulated TCP.

``TcpHub`` has the interface of ``Hub``: conditions, cuts and withheld messages work in the same way, applied to
connections (tcp_reactor.py). It also checks that closed processes release all connections, timers and memory.

Endpoints are ``tcp:HOST:PORT``, with the name of a simulated host.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import KVError
from twisted_kv.interfaces import Handler, INetwork, NotSent, Random, connections_of
from twisted_kv.simulation.world.links import RELIABLE, Conditions
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.tcp_reactor import HostReactor, TcpConnections
from twisted_kv.simulation.world.world import Host, World, chance
from twisted_kv.transport.listener import ListeningPort
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import PEER_STEP

UNKNOWN_ERROR_TEXT: Final = "the handler failed with an error type that the client does not know"

PEER_PORT: Final = 7000
"""The port on which a group's members connect to each other.

Everyone else connects to the next port, which changes with each new address of the group.
"""


class TcpHub(Hub):
    """A Hub whose messages travel on simulated TCP connections.

    Attributes:
        streams: the connections.
    """

    def __init__(self, world: World, conditions: Conditions = RELIABLE, part_bytes: int = WIRE_PART_BYTES) -> None:
        super().__init__(world, conditions)
        self._part_bytes = part_bytes
        self.streams = TcpConnections(world, self)
        self._jitter = world.random_for("jitter")
        self._transports: dict[Host, _HostTransport] = {}
        self._listening_ports: dict[str, tuple[Host, ListeningPort]] = {}

    def at(self, host: Host) -> INetwork:
        return _ObservedNetwork(self, host, self._transport_of(host).network)

    def listen(self, endpoint: str, host: Host, handlers: Mapping[str, Handler]) -> None:
        transport = self._transport_of(host)
        found: list[ListeningPort] = []
        wrapped = {
            verb: handler if verb == PEER_STEP else self._with_unknown_errors(handler)
            for verb, handler in handlers.items()
        }
        transport.network.listen(f"tcp:{port_of(endpoint)}", wrapped, {}).addCallback(found.append)
        (listening,) = found
        transport.ports.append(listening)
        self._listening_ports[endpoint] = (host, listening)
        self._host_names[endpoint] = host.name

    def is_listening(self, endpoint: str) -> bool:
        return endpoint in self._listening_ports

    def stop_listening(self, endpoint: str) -> None:
        """Close a listener as a server does. ``close_host`` waits for its last connection."""
        host, listening = self._listening_ports.pop(endpoint)
        self._transport_of(host).closing_ports.append(listening.stop())

    def process_died(self, host: Host, silent: bool = False) -> None:
        self.streams.process_died(host, silent)
        self._listening_ports = {
            endpoint: served for endpoint, served in self._listening_ports.items() if served[0] is not host
        }
        self._transports.pop(host, None)

    def close_host(self, host: Host) -> Deferred[None]:
        """Close all of a process's connections, unless it is dead.

        Fires when they are closed and ``leaks`` lists anything that was not released.
        """
        transport = self._transports.get(host)
        if transport is None:
            return succeed(None)
        for endpoint in [endpoint for endpoint, served in self._listening_ports.items() if served[0] is host]:
            self.stop_listening(endpoint)
        closing = gather([*transport.closing_ports, transport.network.close()])
        # Calls in flight fail in the iteration in which the last connection closes, some of them after this callback.
        return closing.addCallback(lambda _: deferLater(host.clock, 0, self._find_leaks, host, transport))

    def heal(self) -> None:
        super().heal()
        self.streams.thaw()

    def release_withheld(
        self, of: Callable[[str], bool] | None = None, twice: bool = False, elected: bool = False
    ) -> None:
        if self.streams.thaw(of) and elected:
            self.world.reach("withheld message delivered")

    @property
    def hosts(self) -> Sequence[Host]:
        """All processes that have a network."""
        return list(self._transports)

    def _with_unknown_errors(self, handler: Handler) -> Handler:
        """Wrap a handler so that it sometimes fails after executing, with an error type unknown to the client."""

        def fail_sometimes(answer: bytes) -> bytes:
            if chance(self.random, self.conditions.unknown_error):
                self.world.reach("unknown error type")
                raise UnknownError(UNKNOWN_ERROR_TEXT)
            return answer

        return lambda body: handler(body).addCallback(fail_sometimes)

    def _transport_of(self, host: Host) -> _HostTransport:
        transport = self._transports.get(host)
        if transport is None:
            transport = self._transports[host] = _HostTransport(
                self.streams.reactor(host), self._jitter, self._part_bytes
            )
        return transport

    def _find_leaks(self, host: Host, transport: _HostTransport) -> None:
        """Report the resources that a process did not release when it closed."""
        for end in self.streams.sockets_of(host):
            if end.connected:
                self.leaks.append(f"{host.name} has a connection to {end.peer_name}")
        for call in transport.reactor.getDelayedCalls():
            self.leaks.append(f"the transport of {host.name} waits until {call.getTime():.3f} s")
        for listening in transport.ports:
            if listening.transfer_bytes:
                self.leaks.append(f"{host.name} counts {listening.transfer_bytes} bytes of transfers that have ended")


class UnknownError(KVError):
    """An error type unknown to the client, as another implementation might send (transport/wire_errors.py)."""

    definite = False

    def described(self) -> str:
        return self.text


def port_of(endpoint: str) -> int:
    """Return the port of ``tcp:HOST:PORT``."""
    return int(endpoint.rpartition(":")[2])


class _HostTransport:
    """The transport of one process."""

    def __init__(self, reactor: HostReactor, random: Random, part_bytes: int) -> None:
        self.reactor = reactor
        self.network = PBNetwork(reactor, random=random, part_bytes=part_bytes)
        self.ports: list[ListeningPort] = []
        self.closing_ports: list[Deferred[None]] = []


class _ObservedNetwork:
    """The INetwork of one host: counts its messages and withholds some of them."""

    def __init__(self, hub: TcpHub, host: Host, network: PBNetwork) -> None:
        self._hub = hub
        self._host = host
        self._network = network
        self.watch = network.watch
        self.connections = connections_of(network)
        self.close = network.close

    def send(self, endpoint: str, verb: str, body: bytes) -> Deferred[None] | None:
        self._count(verb, body)
        if self._hub.must_withhold(self._host.name, body):
            self._hub.streams.freeze(self._host.name, self._hub.host_of(endpoint))
        return None if self._host.clock.stopped else self._network.send(endpoint, verb, body)

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, seconds_max: float = inf) -> Deferred[bytes]:
        self._count(verb, body)
        return self._network.call(endpoint, verb, body, timeout, seconds_max).addErrback(self._check_error, verb)

    def _check_error(self, failure: Failure, verb: str) -> Failure:
        """Report an unknown error that was mistaken for NotSent. The outcome of such a call is unknown."""
        if failure.check(NotSent) is not None and UNKNOWN_ERROR_TEXT in str(failure.value):
            self._hub.wrong_refusals.append(f"{self._host.name} takes a {verb} for not sent: {failure.value}")
        return failure

    def _count(self, verb: str, body: bytes) -> None:
        assert isinstance(body, bytes), f"{verb} carries {type(body).__name__}, not bytes"
        self._hub.traffic.attempts[verb] += 1
        self._hub.traffic.bytes += len(body)
