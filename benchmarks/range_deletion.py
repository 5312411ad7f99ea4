"""Measures the impact on a group when an etcd client deletes a million keys by prefix.

Three members measure the CPU time of each turn of their reactors, which a busy machine does not change.
"""

import base64
import json
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.our_cluster import Cluster
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

GID: Final = 1
TURN_MS_MAX: Final = 100
WAIT_SECONDS: Final = 600
PUTS: Final = 2000
PREFIX: Final = {"key": base64.b64encode(b"events/").decode(), "range_end": base64.b64encode(b"events0").decode()}
MEASURED_TWISTD: Final = """
import sys, time
from functools import partial
from twisted.internet import reactor
from twisted.scripts.twistd import run

turns, last = open(sys.argv.pop(1), "a", buffering=1), time.thread_time()

def measured_poll(poll, seconds):
    global last
    begun, last = last, time.thread_time()
    if last - begun > 0.001:
        print(time.time(), last - begun, file=turns)
    poll(seconds)

# The server replaces this method when it starts.
reactor.callWhenRunning(lambda: setattr(reactor, "doIteration", partial(measured_poll, reactor.doIteration)))
run()
"""


def measuring_iterations(command: list[str], log: Path) -> list[str]:
    """Return the command of a server that writes the CPU time of its long turns to a file named ``*.turns``."""
    return [sys.executable, "-c", MEASURED_TWISTD, str(log), *command[len(twistd()) :]]


def longest_turn_ms(directory: Path, begun: float, ended: float) -> float:
    """Return the longest turn of such servers between two times."""
    turns = [map(float, line.split()) for path in directory.glob("*.turns") for line in path.read_text().splitlines()]
    return 1000 * max([used for at, used in turns if begun < at < ended], default=0.0)


def post(port: int, path: str, request: dict[str, Any]) -> Iterator[bytes]:
    """Yield the messages of the answer to a request of etcd."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_SECONDS)) as connection:
        connection.request("POST", f"/v3/{path}", json.dumps(request))
        answer = connection.getresponse()
        if answer.status != 200:
            raise Failed(f"{path}: {answer.read().decode()}")
        yield from answer


def delete(port: int, previous: bool) -> int | None:
    """Return the number of deleted keys; None if the listener has stopped waiting for the group."""
    try:
        return int(json.loads(b"".join(post(port, "kv/deleterange", PREFIX | {"prev_kv": previous})))["deleted"])
    except Failed as failed:
        if "deadline exceeded" not in str(failed):
            raise
        print("The request has timed out, but its entry is still applied.")
        return None


def start(cluster: Cluster, children: Children, directory: Path) -> list[int]:
    """Start the servers; return the ports for clients of etcd."""
    ports = dict(zip(cluster.members(GID), free_ports(len(cluster.members(GID))), strict=True))
    for name, words in cluster.commands(directory).items():
        measured = measuring_iterations(words, directory / f"{name}.turns")
        # A watch needs the whole revision in the history.
        options = [f"--etcd=tcp:{ports.get(name)}:interface=127.0.0.1", "--history-bytes=1000000000"]
        children.start(name, [*measured, *options] if name in ports else words)
    cluster.join([GID])
    return [*ports.values()]


def measure(directory: Path, keys: int, ttl: float | None, previous: bool, watch: bool) -> dict[str, float]:
    """Fill a new group, and delete its keys. The measurement ends after the next checkpoint."""
    cluster, children = Cluster([GID]), Children(directory)
    with ThreadPoolExecutor() as threads:
        try:
            port = start(cluster, children, directory)[0]
            with Clerk(cluster.endpoints(), timeout=WAIT_SECONDS) as clerk:
                for first in range(0, keys, PUTS):
                    # Not in order: neighbours in the order of keys are far apart in memory.
                    numbers = [number * 7919 % keys for number in range(first, min(first + PUTS, keys))]
                    clerk.put_many({f"{{etcd:default}}events/{number:09}": b"x" for number in numbers}, ttl=ttl)
                events = post(port, "watch", {"create_request": PREFIX})
                watched = threads.submit(next, events) if watch and next(events) else None
                before, begun = cluster.status()["groups"][str(GID)], time.time()
                deleted = delete(port, previous)
                left = clerk.count("{etcd:default}events/")
                seconds = time.time() - begun
                told = keys if watched is None else watched.result().count(b"DELETE")
                if left or deleted not in (keys, None) or told != keys:
                    raise Failed(f"of {keys} keys, {deleted} were deleted, {told} were reported, and {left} are left")
                after = before
                while any(new["checkpoints"] < old["checkpoints"] + 2 for old, new in zip(before, after, strict=True)):
                    for _ in range(8):
                        clerk.put("other", "x" * 2**20)
                    after = cluster.status()["groups"][str(GID)]
                ended = time.time()
        finally:
            children.stop()
    return {
        "seconds for the deletion": seconds,
        "elections": max(member["term"] for member in after) - max(member["term"] for member in before),
        "longest turn, ms": longest_turn_ms(directory, begun, ended),
    }


@click.command()
@click.option("--keys", default=1_000_000, type=click.IntRange(1), help="Number of keys.")
@click.option("--ttl", type=click.FloatRange(1), help="Give the keys a time to live of so many seconds.")
@click.option("--previous", is_flag=True, help="Ask for the previous values.")
@click.option("--watch", is_flag=True, help="Watch the keys.")
def command(keys: int, ttl: float | None, previous: bool, watch: bool) -> None:
    """Delete a prefix. Fail if the leader changes, or a turn of a reactor takes more than 100 ms."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            figures = measure(Path(directory), keys, ttl, previous, watch)
        except Failed as failed:
            raise click.ClickException(str(failed)) from None
    for name, figure in figures.items():
        print(f"{name:26} {figure:7.{0 if name == 'elections' else 1}f}")
    if figures["elections"] or figures["longest turn, ms"] > TURN_MS_MAX:
        raise click.ClickException("the deletion has disturbed the group")
