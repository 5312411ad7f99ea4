"""Permanently kills the destination group of a shard move, which an operator later abandons.

Configurations keep changing throughout.

Between the loss and the removal, the other faults pause. Each shard that does not depend on the dead group must stay
available. A destination that serves before it dies may also outlast a restore and the retirement of a source.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.controller_clerk import abandon_group
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.lost_groups import find_lost_member
from twisted_kv.operations.admin.restore import announce_revision, raise_revisions
from twisted_kv.replica.handlers.move_commits import COMMIT_SECONDS
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.simulation.checkers.checkers import CALLS_RETURN, UNFROZEN_AVAILABLE
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.workloads.administrators import Administrator
from twisted_kv.simulation.workloads.operators import CALL_SECONDS, RETRY_SECONDS
from twisted_kv.simulation.world.world import World, between, chance, one_of

_PHASES: Final[Mapping[str, Callable[[Mapping[str, Any], int], bool]]] = {
    "ordered": lambda copy, gid: copy["phase"] == "handing" and copy["taker"][0] == gid,
    "copying": lambda copy, gid: copy["at"] == gid and copy["phase"] == "pulling" and copy["chunk"] > 0,
    "frozen": lambda copy, gid: copy["phase"] == "leaving" and copy["taker"][0] == gid and not copy.get("is_offered"),
    "serving": lambda copy, gid: copy["at"] == gid and copy["phase"] == "serving",
}
"""For each phase of a move, a function that tests whether a shard copy shows a move to a given gid in that phase.

A new group has acknowledged nothing before it serves. In the earlier phases, nothing may therefore be lost, and all
checkers apply.
"""
PHASE_SECONDS_MAX: Final = 8.0
GRACE_SECONDS: Final = 1.0
LAST_REQUEST_SECONDS: Final = 0.3
"""How long to wait for the dead group's last request, which can still commit a move."""
REMOVAL_DELAYS: Final = (0.0, 0.0, 0.0, MEMBER_SETTINGS.new_owner_seconds)
"""The delays before removal, to which the controllers add a few seconds.

A long outage checks that no source gives up and freezes its shards.
"""
REMOVAL_SECONDS_MAX: Final = 90.0
SERVING_SECONDS: Final = (0.0, 0.3, 1.0)
RESTORED_BITS: Final = (20, 44, 48)
"""The sizes, in bits, by which a restore raises revisions.

A restore adds its backup's age in microseconds, so these stand for a second, half a year and nine years.
"""
REPORT_SECONDS: Final = 0.5
"""Time for the groups to report an older tool's restore, or the end of a move."""


class LostDestination:
    """The scenario that permanently kills the last group, which has not yet joined when the run begins.

    Args:
        phase: a key of ``_PHASES``.
    """

    def __init__(
        self, world: World, cluster: Cluster, history: CallHistory, phase: str, delays: Sequence[float] = REMOVAL_DELAYS
    ) -> None:
        self._delays = delays
        self.gid = max(cluster.groups)
        self._world = world
        self._cluster = cluster
        self._history = history
        self._phase = phase
        self._random = world.random_for("lost destination")
        self._admin = cluster.controller_clerk("remover")
        self._is_removed = False

    def run(self, nemesis: Nemesis, administrators: Sequence[Administrator], seconds: float) -> None:
        """Join the group, lose it and abandon it, while the other faults pause. Then they continue for ``seconds``."""
        world, cluster, members = self._world, self._cluster, self._cluster.groups[self.gid]
        world.run_for(between(self._random, 0.0, 1.5))
        nemesis.calm()
        world.run_for(GRACE_SECONDS)
        is_restored = self._restore()
        ensureDeferred(self._join())
        is_reached = world.run_until(self._has_reached_phase, PHASE_SECONDS_MAX)
        if is_reached and self._phase == "serving":
            self._serve(is_restored)
        for each in administrators:
            each.start()
        lost = cluster.checker.migrations.shards_held_by(self.gid)
        is_lost = is_reached and (self._phase == "serving" or not lost)
        identities = {replica.members.identity for name in members if (replica := cluster.replica(name))}
        has_claimed = cluster.report_of(self.gid).claimed_by in identities
        if is_lost:
            self._lose(lost, administrators)
        # Its last request may have been the claim.
        has_claimed = has_claimed or any(cluster.report_of(self.gid, each).is_abandoned for each in identities)
        nemesis.start()
        can_return = is_lost and not lost and bool(identities)
        returns_at_once = can_return and chance(self._random, 0.5)
        if not returns_at_once:
            world.run_for(seconds)
        if can_return and has_claimed:  # few runs get here, so the group returns in all of them, at once or later
            world.reach("abandoned group returned")
            with cluster.returning(members):
                world.run_for(seconds)
        elif returns_at_once:
            # It is indistinguishable from a new group, so it may join and receive the only copy of a shard.
            self._is_removed = False
            cluster.bring_back_group(members)
            world.run_for(seconds)

    def remove_again(self) -> None:
        """Abandon the group once more, since an administrator may have joined it after its removal."""
        if self._is_removed:
            self._wait_for([self._remove(0.0)], REMOVAL_SECONDS_MAX)

    async def _join(self) -> None:
        with suppress(KVError):
            await self._admin.join({self.gid: self._cluster.endpoints(self.gid)}, timeout=PHASE_SECONDS_MAX)

    def _serve(self, is_restored: bool) -> None:
        """Let the group serve for a while before it is lost. Its sources may keep or delete their copies, or retire."""
        world, cluster = self._world, self._cluster
        sources = [gid for gid in cluster.groups if gid not in (CONTROLLERS, self.gid)]
        match one_of(self._random, ("keep", "keep", "delete", "retire", "retire")):
            case "keep":
                world.reach("destination lost while its sources kept copies")
                for gid in sources:  # so they cannot get permission to delete a copy
                    cluster.hub.partition(cluster.groups[gid], cluster.groups[CONTROLLERS])
            case "retire":
                self._retire(one_of(self._random, sources))
                is_restored = self._restore() or is_restored
            case _:
                is_restored = self._restore() or is_restored
        if is_restored:
            world.reach("destination lost after a restore")
        world.run_for(one_of(self._random, SERVING_SECONDS))

    def _restore(self) -> bool:
        """In some runs, raise all revisions as ``twisted-kv restore`` does. Return whether that was attempted."""
        if not chance(self._random, 0.4):
            return False
        world, cluster, is_older_tool = self._world, self._cluster, chance(self._random, 0.5)
        highest = max(map(cluster.checker.migrations.model.revision_of, range(cluster.shards)))
        revision = highest + (1 << one_of(self._random, RESTORED_BITS))
        world.trace.record_notable("operator", "raises the revisions", revision=revision)

        async def restore() -> None:
            clerk = cluster.clerk(f"restore-{revision}")
            router = clerk.router
            with suppress(KVError):
                if not is_older_tool:
                    await announce_revision(self._admin, revision, CALL_SECONDS)
                await raise_revisions(clerk, router.clock, router.network, revision, CALL_SECONDS)
            await clerk.close()

        self._wait_for([restore()], REMOVAL_SECONDS_MAX)
        world.run_for(REPORT_SECONDS if is_older_tool else 0.0)
        return True

    def _retire(self, gid: int) -> None:
        """Remove a group, and shut it down permanently once no group needs it."""
        world, cluster = self._world, self._cluster

        def is_free() -> bool:
            leaders = [cluster.leader(each) for each in cluster.groups if each != CONTROLLERS]
            machines = [cluster.machine(name) for name in leaders if name]
            is_moving = any(gid in each.configuration.groups or each.status().migrations for each in machines)
            return len(machines) == len(leaders) and not is_moving

        self._admin.leave([gid], timeout=PHASE_SECONDS_MAX).addErrback(lambda failure: failure.trap(KVError))
        if world.run_until(is_free, PHASE_SECONDS_MAX):
            world.run_for(REPORT_SECONDS)
            world.trace.record_notable("operator", "shuts down a retired group", gid=gid)
            world.reach("destination lost after its source retired")
            cluster.lose_group(gid)
            cluster.forget_group(gid)

    def _lose(self, lost: Collection[int], administrators: Sequence[Administrator]) -> None:
        """Kill the group, which has the only copy of the shards ``lost``. Check the others until it is abandoned."""
        world, cluster = self._world, self._cluster
        world.trace.record_notable("operator", "loses a destination", gid=self.gid, phase=self._phase)
        world.reach("destination lost with its own shards" if lost else "destination lost without a whole shard")
        cluster.lose_group(self.gid)
        self._history.lose(lambda key: shard_of_key(key, cluster.shards) in lost, lambda call: True)
        for each in administrators:
            each.lost_gid = self.gid
        # A source that was cut off may still be trying to commit a move.
        seconds = LAST_REQUEST_SECONDS + (COMMIT_SECONDS if cluster.hub.cuts else 0.0)
        cluster.hub.heal()
        world.run_for(seconds)
        probes = [self._probe(shard) for shard in range(cluster.shards) if self._is_independent(shard)]
        self._wait_for([*probes, self._remove(one_of(self._random, self._delays))], REMOVAL_SECONDS_MAX)
        for each in administrators:
            each.lost_gid = None

    def _has_reached_phase(self) -> bool:
        cluster, is_reached = self._cluster, _PHASES[self._phase]
        leaders = [(gid, name) for gid in cluster.groups if gid != CONTROLLERS and (name := cluster.leader(gid))]
        copies = [copy | {"at": gid} for gid, name in leaders for copy in cluster.machine(name).shards_status()]
        return any(is_reached(copy, self.gid) for copy in copies)

    def _is_independent(self, shard: int) -> bool:
        """Return whether a running group serves a shard, and no move of it to the dead group is committed."""
        cluster = self._cluster
        leaders = {gid: name for gid in cluster.groups if (name := cluster.leader(gid))}
        if CONTROLLERS not in leaders:
            return False
        controllers = cluster.machine(leaders.pop(CONTROLLERS))
        holder, source = controllers.history[-1].holders[shard], controllers.history[-1].sources[shard]
        copies = [cluster.machine(name).shard_table.serving.get(shard) for name in leaders.values()]
        served = {copy.num for copy in copies if copy is not None}
        if holder.num in served:
            return True
        is_independent = source is not None and source.num in served and controllers.is_move_open(shard)
        if is_independent and holder.gid == self.gid:
            self._world.reach("shard served for a lost destination")
        return is_independent

    async def _probe(self, shard: int) -> None:
        """Repeatedly read a key in a shard, occasionally with a new Clerk."""
        cluster, random = self._cluster, self._world.random_for(f"probe-{shard}")
        key = next(key for n in count() if shard_of_key(key := f"probe{n}", cluster.shards) == shard)
        for number in count():
            clerk = cluster.clerk(f"probe-{shard}~{number}")
            try:
                while not self._is_removed and chance(random, 0.8):
                    await clerk.get(key)
                    await deferLater(self._world.clock, between(random, 0.2, 1.0))
            except KVError as error:
                text = f"shard {shard} was not frozen for the lost group {self.gid}, but a call failed: {error!r}"
                cluster.checker.add_violation(UNFROZEN_AVAILABLE, text)
                return
            finally:
                await clerk.close()
            if self._is_removed:
                return

    async def _remove(self, delay: float) -> None:
        """Run ``twisted-kv abandon`` until it finds nothing to do: the gid may have joined several times."""
        await deferLater(self._world.clock, delay)
        while True:
            with suppress(KVError):
                newest = await self._admin.query(-1, timeout=CALL_SECONDS)
                try:
                    member = await find_lost_member(self._admin, newest, self.gid, CALL_SECONDS)
                except CommandRefused:
                    self._is_removed = True
                    return
                await abandon_group(self._admin, member, REMOVAL_SECONDS_MAX)
                if self.gid in self._cluster.groups:
                    self._cluster.forget_group(self.gid)
            await deferLater(self._world.clock, RETRY_SECONDS)

    def _wait_for(self, coroutines: Sequence[Any], seconds_max: float) -> None:
        ended: list[Any] = []
        for each in coroutines:
            ensureDeferred(each).addBoth(ended.append)
        if not self._world.run_until(lambda: len(ended) == len(coroutines), seconds_max):
            self._cluster.checker.add_violation(CALLS_RETURN, f"calls about the lost group {self.gid} have not ended")
        for failure in filter(None, ended):
            failure.raiseException()
