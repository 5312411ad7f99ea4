"""A group never loses the disks of a majority."""

import pytest

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World


def test_only_a_minority_is_ever_wiped():
    """A majority of the voters keeps what was acknowledged."""
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", {"wipe": 1.0}))
    for _ in range(50):
        nemesis.wipe()
        world.run_for(3)
    assert len([name for name in cluster.faults if name in cluster.groups[0]]) == 1
    assert len([name for name in cluster.faults if name in cluster.groups[100]]) == 1


@pytest.mark.parametrize(("fault", "is_steady", "is_hit"), [("wipe", 1, 1), ("wipe", 0, 0), ("flip_bit", 1, 0)])
def test_a_group_that_changes_its_voters_loses_a_disk_only_if_it_survives_that(fault, is_steady, is_hit):
    world = World(1)
    cluster = FakeCluster(world)
    cluster.groups, cluster.self_changing, cluster.is_steady = {100: ["a1", "a2"]}, {100}, is_steady
    nemesis = Nemesis(world, cluster, Plan("x", {fault: 1.0}))
    getattr(nemesis, fault)()
    assert len(cluster.without_disk(100)) == is_hit


@pytest.mark.parametrize("fault", ["wipe", "flip_bit"])
def test_wipes_and_flipped_bits_together_affect_only_a_minority(fault):
    """A member with a flipped bit may have to be wiped."""
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", {fault: 1.0}))
    nemesis.wipe()
    for _ in range(50):
        getattr(nemesis, fault)()
        world.run_for(3)
    assert len([name for name in cluster.faults if name in cluster.groups[0]]) == 1
    assert len([name for name in cluster.faults if name in cluster.groups[100]]) == 1


def test_an_outdated_directory_counts_as_a_wiped_one():
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x"))
    for _ in range(20):
        nemesis.outdated_directory()
        world.run_for(2)
    assert cluster.faults.count("older directory") == 3
    assert cluster.is_healthy()
