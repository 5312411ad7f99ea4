"""Runs of many seeds, in one process or several, until they are no longer wanted."""

import os
import signal
import subprocess
import sys
from itertools import count

import pytest

from twisted_kv.simulation.nemesis.plans import MIXED
from twisted_kv.simulation.runner import many_runs
from twisted_kv.simulation.runner.core_run import CorePlan
from twisted_kv.simulation.runner.many_runs import (
    ALL,
    CORE_SUFFIXES,
    PLANS,
    delay_interrupts,
    plan_of,
    run_seed,
    run_seeds,
    seed_ranges,
)
from twisted_kv.simulation.runner.reports import Report


@pytest.fixture
def short_runs(monkeypatch):
    """Runs that end at once."""
    monkeypatch.setattr(many_runs, "run_seed", lambda seed, plan: Report(seed, plan.name, (), (), "", {}))


def test_each_seed_runs_with_the_given_plan(short_runs):
    assert [(report.seed, report.plan) for report in run_seeds([3, 5], "calm", 1)] == [(3, "calm"), (5, "calm")]
    with pytest.raises(KeyError):
        list(run_seeds([1], "no such plan", 1))


def test_all_plans_are_used_in_turn(short_runs):
    assert {report.plan for report in run_seeds(range(len(PLANS)), ALL, 1)} == set(PLANS)
    assert plan_of(ALL, 7) is plan_of(ALL, 7 + len(PLANS))


@pytest.mark.parametrize("order", CORE_SUFFIXES)
def test_plans_can_be_used_with_other_cores(order):
    """The name contains the core, so that reports, campaigns and regressions can be repeated."""
    plan = plan_of(f"moves/{order}", 7)
    assert (plan.name, plan.consensus, plan.faults) == (f"moves/{order}", order, PLANS["moves"].faults)
    names = {plan_of(f"{ALL}/{order}", seed).name for seed in range(len(PLANS))}
    mixed = order == MIXED
    assert names == {f"{name}/{order}" for name, plan in PLANS.items() if not (mixed and isinstance(plan, CorePlan))}
    for unknown in ("moves/", "moves/zab", f"none/{order}", f"cores/{MIXED}"):
        with pytest.raises(KeyError):
            plan_of(unknown, 7)


@pytest.mark.slow
def test_the_plan_for_cores_runs_cores_alone():
    assert isinstance(plan_of("cores", 1), CorePlan)
    report = run_seed(3, PLANS["cores"])
    assert (report.plan, report.verdict) == ("cores", "ok")
    assert "turns" in report.figures
    by_paxos = run_seed(3, plan_of("cores/paxos", 3))
    assert (by_paxos.plan, by_paxos.verdict) == ("cores/paxos", "ok") and by_paxos.digest != report.digest


def test_no_more_seeds_are_taken_than_are_wanted(short_runs):
    """A series with a time limit uses an endless iterator of seeds."""
    answers = iter([True, True, False])
    seeds = count(1)
    assert [report.seed for report in run_seeds(seeds, "calm", 1, lambda: next(answers))] == [1, 2]
    assert next(seeds) <= 4


@pytest.mark.long
def test_runs_in_several_processes():
    """The digest of a run is the same in every process."""
    [here] = run_seeds([2], "calm", 1)
    several = {report.seed: report for report in run_seeds([1, 2], "calm", 2)}
    assert set(several) == {1, 2}
    assert several[2].digest == here.digest


@pytest.mark.parametrize(
    ("seeds", "rows"), [([], []), ([1], [(1, 1)]), ([3, 1, 2, 7, 7, 8], [(1, 3), (7, 8)]), ([9, 5], [(5, 5), (9, 9)])]
)
def test_ranges_of_seeds(seeds, rows):
    assert list(seed_ranges(seeds)) == rows


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_waits_for_the_end_of_a_run(monkeypatch, signum):
    """A KeyboardInterrupt within a run would count as an error of the run."""
    finished = []

    def run_seed(seed, plan):
        os.kill(os.getpid(), signum)
        finished.append(seed)
        return Report(seed, plan.name, (), (), "", {})

    monkeypatch.setattr(many_runs, "run_seed", run_seed)
    # A shell that started the tests in the background may ignore SIGINT.
    handlers = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: signal.SIG_DFL}
    previous = {each: signal.signal(each, handler) for each, handler in handlers.items()}
    try:
        with pytest.raises(KeyboardInterrupt):
            list(run_seeds([1, 2, 3], "calm", 1))
        assert finished == [1]
        assert {each: signal.getsignal(each) for each in handlers} == handlers
    finally:
        for each, handler in previous.items():
            signal.signal(each, handler)


def test_an_error_is_not_replaced_by_the_interrupt():
    with pytest.raises(ZeroDivisionError), delay_interrupts():
        os.kill(os.getpid(), signal.SIGINT)
        raise ZeroDivisionError


@pytest.mark.long
@pytest.mark.process
def test_workers_end_with_the_main_process():
    program = "from twisted_kv.simulation.runner.many_runs import run_seeds\n"
    program += "if __name__ == '__main__':\n    for _ in run_seeds(range(10**6), 'calm', 2): print('done', flush=True)"
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as process:
        process.stdout.readline()
        with open(f"/proc/{process.pid}/task/{process.pid}/children") as file:
            outputs = [os.readlink(f"/proc/{child}/fd/1") for child in file.read().split()]
        pipe = os.readlink(f"/proc/self/fd/{process.stdout.fileno()}")
        process.kill()
        assert len(outputs) >= 2 and {*outputs} == {pipe}
        process.communicate(timeout=60)  # the pipe stays open until all workers have ended


def test_ignored_signals_stay_ignored():
    """As with nohup."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with delay_interrupts():
            os.kill(os.getpid(), signal.SIGINT)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)
