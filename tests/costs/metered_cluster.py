"""A simulated cluster with any number of groups, which counts the traffic and the log entries of each group.

It runs the production servers of the growth tests. Every link has the same fixed latency, and disks take no time, so
the duration of a call is proportional to its sequential round trips.
"""

import resource
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from tests.growth.growth_cluster import CLIENT, GID, REDIS_PORT, Cluster, running_cluster
from tests.growth.growth_meter import Meter
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import SHARDS_DEFAULT
from twisted_kv.simulation.world.tcp_reactor import SimulatedSocket
from twisted_kv.simulation.world.world import World
from twisted_kv.storage.ballast import Ballast
from twisted_kv.transport.network import PBNetwork

ROUND_TRIP_SECONDS = 0.0005
MEMBERS = 3
CONTROLLERS = 0
LISTENER_GID = 99
"""The Redis listener runs in a group that never joins, so its costs do not depend on which servers are leaders."""
OPEN_FILES = 4096


class Usage:
    """The requests, bytes and connections since a measurement began, by the gid of the server that was called.

    Args:
        includes_upkeep: whether to count the traffic within a group, and between a group and the controllers.
    """

    def __init__(self, includes_upkeep: bool = False) -> None:
        self._includes_upkeep = includes_upkeep
        self.requests: Counter[int] = Counter()
        self.bytes: Counter[int] = Counter()
        self.connections: defaultdict[int, set[SimulatedSocket]] = defaultdict(set)

    def on_request(self, source: str, target: str) -> None:
        if (gid := self._charged_group(source, target)) is not None:
            self.requests[gid] += 1

    def on_data(self, socket: SimulatedSocket, size: int) -> None:
        client = socket if socket.is_client else socket.other
        if (gid := self._charged_group(client.host.name, client.peer_name)) is not None:
            self.bytes[gid] += size
            self.connections[gid].add(client)

    def _charged_group(self, source: str, target: str) -> int | None:
        gid = _gid_at(target)
        is_upkeep = source != CLIENT and gid in (CONTROLLERS, _gid_at(source))
        return None if gid == LISTENER_GID or (is_upkeep and not self._includes_upkeep) else gid


class MeteredCluster(Cluster):
    """Three controllers, a number of groups, and a Redis listener.

    Attributes:
        usage: the current measurement. Replace it to start another one.
    """

    shards, link_seconds, listener_gid = SHARDS_DEFAULT, (ROUND_TRIP_SECONDS / 2,) * 2, LISTENER_GID
    listeners = {"redis": REDIS_PORT}  # noqa: RUF012

    def __init__(self, path: Path, world: World, meter: Meter, members: int, groups: int) -> None:
        super().__init__(path, world, meter, members)
        self.gids = range(GID, GID + groups)
        self.members = dict.fromkeys((CONTROLLERS, *self.gids), members)
        self.controllers = self.endpoints(CONTROLLERS)
        self.usage = Usage()
        self._clerks: list[tuple[Clerk, PBNetwork]] = []

    async def open(self) -> None:
        for gid, count in self.members.items():
            for node in range(1, count + 1):
                await self.start(gid, node)
        await self.admin.join({gid: self.endpoints(gid) for gid in self.gids})
        await self.until(lambda: all(self.member(gid=gid).machine.shard_table.serving for gid in self.gids))
        await self.admin.close()
        await self.network.close()
        await self.sleep(3)  # the groups raise their feature level

    async def start_listener(self) -> None:
        """Start the Redis listener, unless it is running."""
        if LISTENER_GID not in self.members:
            self.members[LISTENER_GID] = 1
            await self.start(LISTENER_GID)
            await self.sleep(1)

    def set_processors(self, work_per_second: float) -> None:
        """Set the speed of every group's servers, for the work that is charged with ``VirtualClock.spend``."""
        for (gid, _), host in self._hosts.items():
            if gid != CONTROLLERS:
                host.clock.set_processor(work_per_second)

    def open_clerk(self) -> Clerk:
        """Return a Clerk with its own connections. ``close_clerks`` closes it."""
        network = PBNetwork(self.reactor)
        self._clerks.append((Clerk(self.controllers, self.reactor, self.random, network), network))
        return self._clerks[-1][0]

    def shared_clerk(self) -> Clerk:
        """Return the most recently opened Clerk, or a new one."""
        return self._clerks[-1][0] if self._clerks else self.open_clerk()

    async def close_clerks(self) -> None:
        while self._clerks:
            clerk, network = self._clerks.pop()
            await clerk.close()
            await network.close()

    def log_lengths(self) -> Counter[int]:
        """Return the index of the last applied entry of each group."""
        nodes = range(1, self.members[GID] + 1)
        return Counter({gid: max([self.member(node, gid).replica.applied for node in nodes]) for gid in self.gids})


def _gid_at(address: str) -> int:
    return int(address.split(".")[2])


@contextmanager
def metered_cluster(groups: int, seed: int = 1, members: int = MEMBERS) -> Iterator[MeteredCluster]:
    """Start a cluster, and stop it when the block ends."""
    clusters: list[MeteredCluster] = []
    send_data = SimulatedSocket._send

    def make(*arguments: Any) -> MeteredCluster:
        clusters.append(MeteredCluster(*arguments, groups=groups))
        return clusters[0]

    def count_data(socket: SimulatedSocket, data: bytes) -> None:
        clusters[0].usage.on_data(socket, len(data))
        send_data(socket, data)

    def count_requests(method: Callable[..., Any]) -> Callable[..., Any]:
        def counted(network: PBNetwork, endpoint: str, *arguments: Any, **options: Any) -> Any:
            clusters[0].usage.on_request(network._reactor._host.name, endpoint.split(":")[1])
            return method(network, endpoint, *arguments, **options)

        return counted

    with ExitStack() as stack:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if 0 < soft < OPEN_FILES:
            resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES if hard < 0 else min(OPEN_FILES, hard), hard))
            stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        stack.enter_context(patch("twisted_kv.storage.directory.Ballast", lambda path, _: Ballast(path, 0)))
        stack.enter_context(patch.object(SimulatedSocket, "_send", count_data))
        for name in ("call", "send"):
            stack.enter_context(patch.object(PBNetwork, name, count_requests(getattr(PBNetwork, name))))
        cluster = stack.enter_context(running_cluster(Meter(), members, make, seed))
        yield cluster
        cluster.run(MeteredCluster.close_clerks)
