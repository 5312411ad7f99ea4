"""Runs redis-benchmark against Redis, a kv-node and a three-server group in interleaved rounds."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import click

from benchmarks.shared.measurement import Workspace
from benchmarks.shared.redis_servers import RedisSystem, start_group, start_node, start_redis
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import RATE, SERVERS_CPU, Timing, Turn, run_by_turns, turn_options

CONNECTIONS: Final = 50
LOADS: Final = (("set", 16), ("get", 16), ("set", 1), ("get", 1))
"""Command, and the length of pipelines."""


@click.command()
@click.option("--keys", default=20_000, type=click.IntRange(1), help="Number of keys, which are chosen at random.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@turn_options(rounds=3, seconds=0.8)
def command(keys: int, value: int, **options: Any) -> int:
    """Measure GET and SET with redis-benchmark; it needs the programs of Redis in PATH."""
    about = [f"the client is redis-benchmark with {CONNECTIONS} connections, {keys:,} keys and {value}-byte values"]

    def run(system: RedisSystem, name: str, pipeline: int, count: int) -> Timing:
        words = f"-c {CONNECTIONS} -P {pipeline} -t {name} -r {keys} -d {value}".split()
        return system.benchmark(words, max(1, count // (CONNECTIONS * pipeline)) * CONNECTIONS * pipeline)

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        systems = [start_redis(workspace, about)]
        for ours in [begin(workspace, tree) for begin in (start_node, start_group) for tree in trees]:
            systems += [replace(ours, kind=f"{ours.kind}, database {number}", database=number) for number in (1, 0)]
        for name, pipeline in LOADS:
            title = name.upper() + (f", pipelines of {pipeline}" if pipeline > 1 else "")
            first_count = 3 * keys if (name, pipeline) == LOADS[0] else 1000 * pipeline  # the first stores the keys
            for system in systems:
                yield Turn(system, title, partial(run, system, name, pipeline), first_count)

    return run_by_turns("redis", start, [RATE, SERVERS_CPU], about, **options)
