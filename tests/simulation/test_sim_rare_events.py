"""The list of rare events, and that simulations reach them."""

import ast
from pathlib import Path

import pytest

from twisted_kv.simulation.nemesis.plans import PLANS
from twisted_kv.simulation.runner import many_runs
from twisted_kv.simulation.runner.single_run import run_seed
from twisted_kv.simulation.world import rare_events
from twisted_kv.simulation.world.disk import InjectedError
from twisted_kv.simulation.world.rare_events import (
    ARCHIVE_EVENTS,
    COUNTED_EVENTS,
    DESTINATION_EVENTS,
    LIKELY_PLANS,
    MEMORY_EVENTS,
    OUTAGE_EVENTS,
    PAXOS_EVENTS,
    RAFT_EVENTS,
    RARE_EVENTS,
    TRANSACTION_EVENTS,
)

PACKAGE = Path(rare_events.__file__).parent.parent


def reached_names():
    """Yield all string constants that are arguments of ``reach``."""
    for path in PACKAGE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            called = node.func if isinstance(node, ast.Call) else None
            if getattr(called, "attr", getattr(called, "id", None)) == "reach":
                for argument in ast.walk(node.args[0]):
                    if isinstance(argument, ast.Constant):
                        yield argument.value


@pytest.mark.slow
def test_exactly_the_listed_events_are_counted():
    assert set(reached_names()) == COUNTED_EVENTS


def test_each_kind_of_core_has_enough_events_and_each_has_a_description():
    for others in (RAFT_EVENTS, PAXOS_EVENTS):
        assert others < set(RARE_EVENTS)
        assert 30 <= len(set(RARE_EVENTS) - others) <= 75
    assert all(sentence[0].isupper() and sentence.endswith(".") for sentence in RARE_EVENTS.values())


def test_the_likely_plans_exist():
    assert set(LIKELY_PLANS) <= set(RARE_EVENTS) and set(LIKELY_PLANS.values()) <= set(many_runs.PLANS)


@pytest.mark.long
@pytest.mark.parametrize(
    ("plan", "events"),
    [
        ("transactions", TRANSACTION_EVENTS),
        ("archives", ARCHIVE_EVENTS),
        ("outages", OUTAGE_EVENTS),
        ("memory", MEMORY_EVENTS),
        ("destinations", DESTINATION_EVENTS),
    ],
)
def test_a_plan_reaches_its_own_events(plan, events):
    missing = set(events)
    for seed in range(30):
        if missing:
            missing -= set(run_seed(seed, PLANS[plan]).reached)
    assert not missing


@pytest.mark.long
def test_a_few_runs_reach_half_of_the_events(logged_errors):
    """Which run reaches which event changes with the program; ``simulate --demand-rare`` demands all of them."""
    reached = set()
    for plan, seed in (("elections", 11), ("snapshots", 15), ("moves", 12), ("everything", 11), ("disks", 11)):
        reached |= set(run_seed(seed, PLANS[plan]).reached)
    assert len(reached) >= len(RARE_EVENTS) // 2
    # Servers log the error when a failing disk stops them.
    assert {event["log_failure"].type for event in logged_errors} <= {InjectedError}
    logged_errors.clear()
