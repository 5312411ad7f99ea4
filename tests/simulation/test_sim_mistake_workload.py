"""Operators make mistakes in simulated runs: the cluster survives them, and would not without its rules."""

import msgspec
import pytest

from twisted_kv.consensus.types import Position
from twisted_kv.replica import member
from twisted_kv.replica.handlers import group_reports
from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner.single_run import run_seed
from twisted_kv.simulation.workloads.mistakes import MISTAKES

EVENTS = {
    "other group": "server of another group at an address",
    "other cluster": "server of another cluster at an address",
    "older copies": "older copies do not lead",
    "needless recovery": "needless recovery refused",
    "two recoveries": "second recovery got nothing",
    "late server": "new server listens late",
    "same number": "number of a server used again",
    "new addresses": "all addresses changed after a replacement",
}


@pytest.fixture(autouse=True)
def faults_are_logged(logged_errors):
    """Injected faults are logged. ``run_seed`` checks the logged failures itself."""
    yield
    logged_errors.clear()


def reports_with(mistake: str):
    plan = PLANS["short"]
    plan = msgspec.structs.replace(plan, shape=msgspec.structs.replace(plan.shape, mistakes=(mistake,)))
    return (run_seed(seed, plan) for seed in range(1, 30))


def test_the_plan_has_all_mistakes() -> None:
    assert {*PLANS["short"].shape.mistakes} == MISTAKES.keys() == EVENTS.keys()


@pytest.mark.long
@pytest.mark.parametrize(("mistake", "event"), [*EVENTS.items(), ("late server", "founder wiped")])
def test_a_mistake_does_no_harm(mistake: str, event: str) -> None:
    report = next(report for report in reports_with(mistake) if event in report.reached or report.violations)
    assert report.violations == ()


async def nothing(*_):
    return Position()


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "rule", "text"),
    [
        ("older copies", (member.ReportCheck, "run", nothing), "with an older copy"),
        ("needless recovery", (member, "check_recovery", nothing), "although the other controllers do"),
        ("needless recovery", (group_reports.GroupReports, "is_running", lambda *_: False), "whose majority runs"),
    ],
)
def test_a_missing_rule_is_found(mistake: str, rule, text: str, monkeypatch) -> None:
    monkeypatch.setattr(*rule)
    assert any(text in violation.text for report in reports_with(mistake) for violation in report.violations)
