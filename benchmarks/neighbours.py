"""Measures how one client's bulk load affects a light client that uses other keys, on three hosts with TLS."""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import click

from benchmarks.peers.etcd import Etcd, find_server
from benchmarks.peers.measured_system import Missing, python
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.command_line import list_of
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread
from benchmarks.shared.trees import Tree, against_option, trees_of

ROWS: Final = {
    "nothing": "idle",
    "load": "loading the keys from one client",
    "scan": "scanning half the keys",
    "values": "2 MB values (etcd: 1.4 MB)",
    "transactions": "transactions of 50,000 puts",
    "deletion": "deleting half the keys by prefix",
    "move": "moving half the shards",
}
REDIS_PORT: Final = 6379


class Sample(NamedTuple):
    """One row of one system in one round: the duration of the bulk load, and the calls of the light client."""

    seconds: float
    median_ms: float
    p99_ms: float
    longest_ms: float
    failed: int


Work = Mapping[str, Callable[[], object]]
"""Row → its large work."""


def _ask(children: Children, name: str, line: str) -> str:
    children.write_line(name, line)
    return children.read_line(name)


def start_clients(
    children: Children, command: Callable[[str], Sequence[str]], sizes: Mapping[str, int]
) -> dict[str, Callable[[], object]]:
    """Start the light and the large client. Return the work of the large one; ``sizes``: row → its argument."""
    for role in ("light", "large"):
        children.start_dialogue(role, command(role))
    return {row: partial(_ask, children, "large", f"{row} {size}") for row, size in sizes.items()}


def start_ours(workspace: Workspace, sizes: Mapping[str, int], tree: Tree) -> tuple[Work, Work]:
    """Start hosts and both clients. Return the large work, and what precedes it without being measured."""
    hosts = Hosts(workspace, count=3, places=1, tree=tree, redis_port=REDIS_PORT)
    words = ["env", hosts.add_user(), *python("benchmarks.loads.neighbours")]
    redis = (hosts.address, str(REDIS_PORT), f"{hosts.data}/tls/ca.pem")
    work = start_clients(workspace.children, lambda role: tree.command(*words, role, "ours", *redis), sizes)
    begin_move, end_move = moving_shards(hosts, workspace.children)
    return work | {"move": end_move}, {"move": begin_move}


def moving_shards(hosts: Hosts, children: Children) -> tuple[Callable[[], None], Callable[[], None]]:
    """Return a function that adds three hosts, and one that waits until half of the shards have moved to them."""
    waiting: list[Future[None]] = []

    def add_hosts() -> None:
        """Return when the move has begun. All processes start before that, also the one that waits for its end."""
        hosts.add(3)
        waiting.append(ThreadPoolExecutor(1).submit(hosts.wait))
        while len({*hosts.run("query")["shards"]}) == 1:
            children.check()

    return add_hosts, lambda: waiting[0].result()


def start_etcd(workspace: Workspace, sizes: Mapping[str, int]) -> tuple[Work, Work]:
    """As ``start_ours``."""
    sizes, port = {row: size for row, size in sizes.items() if row != "transactions"}, start_etcd_members(workspace)
    return start_clients(
        workspace.children, lambda role: python("benchmarks.loads.neighbours", role, "etcd", port), sizes
    ), {}


def start_etcd_members(workspace: Workspace) -> str:
    """Start etcd, and return the port of its leader."""
    try:
        etcd, deadline = Etcd(find_server()), time.monotonic() + TIMEOUT_SECONDS
    except Missing as missing:
        raise Failed(str(missing)) from None
    etcd.start(workspace.children, workspace.servers / "etcd")
    while time.monotonic() < deadline:
        with suppress(Failed):
            etcd.leader()
            break
        time.sleep(0.1)
    return etcd.endpoints()[int(etcd.leader().removeprefix("etcd-")) - 1].rpartition(":")[2]


def measure_row(children: Children, work: Callable[[], object]) -> Sample:
    """Do some work, and return what the light client has seen of the calls that began meanwhile."""
    _ask(children, "light", "")
    began = time.monotonic()
    work()
    seconds = time.monotonic() - began
    calls = sorted(json.loads(_ask(children, "light", ""))) or [(0.0, False)]
    times = [1000 * calls[percent * (len(calls) - 1) // 100][0] for percent in (50, 99, 100)]
    return Sample(seconds, times[0], times[1], times[2], sum(has_failed for _, has_failed in calls))


def tables_of(samples: Mapping[str, Mapping[str, Sequence[Sample]]], titles: Mapping[str, str] = ROWS) -> list[Table]:
    """Return the tables of system → row → samples. Each figure is a median with its range; failures are added up."""

    def latency(rounds: Sequence[Sample]) -> str:
        p50, p99 = Spread.of([each.median_ms for each in rounds]), Spread.of([each.p99_ms for each in rounds])
        failed = sum(each.failed for each in rounds)
        return f"{p50:.0f}, {p99:.0f}" + (f"; {failed} failed" if failed else "")

    def table(head: str, cell: Callable[[Sequence[Sample]], str], rows: Sequence[str]) -> Table:
        lines = [(titles[row], *[cell(own[row]) if row in own else "" for own in samples.values()]) for row in rows]
        return Table((head, *samples), lines)

    rows = [row for row in titles if any(row in own for own in samples.values())]
    work_rows = [row for row in rows if row != "nothing"]
    return [
        table("light client latency: p50, p99 ms", latency, rows),
        table("duration, s", lambda rounds: f"{Spread.of([each.seconds for each in rounds]):.1f}", work_rows),
    ]


@click.command()
@click.option("--keys", default=1_000_000, type=click.IntRange(2), help="Number of keys, with values of 256 bytes.")
@click.option("--values", default=40, type=click.IntRange(1), help="Number of large values.")
@click.option("--transactions", default=3, type=click.IntRange(1), help="Number of large transactions.")
@click.option(
    "--quiet", default=8.0, type=click.FloatRange(0), help="Seconds in which nothing happens, before each row."
)
@click.option(
    "--rows", default=",".join(ROWS), callback=list_of([*ROWS]), help="The scan and the deletion need the load."
)
@click.option("--rounds", default=1, type=click.IntRange(1), help="How often the systems take turns.")
@click.option("--etcd/--no-etcd", default=True, help="Whether etcd takes part, without TLS.")
@against_option
@out_option
def command(
    keys: int,
    values: int,
    transactions: int,
    quiet: float,
    rows: Sequence[str],
    rounds: int,
    etcd: bool,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Measure a light client beside large work; it needs Linux and the extras tls, redis and bench.

    Each system gets a new cluster in each round. Results go to a directory: neighbours.txt, neighbours.md,
    neighbours.json, and the logs of all processes.
    """
    sizes = {"load": keys, "scan": keys, "values": values, "transactions": transactions, "deletion": keys}
    samples: dict[str, dict[str, list[Sample]]] = defaultdict(partial(defaultdict, list))

    def measure(workspace: Workspace) -> None:
        systems: dict[str, Callable[..., tuple[Work, Work]]] = {
            tree.name or "twisted-kv": partial(start_ours, tree=tree) for tree in trees_of(against, workspace.servers)
        }
        for number in range(rounds):
            own = Workspace(workspace.servers / f"round-{number}", workspace.children)
            own.servers.mkdir()
            for name, start in (systems | ({"etcd": start_etcd} if etcd else {})).items():
                large, preparations = start(own, sizes)
                work: Work = {"nothing": partial(time.sleep, quiet), **large}
                for row in [row for row in ROWS if row in rows and row in work]:
                    time.sleep(quiet / 2)  # the checkpoints of the last row end meanwhile
                    preparations.get(row, lambda: None)()
                    samples[name][row].append(sample := measure_row(workspace.children, work[row]))
                    workspace.log(f"{name}, {row}: {' '.join([f'{figure:.1f}' for figure in sample])}")
                workspace.children.stop()

    about = [f"three hosts with TLS and {keys:,} keys; a light client issues 100 calls per second, half of them puts"]
    return run_measurement("neighbours", out, measure, lambda: Results(about, tables_of(samples), samples))
