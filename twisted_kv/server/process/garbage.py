"""Decides when the garbage collector of a server runs."""

import gc
from time import thread_time
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.heap import map_large_blocks, return_free_memory, use_one_arena
from twisted_kv.common.memory.process_memory import ProcessMemory

COLLECT_SECONDS: Final = 60.0
COLLECT_SHARE: Final = 0.0002
"""The fraction of time spent collecting. Collections block the reactor, so a server with many objects has fewer."""
GARBAGE_OBJECTS_MAX: Final = 10_000
"""A server that makes much garbage collects whenever it has about this many objects, within BUSY_COLLECT_SHARE."""
BUSY_COLLECT_SHARE: Final = 0.002
TRIMMED_BYTES_MAX: Final = 256 * MIB
"""Only a process up to this size returns the gaps in its heap to the system.

Each gap takes a system call, even if it was returned before. The limit covers a host with full key and page caches.
"""
_YOUNG_OBJECTS_MAX: Final = 10_000


def manage_memory(clock: IReactorTime) -> None:
    """Tune the garbage collector and the allocator. Only for a process that runs nothing but a server."""
    use_one_arena()
    map_large_blocks()
    freeze_gc()
    collections = LoopingCall(Collector().tick)
    collections.clock = clock
    collections.start(COLLECT_SECONDS, now=False)


def freeze_gc() -> None:
    """Collect garbage once, then exclude all existing objects from later collections.

    Each full collection would otherwise visit all of them, blocking the reactor. This also makes collections rarer,
    since by default a few hundred requests in progress trigger one after another.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS_MAX)


def pause_seconds(collection_seconds: float, objects_per_second: float) -> float:
    """Return the time until the next collection, given the duration of the last one and the rate of garbage.

    >>> [round(pause_seconds(0.1, rate)) for rate in (0, 50, 10_000)]
    [500, 200, 50]
    """
    needed_share = collection_seconds * objects_per_second / GARBAGE_OBJECTS_MAX
    return collection_seconds / min(max(needed_share, COLLECT_SHARE), BUSY_COLLECT_SHARE)


class Collector:
    """Collects all garbage from time to time.

    A closed connection is a reference cycle. Python collects old objects only after many new ones, so a quiet server's
    memory would grow for hours, as if it had a leak. The gaps that freed buffers leave in the heap also add up, so a
    small process returns them to the system.
    """

    def __init__(self) -> None:
        self._pause_seconds = self._waited_seconds = 0.0

    def tick(self) -> None:
        """Collect garbage if it is due. Call this every COLLECT_SECONDS."""
        self._waited_seconds += COLLECT_SECONDS
        if self._waited_seconds >= self._pause_seconds:
            began = thread_time()
            found = gc.collect()
            self._pause_seconds = pause_seconds(thread_time() - began, found / self._waited_seconds)
            self._waited_seconds = 0.0
        if ProcessMemory().private_bytes("self") <= TRIMMED_BYTES_MAX:
            return_free_memory()
