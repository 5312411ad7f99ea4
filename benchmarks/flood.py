"""Offers far more load than a group can serve, and measures throughput, errors and memory.

A closed loop measures the highest rate. Then an open loop offers multiples of it, and finally the first multiple again.
Each step has new load processes, so their memory can be compared.
"""

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.loads.flood import OverloadTask
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.cpu_quota import Quotas
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Task
from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table

GID: Final = 100
KEYS: Final = 10_000


@dataclass(frozen=True)
class FloodPlan:
    """Parameters of a load with several processes.

    Attributes:
        processes: each with ``connections`` Clerks and, in a closed loop, ``callers``.
    """

    processes: int
    connections: int
    callers: int
    timeout_seconds: float
    warmup_seconds: float
    seconds: float
    value_bytes: int
    workload: str = "put"


@dataclass(frozen=True)
class Step:
    """The results of one step.

    Attributes:
        times: multiple of the highest rate; 0 for the closed loop.
        offered: puts per second of all processes.
        results: outcome of each process.
        server_rss: server → resident memory in bytes at the end of the step.
        server_cores: server → used share of a core.
    """

    times: float
    offered: float
    seconds: float
    results: list[dict[str, Any]]
    server_rss: dict[str, int]
    server_cores: dict[str, float]

    @property
    def goodput(self) -> float:
        """Answered puts per second."""
        done: int = sum(each["done"] for each in self.results)
        return done / self.seconds

    def errors(self, *names: str) -> int:
        """Return how many calls failed with these errors."""
        return sum(each["errors"].get(name, 0) for each in self.results for name in names)

    def other_errors(self, *names: str) -> int:
        """Return how many calls failed with any other error."""
        return sum(count for each in self.results for name, count in each["errors"].items() if name not in names)


def flood(measurement: Workspace, plan: FloodPlan, times: Sequence[float], share: float, steps: list[Step]) -> None:
    """Run a closed loop, then multiples of its rate; ``steps`` is filled step by step.

    Args:
        share: of a core for each server of the group; 0: no limit.

    Raises:
        Failed: a process failed.
    """
    cluster, children, quotas = Cluster([GID]), measurement.children, Quotas(share)
    try:
        cluster.start(children, measurement.servers / "flood")
        cluster.join([GID])
        fill(measurement, cluster, plan.value_bytes)
        quotas.limit({name: pid for name, pid in children.pids().items() if name.startswith("group")})
        steps.append(run_load(measurement, cluster, plan, callers=plan.callers))
        saturation = steps[0].goodput
        measurement.log(f"the closed loop reaches {saturation:,.0f}/s")
        for each in times:
            steps.append(run_load(measurement, cluster, plan, times=each, rate=each * saturation))
            measurement.log(f"{each:g} times the rate: {steps[-1].goodput:,.0f}/s")
    finally:
        children.stop()
        quotas.close()


def fill(measurement: Workspace, cluster: Cluster, value_bytes: int) -> None:
    """Put every key once, before the servers are limited."""
    tasks = (
        Task(cluster.endpoints(), "ready", value_bytes=value_bytes),
        Task(cluster.endpoints(), "fill", keys=KEYS, value_bytes=value_bytes),
    )
    for task in tasks:
        measurement.children.start_with_output("fill", python("benchmarks.loads.ours", task.as_argument()))
        if measurement.children.wait("fill", TIMEOUT_SECONDS) != 0:
            raise Failed(f"{task.kind}: {measurement.children.tail('fill')}")


def run_load(
    measurement: Workspace,
    cluster: Cluster,
    plan: FloodPlan,
    *,
    callers: int = 0,
    times: float = 0.0,
    rate: float = 0.0,
) -> Step:
    """Run one load: a closed loop with ``callers`` in each process, or ``rate`` puts per second in total.

    Raises:
        Failed: a process failed.
    """
    children = measurement.children
    servers = children.pids()
    loads = {}
    for number in range(plan.processes):
        task = OverloadTask(
            cluster.endpoints(),
            callers,
            rate / plan.processes,
            plan.connections,
            plan.timeout_seconds,
            plan.warmup_seconds,
            plan.seconds,
            KEYS,
            plan.value_bytes,
            number,
            plan.workload,
        )
        loads[f"load-{number}"] = children.start_with_output(
            f"load-{number}", python("benchmarks.loads.flood", task.as_argument())
        )
    marks: list[dict[str, float]] = []
    rss: dict[str, int] = {}
    results = []
    for name, load in loads.items():
        assert load.stdout is not None
        last = ""
        for line in load.stdout:
            last = line.decode(errors="replace").strip()
            if last in ("begin", "end") and name == "load-0":
                marks.append({server: cpu_seconds_of(pid) for server, pid in servers.items()})
                rss = {server: resident_bytes(pid) for server, pid in servers.items()}
        if children.wait(name, TIMEOUT_SECONDS) != 0 or len(marks) != 2:
            raise Failed(f"the load failed: {children.tail(name)}")
        results.append(json.loads(last))
    children.check()
    cores = {server: (marks[1][server] - marks[0][server]) / plan.seconds for server in servers}
    return Step(times, rate, plan.seconds, results, rss, cores)


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process; 0 if unknown."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((1024 * int(line.split()[1]) for line in lines if line.startswith("VmRSS:")), 0)


def table(steps: Sequence[Step]) -> Table:
    """Return a table with a line for each step."""
    head = (
        "offered",
        "offered/s",
        "done/s",
        "of the first step",
        "p50, p99 ms",
        "Overloaded/s",
        "refused after p50, p99 ms",
        "retry_after s",
        "OutcomeUnknown",
        "other errors",
        "servers MB",
        "a load process MB",
        "load late ms",
    )
    lines = []
    base = next((each.goodput for each in steps if each.times), 0.0)
    for each in steps:
        results = each.results
        issued = sum(one["issued"] for one in results) / each.seconds
        waits = [one["retry_after"][1] for one in results if one["retry_after"]]
        lines.append(
            (
                f"{each.times:g} ×" if each.times else "closed loop",
                f"{issued:,.0f}",
                f"{each.goodput:,.0f}",
                f"{each.goodput / base:.0%}" if each.times and base else "–",
                _both(results, "p50_ms", "p99_ms"),
                f"{each.errors('Overloaded') / each.seconds:,.0f}",
                _both(results, "error_p50_ms", "error_p99_ms") if each.errors("Overloaded") else "–",
                f"{statistics.median(waits):.2f}" if waits else "–",
                f"{each.errors('OutcomeUnknown'):,}",
                f"{each.other_errors('Overloaded', 'OutcomeUnknown'):,}",
                f"{max(each.server_rss.values(), default=0) / 1e6:.0f}",
                f"{max(one['rss'] for one in results) / 1e6:.0f}",
                f"{max(one['late_ms'] for one in results):.0f}",
            )
        )
    return Table(head, lines)


def _both(results: Sequence[dict[str, Any]], first: str, second: str) -> str:
    return f"{max(one[first] for one in results):.1f}, {max(one[second] for one in results):.0f}"


def multiples(_: click.Context, __: click.Parameter, text: str) -> tuple[float, ...]:
    """Parse a list of multiples."""
    try:
        chosen = tuple(float(each) for each in text.split(","))
    except ValueError:
        chosen = (0.0,)
    if min(chosen) <= 0:
        raise click.BadParameter(f"{text!r} is not numbers like 1,2,5,10")
    return chosen


@click.command()
@click.option("--times", default="1,2,5,10,1", callback=multiples, help="Multiples of the highest rate.")
@click.option(
    "--share", default=0.15, type=click.FloatRange(0, 1), help="Share of a core for each server; 0: no limit."
)
@click.option("--processes", default=2, type=click.IntRange(1), help="Load processes.")
@click.option("--connections", default=4, type=click.IntRange(1), help="Clerks in each process.")
@click.option("--callers", default=256, type=click.IntRange(1), help="Callers in each process, in the closed loop.")
@click.option("--timeout", default=10.0, type=click.FloatRange(0, min_open=True), help="Seconds for each call.")
@click.option("--warmup", default=5.0, type=click.FloatRange(0), help="Seconds before each measurement.")
@click.option("--seconds", default=15.0, type=click.FloatRange(0, min_open=True), help="Duration of each measurement.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@out_option
def command(
    times: tuple[float, ...],
    share: float,
    processes: int,
    connections: int,
    callers: int,
    timeout: float,
    warmup: float,
    seconds: float,
    value: int,
    out: Path | None,
) -> int:
    """Offer far more load than can be served, and measure what is answered and what is refused.

    Results go to a directory: flood.txt, flood.md, flood.json, and the logs of all processes.
    """
    plan = FloodPlan(processes, connections, callers, timeout, warmup, seconds, value)
    steps: list[Step] = []
    held = f"each server is limited to {share:.0%} of a core" if share else "servers are not limited"
    about = [
        f"{processes} load processes of {connections} Clerks; puts of {value} bytes, timeout {timeout:g} s; {held}",
        f"the closed loop: {callers} callers in each process; every step counts {seconds:g} s after {warmup:g} s",
    ]

    def get_results() -> Results:
        return Results(
            about,
            [table(steps)] if steps else [],
            {"plan": asdict(plan), "share": share, "steps": [asdict(s) for s in steps]},
        )

    return run_measurement("flood", out, lambda measurement: flood(measurement, plan, times, share, steps), get_results)
