"""Runs Dramatiq tasks on the native broker, the Redis listener and Redis."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import require
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import start_kv_node
from benchmarks.shared.redis_servers import RedisSystem, start_redis
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import (
    CLIENTS_CPU,
    RATE,
    SERVERS_CPU,
    Clients,
    System,
    Timing,
    Turn,
    run_by_turns,
    turn_options,
)
from twisted_kv.operations.admin.local_cluster import free_ports

APPLICATION: Final = "benchmarks.loads.dramatiq_app"


def fill(clients: Clients, count: int) -> None:
    """Let the queue have so many tasks."""
    clients.run("flush", 1)
    clients.run("send", count)


def work_and_stop(clients: Clients, count: int) -> Timing:
    """Measure a worker from its start to its last acknowledgement."""
    timing = clients.run("work", count)
    clients.run("stop", 1)
    return timing


@click.command()
@turn_options(rounds=5, seconds=2.0)
def command(**options: Any) -> int:
    """Measure how many tasks Dramatiq sends and does in a second; it needs the extra bench, and Redis."""
    about = ["one thread sends no-op tasks; one worker with eight threads then runs them"]
    require("dramatiq")

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        redis = start_redis(workspace, about)
        started: list[tuple[System, list[str]]] = [(redis, python(APPLICATION, str(redis.port)))]
        for tree in trees:
            [port] = free_ports(1)
            listen = f"--redis=tcp:{port}:interface=127.0.0.1"
            name, endpoint = start_kv_node(workspace.children, workspace.servers, listen, tree=tree)
            # Without a version, the listener counts as another store, with which the broker is compared.
            if tree is trees[-1]:
                started.append(
                    (RedisSystem("Redis listener", (name,), port=port).wait(), python(APPLICATION, str(port)))
                )
            words = tree.command("env", f"TWISTED_KV_CONTROLLERS={endpoint}", *python(APPLICATION))
            started.append((System("broker", (name,), tree), words))
        for number, (system, words) in enumerate(started):
            clients = Clients(workspace, f"application-{number}", words)
            yield Turn(system, "sent", partial(clients.run, "send"))
            yield Turn(system, "done", partial(work_and_stop, clients), 300, partial(fill, clients))

    return run_by_turns("dramatiq", start, [RATE, CLIENTS_CPU, SERVERS_CPU], about, **options)
