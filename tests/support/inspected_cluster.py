"""A simulated cluster for this project's own tests, which can have other settings and shows its members."""

from typing import Any, NamedTuple

from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member import Member
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.simulation.cluster.cluster import ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.simulation.world.disk import SimulatedDisk
from twisted_kv.testing import SimulatedCluster


class MemberView(NamedTuple):
    """What tests may look at in a running member. It is outdated when the member restarts."""

    server: Member
    machine: Any
    log_disk: SimulatedDisk
    data_disk: SimulatedDisk

    @property
    def replica(self) -> Replica:
        return self.server.replica

    @property
    def parts(self) -> MemberParts:
        return self.server.parts


class InspectedCluster(SimulatedCluster):
    """Takes the arguments of SimulatedCluster, the ``knobs``, and more ``options`` as in ClusterOptions."""

    def __init__(self, *arguments, knobs=DEFAULT_KNOBS, options=frozendict(), **named):
        super().__init__(*arguments, **named)
        self.knobs = knobs
        self._options = ClusterOptions(knobs=knobs, **options)

    @property
    def hub(self):
        """The network."""
        return self._open_cluster.hub

    def member(self, name):
        running = self._open_cluster.running(name)
        return MemberView(running.member, running.machine, *running.disks)

    def directory_of(self, name):
        return self._open_cluster._by_name[name].path

    def leading_member(self, gid):
        return self.member(self.leader(gid))

    def endpoints_of(self, gid):
        """Return the endpoints of a group, or with 0 of the controllers."""
        return self._open_cluster.endpoints(gid)

    def newest_configuration(self):
        return self._open_cluster.newest_configuration()

    def pass_until(self, condition, seconds):
        """Let at most this much time pass, and return whether the condition has become true."""
        return self._pass_until(condition, seconds)

    def clerk(self, name="", **changes):
        """Return a Clerk with these changes to its settings."""
        return self._make_clerk(name, self.knobs.changed(**changes).client)

    def plain_clerk(self, name, *identity, **changes):
        """Return a Clerk that overrides no method, unlike those that record their calls."""
        return self._open_cluster.clerk(name, *identity, settings=self.knobs.changed(**changes).client)
