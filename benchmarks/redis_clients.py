"""Runs redis-benchmark on Redis, on a kv-node and on a group of three servers, in turn."""

from __future__ import annotations

import csv
import subprocess
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from benchmarks.peers.measured_system import Missing
from benchmarks.peers.redis import Redis
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table
from twisted_kv.admin.local_cluster import free_ports, twistd

CONNECTIONS: Final = 50
GID: Final = 100
LOADS: Final = (("set", 16), ("get", 16), ("set", 1), ("get", 1))
"""Command, and the length of pipelines."""


class System(NamedTuple):
    """What is measured. ``processes``: the beginnings of the names of its processes."""

    title: str
    port: int
    database: int
    processes: tuple[str, ...]


@dataclass(frozen=True)
class Sample:
    """One run. ``cpu_us``: processor time of all servers for one operation."""

    system: str
    load: str
    rate: float
    cpu_us: float


def start_systems(workspace: Workspace, with_group: bool = True) -> tuple[str, list[System]]:
    """Start all servers; return the version of Redis, and the systems with Redis first."""
    children, redis = workspace.children, Redis()
    try:
        version = redis.prepare(workspace.servers)
    except Missing as missing:
        raise Failed(str(missing)) from None
    redis.start(children, workspace.servers / "redis")
    native, node = free_ports(2)
    options = [f"--data={workspace.servers / 'node'}", f"--listen=tcp:{native}:interface=127.0.0.1", _option(node)]
    children.start("node", [*twistd(), "--nodaemon", "--pidfile=", "kv-node", *options])
    ours: list[tuple[str, int, tuple[str, ...]]] = [("kv-node", node, ("node",))]
    if with_group:
        ours.append(("three servers", _start_group(workspace), ("group", "controller")))
    systems = [System("Redis", int(redis.endpoints()[0].rpartition(":")[2]), 0, ("redis",))]
    for title, port, processes in ours:
        systems += [System(f"{title}, database {database}", port, database, processes) for database in (1, 0)]
    for system in systems:
        _wait_for(system.port)
    return version, systems


def _start_group(workspace: Workspace) -> int:
    """Start a cluster of one group; return the port of its leader."""
    cluster = Cluster([GID])
    commands = cluster.commands(workspace.servers)
    ports = dict(zip(commands, free_ports(len(commands)), strict=True))
    for name, words in commands.items():
        workspace.children.start(name, [*words, _option(ports[name])])
    cluster.join([GID])
    _wait_for(ports[cluster.members(GID)[0]])
    return ports[cluster.leader(GID)]


def _option(port: int) -> str:
    return f"--redis=tcp:{port}:interface=127.0.0.1"


def _wait_for(port: int) -> None:
    deadline, words = time.monotonic() + TIMEOUT_SECONDS, ["redis-cli", "-h", "127.0.0.1", "-p", str(port), "DBSIZE"]
    while not subprocess.run(words, capture_output=True, check=False).stdout.strip().isdigit():
        if time.monotonic() > deadline:
            raise Failed(f"no answer at port {port}")
        time.sleep(0.1)


def cpu_seconds(workspace: Workspace, system: System) -> float:
    """Return the processor time that the servers of a system have used so far."""
    pids = workspace.children.pids()
    return sum([cpu_seconds_of(pid) for process, pid in pids.items() if process.startswith(system.processes)])


def run_load(workspace: Workspace, system: System, load: tuple[str, int], count: int, options: Sequence[str]) -> Sample:
    """Run a load with about so many operations."""
    name, pipeline = load
    count = max(1, count // (CONNECTIONS * pipeline)) * CONNECTIONS * pipeline
    title = name.upper() + (f", pipelines of {pipeline}" if pipeline > 1 else "")
    words = ["-c", str(CONNECTIONS), "-P", str(pipeline), "-t", name, *options]
    return run_benchmark(workspace, system, title, count, words)


def run_benchmark(workspace: Workspace, system: System, title: str, count: int, options: Sequence[str]) -> Sample:
    """Run redis-benchmark with so many operations. It fails after any error of a command."""
    words = f"redis-benchmark -h 127.0.0.1 -p {system.port} --dbnum {system.database} --csv -n {count}"
    before = cpu_seconds(workspace, system)
    ended = subprocess.run([*words.split(), *options], capture_output=True, text=True, check=False)
    used = cpu_seconds(workspace, system) - before
    if ended.returncode != 0:
        raise Failed(f"redis-benchmark on {system.title}: {ended.stderr.strip()}")
    return Sample(system.title, title, float([*csv.reader(ended.stdout.splitlines())][-1][1]), 1e6 * used / count)


def tables(samples: Sequence[Sample]) -> list[Table]:
    """Return the medians: operations per second, the same divided by those of the first system, processor time."""
    cells: dict[str, dict[str, list[Sample]]] = {}
    for sample in samples:
        cells.setdefault(sample.system, {}).setdefault(sample.load, []).append(sample)
    first = next(iter(cells.values()), {})

    def share(own: list[Sample]) -> float:
        return median(ours.rate / theirs.rate for ours, theirs in zip(own, first[own[0].load], strict=False))

    figures = {
        "operations per second": lambda own: f"{median(each.rate for each in own):,.0f}",
        "divided by Redis in the same round": lambda own: f"{share(own):.2f}",
        "processor time of the servers, µs": lambda own: f"{median(each.cpu_us for each in own):.1f}",
    }
    return [
        Table(
            (title, *first),
            [(system, *[figure(own[load]) if load in own else "" for load in first]) for system, own in cells.items()],
        )
        for title, figure in figures.items()
    ]


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--seconds", default=0.8, type=click.FloatRange(0), help="Approximate duration of each measurement.")
@click.option("--keys", default=20_000, type=click.IntRange(1), help="Number of keys, which are chosen at random.")
@click.option("--value", default=256, type=click.IntRange(1), help="Bytes of a value.")
@out_option
def command(rounds: int, seconds: float, keys: int, value: int, out: Path | None) -> int:
    """Measure GET and SET with redis-benchmark; it needs the programs of Redis in PATH.

    Results go to a directory: redis.txt, redis.md, redis.json, and the logs of all processes.
    """
    about = [f"the load is redis-benchmark with {CONNECTIONS} connections, {keys:,} keys, and values of {value} bytes"]
    options = ["-r", str(keys), "-d", str(value)]
    samples: list[Sample] = []

    def measure(workspace: Workspace) -> None:
        version, systems = start_systems(workspace)
        about.append(f"{version.partition(' sha=')[0]} runs with appendfsync always")
        rates: dict[tuple[System, tuple[str, int]], float] = {}
        # Round 0 stores most of the keys, and finds how many operations take the requested time.
        for number in range(rounds + 1):
            for load in LOADS:
                for system in systems:
                    first_count = 3 * keys if load == LOADS[0] else 1000 * load[1]
                    count = int(seconds * rates[system, load]) if number else first_count
                    sample = run_load(workspace, system, load, count, options)
                    rates[system, load] = sample.rate
                    samples.extend([sample] if number else [])
            workspace.log(f"round {number} of {rounds} has ended")

    return run_measurement("redis", out, measure, lambda: Results(about, tables(samples), [*map(asdict, samples)]))
