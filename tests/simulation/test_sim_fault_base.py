"""Faults are undone in time, and kill no dead members."""

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World


def test_a_fault_is_undone_within_the_time_of_the_plan():
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", lasting_seconds=(0.5, 1.0)))
    nemesis.pause()
    world.run_for(0.49)
    assert any(cluster.is_paused(name) for name in cluster.alive)
    world.run_for(0.52)
    assert cluster.is_healthy()


def test_dead_members_are_not_killed_again():
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", lasting_seconds=(5.0, 5.0)))
    nemesis.crash_all()
    nemesis.crash_all()
    nemesis.crash_leader()
    nemesis.crash_group()
    assert len(cluster.faults) == len(cluster.dead) == 9
