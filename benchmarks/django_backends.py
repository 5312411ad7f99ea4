"""Compares our Django backends with Django's Redis cache on the Redis listener, and with django-tasks-rq on Redis."""

import tomllib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import require
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import start_kv_node
from benchmarks.shared.our_hosts import Hosts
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

APPLICATION: Final = "benchmarks.loads.django_app"
CACHE_LOADS: Final = ("get", "set", "incr", "get_many", "set_many")


def cache_turns(system: System, clients: Clients) -> Iterator[Turn]:
    """Yield a turn for each cache call."""
    for load in CACHE_LOADS:
        yield Turn(system, load, partial(clients.run, load))


def task_turns(system: System, clients: Clients, default_worker: str, serial_worker: str) -> Iterator[Turn]:
    """Yield the turns for tasks. Each starts with an empty queue, because a worker runs all waiting tasks."""

    def enqueue(count: int) -> Timing:
        left.append(count)
        return clients.run("enqueue", count)

    def fill(count: int, wanted: bool = True) -> None:
        while left:
            clients.run(serial_worker, left.pop())
        if wanted:
            clients.run("enqueue", count)

    left: list[int] = []
    yield Turn(system, "enqueue", enqueue, prepare=partial(fill, wanted=False))
    yield Turn(system, "run", partial(clients.run, default_worker), prepare=fill)
    yield Turn(system, "run serially", partial(clients.run, serial_worker), prepare=fill)


def start_store(workspace: Workspace, tree: Tree, hosts: bool) -> tuple[tuple[str, ...], str, str]:
    """Start a store. Return the names of its processes, its address for our backends, and its Redis URL."""
    [port] = free_ports(1)
    if not hosts:
        listen = f"--redis=tcp:{port}:interface=127.0.0.1"
        name, endpoint = start_kv_node(workspace.children, workspace.servers, listen, tree=tree)
        RedisSystem("kv-node", (name,), port=port).wait()
        return (name,), endpoint, f"redis://127.0.0.1:{port}/0"
    cluster = Hosts(workspace, 3, 1, tree=tree, redis_port=port)
    file = cluster.add_user().partition("=")[2]
    user = tomllib.loads(Path(file).read_text())
    login = f"{user['user']}:{quote(user['secret'], safe='')}"
    return cluster.names, file, f"rediss://{login}@{cluster.address}:{port}/0?ssl_ca_certs={quote(file)}"


@click.command()
@click.option("--hosts", is_flag=True, help="Use three hosts with TLS instead of a kv-node.")
@turn_options(rounds=5, seconds=1.0)
def command(hosts: bool, **options: Any) -> int:
    """Measure Django's cache calls and tasks per second; it needs the extra bench and Redis."""
    about = [
        "one thread calls the cache with values of 256 bytes (20 keys for get_many and set_many), and enqueues tasks",
        "run: one worker with its defaults; run serially: one process of ours, and RQ's non-forking SimpleWorker",
        f"the store is {'three hosts with TLS' if hosts else 'a kv-node'}",
    ]
    require("django_tasks_rq")
    require("django.tasks")

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        redis = start_redis(workspace, about)
        clients = Clients(workspace, "rq", python(APPLICATION, "redis", f"redis://127.0.0.1:{redis.port}/0"))
        yield from task_turns(System("django-tasks-rq", redis.servers), clients, "Worker", "SimpleWorker")
        for number, tree in enumerate(trees):
            servers, address, url = start_store(workspace, tree, hosts)
            if tree is trees[-1]:
                clients = Clients(workspace, "listener", python(APPLICATION, "redis", url))
                yield from cache_turns(System("Redis listener", servers), clients)
            system = System("twisted_kv.django", servers, tree)
            clients = Clients(workspace, f"ours-{number}", tree.command(*python(APPLICATION, "clerk", address)))
            yield from cache_turns(system, clients)
            yield from task_turns(system, clients, "processes-4", "processes-1")

    return run_by_turns("django", start, [RATE, CLIENTS_CPU, SERVERS_CPU], about, **options)
