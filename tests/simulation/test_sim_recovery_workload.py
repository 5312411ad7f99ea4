"""Groups lose a majority of their servers in a simulated run, and are recovered, with all faults."""

import pytest

from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner.single_run import run_seed


@pytest.mark.long
@pytest.mark.parametrize("seed", [2, 5])
def test_groups_are_recovered_under_faults(seed: int) -> None:
    """With Paxos, then with Raft."""
    report = run_seed(seed, PLANS["recoveries"])
    assert report.violations == ()
    assert report.figures["replaced"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [8, 14])
def test_groups_are_recovered_from_old_directories(seed: int) -> None:
    """With Raft, then with Paxos. Only writes are missing that the directory did not have."""
    report = run_seed(seed, PLANS["losses"])
    assert report.violations == ()
    assert report.figures["replaced"] > 0
