"""Measures puts and gets from many callers that share a Clerk, to compare two commits in interleaved rounds."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.trees import OWN, Tree
from benchmarks.shared.turns import CLIENTS_CPU, RATE, SERVERS_CPU, Clients, System, Turn, run_by_turns, turn_options

GID: Final = 100
LEVEL_SECONDS: Final = 5.0
"""Quotas are refused until a new group has raised its feature level and reported it."""


@click.command()
@click.option("--callers", default=64, type=click.IntRange(1), help="Calls that are under way at a time.")
@click.option("--replicas", default=3, type=click.IntRange(1), help="Servers of the group.")
@click.option(
    "--quotas", default=0, type=click.IntRange(0, 1000), help="Also measure with this many quotas, and caches."
)
@turn_options(rounds=9, seconds=0.7)
def command(callers: int, replicas: int, quotas: int, **options: Any) -> int:
    """Measure batched puts and gets on one group; --against adds the version to compare with."""
    about = [f"one group of {replicas} servers; {callers} callers share one Clerk, with 256-byte values"]

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        options_of = {
            replace(OWN, name=f"{quotas} {kind}", prefix=f"{kind}-"): ("--memory=1G", *words)
            for kind, *words in ([("quotas",), ("caches", "--evict", "--yes")] if quotas else [])
        }
        for tree in [*trees, *options_of]:
            cluster = Cluster([GID], replicas=replicas, tree=tree)
            cluster.start(workspace.children, workspace.servers)
            cluster.join([GID])
            time.sleep(LEVEL_SECONDS if tree in options_of else 0)
            for number in range(quotas if tree in options_of else 0):  # together, they cover all of the load's keys
                cluster.run_command("quota", "set", f"q{number}", f"--prefix=key{number or ''}", *options_of[tree])
            system = System("twisted-kv", tuple(cluster.commands(workspace.servers)), tree)
            words = tree.command(*python("benchmarks.loads.callers", str(callers), *cluster.endpoints()))
            client = Clients(workspace, f"{tree.prefix}client", words)
            yield from (Turn(system, load, partial(client.run, load), first_count=2000) for load in ("put", "get"))

    return run_by_turns("batches", start, [RATE, CLIENTS_CPU, SERVERS_CPU], about, **options)
