"""Measures job throughput with one worker and with many, compared with RQ on Redis."""

from collections.abc import Iterator, Sequence
from functools import partial
from importlib.metadata import version
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import counts, list_of, require
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import start_kv_node
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.redis_servers import start_redis
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import CLIENTS_CPU, RATE, SERVERS_CPU, Clients, System, Turn, run_by_turns, turn_options

SYSTEMS: Final = ("rq", "node", "hosts")
WORKER: Final = python("benchmarks.loads.blocking_clerk")


def start_node(workspace: Workspace, tree: Tree) -> tuple[System, list[str]]:
    """Start a kv-node; return it, and the command of a worker."""
    name, endpoint = start_kv_node(workspace.children, workspace.servers, tree=tree)
    return System("kv-node", (name,), tree), tree.command("env", f"TWISTED_KV_CONTROLLERS={endpoint}", *WORKER)


def start_hosts(workspace: Workspace, tree: Tree) -> tuple[System, list[str]]:
    """Start three hosts with one group; return them, and the command of a worker."""
    hosts = Hosts(workspace, count=3, places=1, tree=tree)
    return System("three hosts with TLS", hosts.names, tree), tree.command("env", hosts.add_user(), *WORKER)


@click.command()
@click.option("--systems", default=",".join(SYSTEMS), callback=list_of(SYSTEMS), help="RQ, a kv-node, three hosts.")
@click.option("--workers", default="1,16", callback=counts, help="Numbers of workers, one column each.")
@turn_options(rounds=5, seconds=2.0)
def command(systems: list[str], workers: list[int], **options: Any) -> int:
    """Measure workers that empty a queue; it needs Linux, the extras tls and bench, and the programs of Redis."""
    about = ["each worker is a single-threaded process; the jobs are no-ops, enqueued in advance"]
    if "rq" in systems:
        require("rq")

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        started: list[tuple[System, list[str]]] = []
        if "rq" in systems:
            redis = start_redis(workspace, about)
            about.append(f"RQ {version('rq')} uses non-forking workers and stores no results")
            started.append(
                (System("RQ on Redis", redis.servers), python("benchmarks.loads.rq_worker", str(redis.port)))
            )
        for name, begin in (("node", start_node), ("hosts", start_hosts)):
            started += [begin(workspace, tree) for tree in trees if name in systems]
        for system, words in started:
            clients = Clients(workspace, f"{system.servers[0]}-worker", words, max(workers))
            for count in workers:
                title, run = f"workers: {count}", partial(clients.run, "job", processes=count)
                yield Turn(system, title, run, first_count=50 + 10 * count, prepare=partial(clients.run, "add-jobs"))

    return run_by_turns("job-queue", start, [RATE, CLIENTS_CPU, SERVERS_CPU], about, **options)
