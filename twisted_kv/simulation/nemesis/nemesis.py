"""Injects the faults of a plan at random times.

Each fault is a method of ``Nemesis`` or its base classes. It is undone after some time; ``calm`` undoes all of them
immediately. The cluster is used through the protocol ``TargetCluster``.
"""

from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.simulation.nemesis.crash_points import CrashPoints
from twisted_kv.simulation.nemesis.crashes import Crashes
from twisted_kv.simulation.nemesis.fault_base import TargetCluster
from twisted_kv.simulation.nemesis.network_faults import NetworkFaults
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.nemesis.process_faults import ProcessFaults
from twisted_kv.simulation.world.links import RELIABLE
from twisted_kv.simulation.world.world import World, between, one_of, weighted


class Nemesis(Crashes, CrashPoints, NetworkFaults, ProcessFaults):
    """Injects the faults of a plan into a cluster."""

    def __init__(self, world: World, cluster: TargetCluster, plan: Plan) -> None:
        super().__init__(world, cluster, plan)
        self._pause_factor = one_of(self._random, (0.25, 0.6, 1.5))
        # Each run leaves out some faults, so that the others occur more often (swarm testing).
        chosen = {name: weight for name, weight in plan.faults.items() if self._random.random() < 0.7}
        self._faults = chosen or plan.faults
        self._next = Timer(self._world.clock)
        self._waits_for_same_leader = self._random.random() < 0.3
        self._gid_without_source: int | None = None
        self.faults = 0
        cluster.on_crash_point = self.reach_crash_point

    def start(self) -> None:
        """Apply the plan's network conditions, and start injecting faults."""
        self._is_calm = False
        self._cluster.hub.conditions = self._plan.conditions
        if self._faults:
            self._schedule_next()

    def calm(self) -> None:
        """Stop injecting faults and undo them all.

        This restores links, resumes and restarts members, repairs disks, and delivers withheld messages.
        """
        self._next.stop()
        self._network_fault += 1
        self._is_calm = True
        self._handlers.clear()
        self._gid_without_source = None
        cluster = self._cluster
        cluster.replayed_commands.stop()
        cluster.capacities.clear()
        self._heal()
        cluster.hub.conditions = RELIABLE
        cluster.hub.release_withheld()
        for name in cluster.alive:
            if cluster.is_paused(name):
                cluster.resume(name)
            self._repair_disks(name)
        for name in list(cluster.dead):
            self._restart(name)

    def kill_at_shard_copy(self) -> None:
        """Cut off and soon kill the next member that sends a shard's rows. Then cut off the next leader.

        That leader may have applied less of the log than its predecessor, and has to continue the copy of the shard
        (docs/internals/moving-shards.md).
        """

        def isolate(member: str) -> None:
            self._gid_without_source = self._gid_of(member)
            self._cut_off(member)
            self._world.clock.callLater(between(self._random, 0.02, 0.2), self._kill_at_point, member, "give walk")

        self._handlers["give walk"] = isolate

    def split_at_promotion(self) -> None:
        """Split a group of two voters when its leader has committed a third voter.

        Only the other voter, which does not know about the change, can then reach the controllers.
        """

        def split(member: str) -> None:
            gid, replica = self._gid_of(member), self._cluster.replica(member)
            group, voters = self._cluster.groups[gid], replica.members.incarnations
            apart = [name for name in group if name != member and self._cluster.node_of(name) in voters]
            if gid in self._cluster.self_changing and len(apart) == 1 and replica.is_leader:
                self._start_network_fault()
                self._cluster.hub.partition(
                    [*apart, *self._cluster.groups[0]], [each for each in group if each != apart[0]]
                )
            else:
                self.split_at_promotion()

        self._handlers["before promotion"] = split

    def reunite_at_leave(self) -> None:
        """When a server of a pair leaves its epoch, reconnect it to its peer, but drop the controllers' replies.

        In half of the cases, the server also restarts.
        """

        def reunite(member: str) -> None:
            self._start_network_fault()
            for name in self._cluster.groups[self._gid_of(member)]:
                self._restart(name)
                for controller in self._cluster.groups[0]:
                    self._cluster.hub.cut(controller, name)
            if self._random.random() < 0.5:
                self._world.clock.callLater(0.05, self._kill_at_point, member, "after leave")
                self._world.clock.callLater(0.1, self._restart, member)

        self._handlers["after leave"] = reunite

    def isolate_at_leave(self) -> float:
        """Cut the links within a group, and delay the first server that then leaves its epoch.

        That server cannot reach the controllers for a while, so that its peer is the first to ask to continue alone.
        """
        seconds, groups = self._plan.lasting_seconds[1], self._cluster.groups

        def isolate(member: str) -> None:
            for controller in groups[0]:
                self._cluster.hub.cut(member, controller)
                self._world.clock.callLater(seconds / 5, self._restore_link, self._network_fault, member, controller)

        self._start_network_fault(seconds)
        self._cluster.hub.partition(*[[name] for name in groups[max(groups)]])
        self._handlers["after leave"] = isolate
        return seconds

    def reach_crash_point(self, moment: str, member: str) -> None:
        """Handle a member at a crash point."""
        if moment == "before lead":
            self._on_leader(member)
            if self._gid_of(member) == self._gid_without_source:
                self._gid_without_source = None
                self._cut_off(member)
        self._run_handler(moment, member)

    def _schedule_next(self, at_least: float = 0.0) -> None:
        pause = between(self._random, *self._plan.every_seconds) * self._pause_factor
        self._next.start(max(pause, at_least), self._inject_fault)

    def _inject_fault(self) -> None:
        name = weighted(self._random, self._faults)
        self.faults += 1
        self._world.trace.record_notable("nemesis", name)
        pause: float | None = getattr(self, name)()
        self._schedule_next(pause or 0.0)
