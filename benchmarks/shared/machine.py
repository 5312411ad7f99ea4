"""Describes the machine: its hardware, the cost of an fsync, and the load of other programs.

It reads /proc on Linux; what cannot be read is "unknown".
"""

import os
import platform
import sqlite3
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.shared.sample_statistics import percentile

FSYNCS: Final = 200
FSYNC_BYTES: Final = 4096
POLL_SECONDS: Final = 0.5
BUSY_CORES: Final = 0.1
"""Cores used by other programs, above which the report warns."""
MEMORY_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs"})


@dataclass(frozen=True)
class Machine:
    """Hardware and software of a machine.

    Attributes:
        cores: available to this process.
        fsync_ms: (p50, p99) of an append of 4 KiB and an fsync.
    """

    cores: int
    processor: str
    memory_gib: float
    kernel: str
    file_system: str
    fsync_ms: tuple[float, float]
    python: str
    sqlite: str

    def lines(self) -> list[str]:
        """Return lines for a report."""
        return [
            f"{self.cores} cores of {self.processor}, {self.memory_gib:.1f} GiB, {self.kernel}",
            f"server file system: {self.file_system}",
            f"{FSYNC_BYTES}-byte append and fsync: p50 {self.fsync_ms[0]:.2f} ms, p99 {self.fsync_ms[1]:.2f} ms",
            f"Python {self.python}, SQLite {self.sqlite}",
        ]

    @property
    def is_in_memory(self) -> bool:
        """Whether the servers' files are in memory, where an fsync costs nothing."""
        return self.file_system.split()[0] in MEMORY_FILE_SYSTEMS


def describe_machine(directory: Path) -> Machine:
    """Describe this machine, with the servers' data in a directory."""
    return Machine(
        cores=os.process_cpu_count() or 1,
        processor=processor(_text("/proc/cpuinfo")),
        memory_gib=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30,
        kernel=f"{platform.system()} {platform.release()}",
        file_system=file_system(_text("/proc/self/mounts"), directory.resolve()),
        fsync_ms=fsync_ms(directory),
        python=platform.python_version(),
        sqlite=sqlite3.sqlite_version,
    )


def processor(cpuinfo: str) -> str:
    """Return the model name in /proc/cpuinfo.

    >>> processor("processor\\t: 0\\nmodel name\\t: A fast one\\n")
    'A fast one'
    """
    for line in cpuinfo.splitlines():
        name, _, value = line.partition(":")
        if name.strip() == "model name":
            return value.strip()
    return platform.machine() or "unknown"


def file_system(mounts: str, directory: Path) -> str:
    """Return type and options of the file system of a directory, from the contents of /proc/mounts.

    >>> file_system("a / ext4 rw 0 0\\nb /tmp tmpfs rw,nosuid 0 0\\n", Path("/tmp/x"))
    'tmpfs (rw,nosuid)'
    """
    found, depth = "unknown", -1
    for line in mounts.splitlines():
        fields = line.split()
        if len(fields) < 4:
            continue
        point = Path(fields[1].replace("\\040", " "))
        # Of two mounts at the same place, the later one counts.
        if (directory == point or point in directory.parents) and len(point.parts) >= depth:
            found, depth = f"{fields[2]} ({fields[3]})", len(point.parts)
    return found


def fsync_ms(directory: Path) -> tuple[float, float]:
    """Return the duration of an append with an fsync in milliseconds, as (median, p99)."""
    path = directory / "fsync-probe"
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        durations = []
        for _ in range(FSYNCS):
            started = time.perf_counter_ns()
            os.write(file, b"v" * FSYNC_BYTES)
            os.fsync(file)
            durations.append(time.perf_counter_ns() - started)
    finally:
        os.close(file)
        path.unlink()
    durations.sort()
    return percentile(durations, 50) / 1e6, percentile(durations, 99) / 1e6


def busy_cores() -> float:
    """Return how many cores are in use before a run has started processes; takes POLL_SECONDS. 0 if unknown."""
    before = _busy_ticks(_text("/proc/stat"))
    time.sleep(POLL_SECONDS)
    return (_busy_ticks(_text("/proc/stat")) - before) / os.sysconf("SC_CLK_TCK") / POLL_SECONDS


def _busy_ticks(stat: str) -> int:
    """Return the busy time of all cores from the first line of /proc/stat: user nice system idle iowait irq softirq
    steal."""
    fields = stat.partition("\n")[0].split()
    return sum(map(int, fields[1:4])) + sum(map(int, fields[6:9])) if fields else 0


def cpu_seconds_of(pid: int) -> float:
    """Return the CPU time of a process in seconds; 0 if it has ended."""
    try:
        # The clock of another process, as clock_getcpuclockid(3) makes it. /proc counts only hundredths of a second.
        return time.clock_gettime(~pid << 3 | 2)
    except OSError:
        return 0.0


def cpu_seconds_with_children(pids: Collection[int]) -> float:
    """Return the CPU time of some processes and of their running children, such as the servers of hosts."""
    stats = {int(path.name): _text(f"{path}/stat").rpartition(")")[2].split() for path in Path("/proc").glob("[0-9]*")}
    children = [pid for pid, fields in stats.items() if fields and int(fields[1]) in pids]
    return sum(map(cpu_seconds_of, [*pids, *children]))


def memory_bytes_of(pid: int, field: str = "VmRSS") -> int:
    """Return the resident memory of a process, with "VmHWM" the most so far; 0 if it has ended."""
    return 1024 * _number_of(_text(f"/proc/{pid}/status"), f"{field}:")


def bytes_on_disk(directory: Path) -> dict[str, int]:
    """Return name → allocated bytes of each file in a directory."""
    return {path.name: 512 * path.stat().st_blocks for path in sorted(directory.iterdir()) if path.is_file()}


def _number_of(text: str, name: str) -> int:
    """Return the number in a line of a /proc file that starts with this name.

    >>> _number_of("VmPeak: 9 kB\\nVmRSS:   12 kB\\n", "VmRSS:")
    12
    """
    return next((int(line.split()[1]) for line in text.splitlines() if line.startswith(name)), 0)


def _text(path: str) -> str:
    with suppress(OSError):
        return Path(path).read_text()
    return ""
