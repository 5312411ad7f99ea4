"""Measures large flushes, trims and scripts on the Redis listener."""

import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.our_cluster import start_kv_node
from twisted_kv.operations.admin.local_cluster import free_ports

TIMEOUT_SECONDS: Final = 5.0
"""The default of redis-py."""
WRITTEN_TOGETHER: Final = 800
RECOVERY: Final = """
for _, name in ipairs(redis.call('SMEMBERS', 'held')) do
    if redis.call('HEXISTS', 'messages', name) == 1 then redis.call('RPUSH', 'queue', name) end
end
redis.call('DEL', 'held')
return redis.call('LLEN', 'queue')
"""
"""The commands with which Dramatiq takes back the messages of a dead worker."""


def in_parts(count: int) -> Iterator[list[str]]:
    """Yield so many names. Their order is not that of their numbers."""
    for first in range(0, count, WRITTEN_TOGETHER):
        yield [f"{number * 7919 % count:036}" for number in range(first, min(count, first + WRITTEN_TOGETHER))]


def timed(call: Callable[[], Any], expected: object) -> float:
    """Return the seconds of a call."""
    began, result = time.monotonic(), call()
    if result != expected:
        raise Failed(f"the reply is {result!r}, not {expected!r}")
    return time.monotonic() - began


def measure_all(client: redis.Redis, entries: int, messages: int, members: int) -> Iterator[tuple[str, float]]:
    """Yield the name and the seconds of each measurement."""
    for names in in_parts(entries):
        client.mset(dict.fromkeys(names, "1"))
    yield f"FLUSHDB of {entries:,} keys", timed(client.flushdb, True)
    for names in in_parts(messages):
        client.hset("messages", mapping=dict.fromkeys(names, "x" * 200))
        client.sadd("held", *names)
    yield f"recovery of {messages:,} messages", timed(partial(client.eval, RECOVERY, 0), messages)
    for first, names in enumerate(in_parts(members)):
        client.rpush("list", *names)
        client.zadd("scores", dict.fromkeys(names, first))
    for count in (members // 1000, members // 100, members // 10):
        yield f"LTRIM of {count:,} members", timed(partial(client.ltrim, "list", count, -1), True)
        removal = partial(client.zremrangebyrank, "scores", 0, count - 1)
        yield f"ZREMRANGEBYRANK of {count:,} members", timed(removal, count)


def measure(directory: Path, entries: int, messages: int, members: int) -> dict[str, float]:
    """Measure database 1 of a new kv-node."""
    children, [port] = Children(directory), free_ports(1)
    try:
        start_kv_node(children, directory, f"--redis=tcp:{port}:interface=127.0.0.1")
        with redis.Redis("127.0.0.1", port, 1, socket_timeout=600, retry=Retry(ConstantBackoff(0.2), 600)) as client:
            return dict(measure_all(client, entries, messages, members))
    finally:
        children.stop()


@click.command()
@click.option("--entries", default=500_000, type=click.IntRange(1), help="Number of keys that are flushed.")
@click.option("--messages", default=32_000, type=click.IntRange(1), help="Number of messages that are recovered.")
@click.option("--members", default=300_000, type=click.IntRange(1000), help="Size of the collections that are trimmed.")
def command(entries: int, messages: int, members: int) -> None:
    """Measure the cleaning up of a kv-node. Fail if a command takes longer than redis-py waits."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            figures = measure(Path(directory), entries, messages, members)
        except Failed as failed:
            raise click.ClickException(str(failed)) from None
    for name, seconds in figures.items():
        print(f"{name:36} {seconds:7.3f} s")
    if max(figures.values()) > TIMEOUT_SECONDS:
        raise click.ClickException(f"a command has taken more than {TIMEOUT_SECONDS:g} s")
