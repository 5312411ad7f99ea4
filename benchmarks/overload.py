"""Measures each workload's throughput with 1, 10 and 100 callers, and how long system commands are delayed.

The cluster has two groups of three servers, without TLS. The callers begin work for some seconds, and the time until
all of it has ended counts. Meanwhile another client changes the configuration, and lets leases expire.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Children
from benchmarks.shared.command_line import counts, list_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from benchmarks.shared.trees import Tree, against_option, trees_of

ROWS: Final = {
    "puts": "small puts",
    "values": "2 MB values",
    "shard": "atomic writes of 3,000 keys in one shard",
    "group": "the same in one group",
    "groups": "the same in two groups",
    "deletions": "prefix deletions of 3,000 keys",
    "scans": "scans of 3,000 keys",
    "jobs": "jobs, each added, taken and finished",
}
GIDS: Final = (100, 101)
OURS: Final = "twisted-kv"


class Sample(NamedTuple):
    """One kind of work with one number of callers, in one round.

    Attributes:
        errors: the name of an error → the number of callers that it has ended.
        configuration_seconds, expiry_seconds: the longest delay of these duties.
    """

    rate: float
    errors: Mapping[str, int]
    configuration_seconds: float
    expiry_seconds: float


Samples = Mapping[str, Mapping[str, Mapping[int, Sequence[Sample]]]]
"""Row → version → number of callers → the rounds."""


def start(workspace: Workspace, tree: Tree, directory: Path) -> None:
    """Start a cluster and its two clients."""
    cluster = Cluster(GIDS, tree=tree)
    cluster.start(workspace.children, directory)
    cluster.join(GIDS)
    load = partial(python, "benchmarks.loads.overload")
    workspace.children.start_dialogue(f"{tree.prefix}callers", tree.command(*load("callers", *cluster.endpoints())))
    workspace.children.start_dialogue(f"{tree.prefix}duties", load("duties", *cluster.endpoints()))


def take_sample(children: Children, tree: Tree, task: str, seconds: float) -> Sample:
    """Let the clients of a cluster do one task."""
    callers, duties = f"{tree.prefix}callers", f"{tree.prefix}duties"
    children.write_line(callers, f"{task} {seconds}")
    children.read_line(callers)
    children.write_line(duties, str(seconds))
    outcome = json.loads(children.read_line(callers))
    return Sample(outcome["rate"], outcome["errors"], *json.loads(children.read_line(duties)))


def table_of(samples: Samples, callers: Sequence[int]) -> Table:
    """Return the medians of the rates with all errors, and the longest delays of this version's duties."""
    others = [name for name in next(iter(samples.values()), {}) if name != OURS]

    def rate(rounds: Sequence[Sample]) -> float:
        return median([sample.rate for sample in rounds])

    def cell(rounds: Sequence[Sample]) -> str:
        errors = sum([Counter(sample.errors) for sample in rounds], Counter[str]())
        figure = f"{rate(rounds):,.0f}" if rate(rounds) >= 100 else f"{rate(rounds):.1f}"
        return "; ".join([figure, *[f"{number} {name}" for name, number in errors.items()]])

    lines = []
    for row, versions in samples.items():
        own, most = versions.get(OURS, {}), callers[-1]
        if most in own:
            every = [sample for rounds in own.values() for sample in rounds]
            bases = [max(map(rate, own.values())), *[rate(versions[name][most]) for name in others]]
            ratios = [f"{rate(own[most]) / base:.2f}" if base else "" for base in bases]
            delays = [max(sample.configuration_seconds for sample in every), max(each.expiry_seconds for each in every)]
            lines.append((ROWS[row], *map(cell, own.values()), *ratios, *[f"{delay:.1f}" for delay in delays]))
    ratio_heads = [f"{callers[-1]} callers, relative to {base}" for base in ("peak", *others)]
    return Table(
        (
            "operations per second, by caller count",
            *map(str, callers),
            *ratio_heads,
            "reconfiguration, s",
            "lease expiry, s",
        ),
        lines,
    )


@click.command()
@click.option("--rows", default=",".join(ROWS), callback=list_of([*ROWS]), help="The kinds of work.")
@click.option("--callers", default="1,10,100", callback=counts, help="Numbers of concurrent callers.")
@click.option("--shared", is_flag=True, help="All callers use one Clerk. By default each has its own.")
@click.option("--seconds", default=5.0, type=click.FloatRange(0), help="For how long the callers begin work.")
@click.option("--rounds", default=1, type=click.IntRange(1), help="How often the versions take turns.")
@against_option
@out_option
def command(
    rows: Sequence[str],
    callers: Sequence[int],
    shared: bool,
    seconds: float,
    rounds: int,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Measure the finished work and the delay of a group's duties, with few and with many callers.

    Each sample gets a new cluster, since a shard becomes slower as it grows. Results go to a directory: overload.txt,
    overload.md, overload.json, and the logs of all processes.
    """
    samples: dict[str, dict[str, dict[int, list[Sample]]]] = defaultdict(lambda: defaultdict(lambda: defaultdict(list)))

    def measure(workspace: Workspace) -> None:
        trees = trees_of(against, workspace.servers)
        for turn, (row, _, number, tree) in enumerate(product(rows, range(rounds), callers, trees)):
            start(workspace, tree, workspace.servers / f"cluster-{turn}")
            sample = take_sample(workspace.children, tree, f"{row} {number} {1 if shared else number}", seconds)
            samples[row][tree.name or OURS][number].append(sample)
            workspace.log(f"{tree.name or OURS}, {row}, {number} callers: {sample}")
            workspace.children.stop()

    clerks = "all callers share one Clerk" if shared else "each caller has its own Clerk"
    about = [f"two groups of three servers without TLS; {clerks}"]
    return run_measurement("overload", out, measure, lambda: Results(about, [table_of(samples, callers)], samples))
