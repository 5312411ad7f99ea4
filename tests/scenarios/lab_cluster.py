"""The cluster on which the sharded key/value scenarios of the public courses run.

A scenario is an ``async def`` that gets a LabCluster: servers to start and stop, Clerks, a clock, an unreliable
network, and the sizes of files. SimulatedLabCluster runs it in simulated time, with either core; ``socket_cluster`` in
real time over TCP.
"""

import os
import zlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from random import Random
from typing import Any

import msgspec
from twisted.internet.defer import CancelledError, Deferred, FirstError, ensureDeferred, gatherResults
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.consensus.types import TransferLeadership
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.world.links import RELIABLE, UNRELIABLE
from twisted_kv.simulation.world.network import SimulatedNetwork
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.configuration import Configuration, shard_of
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.storage.sqlite_file import open_reader

SHARDS = 10
GIDS = (100, 101, 102)
NODES = (1, 2, 3)
TIMEOUT_SECONDS = 60.0
"""Timeout of each call; the clerks of the courses never give up."""
SECONDS_MAX = 120.0
"""A scenario fails if it takes longer; the courses have the same limit."""


def key_in(shard: int, place: int = 0) -> str:
    """Return the ``place``-th key of a shard among the decimal numbers.

    It repeats the published rule (CRC-32 of the key modulo the number of shards) on purpose, without ``shard_of``.
    """
    number = -1
    for _ in range(place + 1):
        number += 1
        while zlib.crc32(b"%d" % number) % SHARDS != shard:
            number += 1
    return str(number)


KEYS = tuple(key_in(shard) for shard in range(SHARDS))
"""Key i lies in shard i."""

LAB_UNRELIABLE = msgspec.structs.replace(UNRELIABLE, silence=0.0)
"""In the courses' network, the caller always gets an error for a lost message."""

Scenario = Callable[["LabCluster"], Coroutine[Any, Any, None]]


@dataclass(frozen=True)
class Settings:
    """How to set up a LabCluster.

    Attributes:
        path: directory for all files.
        log_bytes_max: limit of the log, ``maxraftstate`` of the courses; -1: no snapshots.
        gids: groups to start.
        consensus: the core of all controllers and groups, as in ``--consensus``.
    """

    path: str
    log_bytes_max: int = -1
    gids: tuple[int, ...] = GIDS
    seed: int = 1
    consensus: str = "raft"


class ClerkFactory(ABC):
    """Makes Clerks for one cluster, each with its own connection."""

    @abstractmethod
    def clerk(self) -> Clerk: ...

    @abstractmethod
    def controller_clerk(self) -> ControllerClerk: ...

    @cached_property
    def admin(self) -> ControllerClerk:
        return self.controller_clerk()


class LabCluster(ClerkFactory):
    """Controllers 1 to 3 (gid CONTROLLERS) and groups of three servers each. All run; no group has joined yet.

    Attributes:
        rng: for random choices of a scenario.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.rng = Random(settings.seed)

    # ── implemented by subclasses ──────────────────────────────────────────────────────────────────

    @abstractmethod
    def run(self, scenario: Scenario) -> None:
        """Set up, run the scenario, shut down, and fail if an invariant was violated."""

    @property
    @abstractmethod
    def clock(self) -> IReactorTime: ...

    @abstractmethod
    def endpoints(self, gid: int) -> tuple[str, ...]:
        """Return the endpoints of a group's servers."""

    @abstractmethod
    def directory(self, gid: int, node: int) -> str:
        """Return the data directory of a server."""

    @abstractmethod
    def leader(self, gid: int) -> int | None:
        """Return the node that considers itself leader, or None."""

    @abstractmethod
    async def start(self, gid: int, node: int) -> None:
        """Start a stopped server from its directory."""

    @abstractmethod
    async def stop(self, gid: int, node: int) -> None:
        """Kill a server at once, like SIGKILL."""

    @abstractmethod
    def set_unreliable(self, unreliable: bool) -> None:
        """Switch delays and losses on the whole network on or off."""

    @abstractmethod
    def second_controllers(self) -> ClerkFactory:
        """Start controllers of another cluster with as many shards, which can join the groups of this one."""

    # ── shared ─────────────────────────────────────────────────────────────────────────────────────

    def sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self.clock, seconds)

    async def start_group(self, gid: int) -> None:
        for node in NODES:
            await self.start(gid, node)

    async def stop_group(self, gid: int) -> None:
        for node in NODES:
            await self.stop(gid, node)

    async def find_leader(self, gid: int) -> int:
        while True:
            leader = self.leader(gid)
            if leader is not None:
                return leader
            await self.sleep(0.05)

    async def join(self, *gids: int) -> Configuration:
        """Join all groups in one call."""
        return await self.admin.join({gid: self.endpoints(gid) for gid in gids}, timeout=TIMEOUT_SECONDS)

    async def leave(self, *gids: int) -> Configuration:
        """Remove all groups in one call."""
        return await self.admin.leave(gids, timeout=TIMEOUT_SECONDS)

    async def move(self, shard: int, gid: int) -> Configuration:
        return await self.admin.move(shard, gid, timeout=TIMEOUT_SECONDS)

    async def query(self, num: int = -1) -> Configuration:
        return await self.admin.query(num, timeout=TIMEOUT_SECONDS)

    def raft_state_bytes(self, gid: int, node: int) -> int:
        """Return the size of what the courses call Raft state: term, vote, and all log entries on disk.

        An entry counts as its serialized bytes plus eight bytes each for index and term. Entries that were compacted
        but are still on disk count too.
        """
        size, count = self._query_file(
            gid, node, LOG.file, "SELECT coalesce(sum(length(entry)), 0), count(*) FROM entries"
        )
        return 16 + size + 16 * count

    def snapshot_bytes(self, gid: int, node: int) -> int:
        """Return the size of what the courses call the snapshot: all rows of the applied state on disk.

        Names and values count as UTF-8, shard and number as eight bytes each.
        """
        (size,) = self._query_file(
            gid,
            node,
            DATA.file,
            "SELECT coalesce(sum(16 + length(CAST(space AS BLOB)) + length(CAST(name AS BLOB))"
            " + length(CAST(value AS BLOB))), 0) FROM rows",
        )
        return size

    def checkpoint_index(self, gid: int, node: int) -> int:
        """Return the last applied index on disk; 0 if no checkpoint was ever written."""
        (index,) = self._query_file(gid, node, DATA.file, "SELECT idx FROM position")
        return index

    def _query_file(self, gid: int, node: int, file: str, sql: str) -> Sequence[int]:
        with closing(open_reader(os.path.join(self.directory(gid, node), file))) as connection:
            row: Sequence[int] = connection.execute(sql).fetchone()
            return row


class SimulatedLabCluster(LabCluster):
    """A LabCluster in one simulated world: messages take 1 to 5 ms, commits 1 to 5 ms."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._world = World(settings.seed)
        self._clients = 0
        self._open: list[Clerk | ControllerClerk] = []
        self._cluster = self._new_cluster(self._world, "first", settings.gids)
        self._clusters = [self._cluster]

    def run(self, scenario: Scenario) -> None:
        outcome: list[Any] = []
        running = ensureDeferred(scenario(self))
        running.addBoth(outcome.append)
        try:
            finished = self._world.run_until(lambda: bool(outcome), SECONDS_MAX)
            assert finished, f"not finished after {SECONDS_MAX} s; {self._cluster.unfinished_work()}"
            if isinstance(outcome[0], Failure):
                outcome[0].raiseException()
            assert [cluster.checker.violations for cluster in self._clusters] == [[] for _ in self._clusters]
            assert [cluster.hub.handler_errors for cluster in self._clusters] == [[] for _ in self._clusters]
        finally:
            running.cancel()
            self._shut_down()

    @property
    def clock(self) -> IReactorTime:
        return self._world.clock

    def endpoints(self, gid: int) -> tuple[str, ...]:
        return self._cluster.endpoints(gid)

    def directory(self, gid: int, node: int) -> str:
        return os.path.join(self.settings.path, "first", self._name(gid, node))

    def leader(self, gid: int) -> int | None:
        name = self._cluster.leader(gid)
        return None if name is None else self._cluster.groups[gid].index(name) + 1

    async def start(self, gid: int, node: int) -> None:
        self._cluster.restart(self._name(gid, node))

    async def stop(self, gid: int, node: int) -> None:
        self._cluster.kill(self._name(gid, node))

    def set_unreliable(self, unreliable: bool) -> None:
        for cluster in self._clusters:
            cluster.hub.conditions = LAB_UNRELIABLE if unreliable else RELIABLE

    async def lead(self, gid: int, node: int) -> None:
        """Transfer leadership to this server."""
        while (leader := self.leader(gid)) != node:
            replica = None if leader is None else self._cluster.replica(self._name(gid, leader))
            if replica is not None:
                replica.step(TransferLeadership(node))
            await self.sleep(0.02)

    def isolate_from_peers(self, gid: int, node: int) -> None:
        """Drop all messages of the peers to this server until it restarts. Its own messages and those of clients
        arrive."""
        self._cluster.hub.stop_listening(f"peer:{self._name(gid, node)}")

    def first_slot(self, gid: int, node: int) -> int:
        """Return the lowest index in the log of a server."""
        replica = self._cluster.replica(self._name(gid, node))
        assert replica is not None
        return replica.status().first

    def clerk(self) -> Clerk:
        return self.close_at_end(self._cluster.clerk(self.new_client_name()))

    def controller_clerk(self) -> ControllerClerk:
        return self.close_at_end(self._cluster.controller_clerk(self.new_client_name()))

    def controller_clerk_of(self, node: int) -> ControllerClerk:
        """Return a ControllerClerk with a single controller's endpoint."""
        name = self.new_client_name()
        host, random = self._world.host(name), self._world.random_for(f"{name}/clerk")
        known = self.endpoints(CONTROLLERS)[node - 1 : node]
        return self.close_at_end(ControllerClerk(known, host.clock, random, self._cluster.hub.at(host)))

    def second_controllers(self) -> ClerkFactory:
        # Clock and trace are shared. The random numbers are not: both clusters could get the same id.
        world = World(self.settings.seed + 1)
        world.clock, world.trace = self._world.clock, self._world.trace
        second = self._new_cluster(world, "second", ())
        self._clusters.append(second)
        return _SecondClerkFactory(self, self._cluster, second)

    def new_client_name(self) -> str:
        """Return an unused host name."""
        self._clients += 1
        return f"client-{self._clients}"

    def close_at_end(self, clerk: Any) -> Any:
        """Register a clerk to be closed at the end; return it."""
        self._open.append(clerk)
        return clerk

    def _new_cluster(self, world: World, place: str, gids: Iterable[int]) -> Cluster:
        path = os.path.join(self.settings.path, place)
        os.mkdir(path)
        groups = {gid: len(NODES) for gid in gids}
        log_bytes_max, cores = self.settings.log_bytes_max, self._cores(groups)
        return Cluster(world, path, ClusterOptions(len(NODES), groups, SHARDS, log_bytes_max, consensus=cores))

    def _cores(self, gids: Iterable[int]) -> Mapping[int, str]:
        return dict.fromkeys((CONTROLLERS, *gids), self.settings.consensus)

    def _name(self, gid: int, node: int) -> str:
        return self._cluster.groups[gid][node - 1]

    def _shut_down(self) -> None:
        for clerk in self._open:
            clerk.close()
        for cluster in self._clusters:
            for name in cluster.alive:
                cluster.kill(name)


class _SecondClerkFactory(ClerkFactory):
    """Makes clerks with the controllers of one simulated cluster and the groups of another."""

    def __init__(self, lab: SimulatedLabCluster, first: Cluster, second: Cluster) -> None:
        self._lab = lab
        self._first = first
        self._second = second

    def clerk(self) -> Clerk:
        world, name = self._second.world, self._lab.new_client_name()
        host, random = world.host(name), world.random_for(f"{name}/clerk")
        network = _TwoNetworks(self._controllers, self._second.hub.at(host), self._first.hub.at(host))
        return self._lab.close_at_end(Clerk(self._controllers, host.clock, random, network))

    def controller_clerk(self) -> ControllerClerk:
        return self._lab.close_at_end(self._second.controller_clerk(self._lab.new_client_name()))

    @property
    def _controllers(self) -> tuple[str, ...]:
        return self._second.endpoints(CONTROLLERS)


class _TwoNetworks:
    """An INetwork that sends to the given endpoints over one network and to all others over another."""

    def __init__(self, endpoints: Iterable[str], network: SimulatedNetwork, default: SimulatedNetwork) -> None:
        self._endpoints = frozenset(endpoints)
        self._network = network
        self._default = default

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        self._network_of(endpoint).send(endpoint, verb, body)

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        return self._network_of(endpoint).call(endpoint, verb, body, timeout, *limit)

    def watch(self, endpoint: str, lost: Callable[[], None]) -> None:
        self._network_of(endpoint).watch(endpoint, lost)

    def close(self) -> Deferred[Any]:
        return gatherResults([self._network.close(), self._default.close()])

    def _network_of(self, endpoint: str) -> SimulatedNetwork:
        return self._network if endpoint in self._endpoints else self._default


def simulated(log_bytes_max: int = -1, gids: tuple[int, ...] = GIDS) -> Callable[[Scenario], Callable[..., None]]:
    """Turn a scenario into a pytest test that runs in simulated time, once with each core.

    The attribute ``scenario`` of the test is the original function, for ``test_over_sockets``.
    """

    def decorate(scenario: Scenario) -> Callable[..., None]:
        def test(consensus: str, tmp_path: Any) -> None:
            SimulatedLabCluster(Settings(str(tmp_path), log_bytes_max, gids, consensus=consensus)).run(scenario)

        test.__name__, test.__qualname__ = scenario.__name__, scenario.__qualname__
        test.__module__, test.__doc__ = scenario.__module__, scenario.__doc__
        test.scenario = scenario  # type: ignore[attr-defined]
        test.log_bytes_max = log_bytes_max  # type: ignore[attr-defined]
        test.gids = gids  # type: ignore[attr-defined]
        return test

    return decorate


# ── helpers of several scenarios ───────────────────────────────────────────────────────────────────


async def gather(awaitables: Iterable[Awaitable[Any]]) -> list[Any]:
    """Run all at the same time and return their results; raise the first error."""
    try:
        return list(
            await gatherResults([ensureDeferred(_await(awaitable)) for awaitable in awaitables], consumeErrors=True)
        )
    except FirstError as error:
        error.subFailure.raiseException()
        raise


async def _await(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


def hashed(old: str, new: str) -> str:
    """Return the value of a key after ``put_hash``: the 32-bit FNV-1a hash of old and new value, in decimal."""
    number = 0x811C9DC5
    for byte in (old + new).encode():
        number = (number ^ byte) * 0x01000193 % 2**32
    return str(number)


def random_text(rng: Random, length: int) -> str:
    return "".join("abcdefghijklmnopqrstuvwxyz"[int(rng.random() * 26)] for _ in range(length))


async def put_all(clerk: Clerk, values: Mapping[str, str]) -> None:
    """Put all values, one after the other."""
    for key, value in values.items():
        await clerk.put(key, value, timeout=TIMEOUT_SECONDS)


async def check_all(clerk: Clerk, values: Mapping[str, str]) -> None:
    """Get all keys, one after the other, and compare the values."""
    for key, value in values.items():
        assert await clerk.get(key, timeout=TIMEOUT_SECONDS) == value, f"key {key} of shard {shard_of(key, SHARDS)}"


async def check_and_append_all(lab: LabCluster, clerk: Clerk, values: dict[str, str]) -> None:
    """For each key, check the value, append five letters, and update ``values``."""
    for key, value in values.items():
        assert await clerk.get(key, timeout=TIMEOUT_SECONDS) == value, f"key {key}"
        addition = random_text(lab.rng, 5)
        await clerk.append(key, addition, timeout=TIMEOUT_SECONDS)
        values[key] = value + addition


async def get_available(lab: LabCluster, clerks: ClerkFactory, keys: Iterable[str]) -> dict[str, str]:
    """Get all keys at the same time, each with its own clerk; return the values received when two seconds pass without
    another one."""
    answers: dict[str, str] = {}
    gets = []
    for key in keys:
        getting = clerks.clerk().get(key, timeout=TIMEOUT_SECONDS)
        getting.addCallback(lambda value, key=key: answers.update({key: value}))
        gets.append(getting)
    count = -1
    while len(answers) > count:
        count = len(answers)
        await lab.sleep(2.0)
    for getting in gets:
        getting.addErrback(lambda failure: failure.trap(CancelledError) and None)
        getting.cancel()
    await gatherResults(gets)
    return answers


class Appender:
    """Appends random letters to its own key, one call after the other, until stopped.

    Attributes:
        value: the expected value of the key.
        count: completed appends.
    """

    def __init__(self, lab: LabCluster, key: str, value: str, length: int = 5, pause_seconds: float = 0.0) -> None:
        self.key = key
        self.value = value
        self.count = 0
        self._lab = lab
        self._clerk = lab.clerk()
        self._length = length
        self._pause_seconds = pause_seconds
        self._stopping = False
        self._task = ensureDeferred(self._run())

    def request_stop(self) -> None:
        """Start no further call."""
        self._stopping = True

    async def stop(self) -> None:
        """Start no further call, and wait for the one in progress."""
        self.request_stop()
        await self._task

    async def _run(self) -> None:
        while not self._stopping:
            addition = random_text(self._lab.rng, self._length)
            await self._clerk.append(self.key, addition, timeout=TIMEOUT_SECONDS)
            self.value += addition
            self.count += 1
            if self._pause_seconds:
                await self._lab.sleep(self._pause_seconds)


async def stop_and_check(appenders: Sequence[Appender], clerk: Clerk) -> None:
    """Stop all appenders, then check the value of each key."""
    await gather(appender.stop() for appender in appenders)
    assert all(appender.count for appender in appenders)
    await check_all(clerk, {appender.key: appender.value for appender in appenders})
