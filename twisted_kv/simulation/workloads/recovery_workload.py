"""An operator of groups that lose a majority of their servers for good, while faults are injected."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from twisted.internet.task import deferLater

from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.migrations import LostWrites
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.workloads.member_workload import Operator
from twisted_kv.simulation.world.world import World, between, chance, one_of, shuffled

OFF_SECONDS: Final = ((0.0, 0.1), (0.5, 5.0))
"""How long a server is off before the others are lost, whose directory is used."""
CHECK_SECONDS: Final = 0.2


class GroupRecoverer(Operator):
    """Recovers a group, or the controllers, from a minority of its servers, and adds servers.

    A lost server may come back; it must stop by itself.
    """

    pause_seconds = (0.5, 4.0)

    def __init__(self, world: World, cluster: Cluster, history: CallHistory, from_old_directories: bool) -> None:
        super().__init__(world, cluster)
        self._history = history
        self._from_old_directories = from_old_directories

    async def _change(self) -> None:
        cluster = self._cluster
        # Controllers cannot continue without their last configurations: the groups have applied them.
        lowest = 1 if self._from_old_directories else CONTROLLERS
        # A server of two that has left its epoch needs controllers that remember their decisions.
        if not all(map(cluster.survives_loss, cluster.self_changing)):
            lowest = 1
        gids = [gid for gid in cluster.groups if gid >= lowest and gid not in cluster.self_changing]
        if not gids:
            return
        gid = one_of(self._random, gids)
        before = list(cluster.groups[gid])
        left = await self._switch_off(before) if self._from_old_directories else ()
        found = cluster.lose_majority(gid, self._random, left)
        if found is None:
            return
        survivor = found.survivor
        if found.lost_writes is not None:
            self._record_loss(found.lost_writes)
        self._world.trace.record_notable("operator", "recovers a group", gid=gid, by=survivor)
        lost = [name for name in before if name != survivor]
        await self._complete(gid, lost)
        if chance(self._random, 0.5):
            await self._return_in_vain(one_of(self._random, lost))
        for _ in lost:
            await self._add_server(gid)
        self._world.trace.record_notable("operator", "has recovered a group", gid=gid)
        self.replaced += len(lost)

    async def _switch_off(self, members: Sequence[str]) -> Sequence[str]:
        """Stop a minority of the members for some time, and return them."""
        off = shuffled(self._random, list(members))[: (len(members) - 1) // 2]
        for name in off:
            self._cluster.lose(name)
            await deferLater(self._clock, between(self._random, *one_of(self._random, OFF_SECONDS)))
        return off

    def _record_loss(self, lost: LostWrites) -> None:
        shards = len(self._cluster.newest_configuration().shards)
        self._history.lose(
            lambda key: shard_of_key(key, shards) in lost.shards,
            lambda call: shard_of_key(call.key, shards) in lost.received or (call.key, call.argument) in lost.writes,
        )

    async def _add_server(self, gid: int) -> None:
        cluster, admin = self._cluster, self._admin(gid)
        name = cluster.add_server(gid)
        admin.ask_also(cluster.peer_endpoint(name))
        await self._repeat(lambda: admin.add(cluster.node_of(name), cluster.peer_endpoint(name)))
        await self._repeat(lambda: self._readdress(gid))

    async def _complete(self, gid: int, lost: Sequence[str]) -> None:
        """Let a recovered group serve."""
        if gid != CONTROLLERS:
            await self._repeat(lambda: self._give_claim(gid, self._cluster.endpoints(gid), self._from_old_directories))

    async def _return_in_vain(self, name: str) -> None:
        """Start a lost server, and wait until it has stopped by itself."""
        self._world.trace.record_notable(name, "comes back")
        self._cluster.restart(name)
        while name in self._cluster.alive:
            await deferLater(self._clock, CHECK_SECONDS)
