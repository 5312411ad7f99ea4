"""Runs tasks of Celery with Redis, a kv-node and a group of three servers as broker and as store of the results."""

from __future__ import annotations

import signal
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.redis_clients import Sample, System, cpu_seconds, start_systems, tables
from benchmarks.shared.child_processes import STOP_SECONDS, Failed
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement

APPLICATION: Final = "benchmarks.loads.celery_app"
SECONDS_MAX: Final = 600.0


def start(workspace: Workspace, name: str, system: System, words: list[str]) -> None:
    """Start a process of Celery that uses a system."""
    workspace.children.start_with_output(name, ["env", f"BROKER_URL=redis://127.0.0.1:{system.port}/0", *words])


def run_tasks(workspace: Workspace, system: System, count: int) -> Sample:
    """Run so many tasks on the workers of a system."""
    before = cpu_seconds(workspace, system)
    start(workspace, "sender", system, python(APPLICATION, str(count)))
    lines = workspace.children.read_lines("sender")
    if workspace.children.wait("sender", SECONDS_MAX):
        raise Failed(f"Celery on {system.title}: {workspace.children.tail('sender')}")
    return Sample(system.title, "tasks", float(lines[-1]), 1e6 * (cpu_seconds(workspace, system) - before) / count)


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--tasks", default=1000, type=click.IntRange(1), help="Number of tasks in each measurement.")
@click.option("--processes", default=4, type=click.IntRange(1), help="Processes of the worker.")
@out_option
def command(rounds: int, tasks: int, processes: int, out: Path | None) -> int:
    """Measure how many tasks Celery completes in a second; it needs Celery, and the programs of Redis in PATH.

    Results go to a directory: celery.txt, celery.md, celery.json, and the logs of all processes.
    """
    about = [f"one process sends {tasks:,} tasks and reads their results; the worker has {processes} processes"]
    samples: list[Sample] = []

    def measure(workspace: Workspace) -> None:
        if find_spec("celery") is None:
            raise Failed("no Celery: pip install -e '.[bench]'")
        version, systems = start_systems(workspace)
        about.append(f"{version.partition(' sha=')[0]} runs with appendfsync always")
        systems = [system for system in systems if system.database == 0]
        for number, system in enumerate(systems):
            words = python("celery", "--quiet", "-A", APPLICATION, "worker", "-c", str(processes))
            start(workspace, f"worker-{number}", system, words)
        for number in range(rounds):
            samples.extend([run_tasks(workspace, system, tasks) for system in systems])
            workspace.log(f"round {number + 1} of {rounds} has ended")
        for number in range(len(systems)):  # before their brokers, for which they would wait
            workspace.children.signal(f"worker-{number}", signal.SIGTERM)
        for number in range(len(systems)):
            workspace.children.wait(f"worker-{number}", STOP_SECONDS)

    return run_measurement("celery", out, measure, lambda: Results(about, tables(samples), [*map(asdict, samples)]))
