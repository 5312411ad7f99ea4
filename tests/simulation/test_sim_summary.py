"""The summary of many runs, and when it counts as a failure."""

import pytest

from twisted_kv.simulation.checkers.checkers import EQUAL_DIGESTS, ONE_OWNER, Violation
from twisted_kv.simulation.runner.reports import Report
from twisted_kv.simulation.runner.summary import FAILED_SHOWN_MAX, VOID_ONE_IN, Tally
from twisted_kv.simulation.world.rare_events import PAXOS_EVENTS, RAFT_EVENTS, RARE_EVENTS, VERY_RARE

RARE_1, RARE_2 = list(RARE_EVENTS)[:2]


def make_report(seed=1, plan="calm", violations=(), void="", reached=()):
    return Report(seed, plan, violations, (), "", {"calls": 10.0, "faults": 2.0}, dict(reached), void)


def summary_of(*reports):
    tally = Tally()
    for report in reports:
        tally.count(report)
    return tally


BAD = (Violation(EQUAL_DIGESTS, "x"), Violation(EQUAL_DIGESTS, "y"), Violation(ONE_OWNER, "z"))


def test_runs_are_counted_by_plan():
    tally = summary_of(
        make_report(1), make_report(2), make_report(3, "lossy", BAD), make_report(4, "lossy", void="no load")
    )
    assert tally.table()[1] == [
        ["calm", "2", "0", "0", "20", "4"],
        ["lossy", "2", "1", "1", "20", "4"],
        ["all", "4", "1", "1", "40", "8"],
    ]
    assert len(summary_of(make_report()).table()[1]) == 1


def test_failed_runs_are_listed_with_checkers_and_command():
    tally = summary_of(make_report(4, "lossy", void="no load"), make_report(3, "lossy", BAD))
    assert tally.failures() == [
        "twisted-kv simulate --seed 3 --plan lossy --trace  # equal digests, one owner",
        "twisted-kv simulate --seed 4 --plan lossy --trace  # void",
    ]
    many = summary_of(*(make_report(seed, violations=BAD) for seed in range(FAILED_SHOWN_MAX + 9)))
    assert len(many.failures()) == FAILED_SHOWN_MAX + 1
    assert many.failures()[-1] == "… and 9 more"


def test_rare_events_are_counted_and_missing_ones_listed():
    tally = summary_of(make_report(reached={RARE_1: 5}), make_report(reached={RARE_1: 2}))
    assert tally.rare_table()[1] == [[RARE_1, "2", "7"]]
    assert tally.unreached == [name for name in list(RARE_EVENTS)[1:] if name not in VERY_RARE | PAXOS_EVENTS]
    assert tally.why_failed() == ""
    assert "never reached" in tally.why_failed(demand_rare=True)
    demanded = [name for name in RARE_EVENTS if name not in VERY_RARE]
    assert summary_of(make_report(reached=dict.fromkeys(demanded, 1))).why_failed(demand_rare=True) == ""


@pytest.mark.parametrize(
    ("plans", "impossible"),
    [
        (("calm",), PAXOS_EVENTS),
        (("calm/paxos", "lossy/paxos"), RAFT_EVENTS),
        (("calm/mixed",), set()),
        (("calm", "calm/paxos"), set()),
    ],
)
def test_only_rare_events_of_the_cores_used_are_demanded(plans, impossible):
    missing = summary_of(*(make_report(plan=plan) for plan in plans)).unreached
    assert set(missing) == set(RARE_EVENTS) - VERY_RARE - set(impossible)


@pytest.mark.parametrize(
    ("reports", "why"),
    [
        ([], "there were no runs"),
        ([make_report()], ""),
        ([make_report(violations=BAD)], "1 runs with violations"),
        ([make_report(void="no load")], "1 of 1 runs are void"),
        ([make_report()] * (VOID_ONE_IN - 1) + [make_report(void="no load")], ""),
        ([make_report()] * (VOID_ONE_IN - 2) + [make_report(void="no load")], "void, which is more than one in"),
    ],
)
def test_when_a_series_of_runs_has_failed(reports, why):
    """No runs, or too little load, prove nothing."""
    failed = summary_of(*reports).why_failed()
    assert bool(failed) == bool(why)
    assert why in failed


def test_two_summaries_are_added():
    one, other = (
        summary_of(make_report(reached={RARE_1: 5})),
        summary_of(make_report(2, "lossy", BAD, reached={RARE_2: 1, RARE_1: 1})),
    )
    one.add(other)
    assert (one.total.runs, one.total.violated, one.rare[RARE_1].times, one.rare[RARE_1].runs) == (2, 1, 6, 2)
    assert one.failed == other.failed
