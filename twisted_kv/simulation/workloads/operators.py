"""Operators who replace servers, and recover groups that have lost their majority, while faults are injected."""

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.errors import CommandRefused, KVError, Unavailable
from twisted_kv.operations.admin import group_changes
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.migrations import LostWrites
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.workloads.actor import Actor
from twisted_kv.simulation.world.world import World, between, chance, one_of, shuffled

CALL_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.3
STOP_SECONDS: Final = (0.0, 3.0)
"""The range of times for which a removed server keeps running, and can stop by itself or disturb the others."""

OFF_SECONDS: Final = ((0.0, 0.1), (0.5, 5.0))
"""How long the server whose directory is used for a recovery has been off when the others are lost."""
CHECK_SECONDS: Final = 0.2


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
        self._controllers: Sequence[str] = ()

    @property
    def _clerk(self) -> ControllerClerk:
        """A client with the current list of controllers. A new client refuses a list of mostly removed servers."""
        if (controllers := self._cluster.endpoints(CONTROLLERS)) != self._controllers:
            self._controllers, self._current_clerk = controllers, self._cluster.controller_clerk("operator of servers")
        return self._current_clerk

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *self.pause_seconds))
        if not self._stopping:
            await self._change()

    @abstractmethod
    async def _change(self) -> None:
        """Make one change."""

    async def _repeat(self, work: Callable[[], Awaitable[Any]]) -> None:
        """Retry the work until it succeeds."""
        while True:
            try:
                await work()
                return
            except KVError, CommandRefused:
                await deferLater(self._clock, RETRY_SECONDS)

    def _admin(self, gid: int) -> MemberAdmin:
        endpoints = self._cluster.endpoints(gid)
        return MemberAdmin(gid, endpoints, self._call_leader, self._clock, CALL_SECONDS, lambda line: None)

    async def _readdress(self, gid: int) -> None:
        endpoints = self._cluster.endpoints(gid)
        if (await self._clerk.query(-1, timeout=CALL_SECONDS)).groups.get(gid, endpoints) != endpoints:
            await self._clerk.readdress(gid, endpoints, timeout=CALL_SECONDS)

    async def _run_readdress_command(
        self, gid: int, endpoints: Sequence[str], newer_servers_lost: bool = False
    ) -> None:
        """Run ``twisted-kv readdress``, and decline if it offers to continue without an unresponsive server."""
        await group_changes.readdress(
            self._clerk,
            self._clock,
            gid,
            endpoints,
            CALL_TIMEOUT_SECONDS,
            newer_servers_lost=newer_servers_lost,
            accept_missing=lambda missing: False,
        )


class ServerReplacer(Operator):
    """Replaces servers one at a time.

    Half of the time the old server is killed first, and otherwise it keeps running.
    """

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
        # The controllers cannot be recovered from an old directory, because groups have already applied their last
        # configurations.
        lowest = 1 if self._from_old_directories else CONTROLLERS
        # A server of a pair that has left its epoch needs controllers that remember their decisions.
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
        shards = self._cluster.shards  # all controllers may be down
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
        """Make a recovered group serve again, by registering it with the controllers."""
        if gid != CONTROLLERS:
            await self._repeat(lambda: self._readdress_recovered(gid))

    async def _readdress_recovered(self, gid: int) -> None:
        endpoints = self._cluster.endpoints(gid)
        await self._run_readdress_command(gid, endpoints, self._from_old_directories)
        # If the server stops answering during the checks, the command changes only the addresses.
        recovered = await group_changes.find_recovered(self._clerk, endpoints)
        if recovered is None:
            raise Unavailable("the recovered server does not answer")
        owner = await self._clerk.owner(gid, claimed_by=[recovered.identity], timeout=CALL_SECONDS)
        if owner.identity != recovered.identity:
            raise Unavailable(f"the recovered server does not have the claim of group {gid} yet")

    async def _return_in_vain(self, name: str) -> None:
        """Start a lost server, and wait until it has stopped by itself."""
        self._world.trace.record_notable(name, "comes back")
        self._cluster.restart(name)
        while name in self._cluster.alive:
            await deferLater(self._clock, CHECK_SECONDS)
