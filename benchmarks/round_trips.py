"""Measures lock and job latency relative to a put, in a simulated cluster with virtual time."""

import json
from pathlib import Path

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.report import Table
from benchmarks.shared.trees import against_option, trees_of


@click.command()
@against_option
@out_option
def command(against: tuple[str, ...], out: Path | None) -> int:
    """Measure how many round trips a call needs. The result does not depend on the machine."""
    times: dict[str, dict[str, float]] = {}

    def measure(workspace: Workspace) -> None:
        for tree in trees_of(against, workspace.servers):
            name = f"{tree.prefix}simulation"
            workspace.children.start_with_output(name, tree.command(*python("benchmarks.loads.virtual_time")))
            times[tree.name or "twisted-kv"] = json.loads(workspace.children.read_line(name))

    def get_results() -> Results:
        lines = [(name, *(f"{each / own['put']:.1f}" for each in own.values())) for name, own in times.items()]
        head = ("virtual time, in puts", *next(iter(times.values()), ()))
        return Results(
            ["one group of three servers, whose messages all take the same time"], [Table(head, lines)], times
        )

    return run_measurement("round-trips", out, measure, get_results)
