"""Servers are replaced in a simulated run, with all faults."""

import pytest

from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner.single_run import run_seed


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 3])
def test_servers_are_replaced_under_faults(seed: int) -> None:
    report = run_seed(seed, PLANS["members"])
    assert report.violations == ()
    assert report.figures["replaced"] > 0
