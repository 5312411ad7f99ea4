"""Measures LPUSH, HSET and ZADD on small and large collections, comparing a kv-node with Redis."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

import click
import redis

from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.redis_servers import RedisSystem, start_node, start_redis
from benchmarks.shared.report import Table
from benchmarks.shared.trees import OWN

SMALL: Final = 1000
FILLED_AT_ONCE: Final = 5000
COMMANDS: Final = {
    "LPUSH": "LPUSH list{} member:__rand_int__",
    "HSET": "HSET hash{} member:__rand_int__ __rand_int__",
    "ZADD": "ZADD zset{} __rand_int__ member:__rand_int__",
}
"""redis-benchmark puts a random number below the size, with twelve digits, in place of each ``__rand_int__``."""


def fill(client: Any, size: int) -> None:
    """Make a collection of each type."""
    for first in range(0, size, FILLED_AT_ONCE):
        members = {f"member:{number:012}": number for number in range(first, min(size, first + FILLED_AT_ONCE))}
        client.rpush(f"list{size}", *members)
        client.hset(f"hash{size}", mapping=members)
        client.zadd(f"zset{size}", members)


def tables(samples: dict[tuple[str, str], list[tuple[float, float]]], large: int) -> list[Table]:
    """Return the medians of the rates, and of how many times longer a command takes on the large collection."""

    def cells(pairs: Sequence[tuple[float, float]]) -> list[str]:
        rates = [f"{median(side):,.0f}" for side in zip(*pairs, strict=True)]
        return [*rates, f"{median(one / other for one, other in pairs):.2f}"]

    header = ("commands per second", f"{SMALL:,} members", f"{large:,} members", "slowdown")
    return [Table(header, [(f"{system}, {load}", *cells(pairs)) for (system, load), pairs in samples.items()])]


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--members", default=1_000_000, type=click.IntRange(SMALL + 1), help="Size of the large collections.")
@click.option("--commands", default=200, type=click.IntRange(1), help="In a measurement with one connection.")
@out_option
def command(rounds: int, members: int, commands: int, out: Path | None) -> int:
    """Measure commands on one member with redis-benchmark; it needs the programs of Redis in PATH.

    Results go to a directory: collections.txt, collections.md, collections.json, and the logs of all processes.
    """
    about = ["HSET and ZADD update a random member; the list is trimmed to its original size after each run"]
    samples: dict[tuple[str, str], list[tuple[float, float]]] = {}

    def run(system: RedisSystem, name: str, connections: int, size: int) -> float:
        options = ["-c", str(connections), "-r", str(size), *COMMANDS[name].format(size).split()]
        timing = system.benchmark(options, commands * min(connections, 5))
        with redis.Redis(port=system.port, host="127.0.0.1") as client:
            client.ltrim(f"list{size}", -size, -1)
        return timing.operations / timing.seconds

    def measure(workspace: Workspace) -> None:
        systems = [start_redis(workspace, about), start_node(workspace, OWN)]
        for system in systems:
            with redis.Redis(port=system.port, host="127.0.0.1", socket_timeout=60) as client:
                fill(client, SMALL)
                fill(client, members)
        for number in range(rounds):
            for system in systems:
                for name in COMMANDS:
                    for connections, load in ((1, f"{name}, one connection"), (50, f"{name}, 50 connections")):
                        small, large = [run(system, name, connections, size) for size in (SMALL, members)]
                        samples.setdefault((system.title, load), []).append((small, large))
            workspace.log(f"round {number + 1} of {rounds} has ended")

    def get_results() -> Results:
        plain = [{"system": key[0], "load": key[1], "rates": pairs} for key, pairs in samples.items()]
        return Results(about, tables(samples, members), plain)

    return run_measurement("collections", out, measure, get_results)
