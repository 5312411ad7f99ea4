"""An operator who replaces servers by new ones, while faults are injected."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from twisted.internet.task import deferLater

from twisted_kv.admin.member_admin import MemberAdmin
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.errors import KVError, Unavailable
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.workloads.workload import Actor
from twisted_kv.simulation.world.world import World, between, chance, one_of

CALL_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.3
STOP_SECONDS: Final = (0.0, 3.0)
"""Time in which a removed server can stop by itself, or disturb the others."""


class Operator(Actor):
    """Changes the servers of groups.

    Attributes:
        pause_seconds: (least, most) time before each change.
        replaced: number of servers that were replaced.
    """

    pause_seconds = (0.2, 2.0)

    def __init__(self, world: World, cluster: Cluster) -> None:
        host, random = world.host("operator of servers"), world.random_for("replacements")
        super().__init__(host.clock, random)
        self.replaced = 0
        self._world = world
        self._cluster = cluster
        self._call_leader = LeaderPool(host.clock, random, cluster.hub.at(host))
        self._clerk = cluster.controller_clerk("operator of servers")

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *self.pause_seconds))
        if not self._stopping:
            await self._change()

    @abstractmethod
    async def _change(self) -> None:
        """Make one change."""

    async def _repeat(self, work: Callable[[], Awaitable[Any]]) -> None:
        """Do it until it has succeeded."""
        while True:
            try:
                await work()
                return
            except KVError:
                await deferLater(self._clock, RETRY_SECONDS)

    def _admin(self, gid: int) -> MemberAdmin:
        endpoints = self._cluster.endpoints(gid)
        return MemberAdmin(gid, endpoints, self._call_leader, self._clock, CALL_SECONDS, lambda line: None)

    async def _readdress(self, gid: int) -> None:
        endpoints = self._cluster.endpoints(gid)
        if (await self._clerk.query(-1, timeout=CALL_SECONDS)).groups.get(gid, endpoints) != endpoints:
            await self._clerk.readdress(gid, endpoints, timeout=CALL_SECONDS)

    async def _give_claim(self, gid: int, endpoints: Sequence[str], newer_servers_lost: bool = False) -> None:
        """Do what ``twisted-kv readdress`` does for a recovered group."""
        [server] = (await self._clerk.probe(endpoints, timeout=CALL_SECONDS)).values()
        if server is None or not server.identity:
            raise Unavailable("the recovered server has not started yet")
        for former, epoch in zip(server.former_identities, server.former_epochs, strict=True):
            claim: Any = {"disclaimed": former, "claimant": server.identity}
            claim |= {} if newer_servers_lost else {"known_epoch": epoch, "known_index": server.recovered_index}
            await self._clerk.readdress(gid, endpoints, **claim, timeout=CALL_SECONDS)


class ServerReplacer(Operator):
    """Replaces one server after the other. Half of them are lost at that moment, the others work."""

    async def _change(self) -> None:
        await self._replace_one(one_of(self._random, [gid for gid in self._cluster.groups if gid >= 0]))

    def _add_successor(self, gid: int, old: str) -> str:
        return self._cluster.add_server(gid)

    async def _replace_one(self, gid: int) -> None:
        cluster = self._cluster
        may_be_lost = gid not in cluster.self_changing or cluster.survives_loss(gid)
        old = one_of(self._random, list(cluster.groups[gid]))
        new = self._add_successor(gid, old)
        is_lost = chance(self._random, 0.5) and may_be_lost
        self._world.trace.record_notable("operator", "replaces a server", old=old, new=new, lost=is_lost)
        if is_lost:
            cluster.lose(old)
        cluster.expect_removal(old)
        await self._repeat(lambda: self._replace(gid, old, new, is_lost))
        await deferLater(self._clock, between(self._random, *STOP_SECONDS))
        cluster.forget(old)
        if gid != CONTROLLERS:
            await self._repeat(lambda: self._readdress(gid))
        self._world.trace.record_notable("operator", "has replaced a server", old=old, new=new)
        self.replaced += 1

    async def _replace(self, gid: int, old: str, new: str, is_lost: bool) -> None:
        cluster = self._cluster
        admin, node, endpoint = self._admin(gid), cluster.node_of(new), cluster.peer_endpoint(new)
        if node == cluster.node_of(old):
            await admin.replace_by_learner(node, endpoint)
            await admin.add(node, endpoint)
        else:
            await admin.replace(cluster.node_of(old), node, endpoint, is_lost)
