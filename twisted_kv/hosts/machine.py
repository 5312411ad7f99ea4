"""What a host asks of its machine: how many cores it may use, and which kind of address its name has."""

from __future__ import annotations

import math
import os
import socket
from contextlib import suppress
from pathlib import Path

from twisted_kv.process_memory import find_cgroup_files


def count_cores(root: Path = Path("/")) -> int:
    """Return the cores of this process, or the lower quota of a control group, such as that of ``docker --cpus``."""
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
