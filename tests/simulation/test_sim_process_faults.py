"""Faults of processes kill nobody, and a full disk affects the whole process."""

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World


def test_a_full_disk_affects_log_and_data():
    """Both files are in one directory."""
    world = World(1)
    cluster = FakeCluster(world)
    Nemesis(world, cluster, Plan("x")).full_disk()
    full = [[disk.full for disk in cluster.disks(name)] for name in cluster.alive]
    assert sorted(full) == [[False, False]] * 8 + [[True, True]]


def test_only_leaders_are_paused_by_pause_leader():
    for seed in range(10):
        cluster = FakeCluster(World(seed))
        Nemesis(cluster.world, cluster, Plan("x")).pause_leader()
        (paused,) = [name for name in cluster.alive if cluster.is_paused(name)]
        assert paused in ("c1", "a1", "b1")
        assert not cluster.dead
