"""Compares a word count run sequentially, with Dask on plain files, and on a kv-node."""

import json
import resource
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from statistics import median
from typing import Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.machine import cpu_seconds_of
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.our_cluster import start_kv_node
from benchmarks.shared.report import Table
from twisted_kv.blocking import Clerk

TEXT_CHARACTERS: Final = 100_000
JOB_SECONDS_MAX: Final = 3600.0
WORKERS: Final = (1, 2)


@dataclass(frozen=True)
class Sample:
    """One run, from the start of its program to the end. ``cpu_seconds``: of all its processes, without the server."""

    system: str
    seconds: float
    cpu_seconds: float
    server_cpu_seconds: float


def generate_texts(count: int) -> Iterator[str]:
    """Yield texts of lines that are drawn from the modules at the top of Python's library."""
    files = sorted(Path(json.__file__).parents[1].glob("*.py"))
    lines = [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
    each, random = TEXT_CHARACTERS * len(lines) // sum(len(line) + 1 for line in lines), Random(0)
    for _ in range(count):
        yield "\n".join(random.choices(lines, k=each))


def run_program(workspace: Workspace, system: str, command: Sequence[str]) -> Sample:
    """Run a program to its end."""
    children = workspace.children

    def clocks() -> tuple[float, float, float]:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.monotonic(), ended.ru_utime + ended.ru_stime, cpu_seconds_of(children.pids()["node"])

    before = clocks()
    children.start("job", command)
    if children.wait("job", JOB_SECONDS_MAX) != 0:
        raise Failed(f"{system}: {children.tail('job')}")
    return Sample(system, *[now - then for now, then in zip(clocks(), before, strict=True)])


def table(samples: Sequence[Sample]) -> Table:
    """Return the medians of each system."""
    lines = []
    for system in dict.fromkeys(sample.system for sample in samples):
        own = [(each.seconds, each.cpu_seconds, each.server_cpu_seconds) for each in samples if each.system == system]
        lines.append((system, *[f"{median(column):.1f}" for column in zip(*own, strict=True)]))
    return Table(("seconds", "elapsed time", "job CPU time", "server CPU time"), lines)


@click.command()
@click.option("--rounds", default=3, type=click.IntRange(1))
@click.option("--texts", default=1000, type=click.IntRange(1), help="Number of texts, of about 100 kB each.")
@out_option
def command(rounds: int, texts: int, out: Path | None) -> int:
    """Measure a word count, and check that all programs have the same result; it needs the extra mapreduce.

    Results go to a directory: mapreduce.txt, mapreduce.md, mapreduce.json, and the logs of all processes.
    """
    about: list[str] = []
    samples: list[Sample] = []

    def measure(workspace: Workspace) -> None:
        _, endpoint = start_kv_node(workspace.children, workspace.servers)
        files, result = workspace.servers / "texts", workspace.servers / "result"
        files.mkdir()

        def on_files(system: str, workers: int) -> dict[str, int]:
            program = python("benchmarks.loads.word_count", str(files), str(result), str(workers))
            samples.append(run_program(workspace, system, program))
            return dict(json.loads(result.read_text()))

        def in_store(system: str, workers: int) -> dict[str, int]:
            into = f"count/{len(samples)}/"
            job = ["mapreduce", "word-count", "--source=text/", f"--into={into}", f"--workers={workers}"]
            samples.append(run_program(workspace, system, python("twisted_kv.cli", "-c", endpoint, *job)))
            return {key.removeprefix(into): int(count) for key, count in clerk.items(into)}

        with Clerk(endpoint, timeout=TIMEOUT_SECONDS) as clerk:
            size = 0
            for number, text in enumerate(generate_texts(texts)):
                size += (files / str(number)).write_bytes(text.encode())
                clerk.put(f"text/{number}", text)
            for number in range(1, rounds + 1):
                expected = on_files("sequential program", 0)
                about[:] = [f"the input contains {size / 1e6:.0f} MB and {sum(expected.values()):,} words"]
                for workers in WORKERS:
                    for title, count in (("Dask on files", on_files), ("twisted-kv", in_store)):
                        if count(f"{title}, workers: {workers}", workers) != expected:
                            raise Failed(f"{title} and the sequential program have different results")
                workspace.log(f"round {number} of {rounds} has ended")

    return run_measurement("mapreduce", out, measure, lambda: Results(about, [table(samples)], [*map(asdict, samples)]))
