"""Inspects a host's machine: its CPU cores, the address family of its name, and the speed of its disk."""

import math
import os
import socket
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from twisted.internet.defer import Deferred

from twisted_kv.common.memory.process_memory import find_cgroup_files
from twisted_kv.storage.disk_executor import PROBE_BYTES, ThreadDisk, sync_data


def count_cores(root: Path = Path("/")) -> int:
    """Return the number of usable cores, or ``PYTHON_CPU_COUNT``, limited by any cgroup quota (``docker --cpus``)."""
    counts = [os.process_cpu_count() or 1]
    for file in find_cgroup_files(root, "cpu", ["cpu.cfs_quota_us"], ["cpu.max"]):
        with suppress(OSError, ValueError):  # without a quota, version 2 writes "max", and version 1 writes -1
            quota, _, period = file.read_text().partition(" ")
            if int(quota) > 0:
                counts.append(math.ceil(int(quota) / int(period or file.with_name("cpu.cfs_period_us").read_text())))
    return min(counts)


class IdleCores:
    """Measures how many of the cores that this process may use are idle. Source: proc_stat(5)."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._path = root / "proc/stat"
        self._cores = count_cores(root)
        self._ticks: dict[int, tuple[int, int]] = {}

    def measure(self, own_cores: float) -> float:
        """Return the mean number of idle cores since the last call.

        Args:
            own_cores: what the host and its servers use. It is all that counts towards a cgroup quota, and all that is
                known on systems other than Linux.
        """
        before, self._ticks = self._ticks, self._read_ticks()
        spent = [(idle - before[n][0], total - before[n][1]) for n, (idle, total) in self._ticks.items() if n in before]
        shares = [idle / total for idle, total in spent if total > 0]
        return max(0.0, min(self._cores - own_cores, sum(shares) if shares else math.inf))

    def _read_ticks(self) -> dict[int, tuple[int, int]]:
        """Return the (idle, total) time of each usable core. Waiting for a disk counts as idle."""
        ticks = {}
        with suppress(OSError, ValueError, AttributeError):
            usable = os.sched_getaffinity(0)
            for name, *times in map(str.split, self._path.read_text().splitlines()):
                if name.startswith("cpu") and name[3:].isdecimal() and int(name[3:]) in usable:
                    ticks[int(name[3:])] = sum(map(int, times[3:5])), sum(map(int, times[:8]))
        return ticks


class ProcessCores:
    """Measures the CPU use of this process. ``now`` and ``cpu_seconds`` return the time and the CPU time."""

    def __init__(self, now: Callable[[], float], cpu_seconds: Callable[[], float] = time.process_time) -> None:
        self._now = now
        self._cpu_seconds = cpu_seconds
        self._last = now(), cpu_seconds()

    def measure(self) -> float:
        """Return the mean number of cores that the process has used since the last call."""
        (then, used), self._last = self._last, (self._now(), self._cpu_seconds())
        return (self._last[1] - used) / (self._last[0] - then) if self._last[0] > then else 0.0


def has_only_ipv6(name: str) -> bool:
    """Return whether a name has no IPv4 address. This blocks.

    Raises:
        OSError: it has no address at all.
    """
    return all(family == socket.AF_INET6 for family, *_ in socket.getaddrinfo(name, None))


class SyncTimer:
    """Times syncs in a directory, in a thread. Its file has no name, so nothing is left after a crash."""

    def __init__(self, path: Path, reactor: Any) -> None:
        self._path = path
        self._disk = ThreadDisk(reactor)
        self._file: IO[bytes] | None = None

    def measure(self) -> Deferred[float]:
        """Overwrite and sync a page, like a log write. Fires with the seconds taken, or fails with OSError."""
        return self._disk.run(self._sync)

    def close(self) -> Deferred[None]:
        """Fires when the thread has ended."""
        return self._disk.close().addCallback(lambda _: self._file.close() if self._file else None)

    def _sync(self) -> float:
        self._file = self._file or tempfile.TemporaryFile(dir=self._path, buffering=0)  # noqa: SIM115
        begun = time.monotonic()
        os.pwrite(self._file.fileno(), os.urandom(PROBE_BYTES), 0)
        sync_data(self._file.fileno())
        return time.monotonic() - begun
