"""Inspects a host's machine: its CPU cores, the address family of its name, and the speed of its disk."""

from __future__ import annotations

import math
import os
import socket
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from twisted.internet.defer import Deferred

from twisted_kv.memory.process_memory import find_cgroup_files
from twisted_kv.storage.disk_executor import PROBE_BYTES, ThreadDisk, sync_data


def count_cores(root: Path = Path("/")) -> int:
    """Return the number of usable cores, limited by any cgroup quota such as ``docker --cpus``."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for file in find_cgroup_files(root, "cpu", ["cpu.cfs_quota_us"], ["cpu.max"]):
        with suppress(OSError, ValueError):  # without a quota, version 2 writes "max", and version 1 writes -1
            quota, _, period = file.read_text().partition(" ")
            if int(quota) > 0:
                counts.append(math.ceil(int(quota) / int(period or file.with_name("cpu.cfs_period_us").read_text())))
    return min(counts)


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
