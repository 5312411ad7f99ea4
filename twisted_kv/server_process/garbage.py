"""Decides when the garbage collector of a server runs."""

from __future__ import annotations

import gc
from time import thread_time
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall

from twisted_kv.constants import MIB
from twisted_kv.memory.heap import return_free_memory, use_one_arena
from twisted_kv.memory.process_memory import ProcessMemory

COLLECT_SECONDS: Final = 60.0
COLLECT_SHARE: Final = 0.0002
"""Of the time. A collection blocks the reactor, so a server with many objects collects less often."""
TRIMMED_BYTES_MAX: Final = 128 * MIB
"""A larger process keeps the gaps in its heap: each gap takes a system call, also if it was returned before."""
_YOUNG_OBJECTS_MAX: Final = 10_000


def manage_memory(clock: IReactorTime) -> None:
    """Take over the collector and the heap of a process that runs nothing but a server."""
    use_one_arena()
    freeze_gc()
    collections = LoopingCall(Collector().tick)
    collections.clock = clock
    collections.start(COLLECT_SECONDS, now=False)


def freeze_gc() -> None:
    """Collect garbage once, then exclude all present objects from later collections.

    A full collection would visit all of them each time, and block the reactor meanwhile. Collections also become rarer:
    by default, the objects of a few hundred requests in progress cause one after the other.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(_YOUNG_OBJECTS_MAX)


class Collector:
    """Collects all garbage from time to time.

    A closed connection is a cycle of references. Python collects old objects only after many new ones, so the memory of
    a quiet server would rise for hours, as if it had a leak. The gaps that freed buffers leave in the heap add up too,
    so a small process returns them to the system.
    """

    def __init__(self) -> None:
        self._pause_seconds = 0.0

    def tick(self) -> None:
        """To be called every COLLECT_SECONDS."""
        self._pause_seconds -= COLLECT_SECONDS
        if self._pause_seconds <= 0:
            began = thread_time()
            gc.collect()
            self._pause_seconds = (thread_time() - began) / COLLECT_SHARE
        if ProcessMemory().private_bytes("self") <= TRIMMED_BYTES_MAX:
            return_free_memory()
