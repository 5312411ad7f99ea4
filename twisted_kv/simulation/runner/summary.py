"""The summary of many runs: numbers by plan, rare events, and whether the runs together prove anything.

A series fails if it has a violation, if more than one run in ``VOID_ONE_IN`` was void, or if it has no runs. On
request, it also fails if a rare event never happened.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from twisted_kv.simulation.runner.reports import OK, VIOLATED, VOID, Report, replay_command
from twisted_kv.simulation.world.rare_events import PAXOS_EVENTS, RAFT_EVENTS, RARE_EVENTS, VERY_RARE

VOID_ONE_IN: Final = 50
FAILED_SHOWN_MAX: Final = 50


class PlanCount(msgspec.Struct):
    """The run counts and totals for one plan."""

    runs: int = 0
    violated: int = 0
    void: int = 0
    calls: int = 0
    faults: int = 0

    def add(self, other: PlanCount) -> None:
        """Add another count to this one."""
        for name in self.__struct_fields__:
            setattr(self, name, getattr(self, name) + getattr(other, name))


class RareCount(msgspec.Struct):
    """How often a rare event happened, and in how many runs."""

    times: int = 0
    runs: int = 0

    def add(self, other: RareCount) -> None:
        """Add another count to this one."""
        self.times += other.times
        self.runs += other.runs


class FailedRun(msgspec.Struct, frozen=True):
    """A run with a violation, or a void one.

    Attributes:
        checkers: the checkers that reported violations; none for a void run.
    """

    seed: int
    plan: str
    checkers: tuple[str, ...]


class Tally(msgspec.Struct):
    """The summary of several runs.

    Attributes:
        plans: name → numbers.
        rare: rare event → numbers.
        failed: runs with violations, and void ones.
    """

    plans: dict[str, PlanCount] = {}
    rare: dict[str, RareCount] = {}
    failed: list[FailedRun] = []

    def count(self, report: Report) -> None:
        """Add a run."""
        verdict, figures = report.verdict, report.figures
        plan = PlanCount(1, verdict == VIOLATED, verdict == VOID, int(figures["calls"]), int(figures["faults"]))
        self.plans.setdefault(report.plan, PlanCount()).add(plan)
        for name, times in report.reached.items():
            self.rare.setdefault(name, RareCount()).add(RareCount(times, 1))
        if verdict != OK:
            checkers = dict.fromkeys(violation.checker for violation in report.violations)
            self.failed.append(FailedRun(report.seed, report.plan, tuple(checkers)))

    def add(self, other: Tally) -> None:
        """Add the runs of another summary."""
        for plan, count in other.plans.items():
            self.plans.setdefault(plan, PlanCount()).add(count)
        for name, seen in other.rare.items():
            self.rare.setdefault(name, RareCount()).add(seen)
        self.failed += other.failed

    @property
    def total(self) -> PlanCount:
        """The sum of all plans."""
        total = PlanCount()
        for count in self.plans.values():
            total.add(count)
        return total

    @property
    def unreached(self) -> Sequence[str]:
        """The rare events that never happened, excluding the ones that the consensus cores in use cannot have."""
        cores = {plan.partition("/")[2] for plan in self.plans}
        impossible = PAXOS_EVENTS if cores <= {""} else RAFT_EVENTS if cores == {"paxos"} else frozenset[str]()
        return [name for name in RARE_EVENTS if name not in {*self.rare, *VERY_RARE, *impossible}]

    def why_failed(self, demand_rare: bool = False) -> str:
        """Return why the series has failed or proves nothing, or "" if it has passed."""
        total = self.total
        if total.violated:
            return f"{total.violated} runs with violations"
        if not total.runs:
            return "there were no runs"
        if total.void * VOID_ONE_IN > total.runs:
            return f"{total.void} of {total.runs} runs are void, which is more than one in {VOID_ONE_IN}"
        if demand_rare and self.unreached:
            return f"never reached: {', '.join(self.unreached)}"
        return ""

    def table(self) -> tuple[list[str], list[list[str]]]:
        """Return the header and the rows: the numbers of each plan, and their sum."""
        counts = [*sorted(self.plans.items()), ("all", self.total)]
        header = ["plan", "runs", "violated", "void", "calls", "faults"]
        return header, [
            [name, *(f"{number:,}" for number in (count.runs, count.violated, count.void, count.calls, count.faults))]
            for name, count in (counts if len(self.plans) > 1 else counts[:1])
        ]

    def rare_table(self) -> tuple[list[str], list[list[str]]]:
        """Return the header and the rows: rare events, the most frequent ones last."""
        seen = sorted(self.rare.items(), key=lambda item: (item[1].runs, item[0]))
        return ["rare event", "runs", "times"], [[name, f"{c.runs:,}", f"{c.times:,}"] for name, c in seen]

    def failures(self) -> list[str]:
        """Return a line for each failed run, with the command that repeats it."""
        lines = [
            f"{replay_command(failed.seed, failed.plan)}  # {', '.join(failed.checkers) or VOID}"
            for failed in sorted(self.failed, key=lambda failed: (failed.plan, failed.seed))
        ]
        more = len(lines) - FAILED_SHOWN_MAX
        return lines if more <= 0 else [*lines[:FAILED_SHOWN_MAX], f"… and {more} more"]
