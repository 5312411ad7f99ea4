"""Measures two-key transactions within a shard, across shards in one group, and across two groups.

All placements use the same cluster of two groups, and take turns within each round.
"""

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Final

import click

from benchmarks.loads.transfers import ONE_SHARD, PLACEMENTS, TransferSample, TransferTask
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread

GIDS: Final = (100, 200)


def table(samples: Sequence[TransferSample]) -> Table:
    """Return a table with a line for each placement: medians of the rounds, and the longest of the other calls."""
    bases = {each.round: each.rate for each in samples if each.placement == ONE_SHARD}
    lines = []
    for placement in PLACEMENTS:
        if own := [each for each in samples if each.placement == placement and bases.get(each.round)]:
            rates = [each.rate for each in own]
            others = [f"{name} {max(each.other_ms[name] for each in own):.0f}" for name in own[0].other_ms]
            lines.append(
                (
                    placement,
                    f"{Spread.of(rates):,.0f}",
                    f"{median(each.rate / bases[each.round] for each in own):.2f}",
                    f"{median(each.p50_ms for each in own):.0f}, {median(each.p99_ms for each in own):.0f}",
                    ", ".join(others),
                )
            )
    head = ("keys", "transactions/s: median (min–max)", "relative to the first row", "p50, p99 ms")
    return Table((*head, "max latency of the other calls, ms"), lines)


@click.command()
@click.option("--rounds", default=5, type=click.IntRange(1))
@click.option("--callers", default=64, type=click.IntRange(1), help="Callers of one Clerk, in a closed loop.")
@click.option("--seconds", default=3.0, type=click.FloatRange(0.1), help="Duration of each turn.")
@out_option
def command(rounds: int, callers: int, seconds: float, out: Path | None) -> int:
    """Measure transfers between two keys: in one shard, in one group, and in two groups.

    Results go to a directory: transactions.txt, transactions.md, transactions.json, and the logs of all processes.
    """
    samples: list[TransferSample] = []

    def measure(measurement: Workspace) -> None:
        cluster, children = Cluster(GIDS), measurement.children
        cluster.start(children, measurement.servers / "transactions")
        cluster.join(GIDS)
        task = TransferTask(cluster.endpoints(), callers, rounds, seconds)
        load = children.start_with_output("load", python("benchmarks.loads.transfers", task.as_argument()))
        assert load.stdout is not None
        for line in load.stdout:
            if line.startswith(b"{"):
                samples.append(sample := TransferSample(**json.loads(line)))
                measurement.log(f"round {sample.round + 1}, {sample.placement}: {sample.rate:,.0f}/s")
        if children.wait("load", TIMEOUT_SECONDS) != 0:
            raise Failed(f"the load failed: {children.tail('load')}")
        children.check()

    def get_results() -> Results:
        about = [f"two groups of three servers; {callers} callers, one Clerk; each transaction increments two keys"]
        return Results(about, [table(samples)] if samples else [], [asdict(sample) for sample in samples])

    return run_measurement("transactions", out, measure, get_results)
