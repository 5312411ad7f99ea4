"""A group with a working majority must have a leader; the conditions under which it need not."""

import pytest

from tests.simulation.seeded_errors import LeaderlessCluster, check_availability
from twisted_kv.simulation.checkers.checkers import MAJORITY_HAS_LEADER
from twisted_kv.simulation.nemesis.plans import STORM
from twisted_kv.simulation.world.links import UNRELIABLE


@pytest.fixture
def cluster():
    return LeaderlessCluster()


def test_a_group_without_a_leader_is_reported(cluster: LeaderlessCluster):
    assert {violation.checker for violation in check_availability(cluster)} == {MAJORITY_HAS_LEADER}


def test_a_failed_minority_is_no_excuse(cluster: LeaderlessCluster):
    cluster.alive.remove("a")
    cluster.hub.conditions = UNRELIABLE
    assert check_availability(cluster)


@pytest.mark.parametrize(
    "excuse", ["led", "dead", "cut", "one way", "stormy", "hung", "slow", "stopping", "wiped", "rivals"]
)
def test_groups_that_may_have_no_leader(cluster: LeaderlessCluster, excuse):
    wiped = ()
    match excuse:
        case "led":
            cluster.leading.add("b")
        case "dead":
            cluster.alive[:] = ["a"]
        case "cut":
            cluster.hub.partition(["a"], ["b"], ["c"])
        case "one way":
            for source, target in ("ab", "bc", "ca"):
                cluster.hub.cut(source, target)
        case "stormy":
            cluster.hub.conditions = STORM
        case "hung" | "slow":
            for name in ("a", "b"):
                log, _ = cluster.disks(name)
                log.stalled = excuse == "hung"
                log.seconds = (0.02, 0.2) if excuse == "slow" else log.seconds
        case "stopping":
            cluster.stopping.update("ab")
        case "wiped":
            wiped = ("a", "b")
        case "rivals":
            cluster.groups = {-100: cluster.groups[100]}
    assert not check_availability(cluster, wiped)
