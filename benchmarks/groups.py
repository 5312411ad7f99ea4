"""Measures how throughput scales with the number of groups, with each server limited to a fraction of a core.

The number of callers grows with the groups, so that each group has the same load. Every number of groups uses a new
cluster, which runs all workloads in turn. The numbers alternate within a round.
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import median

import click

from benchmarks.flood import KEYS, FloodPlan, fill, run_load
from benchmarks.loads.workloads import WORKLOADS
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.command_line import counts
from benchmarks.shared.cpu_quota import Quotas
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread


@dataclass(frozen=True)
class Sample:
    """One workload with one number of groups, in one round.

    Attributes:
        done: operations per second.
        clerk_us: CPU time of the load process per operation.
        server_cores: server → used share of a core.
    """

    workload: str
    groups: int
    round: int
    done: float
    clerk_us: float
    p50_ms: float
    p99_ms: float
    errors: dict[str, int]
    server_cores: dict[str, float]


def measure_groups(
    measurement: Workspace, plans: Sequence[FloodPlan], groups: int, share: float, number: int
) -> list[Sample]:
    """Measure each workload with a number of groups.

    Raises:
        Failed: a process failed.
    """
    gids = [100 * (1 + place) for place in range(groups)]
    cluster, children, quotas = Cluster(gids), measurement.children, Quotas(share)
    samples = []
    try:
        cluster.start(children, measurement.servers / f"groups-{groups}-{number}")
        cluster.join(gids)
        fill(measurement, cluster, plans[0].value_bytes)
        quotas.limit({name: pid for name, pid in children.pids().items() if name.startswith("group")})
        for plan in plans:
            step = run_load(measurement, cluster, plan, callers=plan.callers * groups)
            (load,) = step.results
            if not load["done"]:
                raise Failed(f"no {plan.workload} operation succeeded: {load['first_errors']}")
            figures = 1e6 * load["cpu_seconds"] / load["done"], load["p50_ms"], load["p99_ms"], load["errors"]
            samples.append(Sample(plan.workload, groups, number, step.goodput, *figures, step.server_cores))
            measurement.log(f"round {number + 1}, {groups} groups, {plan.workload}: {step.goodput:,.0f}/s")
    finally:
        children.stop()
        quotas.close()
    return samples


def tables(samples: Sequence[Sample]) -> list[Table]:
    """Return the tables of throughput and of details, with a line for each workload and number of groups."""
    rates, details = [], []
    numbers = sorted({each.groups for each in samples})
    for workload, count in product(dict.fromkeys(each.workload for each in samples), numbers):
        same = [each for each in samples if each.workload == workload]
        own = [each for each in same if each.groups == count]
        bases = {each.round: each.done for each in same if each.groups == numbers[0]}
        times = Spread.of([each.done / bases[each.round] for each in own if each.round in bases])
        used = [cores for each in own for name, cores in each.server_cores.items() if name.startswith("group")]
        errors = sum(count for each in own for count in each.errors.values())
        done = f"{Spread.of([each.done for each in own]):,.0f}" + (f"; {errors} failed" if errors else "")
        rates.append((workload, str(count), done, f"{times:.2f}"))
        details.append(
            (
                *(workload, str(count), f"{median(each.clerk_us for each in own):.0f}"),
                f"{median(each.p50_ms for each in own):.0f}, {median(each.p99_ms for each in own):.0f}",
                f"{100 * median(used):.1f} (max {100 * max(used):.1f})",
            )
        )
    costs = ("client CPU per operation, µs", "p50, p99 ms", "group servers, % of a core")
    return [
        Table(("workload", "groups", "operations per second", "relative to the fewest groups"), rates),
        Table(("workload", "groups", *costs), details),
    ]


@click.command()
@click.option("--groups", default="1,2,4", callback=counts, help="Numbers of groups to compare.")
@click.option(
    "--workload", "workloads", multiple=True, type=click.Choice([*WORKLOADS]), help="Can be repeated; default: all."
)
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option(
    "--share", default=0.08, type=click.FloatRange(0, 1, min_open=True), help="Share of a core for each server."
)
@click.option("--callers", default=128, type=click.IntRange(1), help="Callers per group, in a closed loop.")
@click.option("--warmup", default=4.0, type=click.FloatRange(0), help="Seconds before each measurement.")
@click.option("--seconds", default=10.0, type=click.FloatRange(1), help="Duration of each measurement.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@out_option
def command(
    groups: list[int],
    workloads: Sequence[str],
    rounds: int,
    share: float,
    callers: int,
    warmup: float,
    seconds: float,
    value: int,
    out: Path | None,
) -> int:
    """Measure the throughput with more groups; it needs root, for the limits of the servers.

    Results go to a directory: groups.txt, groups.md, groups.json, and the logs of all processes.
    """
    plans = [FloodPlan(1, 1, callers, 10.0, warmup, seconds, value, name) for name in workloads or WORKLOADS]
    samples: list[Sample] = []

    def measure(measurement: Workspace) -> None:
        for number in range(rounds):
            for count in groups:
                samples.extend(measure_groups(measurement, plans, count, share, number))

    def get_results() -> Results:
        about = [
            f"each group server is limited to {share:.0%} of a core; {callers} callers per group, one Clerk; "
            f"{KEYS:,} keys with {value}-byte values",
            *[f"{plan.workload}: {WORKLOADS[plan.workload]}" for plan in plans],
        ]
        return Results(about, tables(samples), [*map(asdict, samples)])

    return run_measurement("groups", out, measure, get_results)
