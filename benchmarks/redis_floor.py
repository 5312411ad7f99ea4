"""Compares the cost of a Redis command on a kv-node and on a minimal server."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import list_of
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.redis_servers import RedisSystem, start_node, start_redis
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import LATENCY, SERVERS_CPU, Turn, run_by_turns, turn_options
from twisted_kv.operations.admin.local_cluster import free_ports

KEYS: Final = 1000
VALUE_BYTES: Final = 256
COMMANDS: Final = {
    "SET": f"SET key:__rand_int__ {'v' * VALUE_BYTES}",
    "GET": "GET key:__rand_int__",
    "HSET": "HSET hash member:__rand_int__ __rand_int__",
    "HGET": "HGET hash member:__rand_int__",
    "LPUSH": "LPUSH list member:__rand_int__",
}
"""redis-benchmark puts a random number below KEYS in place of each ``__rand_int__``."""


@click.command()
@click.option("--commands", default=",".join(COMMANDS), callback=list_of(COMMANDS), help="The measured commands.")
@turn_options(rounds=7, seconds=0.4)
def command(commands: list[str], **options: Any) -> int:
    """Measure single commands on one connection; it needs the programs of Redis in PATH."""
    about = [
        f"the client is redis-benchmark with one connection, {KEYS:,} keys and {VALUE_BYTES}-byte values",
        "the floor is a Twisted server that commits each write to SQLite, and answers each read with a constant",
    ]

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        redis, [port] = start_redis(workspace, about), free_ports(1)
        workspace.children.start("floor", python("benchmarks.loads.floor", str(port), f"{workspace.servers}/floor"))
        floor, nodes = RedisSystem("floor", ("floor",), port=port), [start_node(workspace, tree) for tree in trees]
        for system in [redis, *nodes]:
            for name in ("SET", "HSET"):
                system.benchmark(["-r", str(KEYS), *COMMANDS[name].split()], 5 * KEYS)
        for system in [redis, floor.wait(), *nodes]:
            for name in commands:
                yield Turn(
                    system, name, partial(system.benchmark, ["-c", "1", "-r", str(KEYS), *COMMANDS[name].split()])
                )

    return run_by_turns("redis-floor", start, [SERVERS_CPU, LATENCY], about, **options)
