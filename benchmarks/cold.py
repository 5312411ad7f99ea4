"""Measures each step of a put with warm and cold CPU caches.

A server with a single client runs for a moment, then waits while other processes use the same cores and caches. Here,
an array is copied instead. The steps contain no network access and no fsync.
"""

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final

import click

from benchmarks.shared.report import Table
from twisted_kv.common.constants import MIB
from twisted_kv.consensus.raft.messages import MESSAGES
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Entry, Ready, Restored, Role
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.schema import LOG, empty_file
from twisted_kv.transport import fast_codec
from twisted_kv.transport.banana import Decoder
from twisted_kv.transport.broker import REQUEST

COMMAND: Final = bytes(300)
"""About the size of a put with 256 bytes."""


def sizes(_: click.Context, __: click.Parameter, text: str) -> list[int]:
    """Parse a list of numbers of MiB."""
    numbers = text.split(",")
    if not all(number.isdecimal() for number in numbers):
        raise click.BadParameter(f"{text!r} is not numbers like 0,4")
    return [int(number) for number in numbers]


def request() -> Callable[[], None]:
    """Return a step: encode and decode one call."""
    read: list[Any] = []
    decoder = Decoder(REQUEST, read.append, fast_codec.decode_frequent)

    def step() -> None:
        written = fast_codec.encode_call(1, b"kv_write", True, COMMAND)
        assert written is not None
        decoder.feed(written)
        assert read.pop()[5][1] == COMMAND

    return step


def agreement() -> Callable[[], None]:
    """Return a step: commit one command with the Raft cores of three members, including the encoding of messages."""
    voters = frozenset((1, 2, 3))
    nodes = {node: RaftNode(node, voters, Restored(), Random(node)) for node in voters}

    def deliver() -> None:
        busy = True
        while busy:
            busy = False
            for node in nodes.values():
                ready = node.ready()
                if ready is not None:
                    busy = True
                    node.advance(ready)
                    for message in (*ready.early, *ready.messages):
                        for read in MESSAGES.decode(MESSAGES.encode((message,))):
                            nodes[read.to].step(read)

    while not (leaders := [node for node in nodes.values() if node.status().role is Role.LEADER]):
        for node in nodes.values():
            node.tick()
            deliver()
    [leader] = leaders

    def step() -> None:
        place = leader.propose(COMMAND).index
        deliver()
        assert leader.status().commit == place

    return step


@contextmanager
def temporary_log() -> Iterator[LogStore]:
    """Provide an empty log that does not call fsync."""
    with tempfile.TemporaryDirectory(prefix="twisted-kv-benchmark-") as directory:
        path = Path(directory, LOG.file)
        path.write_bytes(empty_file(LOG))
        with closing(LogStore(str(path), "OFF")) as store:
            yield store


def save(store: LogStore) -> Callable[[], None]:
    """Return a step: save one log entry."""
    indexes = count(1)

    def step() -> None:
        store.save(Ready(entries=(Entry(next(indexes), 1, (COMMAND,)),)))

    return step


def microseconds(step: Callable[[], None], others: bytearray, times: int) -> float:
    """Return the median duration of a step; before each run, all of ``others`` is read and written."""
    durations = []
    for _ in range(times):
        others[:] = bytes(others)
        started_ns = time.perf_counter_ns()
        step()
        durations.append(time.perf_counter_ns() - started_ns)
    return median(durations) / 1000


@click.command()
@click.option("--mib", default="0,1,4,64", callback=sizes, help="Memory that is used between two steps; a column each.")
@click.option("--times", default=300, type=click.IntRange(1), help="Repetitions of each step.")
def command(mib: Sequence[int], times: int) -> None:
    """Measure the steps of one put with warm caches, and with cold ones."""
    with temporary_log() as store:
        steps = {
            "encode and decode a request": request(),
            "commit with three Raft cores": agreement(),
            "save a log entry without fsync": save(store),
        }
        lines = []
        for name, step in steps.items():
            microseconds(step, bytearray(), times)  # the first runs prepare statements and fill our caches
            found = [microseconds(step, bytearray(size * MIB), times) for size in mib]
            lines.append((name, *(f"{each:,.0f}" for each in found)))
    click.echo(Table(("µs per step", *(f"after {size} MiB" for size in mib)), lines).text())
