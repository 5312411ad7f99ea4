"""Measures a worker's cost per job with a small and a large backlog.

Each of the two queues has a group of its own, and they take turns within each round. In the end the servers of the long
queue are killed and started again.
"""

import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import count
from pathlib import Path
from statistics import median
from typing import Final

import click

from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from twisted_kv import Enqueue
from twisted_kv.blocking import Clerk
from twisted_kv.state_machine.key_shards import shard_of

GIDS: Final = (100, 200)
ADDED_AT_ONCE: Final = 500
CALL_SECONDS: Final = 600.0


@dataclass(frozen=True)
class BacklogSample:
    """One turn. The times are those of one job; ``cpu_ms`` is that of the worker and of the servers of its group."""

    round: int
    waiting: int
    elapsed_ms: float
    cpu_ms: float


def table(samples: Sequence[BacklogSample]) -> Table:
    """Return a line for each backlog: medians of the rounds, and of the ratios to the first backlog in each round."""
    bases = {each.round: each for each in samples if each.waiting == samples[0].waiting}
    lines = []
    for waiting in dict.fromkeys(each.waiting for each in samples):
        own = [each for each in samples if each.waiting == waiting]
        lines.append(
            (
                f"{waiting:,}",
                f"{median(each.elapsed_ms for each in own):.2f}",
                f"{median(each.elapsed_ms / bases[each.round].elapsed_ms for each in own):.2f}",
                f"{median(each.cpu_ms for each in own):.2f}",
                f"{median(each.cpu_ms / bases[each.round].cpu_ms for each in own):.2f}",
            )
        )
    return Table(
        ("waiting jobs", "ms per job", "relative to the first row", "CPU ms", "relative to the first row"), lines
    )


def add_jobs(clerk: Clerk, name: str, jobs: int) -> None:
    """Add so many jobs to a queue."""
    for added in range(0, jobs, ADDED_AT_ONCE):
        clerk.transact(then=[Enqueue(name, "job")] * min(ADDED_AT_ONCE, jobs - added), timeout=CALL_SECONDS)


def do_jobs(clerk: Clerk, name: str, jobs: int, pids: Sequence[int] = ()) -> tuple[float, float]:
    """Take and finish jobs; return the elapsed time for each, and that of this and other processes, in ms."""

    def times() -> tuple[float, float]:
        return time.perf_counter(), time.process_time() + sum(map(cpu_seconds_of, pids))

    queue, began = clerk.queue(name), times()
    for _ in range(jobs):
        queue.next().finish()
    ended = times()
    return 1000 * (ended[0] - began[0]) / jobs, 1000 * (ended[1] - began[1]) / jobs


@click.command()
@click.option("--rounds", default=9, type=click.IntRange(1))
@click.option("--few", default=1000, type=click.IntRange(1), help="Waiting jobs of the short queue.")
@click.option("--many", default=1_000_000, type=click.IntRange(1), help="Waiting jobs of the long queue.")
@click.option("--jobs", default=200, type=click.IntRange(1), help="Jobs that are done in each turn.")
@click.option("--replicas", default=3, type=click.IntRange(1), help="Servers of each group.")
@out_option
def command(rounds: int, few: int, many: int, jobs: int, replicas: int, out: Path | None) -> int:
    """Measure the cost of a job with few and with many waiting jobs, and of the first job after a restart.

    Results go to a directory: backlog.txt, backlog.md, backlog.json, and the logs of all processes.
    """
    samples: list[BacklogSample] = []
    about = [f"two groups of {replicas} servers; one thread with the blocking Clerk takes and finishes {jobs} jobs"]

    def measure(measurement: Workspace) -> None:
        cluster, children = Cluster(GIDS, replicas=replicas), measurement.children
        directory = measurement.servers / "backlog"
        cluster.start(children, directory)
        cluster.join(GIDS)
        with Clerk(cluster.endpoints()) as clerk:
            owners = clerk.configuration().shards
            names = [next(f"q{n}" for n in count() if owners[shard_of(f"q{n}", len(owners))] == gid) for gid in GIDS]
            queues = [*zip(GIDS, names, (few, many), strict=True)]
            for _, name, waiting in queues:
                add_jobs(clerk, name, waiting + jobs)
                measurement.log(f"{waiting:,} jobs wait; the first ones take {do_jobs(clerk, name, jobs)[0]:.1f} ms")
            for number in range(rounds):
                for gid, name, waiting in queues:
                    add_jobs(clerk, name, jobs)
                    pids = [children.pids()[member] for member in cluster.members(gid)]
                    samples.append(sample := BacklogSample(number, waiting, *do_jobs(clerk, name, jobs, pids)))
                    measurement.log(f"round {number + 1}, {waiting:,} waiting: {sample.cpu_ms:.2f} ms of processors")
            for member in cluster.members(GIDS[1]):
                children.kill(member)
            for member in cluster.members(GIDS[1]):
                children.start(member, cluster.commands(directory)[member])
            began = time.perf_counter()
            clerk.get(f"{{{names[1]}}}", timeout=CALL_SECONDS)
            serves_after, stall_before = time.perf_counter() - began, longest_stall_ms(cluster)
            first_ms, _ = do_jobs(clerk, names[1], 1)
            about.append(
                f"after a kill, the long queue's group serves in {serves_after:.1f} s, and its first job takes "
                f"{first_ms / 1000:.1f} s; longest turn of a reactor before and after that job: "
                f"{stall_before:.0f} and {longest_stall_ms(cluster):.0f} ms"
            )
        children.check()

    def get_results() -> Results:
        return Results(about, [table(samples)] if samples else [], [asdict(sample) for sample in samples])

    return run_measurement("backlog", out, measure, get_results)


def longest_stall_ms(cluster: Cluster) -> float:
    """Return the longest delay of a reactor in the group of the long queue, since its servers have started."""
    return max(float(member.get("stall_longest_ms", 0)) for member in cluster.status()["groups"][str(GIDS[1])])
