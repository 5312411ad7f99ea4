"""Runs with frequent consistency checks between members: all members are equal, so none may stop, whatever goes
wrong."""

from collections import Counter
from typing import Any

import msgspec
import pytest

from twisted_kv.replica.tasks import consistency_check
from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner import single_run
from twisted_kv.simulation.runner.single_run import run_seed

OFTEN = 0.4
"""Seconds between two consistency checks: several of them come between two faults."""


@pytest.fixture(autouse=True)
def clear_logged_faults(logged_errors: list[Any]) -> Any:
    """Injected faults are logged; ``run_seed`` checks the log itself."""
    yield
    logged_errors.clear()


@pytest.fixture
def results(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Result of a consistency check → how often it occurred."""
    found: Counter[str] = Counter()
    draw, find = single_run.draw_shape, consistency_check.compare

    def draw_with_checks(random: Any, plan: Any) -> Any:
        shape = draw(random, plan)
        return msgspec.structs.replace(shape, knobs=shape.knobs.changed(compare_seconds=OFTEN))

    def recorded_finding(hashes: Any, voters: Any) -> Any:
        result = find(hashes, voters)
        found[result.result] += 1
        return result

    monkeypatch.setattr(single_run, "draw_shape", draw_with_checks)
    monkeypatch.setattr(consistency_check, "compare", recorded_finding)
    return found


@pytest.mark.long
@pytest.mark.parametrize(("plan", "seed"), [("everything", 3), ("rows", 2), ("moves", 1), ("wipes", 1)])
def test_consistency_checks_stop_no_member_with_equal_state(plan: str, seed: int, results: Counter[str]) -> None:
    """Wiped members, installed snapshots and slow members do not change what follows from the log."""
    assert run_seed(seed, PLANS[plan]).violations == ()
    assert results["same"] > 10
    assert results.keys() <= {"same", "skipped"}
