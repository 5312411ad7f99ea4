"""Finds how much memory this process may use, and how much of that is left for data (docs/operate/memory.md).

The limit is the lowest of the machine's memory, the limits of the process' control groups, and its resource limits.
Sources: proc(5), getrlimit(2), and the kernel's cgroup-v2.rst and cgroup-v1/memory.rst.

The resource limits also count the stacks of threads, so fewer data fit, and a server refuses to start with less than
128 MiB of them. Whatever its limit is, a server refuses data when less than an eighth of it, or 256 MiB if that is
lower, is really free.
"""

import gc
import os
import resource
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.heap import return_free_memory
from twisted_kv.errors import StartRefused

LIMIT_BYTES_MIN: Final = 96 * MIB
"""The smallest share that a host gives to a member."""
SERVER_BYTES_MIN: Final = 128 * MIB
"""The lowest ``--memory-max`` or resource limit (ulimit) with which a server starts. Below it, an empty one is full."""
BASE_BYTES: Final = 96 * MIB
"""What a server needs without any data: the interpreter, the modules and SQLite's caches."""
DATA_SHARE: Final = 0.7
"""The fraction of the limit for the base and the data. The rest is for the log, history, requests and checkpoints."""
FILLING_SHARE: Final = 0.8
"""A group counts as filling up at this fraction of its capacity. Status then warns, and hosts move shards away."""
HEADROOM_SHARE: Final = 1 / FILLING_SHARE - 1
"""With this much more memory than its data needs, a member does not count as filling up."""
LOG_DIVISOR: Final = 32
HISTORY_DIVISOR: Final = 16
"""By default, the log and the history each get at most the memory limit divided by their divisor."""
MARGIN_DIVISOR: Final = 8
MARGIN_BYTES_MAX: Final = 256 * MIB
"""New data is refused when the free memory is below both this and the limit divided by MARGIN_DIVISOR."""
TRIM_SECONDS: Final = 0.5
TRIM_SHARE: Final = 0.05
"""While memory is short: the minimum interval between garbage collections, and their maximum share of the time."""

_UNREADABLE: Final = (OSError, LookupError, ValueError)
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


class MemoryReading(NamedTuple):
    """The memory of a server at one moment.

    Attributes:
        limit_bytes: what the process may use.
        capacity_bytes: the estimated size of the data that fit into the limit.
        spare_bytes: what is really free, beyond a margin; it can be negative.
    """

    limit_bytes: int
    capacity_bytes: int
    spare_bytes: int


def capacity_of(limit_bytes: int) -> int:
    """Return the estimated size of the data that fit into a limit.

    >>> capacity_of(1024 * MIB) // MIB, capacity_of(128 * MIB) // MIB
    (620, 16)
    """
    return max(int(DATA_SHARE * limit_bytes) - BASE_BYTES, limit_bytes // 8)


def can_hold(capacity_bytes: int, data_bytes: int) -> bool:
    """Return whether a server can still work with this much data, which may somewhat exceed its capacity."""
    return data_bytes <= capacity_bytes + capacity_bytes // 8


def limit_for(data_bytes: int) -> int:
    """Return the limit that a server needs for data of this estimated size."""
    return max(LIMIT_BYTES_MIN, min(int((data_bytes + BASE_BYTES) / DATA_SHARE) + 2, 8 * data_bytes))


def check_resource_limits() -> None:
    """Raise StartRefused if a member of a group would fail even without data."""
    for kind, option in ((resource.RLIMIT_DATA, "-d"), (resource.RLIMIT_AS, "-v")):
        if 0 <= (limit := resource.getrlimit(kind)[0]) < SERVER_BYTES_MIN:
            least = SERVER_BYTES_MIN // MIB
            raise StartRefused(f"ulimit {option} allows {limit // MIB} MiB of memory: raise it to {least} MiB or more")


class ProcessMemory:
    """Reads this process's memory limits and usage. Changes to the limits take effect at run time.

    Args:
        given_bytes: overrides the detected limit, unless it is None.
        root: the directory that contains ``proc`` and ``sys``.
        now: returns the time.
        processor_seconds: returns this thread's CPU time. If it is None, ``now`` is used instead.

    Attributes:
        share_bytes: an additional limit, which a host sets for its servers.
    """

    def __init__(
        self,
        given_bytes: int | None = None,
        root: Path = Path("/"),
        now: Callable[[], float] = lambda: 0.0,
        processor_seconds: Callable[[], float] | None = None,
    ) -> None:
        self.now = now
        self._processor_seconds = processor_seconds or now
        self._given_bytes = given_bytes
        self.share_bytes = 1 << 62
        self._root = root
        self._next_trim = 0.0
        self._cgroups = [*find_cgroup_files(root, "memory", ["memory.limit_in_bytes"], ["memory.max", "memory.high"])]

    def read(self) -> MemoryReading:
        """Return the current figures. Memory that other processes use lowers only ``spare_bytes``."""
        limit, free = self.limit_and_free()
        margin = min(limit // MARGIN_DIVISOR, MARGIN_BYTES_MAX)
        return MemoryReading(
            limit, capacity_of(limit), (free if free > margin else self.free_after_trim(margin)) - margin
        )

    def free_after_trim(self, wanted_bytes: int) -> int:
        """Return the free memory. If it is less than wanted, first collect garbage and trim the heap.

        A closed connection's buffers are such garbage, because it is part of a reference cycle.
        """
        free, begun = self.limit_and_free()[1], self.now()
        if free >= wanted_bytes or begun < self._next_trim:
            return free
        # Measure CPU time, so that a process that has to wait for a core does not collect less often.
        used = self._processor_seconds()
        gc.collect()
        return_free_memory()
        self._next_trim = begun + max(TRIM_SECONDS, (self._processor_seconds() - used) / TRIM_SHARE)
        return self.limit_and_free()[1]

    def limit_and_free(self) -> tuple[int, int]:
        """Return the memory limit, and how much the process can grow before it reaches that or any other limit."""
        virtual, resident, _, _, _, heap, *_ = self._sizes_of("self")
        found = [self._of_machine(), *self._of_cgroups()]
        for kind, used in ((resource.RLIMIT_DATA, heap), (resource.RLIMIT_AS, virtual)):
            if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
                found.append((limit, used))
        limit = self._given_bytes or min(self.share_bytes, *[limit for limit, _ in found])
        used = resident + (self._of_children() if self._given_bytes else 0)
        return limit, min(limit - used for limit, used in [*found, (limit, used)])

    def shared_limit(self) -> int:
        """Return the memory limit for this process and its children together.

        Resource limits are per process, so are omitted.
        """
        return self._given_bytes or min(limit for limit, _ in (self._of_machine(), *self._of_cgroups()))

    def private_bytes(self, pid: str) -> int:
        """Return the memory of another process, without mapped files; 0 if it is not known."""
        _, resident, shared, *_ = self._sizes_of(pid)
        return resident - shared

    def _sizes_of(self, process: str) -> list[int]:
        """Return the figures of a process' file ``statm`` in bytes; zeros if there is none."""
        try:
            return [_PAGE_BYTES * int(each) for each in (self._root / "proc" / process / "statm").read_text().split()]
        except _UNREADABLE:
            return [0] * 7

    def _of_children(self) -> int:
        """Return the total memory of this process's children: a host's servers and the script processes."""
        children = []
        with suppress(*_UNREADABLE):
            children = (self._root / f"proc/self/task/{os.getpid()}/children").read_text().split()
        return sum(map(self.private_bytes, children))

    def _of_machine(self) -> tuple[int, int]:
        try:
            figures = _figures(self._root / "proc/meminfo")
            return 1024 * figures["MemTotal:"], 1024 * (figures["MemTotal:"] - figures["MemAvailable:"])
        except _UNREADABLE:  # not Linux
            return _PAGE_BYTES * os.sysconf("SC_PHYS_PAGES"), 0

    def _of_cgroups(self) -> Iterator[tuple[int, int]]:
        """Yield (limit, usage) for each cgroup with a limit.

        Caches are not counted, since the kernel can reclaim them.
        """
        for file in self._cgroups:
            with suppress(*_UNREADABLE):  # version 2 writes "max" for no limit
                if (limit := int(file.read_text())) < 1 << 62:
                    yield limit, _used_by_cgroup(Counter(_figures(file.with_name("memory.stat"))))


def _used_by_cgroup(stat: Counter[str]) -> int:
    """Return a cgroup's usage without caches. Version 1 neither reports kernel caches nor charges sockets."""
    if "anon" not in stat:
        return stat["total_rss"] + stat["total_shmem"]
    # Linux has the sum since 5.18.
    kernel = stat["kernel"] or sum(stat[name] for name in ("kernel_stack", "pagetables", "percpu", "slab"))
    return stat["anon"] + stat["shmem"] + stat["sock"] + max(0, kernel - stat["slab_reclaimable"])


def find_cgroup_files(
    root: Path, controller: str, of_version_1: Sequence[str], of_version_2: Sequence[str]
) -> Iterator[Path]:
    """Yield the files with the given names in this process's cgroup and its ancestors.

    A container may have its own group mounted at the top, although ``/proc`` gives the group's path as the machine sees
    it.
    """
    mounted = root / "sys/fs/cgroup"
    with suppress(*_UNREADABLE):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers and controller not in controllers.split(","):
                continue
            own, names = Path(path.lstrip("/")), of_version_1 if controllers else of_version_2
            files = [mounted / controllers / each / name for each in (own, *own.parents) for name in names]
            yield from filter(os.path.exists, files)


def _figures(path: Path) -> dict[str, int]:
    return {name: int(figure) for name, figure, *_ in map(str.split, path.read_text().splitlines())}
