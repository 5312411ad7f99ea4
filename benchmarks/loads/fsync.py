"""Writes values to a file and syncs it, without a store. ``python -m benchmarks.loads.fsync TASK append|overwrite``.

An append changes the size of the file, which each fsync must write too. Overwriting existing data with fdatasync is the
cheapest durable write, as in a preallocated log. All clients of the task share each sync, which is the best case of
group commit. The task's only endpoint is a directory.
"""

import os
import sys
from collections.abc import Callable
from itertools import cycle
from pathlib import Path
from time import perf_counter
from typing import Final

from benchmarks.loads.closed_loop import cpu_seconds
from benchmarks.shared.load_task_and_outcome import Outcome, Task

FILE_BYTES: Final = 8 * 2**20


def measure(task: Task, overwriting: bool) -> Outcome:
    """Write and sync the values of all clients, repeatedly."""
    batch = b"v" * (task.value_bytes * task.clients)
    path = Path(task.endpoints[0]) / "fsync"
    write = overwrites(path, batch) if overwriting else appends(path, batch)
    latencies: list[int] = []
    try:
        _until(perf_counter() + task.warmup_seconds, write, [])
        print("begin", flush=True)
        cpu = cpu_seconds()
        started = perf_counter()
        _until(started + task.seconds, write, latencies)
        seconds = perf_counter() - started
        cpu = cpu_seconds() - cpu
        print("end", flush=True)
    finally:
        path.unlink()
    return Outcome(seconds, cpu, [latency for latency in latencies for _ in range(task.clients)])


def appends(path: Path, batch: bytes) -> Callable[[], None]:
    """Return a function that appends a batch and syncs the file."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def write() -> None:
        os.write(file, batch)
        os.fsync(file)

    return write


def overwrites(path: Path, batch: bytes) -> Callable[[], None]:
    """Return a function that overwrites the next part of a file of constant size and syncs it."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    size = max(FILE_BYTES // len(batch), 1) * len(batch)
    os.pwrite(file, b"0" * size, 0)
    os.fsync(file)
    offsets = cycle(range(0, size, len(batch)))

    def write() -> None:
        os.pwrite(file, batch, next(offsets))
        os.fdatasync(file)

    return write


def _until(ends: float, write: Callable[[], None], latencies: list[int]) -> None:
    while (started := perf_counter()) < ends:
        write()
        latencies.append(int(1_000_000 * (perf_counter() - started)))


def main() -> None:
    """Execute the command line."""
    task = Task.from_argument(sys.argv[1])
    outcome = measure(task, sys.argv[2] == "overwrite") if task.kind == "put" else Outcome(0.0, 0.0, [])
    print(outcome.as_line(), flush=True)


if __name__ == "__main__":
    main()
