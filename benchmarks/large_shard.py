"""Measures how long a shard with a million keys blocks its server.

Runs the steps of one replica in this process, each of which takes one reactor iteration.
"""

import gc
import time
from collections.abc import Callable
from functools import partial

import click

from twisted_kv.state_machine.shards.content_hash import HashJob
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.shards.shard_export import ShardExport

PUTS = 100
HASHED_KEYS = 1000


class Steps:
    """The longest step of each kind, in seconds, with the garbage collections in it."""

    def __init__(self) -> None:
        self.longest: dict[str, float] = {}

    def run[T](self, kind: str, work: Callable[[], T]) -> T:
        begun = time.perf_counter()
        done = work()
        self.longest[kind] = max(self.longest.get(kind, 0.0), time.perf_counter() - begun)
        return done


def measure(keys: int, value: int) -> Steps:
    """Fill a shard, then scan it, hash it for a comparison of replicas, and copy its keys for a move."""
    steps, shard = Steps(), Shard()

    def put(first: int) -> None:
        for number in range(first, min(first + PUTS, keys)):
            # Not in order: neighbours in the order of keys are far apart in memory.
            shard.keys.change(f"{{tag}}/{number * 7919 % keys:09}", f"{number:0{value}}")

    for first in range(0, keys, PUTS):
        steps.run("100 puts", partial(put, first))
        if first % 100_000 == 0:
            shard.take_changes()  # as a checkpoint does
    while not steps.run("sort keys for a scan", lambda: shard.keys.order.advance()):
        pass
    steps.run("full garbage collection after that", gc.collect)
    job = steps.run("compare replicas", lambda: HashJob(shard.keys))
    while job.content is None:
        steps.run("compare replicas", lambda: job.advance(HASHED_KEYS))
    shard.track_changes()
    export = steps.run("begin to move", lambda: ShardExport(1, 1, shard))
    while not steps.run("begin to move", export.sort_some):
        pass
    while steps.run("forget the moved keys", export.free):
        pass
    return steps


@click.command()
@click.option("--keys", default=1_000_000, type=click.IntRange(1), help="Number of keys.")
@click.option("--value", default=256, type=click.IntRange(10), help="Bytes of a value.")
def command(keys: int, value: int) -> None:
    """Print the longest step of each kind."""
    for kind, seconds in measure(keys, value).longest.items():
        print(f"{kind:36} {1000 * seconds:6.1f} ms")
