"""An operator who replaces servers by new ones, while faults are injected."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from twisted.internet.task import deferLater

from twisted_kv.client.leader_pool import LeaderPool
from twisted_kv.client.member_admin import MemberAdmin
from twisted_kv.errors import KVError
from twisted_kv.simulation.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.runner.workload import Actor
from twisted_kv.simulation.world import World, between, chance, one_of

PAUSE_SECONDS: Final = (0.2, 2.0)
"""Time between two replacements."""
CALL_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.3
STOP_SECONDS: Final = (0.0, 3.0)
"""Time in which a removed server can stop by itself, or disturb the others."""


class Operator(Actor):
    """Changes the servers of groups.

    Attributes:
        replaced: number of servers that were replaced.
    """

    def __init__(self, world: World, cluster: Cluster) -> None:
        host, random = world.host("operator of servers"), world.random_for("replacements")
        super().__init__(host.clock, random)
        self.replaced = 0
        self._world = world
        self._cluster = cluster
        self._call_leader = LeaderPool(host.clock, random, cluster.hub.at(host))
        self._clerk = cluster.controller_clerk("operator of servers")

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


class ServerReplacer(Operator):
    """Replaces one server after the other. Half of them are lost at that moment, the others work."""

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))
        if self._stopping:
            return
        cluster = self._cluster
        gid = one_of(self._random, [gid for gid in cluster.groups if gid >= 0])
        may_be_lost = gid not in cluster.self_changing or cluster.survives_loss(gid)
        old, new = one_of(self._random, list(cluster.groups[gid])), cluster.add_server(gid)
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
        admin = self._admin(gid)
        await admin.replace(cluster.node_of(old), cluster.node_of(new), cluster.peer_endpoint(new), is_lost)
