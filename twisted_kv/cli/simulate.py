"""``twisted-kv simulate``: checks the options, runs the simulator for many seeds, and prints violations and a summary.

The exit status is 1 after a violation, or if the runs together prove nothing (``simulation.runner.summary``). The wall
clock is read here, never within a run.
"""

import math
import os
import random
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.simulation.runner.campaign import Campaign, CampaignError, by_program, program_digest, read
from twisted_kv.simulation.runner.many_runs import (
    ALL,
    CORE_SUFFIXES,
    NAMED_PLANS,
    delay_interrupts,
    discard_logs,
    plan_of,
    run_seed,
    run_seeds,
)
from twisted_kv.simulation.runner.reports import OK, Report
from twisted_kv.simulation.runner.summary import Tally
from twisted_kv.simulation.world.rare_events import likely_plans

SEEDS: Final = 20
PLAN: Final = "everything"
LINE_EVERY: Final = 100
"""Without a terminal, progress is printed after this many runs, or after each tenth of a shorter series."""
RARE_FACTOR: Final = 3
"""While some rare events have not occurred, a series continues up to this multiple of its seeds or minutes."""
RARE_ROUND_RUNS: Final = 4
RANDOM_SEED_MAX: Final = 1_000_000_000
"""The upper bound for the first seed with ``--new-seeds``."""


class SimulateOptions:
    """The command's options, checked for conflicts."""

    def __init__(
        self,
        seeds: int | None,
        jobs: int | None,
        seed: int | None,
        first: int | None,
        new_seeds: bool,
        plan: str | None,
        minutes: float | None,
        trace: bool,
        digests: bool,
        demand_rare: bool,
        campaign: Path | None,
        report: bool,
    ) -> None:
        one = {
            "--seeds": seeds,
            "--from": first,
            "--new-seeds": new_seeds,
            "--minutes": minutes,
            "--campaign": campaign,
            "--demand-rare": demand_rare,
        }
        check_exclusive("--seed", seed, one)
        check_exclusive("--from", first, {"--new-seeds": new_seeds})
        check_exclusive("--campaign", campaign, {"--new-seeds": new_seeds, "--digests": digests})
        if trace and seed is None:
            raise click.UsageError("--trace prints the events of one run: add --seed")
        if report and campaign is None:
            raise click.UsageError("--report shows a campaign: add --campaign FILE")
        check_exclusive("--report", report or None, {"--demand-rare": demand_rare, "--minutes": minutes})
        if campaign is not None and seeds is None and not report:
            raise click.UsageError("--campaign needs --seeds")
        try:
            plan_of(plan or PLAN, 0)
        except KeyError:
            names = f"{', '.join((*NAMED_PLANS, ALL))}, each also with /{' or /'.join(CORE_SUFFIXES)}"
            raise click.BadParameter(f"there is no plan {plan!r}; the plans are {names}", param_hint="--plan") from None
        if demand_rare and (plan or PLAN).partition("/")[0] != ALL:
            raise click.UsageError("--demand-rare needs --plan all: no single plan reaches all rare events")
        self.count = seeds if seeds is not None or minutes is not None else SEEDS
        self.first = random.SystemRandom().randrange(1, RANDOM_SEED_MAX) if new_seeds else 1 if first is None else first
        self.jobs = jobs or count_processors()
        self.seed = seed
        self.new_seeds = new_seeds
        self.plan = plan or PLAN
        self.given_plan = plan
        self.minutes = minutes
        self.trace = trace
        self.digests = digests
        self.demand_rare = demand_rare
        self.campaign = campaign
        self.report = report


def count_processors() -> int:
    """Return the number of processors that this process may use."""
    return os.process_cpu_count() or 1


def check_exclusive(option: str, value: Any, others: dict[str, Any]) -> None:
    """Refuse options that would be ignored if ``option`` is given.

    Raises:
        click.UsageError: one of the others was given as well.
    """
    for other, given in others.items():
        if value is not None and given is not None and given is not False:
            raise click.UsageError(f"{option} and {other} exclude each other")


def simulate(asked: SimulateOptions) -> int:
    """Run the command, and return its exit status."""
    if asked.report and asked.campaign is not None:
        return write_campaign(asked.campaign, asked.given_plan)
    discard_logs()
    if asked.seed is not None:
        return run_one(asked.seed, asked)
    return run_many(asked)


def run_one(seed: int, asked: SimulateOptions) -> int:
    """Run one seed, and print all its events with ``--trace``."""
    sink = (lambda event: render.write_line(str(event))) if asked.trace else None
    with delay_interrupts():
        report = run_seed(seed, plan_of(asked.plan, seed), sink)
    render.write_line(digest_line(report) if asked.digests else str(report))
    return ExitStatus.DONE if report.verdict == OK else ExitStatus.NO


def run_many(asked: SimulateOptions) -> int:
    """Run many seeds, or continue a campaign."""
    began = time.monotonic()
    tally = Tally()
    seeds = count(asked.first)

    def has_time(factor: int = 1) -> bool:
        return asked.minutes is None or time.monotonic() < began + factor * 60 * asked.minutes

    def until_rare_events(first_reports: Generator[Report]) -> Generator[Report]:
        """Yield ``first_reports``, then keep running seeds whose plans are likely to reach the missing rare events.

        The seeds are chosen between rounds, so the choice does not depend on which process is faster.
        """
        yield from first_reports
        runs_max = math.inf if asked.count is None else RARE_FACTOR * asked.count
        while tally.unreached and tally.total.runs < runs_max and has_time(RARE_FACTOR):
            plans = likely_plans(tally.unreached)
            likely = (seed for seed in seeds if not plans or plan_of(asked.plan, seed).name.partition("/")[0] in plans)
            yield from run_seeds(islice(likely, RARE_ROUND_RUNS), asked.plan, asked.jobs)

    campaign = None if asked.campaign is None else Campaign(asked.campaign, asked.plan, time.monotonic)
    reports, total = start_runs(asked, campaign, seeds, has_time)
    if asked.demand_rare and campaign is None:
        reports = until_rare_events(reports)
    if asked.new_seeds:
        render.write_line(f"seeds from {asked.first}")
    interrupted = False
    digests = []
    with render.progress_bar(f"runs of plan {asked.plan}", total) as on_progress, closing(reports):
        try:
            for report in reports:
                tally.count(report)
                digests.append((report.plan, report.seed, digest_line(report)))
                report_run(report, tally, total, began)
                on_progress(tally.total.runs)
        except KeyboardInterrupt:
            interrupted = True
        except CampaignError as error:
            raise click.ClickException(str(error)) from None
    # A campaign's exit status depends on all its runs.
    summary = tally if campaign is None else campaign.tally()
    if asked.digests:
        for *_, line in sorted(digests):
            render.write_line(line)
    elif tally.total.runs or campaign is None:
        write_summary(tally, time.monotonic() - began)
    else:
        write_summary(summary, 0.0)
    failed = summary.why_failed(asked.demand_rare)
    if interrupted:
        render.write_line(f"interrupted{f', and {failed}' if failed else ''}")
        return ExitStatus.NO if summary.total.violated else ExitStatus.INTERRUPTED
    if failed:
        render.write_line(f"FAILED: {failed}")
    return ExitStatus.NO if failed else ExitStatus.DONE


def start_runs(
    asked: SimulateOptions, campaign: Campaign | None, seeds: Iterator[int], wanted: Callable[[], bool]
) -> tuple[Generator[Report], int | None]:
    """Start the runs; return their reports, and their number if it is known."""
    if campaign is None:
        return run_seeds(islice(seeds, asked.count), asked.plan, asked.jobs, wanted), asked.count
    assert asked.count is not None
    try:
        left = campaign.left(asked.first, asked.count)
    except CampaignError as error:
        raise click.ClickException(str(error)) from None
    render.write_line(f"program {program_digest()}: {asked.count - len(left)} runs are recorded, {len(left)} are left")
    return campaign.run_seeds(left, asked.jobs, wanted), len(left)


def report_run(report: Report, tally: Tally, total: int | None, began: float) -> None:
    """Print a failure immediately, and an occasional progress line if there is no progress bar."""
    if report.verdict != OK:
        write_text(str(report))
    runs = tally.total.runs
    every = LINE_EVERY if total is None else min(LINE_EVERY, math.ceil(total / 10))
    if runs % every == 0 and not sys.stderr.isatty():
        done = f"{runs} of {total}" if total is not None and runs <= total else runs
        sys.stderr.write(f"{done} runs in {time.monotonic() - began:.0f} s, {tally.total.violated} with violations\n")


def write_text(text: str) -> None:
    """Write text. It appears above the progress bar, if there is one, since the bar replaces standard output."""
    if sys.stderr.isatty():
        sys.stdout.write(text + "\n")
        sys.stdout.flush()
    else:
        render.write_line(text)


def digest_line(report: Report) -> str:
    """Return the line with a run's digest, which must be the same on every Python version."""
    return f"{report.plan} {report.seed} {report.digest}"


def write_summary(tally: Tally, seconds: float) -> None:
    """Write the summary of many runs."""
    render.write_table(*tally.table())
    if tally.rare:
        render.write_table(*tally.rare_table())
    if tally.unreached and tally.total.runs >= LINE_EVERY:
        render.write_line(f"never reached: {', '.join(tally.unreached)}")
    for line in tally.failures():
        render.write_line(line)
    total = tally.total
    rate = f", {total.runs / seconds:.2f} a second" if seconds else ""
    render.write_line(f"{total.runs} runs in {seconds:.0f} s{rate}: {total.violated} violated, {total.void} void")


def write_campaign(file: Path, plan: str | None) -> int:
    """Show all recorded runs, or one plan's runs. Return the exit status for the last program version among them."""
    try:
        found = by_program(read(file))
    except CampaignError as error:
        raise click.ClickException(str(error)) from None
    shown = {name: runs for name, runs in found.items() if plan in (None, name[1])}
    *_, latest = [program for program, _ in shown] or [""]
    reasons = [] if shown else ["there are no recorded runs: run a campaign with --campaign FILE --seeds N first"]
    for (program, its_plan), (seeds, seconds, tally) in shown.items():
        rows = ", ".join(f"{first}-{last}" for first, last in seeds)
        render.write_line(f"program {program}, plan {its_plan}, seeds {rows}")
        write_summary(tally, seconds)
        if program == latest and (why := tally.why_failed()):
            reasons.append(f"plan {its_plan}: {why}")
    for reason in reasons:
        render.write_line(f"FAILED: {reason}")
    return ExitStatus.NO if reasons else ExitStatus.DONE
