"""Random faults of consensus cores: all kinds are drawn, from the seed only."""

from collections import Counter

import pytest

from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.simulation.cores.fuzzer import faults
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster
from twisted_kv.simulation.cores.fuzzer.faults import (
    CHECKPOINT_POINTS,
    CLOCK_FAULTS,
    CRASH_FAULTS,
    DISK_FAULTS,
    LINK_FAULTS,
    SCRIPT_WEIGHTS,
    RandomFaults,
)
from twisted_kv.simulation.nemesis.crash_points import CRASH_POINTS
from twisted_kv.simulation.world.world import World


def make_cluster(seed: int, size: int = 3) -> CoreCluster:
    cluster = CoreCluster(World(seed), ClusterSettings(size, CoreSettings(election_ticks=5), 0.7, False, 0, ()))
    cluster.restart_all()
    return cluster


def run_with_faults(seed: int, turns: int, size: int = 3) -> tuple[CoreCluster, RandomFaults]:
    cluster = make_cluster(seed, size)
    injected = RandomFaults(cluster)
    for _ in range(turns):
        injected.turn()
        cluster.run_turn()
    assert cluster.violations == ()
    return cluster, injected


def test_all_crash_points_exist() -> None:
    assert set(CHECKPOINT_POINTS) <= set(CRASH_POINTS)


@pytest.mark.long
def test_every_kind_of_fault_is_drawn() -> None:
    drawn: Counter[str] = Counter()
    for seed in range(1, 13):
        cluster, injected = run_with_faults(seed, 300, 3 + 2 * (seed % 2))
        assert injected.count > 0
        for event in cluster.world.trace.notable_events:
            if event.actor == "run":
                drawn.update(event.what.split(", "))
    assert set(LINK_FAULTS) <= set(drawn)
    for prefix, names in (("clocks", CLOCK_FAULTS), ("saves", DISK_FAULTS), ("crashes", CRASH_FAULTS)):
        assert {f"{prefix} {name}" for name in names} <= set(drawn) | {"crashes all"}
    assert set(SCRIPT_WEIGHTS) - {"none"} <= set(drawn)


def test_runs_of_one_seed_are_identical() -> None:
    assert run_with_faults(4, 150)[0].world.trace.digest() == run_with_faults(4, 150)[0].world.trace.digest()


def test_a_run_that_leaves_out_all_kinds_has_no_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "chance", lambda random, share: share == 0.4)
    cluster, injected = run_with_faults(2, 200)
    assert cluster.kill_count == 0 and injected.count == 0 and cluster.cluster_checker.done > 100


@pytest.mark.parametrize("kind", ["_cut_links", "_set_clocks", "_set_disks", "_set_crashes"])
def test_an_unknown_fault_is_an_error(kind: str) -> None:
    injected = RandomFaults(make_cluster(1))
    with pytest.raises(AssertionError, match="misspelt"):
        getattr(injected, kind)("misspelt")
    assert injected.count == 0
