"""Compares the single-threaded latency of the blocking Clerk on three hosts and a Python etcd client, with TLS."""

from collections.abc import Iterator, Sequence
from functools import partial
from importlib.metadata import version
from typing import Any, Final

import click

from benchmarks.peers.etcd import SecuredEtcd, find_server
from benchmarks.peers.measured_system import Missing, first_line, python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.command_line import require
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_hosts import Hosts
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import CLIENTS_CPU, LATENCY, SERVERS_CPU, Clients, System, Turn, run_by_turns, turn_options

LOADS: Final = {"put": "put", "get": "get", "lock and release": "lock"}
"""Title → name in the load processes."""


def start_etcd(workspace: Workspace, about: list[str]) -> Iterator[Turn]:
    """Start three members and their client. Raises Failed."""
    try:
        etcd, directory = SecuredEtcd(find_server()), workspace.servers / "etcd"
    except Missing as missing:
        raise Failed(str(missing)) from None
    server = first_line([find_server(), "--version"]).rpartition(" ")[2]
    about.append(f"the etcd {server} client is etcd-sdk-python {version('etcd-sdk-python')}")
    etcd.start(workspace.children, directory)
    port = etcd.endpoints()[0].rpartition(":")[2]
    client = Clients(workspace, "etcd-client", python("benchmarks.loads.blocking_etcd", str(etcd.certificates), port))
    for title, load in LOADS.items():
        yield Turn(System("etcd", tuple(etcd.commands(directory))), title, partial(client.run, load))


def start_hosts(workspace: Workspace, tree: Tree) -> Iterator[Turn]:
    """Start three hosts with one group, and their client. Raises Failed."""
    hosts = Hosts(workspace, count=3, places=1, tree=tree)
    words = tree.command("env", hosts.add_user(), *python("benchmarks.loads.blocking_clerk"))
    system, client = System("twisted-kv", hosts.names, tree), Clients(workspace, f"{tree.prefix}client", words)
    for title, load in LOADS.items():
        yield Turn(system, title, partial(client.run, load))
    yield Turn(system, "put in a lock's block", partial(client.run, "put-in-lock"))
    yield Turn(system, "take and finish a job", partial(client.run, "job"), prepare=partial(client.run, "add-jobs"))


@click.command()
@click.option("--etcd/--no-etcd", default=True, help="Whether etcd takes part.")
@turn_options(rounds=7, seconds=0.5)
def command(etcd: bool, **options: Any) -> int:
    """Measure one call at a time, as a view or a script makes them; it needs Linux and the extras tls and bench."""
    about = ["one thread makes one call at a time, with 256-byte values; all connections use TLS"]
    if etcd:
        require("pyetcd")

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        if etcd:
            yield from start_etcd(workspace, about)
        for tree in trees:
            yield from start_hosts(workspace, tree)

    return run_by_turns("one-thread", start, [LATENCY, CLIENTS_CPU, SERVERS_CPU], about, **options)
