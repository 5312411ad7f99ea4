"""The LabCluster in real time: servers listen on loopback and speak Perspective Broker.

All servers run in this process on its reactor, each behind its own KillableReactor: the production Member, PBNetwork,
listener and SQLite files, started as in production (server/server). A killed server has no further timers, connections
or disk writes, and its files are closed without a commit. Files are not synced, for speed: only processes fail here,
never the machine.

On an unreliable network, LossyNetwork delays and drops the messages of servers and Clerks before they reach a socket.
"""

import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred, gatherResults
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.protocol import Protocol
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from tests.scenarios.lab_cluster import NODES, SHARDS, ClerkFactory, LabCluster, Scenario, Settings
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.consensus.types import NodeID, Restored
from twisted_kv.interfaces import IConsensus, INetwork, LostAnswer
from twisted_kv.replica.assembly import assemble_controller, assemble_group
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.server.factory import CORES, fresh_random
from twisted_kv.server.server import ListeningServer, ServerParts
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.cluster import CONTROLLERS
from twisted_kv.simulation.cluster.member_factory import CORE_KINDS, SimulatedDirectory
from twisted_kv.simulation.nemesis.observed_member import ObservedCore, ObservedMachine, ObservedMember, ObservedNetwork
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.users import Users
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.disk_executor import DirectDisk
from twisted_kv.transport.network import PBNetwork

DELAY_SECONDS_MAX = 0.026
REACTOR_ITERATION_SECONDS = 0.02
SCENARIO_SECONDS_MAX = 600.0
LOSS = 0.1


class SocketLabCluster(LabCluster):
    """A LabCluster on loopback sockets, in real time."""

    def __init__(self, settings: Settings) -> None:
        from twisted.internet import reactor

        super().__init__(settings)
        self._reactor: Any = reactor
        self._conditions = NetworkConditions()
        self._first = SocketCluster(reactor, settings, "first", settings.gids, self._conditions)
        self._clusters = [self._first]

    def run(self, scenario: Scenario) -> Deferred[None]:  # type: ignore[override]
        """Return a Deferred: the test runs in the reactor's greenlet and must not block."""
        return ensureDeferred(self._run_scenario(scenario))

    @property
    def clock(self) -> IReactorTime:
        clock: IReactorTime = self._reactor
        return clock

    def endpoints(self, gid: int) -> tuple[str, ...]:
        return self._first.endpoints(gid)

    def directory(self, gid: int, node: int) -> str:
        return self._first.addresses[gid, node].path

    def leader(self, gid: int) -> int | None:
        return self._first.leader(gid)

    async def start(self, gid: int, node: int) -> None:
        self._first.start(gid, node)

    async def stop(self, gid: int, node: int) -> None:
        await self._first.kill(gid, node)

    def set_unreliable(self, unreliable: bool) -> None:
        self._conditions.unreliable = unreliable

    def second_controllers(self) -> ClerkFactory:
        second = SocketCluster(self._reactor, self.settings, "second", (), self._conditions)
        self._clusters.append(second)
        second.start_all()
        return second

    def sleep(self, seconds: float) -> Deferred[None]:
        """Wait at least so long, and at least for a proportional number of reactor iterations: a busy machine slows the
        servers too."""

        async def turns() -> None:
            for _ in range(round(seconds / REACTOR_ITERATION_SECONDS)):
                await deferLater(self._reactor, REACTOR_ITERATION_SECONDS)

        return Deferred.fromCoroutine(turns())

    def clerk(self) -> Clerk:
        return self._first.clerk()

    def controller_clerk(self) -> ControllerClerk:
        return self._first.controller_clerk()

    async def _run_scenario(self, scenario: Scenario) -> None:
        self._first.start_all()
        running = Deferred.fromCoroutine(scenario(self)).addTimeout(SCENARIO_SECONDS_MAX, self._reactor)
        try:
            await running
        except TimeoutError:
            raise AssertionError(f"not finished after {SCENARIO_SECONDS_MAX} s: {self._first.statuses()}") from None
        finally:
            for cluster in self._clusters:
                await cluster.close()
        wrong = [str(violation) for cluster in self._clusters for violation in cluster.checker.violations]
        assert not wrong, "\n".join(wrong)


class ServerAddress(NamedTuple):
    """Identity, port and directory of one server."""

    gid: int
    node: NodeID
    port: int
    path: str

    @property
    def name(self) -> str:
        return f"g{self.gid}-{self.node}" if self.gid else f"ctl-{self.node}"

    @property
    def endpoint(self) -> str:
        return f"tcp:127.0.0.1:{self.port}"


class SocketCluster(ClerkFactory):
    """Controllers and groups, and the clerks made for them.

    Attributes:
        addresses: by (gid, node).
        checker: the violations found in any replica.
    """

    def __init__(
        self, reactor: Any, settings: Settings, directory: str, gids: Sequence[int], conditions: NetworkConditions
    ) -> None:
        self._reactor = reactor
        self._conditions = conditions
        self._settings = settings
        self._servers: dict[tuple[int, NodeID], SocketServer] = {}
        self._clerks: list[tuple[Clerk | ControllerClerk, INetwork]] = []
        servers = [(gid, node) for gid in (CONTROLLERS, *gids) for node in NODES]
        self._reserved = [reserved_port() for _ in servers]
        self.checker = InvariantChecker(lambda name: CORE_KINDS[settings.consensus])
        self.addresses = {
            (gid, node): ServerAddress(
                gid, node, reserved.getsockname()[1], os.path.join(settings.path, directory, f"{gid}-{node}")
            )
            for (gid, node), reserved in zip(servers, self._reserved, strict=True)
        }

    def endpoints(self, gid: int) -> tuple[str, ...]:
        """Return the endpoints of a group's servers."""
        return tuple(self.addresses[gid, node].endpoint for node in NODES)

    def leader(self, gid: int) -> NodeID | None:
        """Return the node that considers itself leader in the highest term."""
        leading = [
            (server.member.replica.soft_state.term, node)
            for (other, node), server in self._servers.items()
            if other == gid and server.member.replica is not None and server.member.replica.is_leader
        ]
        return max(leading)[1] if leading else None

    def statuses(self) -> Mapping[str, Any]:
        """Return the status of each running member."""
        return {self.addresses[directory].name: server.member.status() for directory, server in self._servers.items()}

    def start_all(self) -> None:
        for directory in self.addresses:
            self.start(*directory)

    def start(self, gid: int, node: NodeID) -> None:
        """Start a stopped server."""
        assert (gid, node) not in self._servers
        peers = {other: self.addresses[gid, other].endpoint for other in NODES}
        self._servers[gid, node] = SocketServer(
            KillableReactor(self._reactor),
            self.addresses[gid, node],
            peers,
            self.endpoints(CONTROLLERS),
            self._settings,
            self._conditions,
            self.checker,
        )

    async def kill(self, gid: int, node: NodeID) -> None:
        """Kill a server at once; return when the kernel has closed its sockets."""
        await self._servers.pop((gid, node)).kill()

    def clerk(self) -> Clerk:
        network = self._new_network()
        clerk = Clerk(self.endpoints(CONTROLLERS), self._reactor, fresh_random(), network)
        self._clerks.append((clerk, network))
        return clerk

    def controller_clerk(self) -> ControllerClerk:
        network = self._new_network()
        clerk = ControllerClerk(self.endpoints(CONTROLLERS), self._reactor, fresh_random(), network)
        self._clerks.append((clerk, network))
        return clerk

    async def close(self) -> None:
        """Close all clerks and kill all servers."""
        for clerk, network in self._clerks:
            await clerk.close()
            await network.close()
        for directory in list(self._servers):
            await self.kill(*directory)
        for reserved in self._reserved:
            reserved.close()

    def _new_network(self) -> LossyNetwork:
        return LossyNetwork(PBNetwork(self._reactor), self._reactor, fresh_random(), self._conditions)


class SocketServer:
    """One run of a server process. It starts at once and can only be killed.

    Attributes:
        member: its replica.
    """

    def __init__(
        self,
        reactor: KillableReactor,
        address: ServerAddress,
        peers: Mapping[NodeID, str],
        controllers: Sequence[str],
        settings: Settings,
        conditions: NetworkConditions,
        checker: InvariantChecker,
    ) -> None:
        self._reactor = reactor
        self._address = address
        self._checker = checker
        observed = ObservedMember(checker, Coverage(World(1)), address.gid, address.node, address.name)
        self._directory = SimulatedDirectory(open_directory(address.path, synchronous="OFF", ballast_bytes=0), observed)
        pb_network = PBNetwork(reactor)
        random = fresh_random()
        network = ObservedNetwork(LossyNetwork(pb_network, reactor, random, conditions), observed, lambda: 0)
        machine: Any = GroupMachine(address.gid) if address.gid else ControllerMachine()
        kind = CORES[settings.consensus]

        def make_core(node: NodeID, voters: frozenset[NodeID], restored: Restored, applied: int) -> IConsensus:
            core = kind.make(node, voters, restored, random, applied=applied)
            return ObservedCore(core, observed, applied, reactor)

        parts = MemberParts(
            kind="group" if address.gid else "controller",
            gid=address.gid,
            node=address.node,
            peers=peers,
            directory=self._directory,
            log_disk=KillableDisk(reactor),
            data_disk=KillableDisk(reactor),
            read_disk=KillableDisk(reactor),
            network=network,
            clock=reactor,
            random=random,
            make_core=make_core,
            codec=kind.codec,
            consensus=settings.consensus,
            machine=ObservedMachine(machine, observed, self._directory.data.position),
            log_bytes_max=settings.log_bytes_max,
        )
        if address.gid:
            pool = partial(LeaderPool, reactor, random, network)
            self.member = assemble_group(parts, self._failed, machine, controllers, pool, compare_seconds=0.0)
        else:
            self.member = assemble_controller(parts, self._failed, time.time, SHARDS)
        bound = f"tcp:{address.port}:interface=127.0.0.1"
        server = ListeningServer(
            bound, pb_network, lambda _: ServerParts((self.member,), (), lambda caller: {}, Users), self._failed
        )
        server.start().addErrback(self._failed)

    async def kill(self) -> None:
        """Kill it at once, like SIGKILL: the member is not notified."""
        closed = self._reactor.kill()
        self._directory.close()
        await closed

    def _failed(self, failure: Failure) -> None:
        """Report the failure as a violation: no scenario contains a reason for a server to stop by itself."""
        self._checker.report_stopped(f"{self._address.name} stopped by itself: {failure.getTraceback()}")


# ── killable processes ─────────────────────────────────────────────────────────────────────────────


def _take_away(call: Any) -> None:
    """Cancel a call of a killed process, which may cancel it again when an attempt to connect fails after its end."""
    call.cancel()
    call.cancel = lambda: None


class KillableReactor:
    """The reactor as one server process sees it. After ``kill`` it calls nothing of that process."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._ports: list[Any] = []
        self._protocols: list[Any] = []
        self.killed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def callLater(self, delay: float, work: Callable[..., Any], *args: Any, **kwargs: Any) -> IDelayedCall:
        call: IDelayedCall = self._reactor.callLater(delay, self._run, work, args, kwargs)
        if self.killed:
            _take_away(call)
        return call

    def listenTCP(self, port: int, factory: Any, *args: Any, **kwargs: Any) -> Any:
        listening = self._reactor.listenTCP(port, self._tracked(factory), *args, **kwargs)
        self._ports.append(listening)
        return listening

    def connectTCP(self, host: str, port: int, factory: Any, *args: Any, **kwargs: Any) -> Any:
        return self._reactor.connectTCP(host, port, self._tracked(factory), *args, **kwargs)

    def kill(self) -> Deferred[Any]:
        """Cancel all calls and abort all connections at once; fires when they are closed and the ports are free."""
        self.killed = True
        for call in self._reactor.getDelayedCalls():
            if getattr(call.func, "__self__", None) is self:
                _take_away(call)
        for protocol in self._protocols:
            transport = protocol.transport
            if transport is not None and not transport.disconnected:
                transport.unregisterProducer()
                transport.protocol = Protocol()
                transport.abortConnection()
        closed = gatherResults([port.stopListening() for port in self._ports])
        return closed.addCallback(lambda _: deferLater(self._reactor, 0))

    def _run(self, work: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self.killed:
            work(*args, **kwargs)

    def _tracked(self, factory: Any) -> Any:
        """Return the factory, changed to record its protocols, and to build none after the kill."""
        build = factory.buildProtocol

        def build_protocol(address: Any) -> Any:
            protocol = None if self.killed else build(address)
            if protocol is not None:
                self._protocols.append(protocol)
            return protocol

        factory.buildProtocol = build_protocol
        return factory


class KillableDisk(DirectDisk):
    """A disk that does nothing after its process was killed."""

    def __init__(self, reactor: KillableReactor) -> None:
        self._reactor = reactor

    def run(self, work: Callable[[], Any]) -> Deferred[Any]:
        return Deferred() if self._reactor.killed else super().run(work)


def reserved_port() -> socket.socket:
    """Return a socket that is bound to a free port of loopback and does not listen.

    While it is open, the kernel gives the port to no outgoing connection, not even to one that connects to this port
    while its server is down (a self-connection). A server can still listen on it.
    """
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return reserved


# ── unreliable network ─────────────────────────────────────────────────────────────────────────────


class NetworkConditions:
    """The state of a whole network.

    Attributes:
        unreliable: messages are delayed, and some are lost.
    """

    unreliable = False


class LossyNetwork:
    """Delays and drops messages of another INetwork while the network is unreliable.

    Each request waits up to DELAY_SECONDS_MAX; then a tenth of the requests and a tenth of the answers are lost. The
    caller gets an error at once, which does not say which of the two was lost. The courses' network does the same.
    """

    def __init__(self, network: INetwork, clock: IReactorTime, random: Random, conditions: NetworkConditions) -> None:
        self._network = network
        self._clock = clock
        self._random = random
        self._conditions = conditions

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        if not self._conditions.unreliable:
            self._network.send(endpoint, verb, body)
        elif not self._lost():
            self._clock.callLater(self._delay(), self._network.send, endpoint, verb, body)

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        if not self._conditions.unreliable:
            return self._network.call(endpoint, verb, body, timeout, *limit)
        return ensureDeferred(self._call(endpoint, verb, body, timeout))

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        self._network.watch(endpoint, lost)

    def close(self) -> Deferred[None]:
        return self._network.close()

    async def _call(self, endpoint: str, verb: str, body: bytes, timeout: float) -> bytes:
        delay = min(self._delay(), timeout)
        await deferLater(self._clock, delay)
        if self._lost():
            raise LostAnswer(f"{endpoint}: the request was lost")
        answer = await self._network.call(endpoint, verb, body, timeout - delay)
        if self._lost():
            raise LostAnswer(f"{endpoint}: the answer was lost")
        return answer

    def _delay(self) -> float:
        return DELAY_SECONDS_MAX * self._random.random()

    def _lost(self) -> bool:
        return self._random.random() < LOSS
