"""Measures the load of idle controllers with many groups, and how often the groups call them."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

import click

from benchmarks.loads.idle_groups import IdleGroups
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.command_line import counts
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table

CONTROLLERS = 3


@dataclass(frozen=True)
class Idle:
    """The results for a number of groups.

    Attributes:
        cores: controller → share of a core that it used.
        calls_per_second: verb → calls of all groups together.
        groups_cores: share of a core used by the process with all groups.
    """

    groups: int
    seconds: float
    cores: dict[str, float]
    calls_per_second: dict[str, float]
    groups_cores: float


def idle(measurement: Workspace, groups: int, seconds: float) -> Idle:
    """Measure controllers that are started for this, and stopped afterwards.

    Raises:
        Failed: a process failed.
    """
    cluster, children = Cluster([], CONTROLLERS), measurement.children
    directory = measurement.servers / f"idle-{groups}"
    try:
        cluster.start(children, directory)
        controllers = children.pids()
        task = IdleGroups(cluster.endpoints(), str(directory), groups, seconds)
        load = children.start_with_output("groups", python("benchmarks.loads.idle_groups", task.as_argument()))
        marks: list[dict[str, float]] = []
        last = ""
        assert load.stdout is not None
        for line in load.stdout:
            last = line.decode(errors="replace").strip()
            if last in ("begin", "end"):
                marks.append({name: cpu_seconds_of(pid) for name, pid in (controllers | {"groups": load.pid}).items()})
        status = children.wait("groups", TIMEOUT_SECONDS)
        children.check()
        if status != 0 or len(marks) != 2:
            raise Failed(f"the groups ended with status {status}: {children.tail('groups')}")
    finally:
        children.stop()
    used = {name: (marks[1][name] - marks[0][name]) / seconds for name in marks[0]}
    groups_used = used.pop("groups")
    calls = {verb: count / seconds for verb, count in sorted(json.loads(last).items())}
    return Idle(groups, seconds, used, calls, groups_used)


def idle_table(found: list[Idle]) -> Table:
    """Return a table with a line for each number of groups."""
    head = ("idle groups", "busiest controller, % of a core", "all controllers, %", "calls of groups/s")
    lines = []
    for each in found:
        used = each.cores.values()
        calls = sum(each.calls_per_second.values())
        lines.append((str(each.groups), f"{100 * max(used):.1f}", f"{100 * sum(used):.1f}", f"{calls:,.1f}"))
    return Table(head, lines)


@click.command()
@click.option("--groups", default="100", callback=counts, help="Numbers of idle groups.")
@click.option("--seconds", default=10.0, type=click.FloatRange(1), help="Duration of each measurement.")
@out_option
def command(groups: list[int], seconds: float, out: Path | None) -> int:
    """Measure the load of controllers with many idle groups."""
    found: list[Idle] = []

    def measure(workspace: Workspace) -> None:
        found.extend(idle(workspace, number, seconds) for number in groups)

    return run_measurement("idle-groups", out, measure, lambda: Results([], [idle_table(found)], [*map(asdict, found)]))
