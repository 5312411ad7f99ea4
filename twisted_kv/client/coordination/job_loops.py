"""Gives back the job that the loop ``for job in queue`` has skipped with ``continue``.

A job that the program drops is given back. But the variable of a loop refers to a skipped job until the next one
arrives, which can take days. Giving back every unfinished job at the next iteration would break the programs that pass
their jobs to other threads or tasks. So a job counts as dropped while the loop waits, if the only reference to it is a
variable of the function that has the loop. This needs the reference counts of CPython.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from dis import opname
from types import FrameType
from typing import Any
from weakref import ref


def job_iterator(queue: Any) -> Any:
    """Return the result of ``__iter__`` or ``__aiter__`` of a queue, which must call this directly."""
    caller = sys._getframe(1).f_back
    is_loop = caller is not None and opname[caller.f_code.co_code[caller.f_lasti]] in ("GET_ITER", "GET_AITER")
    return _JobLoop(queue) if is_loop else queue


class _JobLoop:
    """The iterator of one ``for`` statement, for the queue of any kind of Clerk."""

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._last: ref[Any] | None = None
        self._waiting_frame: FrameType | None = None

    def __iter__(self) -> _JobLoop:
        return self

    __aiter__ = __iter__

    def __next__(self) -> Any:
        self._waiting_frame = sys._getframe().f_back
        try:
            return self._observe(next(self._queue))
        finally:
            self._waiting_frame = None

    def __anext__(self) -> Awaitable[Any]:
        return self._await_next(sys._getframe().f_back)

    async def _await_next(self, frame: FrameType | None) -> Any:
        self._waiting_frame = frame
        try:
            return self._observe(await anext(self._queue))
        finally:
            self._waiting_frame = None

    def _observe(self, job: Any) -> Any:
        last = self._last = ref(job)
        lease = getattr(job, "wrapped", job).lease
        is_dropped: Callable[[], bool] = lease.is_dropped
        lease.is_dropped = lambda: is_dropped() or self._has_skipped(last)
        return job

    def _has_skipped(self, job: ref[Any]) -> bool:
        frame = self._waiting_frame
        if frame is None or job is not self._last or sys.getrefcount(job()) != 2:  # the argument counts, too
            return False
        return any(value is job() for value in [*frame.f_locals.values()])
