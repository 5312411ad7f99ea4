"""Faults are injected according to the plan, each is undone, and ``calm`` undoes all of them."""

import pytest

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.crash_points import CRASH_POINTS
from twisted_kv.simulation.nemesis.fault_sequences import SEQUENCE_SECONDS
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import PLANS, Plan
from twisted_kv.simulation.world.world import World

EVERY_FAULT = sorted({fault for plan in PLANS.values() for fault in plan.faults})
RECORDED_FAULTS = {
    "jump_clock": "jump_clock",
    "start_rivals": "invaded",
    "change_addresses": "moved 100",
    "second_process": "started twice",
} | {fault: fault for fault in ("replay_commands", "replay_altered_commands")}


@pytest.mark.parametrize("fault", EVERY_FAULT)
def test_each_fault_has_an_effect_and_ends_by_itself(fault):
    world = World(3)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("one", {fault: 1.0}, lasting_seconds=(0.1, 0.4)))
    for _ in range(10 if fault in RECORDED_FAULTS else 1):
        getattr(nemesis, fault)()
    if fault in RECORDED_FAULTS:
        assert RECORDED_FAULTS[fault] in cluster.faults
        assert cluster.is_healthy()
        return
    if fault.startswith("kill_at"):
        assert cluster.is_healthy()
        for moment in CRASH_POINTS * 4:
            nemesis.reach_crash_point(moment, "a1")
        world.run_until(lambda: cluster.dead, 0.2)
        assert cluster.dead == (["a1", "a2", "a3"] if fault == "kill_at_shard_changes" else ["a1"])
        assert world.reached == {"killed at a crash point": 1}
    if fault == "kill_destination":
        assert cluster.is_healthy()
        for moment in CRASH_POINTS * 4:
            nemesis.reach_crash_point(moment, "a1")
        world.run_until(lambda: cluster.dead, 0.2)
        assert cluster.dead == ["b1", "b2", "b3"]
    if fault == "fill_disk_at_install":
        assert cluster.is_healthy()
        nemesis.reach_crash_point("begin install", "a2")
    if fault == "split_at_promotion":
        cluster.self_changing.add(100)
        for name in ("b1", "a2", "a1"):
            assert cluster.is_healthy()
            nemesis.reach_crash_point("before promotion", name)
        assert [cluster.hub.is_cut(*link) for link in (("a1", "a2"), ("a1", "c1"), ("a2", "c1"))] == [True, True, False]
    if fault == "reunite_at_leave":
        assert cluster.is_healthy()
        nemesis.reach_crash_point("after leave", "a1")
        assert cluster.hub.is_cut("c1", "a1") and not cluster.hub.is_cut("a1", "c1")
    if fault == "isolate_at_leave":
        nemesis.reach_crash_point("after leave", "a1")
        assert cluster.hub.is_cut("a1", "c1")
    if fault == "crash_while_saving":
        assert any(disk.trap_before or disk.trap_after for name in cluster.alive for disk in cluster.disks(name))
        for name in cluster.alive:
            for disk in cluster.disks(name):
                disk.run(lambda: None)
        world.run_until(lambda: cluster.dead, 0.01)
    assert not cluster.is_healthy()
    world.run_for(SEQUENCE_SECONDS if fault == "snapshot_of_later_term" else 0.41)
    assert cluster.is_healthy()


def test_no_fault_begins_during_a_sequence():
    world = World(1)
    nemesis = Nemesis(world, FakeCluster(world), Plan("one", {"snapshot_of_later_term": 1.0}, (0.01, 0.02)))
    nemesis.start()
    world.run_for(0.1)
    assert nemesis.faults == 1
    world.run_for(SEQUENCE_SECONDS)
    assert nemesis.faults == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANS)
def test_calm_undoes_all_faults_and_ends_them(name):
    for seed in range(5):
        world = World(seed)
        cluster = FakeCluster(world)
        nemesis = Nemesis(world, cluster, PLANS[name])
        nemesis.start()
        seconds = max(30, 15 * PLANS[name].every_seconds[1])
        world.run_for(150 if "outage" in PLANS[name].faults else seconds)  # no fault comes for 10 s after an outage
        nemesis.calm()
        assert cluster.is_healthy()
        world.run_for(30)
        assert cluster.is_healthy()
        assert (nemesis.faults > 10) == bool(PLANS[name].faults)


def test_runs_of_one_seed_are_identical():
    def digest_of(seed):
        world = World(seed)
        nemesis = Nemesis(world, FakeCluster(world), PLANS["everything"])
        nemesis.start()
        world.run_for(20)
        return world.trace.digest()

    assert digest_of(1) == digest_of(1) != digest_of(2)
