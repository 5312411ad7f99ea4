"""Waiting for a cluster, and the reason why it is not settled."""

from types import SimpleNamespace

from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.cluster_state import CONTROLLERS, ClusterState
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.status import MachineStatus


class SettledCluster(ClusterState):
    """A controller and a group of one member, whose state the test sets."""

    groups = {CONTROLLERS: ["c"], 100: ["a"]}  # noqa: RUF012
    alive = ("c", "a")

    def __init__(self):
        super().__init__(World(1), InvariantChecker())
        self.has_leader = True
        self.commit = 5
        self.listed = ("e",)
        self.facts = MachineStatus(configuration=3, migrations=0, locks=0, open_transactions=0, users=0)

    def leader(self, gid, members=None):
        return self.groups[gid][0] if self.has_leader else None

    def replica(self, name):
        return SimpleNamespace(applied=5, status=lambda: SimpleNamespace(commit=self.commit))

    def machine(self, name):
        newest = SimpleNamespace(num=3, groups={100: self.listed})
        return SimpleNamespace(status=lambda: self.facts, query=lambda _: SimpleNamespace(configuration=newest))

    def endpoints(self, gid):
        return ("e",)


def test_a_cluster_is_settled_when_nothing_is_left_to_do():
    cluster = SettledCluster()
    assert cluster.unfinished_work() == "" and cluster.settle()
    assert cluster.wait_for_leader(100) == "a"
    cluster.facts.migrations = 2
    assert cluster.unfinished_work() == "group 100 has 2 unfinished migrations"
    cluster.facts.configuration = 2
    assert cluster.unfinished_work() == "group 100 is at configuration 2 of 3"
    assert cluster.configurations_left(cluster.groups) == 1
    cluster.listed = ("elsewhere",)
    assert cluster.unfinished_work() == "group 100 is listed at ('elsewhere',)"
    cluster.commit = 6
    assert cluster.unfinished_work() == "c is still applying a committed entry"
    cluster.has_leader = False
    assert cluster.unfinished_work() == "group 0 has no leader among c" and not cluster.settle(1)
