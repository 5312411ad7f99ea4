"""Measures the total run time of ``twisted-kv get``, with and without one of three controllers frozen."""

import signal
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from resource import RUSAGE_CHILDREN, getrusage
from statistics import median
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import CLIENTS_CPU, LATENCY, System, Timing, Turn, run_by_turns, turn_options

GID: Final = 100
CONTROLLERS: Final = 3
IMPORTS: Final = [sys.executable, "-c", "import twisted.spread.pb, twisted.internet.reactor"]
"""What no client can do without."""
ALL_ANSWER: Final = "none frozen"


def run_program(children: Children, words: Sequence[str], count: int) -> Timing:
    """Run a program so many times. Raises Failed."""

    def used() -> float:
        return sum(getrusage(RUSAGE_CHILDREN)[:2])

    times, before = [], used()
    for _ in range(count):
        began = time.perf_counter()
        children.start_with_output("program", words)
        children.read_lines("program")  # a wait with a timeout would poll, and add to the time
        times.append(time.perf_counter() - began)
        if children.wait("program", TIMEOUT_SECONDS) != 0:
            raise Failed(f"{' '.join(words)}: {children.tail('program')}")
    return Timing(count, sum(times), 1000 * median(times), used() - before)


def start_cluster(workspace: Workspace, tree: Tree) -> Iterator[Turn]:
    """Start three controllers and a group. Raises Failed."""
    cluster, children = Cluster([GID], CONTROLLERS, replicas=1, tree=tree), workspace.children
    cluster.start(children, workspace.servers)
    cluster.join([GID])
    cluster.run_command("put", "key", "value")
    names = tuple(cluster.commands(workspace.servers))

    def freeze(frozen: str | None, _: int) -> None:
        for name in names:
            children.signal(name, signal.SIGSTOP if name == frozen else signal.SIGCONT)
        cluster.run_command("query")  # it waits for the election, if the leader was frozen

    contacts = [word for endpoint in cluster.endpoints() for word in ("-c", endpoint)]
    run = partial(run_program, children, tree.command(*python("twisted_kv.cli", *contacts, "get", "key")))
    cases = {ALL_ANSWER: None} | {f"controller {node + 1} frozen": names[node] for node in range(CONTROLLERS)}
    for title, frozen in cases.items():
        yield Turn(System("twisted-kv get", names, tree), title, run, first_count=1, prepare=partial(freeze, frozen))


@click.command()
@turn_options(rounds=5, seconds=0.0)
def command(**options: Any) -> int:
    """Measure a new client, beside a program that only imports Perspective Broker and the reactor."""
    about = [f"{CONTROLLERS} controllers and one group, without TLS; controllers are frozen with SIGSTOP"]

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        run = partial(run_program, workspace.children, IMPORTS)
        yield Turn(System("importing Twisted only", ()), ALL_ANSWER, run, first_count=1)
        for tree in trees:
            yield from start_cluster(workspace, tree)

    return run_by_turns("new-client", start, [LATENCY, CLIENTS_CPU], about, **options)
