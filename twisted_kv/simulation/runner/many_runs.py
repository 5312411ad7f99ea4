"""Runs many seeds, in one process or several.

Each seed runs with the plan named, or with all plans in turn. The caller decides when to stop, because the simulation
reads no real clock.
"""

import gc
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from typing import Final

import msgspec
from twisted.logger import globalLogBeginner

from twisted_kv.simulation.nemesis import plans
from twisted_kv.simulation.nemesis.plans import MIXED, Plan
from twisted_kv.simulation.runner import single_run
from twisted_kv.simulation.runner.core_run import CORES_PLAN, CorePlan, run_cores
from twisted_kv.simulation.runner.hosts_run import HOSTS_PLAN, HostsPlan, run_hosts
from twisted_kv.simulation.runner.neighbours_run import (
    NEIGHBOURS_PLAN,
    NEIGHBOURS_PLANS,
    NeighboursPlan,
    run_neighbours,
)
from twisted_kv.simulation.runner.overload_run import OVERLOAD_PLAN, OverloadPlan, run_overload
from twisted_kv.simulation.runner.quotas_run import QUOTAS_PLAN, QuotasPlan, run_quotas
from twisted_kv.simulation.runner.reports import Report
from twisted_kv.simulation.world.world import Event

ALL: Final = "all"
"""The plan name that selects all plans in turn, one for each seed."""


CORE_SUFFIXES: Final = ("paxos", MIXED)
"""The plan name suffixes that select consensus cores other than Raft. Core-only plans do not support "mixed"."""

AnyPlan = Plan | HostsPlan | CorePlan | NeighboursPlan | OverloadPlan | QuotasPlan

PLANS: Final[Mapping[str, AnyPlan]] = {
    **plans.PLANS,
    HOSTS_PLAN.name: HOSTS_PLAN,
    NEIGHBOURS_PLAN.name: NEIGHBOURS_PLAN,
    OVERLOAD_PLAN.name: OVERLOAD_PLAN,
    QUOTAS_PLAN.name: QUOTAS_PLAN,
    CORES_PLAN.name: CORES_PLAN,
}
"""The plans of ``ALL`` by name: those for clusters, hosts, neighbours, overload, quotas, and consensus cores alone."""
NAMED_PLANS: Final[Mapping[str, AnyPlan]] = {**PLANS, **NEIGHBOURS_PLANS}
"""All plans, including the ones that run only when they are named."""


def run_seed(seed: int, plan: AnyPlan, sink: Callable[[Event], None] | None = None) -> Report:
    """Run one seed, and return the report.

    Args:
        sink: called with every event of the trace.
    """
    report = _run_plan(seed, plan, sink)
    if report.violations:
        # A failed run can end with calls in progress. They log errors when they are garbage collected, which the next
        # run would report.
        gc.collect()
    return report


def _run_plan(seed: int, plan: AnyPlan, sink: Callable[[Event], None] | None) -> Report:
    if isinstance(plan, CorePlan):
        return run_cores(seed, plan, sink)
    if isinstance(plan, HostsPlan):
        return run_hosts(seed, plan, sink)
    if isinstance(plan, NeighboursPlan):
        return run_neighbours(seed, plan, sink)
    if isinstance(plan, OverloadPlan):
        return run_overload(seed, plan, sink)
    if isinstance(plan, QuotasPlan):
        return run_quotas(seed, plan, sink)
    return single_run.run_seed(seed, plan, sink)


def plan_of(name: str, seed: int) -> AnyPlan:
    """Return the plan for a seed.

    Args:
        name: a plan's name or ``ALL``, optionally followed by "/" and one of ``CORE_SUFFIXES``.

    Raises:
        KeyError: there is no such plan.
    """
    name, slash, consensus = name.partition("/")
    known = PLANS if name == ALL else NAMED_PLANS
    plans = {each: plan for each, plan in known.items() if consensus != MIXED or not isinstance(plan, CorePlan)}
    plan = plans[name] if name != ALL else list(plans.values())[seed % len(plans)]
    if not slash:
        return plan
    if consensus not in CORE_SUFFIXES:
        raise KeyError(consensus)
    return msgspec.structs.replace(plan, name=f"{plan.name}/{consensus}", consensus=consensus)


def run_seeds(
    seeds: Iterable[int], plan: str, jobs: int, wanted: Callable[[], bool] = lambda: True
) -> Generator[Report]:
    """Run the seeds and yield their reports, in any order if there are several jobs.

    Args:
        seeds: may be endless; seeds are taken only when a process is free.
        plan: name, or ``ALL``.
        jobs: the number of processes. With 1, the seeds run in this process.
        wanted: called before each run; once it returns False, no more runs start, and the runs in progress finish.
    """
    runs = ((seed, plan_of(plan, seed)) for seed in seeds)
    if jobs <= 1:
        gc.freeze()
        for seed, plan_of_seed in runs:
            if not wanted():
                return
            with delay_interrupts():
                report = run_seed(seed, plan_of_seed)
            yield report
        return
    # Spawned, not forked: the calling process may hold a reactor, threads and open files.
    context = multiprocessing.get_context("spawn")
    executor = ProcessPoolExecutor(jobs, context, _init_worker)
    try:
        running: set[Future[Report]] = set()
        exhausted = False
        while running or not exhausted:
            while not exhausted and len(running) < 2 * jobs:
                following = next(runs, None) if wanted() else None
                if following is None:
                    exhausted = True
                else:
                    running.add(executor.submit(run_seed, *following))
            done, running = wait(running, return_when=FIRST_COMPLETED)
            yield from sorted((future.result() for future in done), key=_by_seed)
    finally:
        executor.shutdown(cancel_futures=True)


@contextmanager
def delay_interrupts() -> Iterator[None]:
    """Delay Ctrl-C and SIGTERM until the end of a run.

    A KeyboardInterrupt inside a callback would count as an error in the run. A second signal ends the process
    immediately. Ignored signals stay ignored.

    Raises:
        KeyboardInterrupt: at the end, if there was a signal.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    signals: list[int] = []

    def on_signal(signum: int, _: object) -> None:
        signals.append(signum)
        signal.signal(signum, signal.SIG_DFL)

    handlers = {
        signum: signal.signal(signum, on_signal)
        for signum in (signal.SIGINT, signal.SIGTERM)
        if signal.getsignal(signum) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
    if signals:
        raise KeyboardInterrupt


def discard_logs() -> None:
    """Discard log messages. Otherwise Twisted prints critical ones, which are in the report anyway."""
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)


def seed_ranges(seeds: Iterable[int]) -> Sequence[tuple[int, int]]:
    """Return the seeds as (first, last) of each range without gaps.

    >>> seed_ranges([4, 1, 2, 3, 9])
    [(1, 4), (9, 9)]
    """
    return merge_ranges((seed, seed) for seed in seeds)


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge ranges (first, last) that overlap or have no gap between them."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(merged[-1][1], last))
        else:
            merged.append((first, last))
    return merged


def _init_worker() -> None:
    """Prepare a worker: it ignores Ctrl-C, so that its run is finished, and ends with the main process.

    Objects that exist before the first run are excluded from garbage collection.
    """
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=_end_with_parent, daemon=True).start()
    discard_logs()


def _end_with_parent() -> None:
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
        os._exit(1)


def _by_seed(report: Report) -> int:
    return report.seed
