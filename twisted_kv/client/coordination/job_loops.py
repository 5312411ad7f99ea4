"""Gives back the job that the loop ``for job in queue`` has skipped with ``continue``.

A job that the program drops is given back. But the variable of a loop refers to a skipped job until the next one
arrives, which can take days. Giving back every unfinished job at the next iteration would break the programs that pass
their jobs to other threads or tasks. So a job counts as dropped while the loop waits, if the only reference to it is
the variable of the loop, and no other function can read that. This needs the reference counts of CPython.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from dis import get_instructions, opname
from types import CodeType, FrameType
from typing import Any
from weakref import ref


def job_iterator(queue: Any) -> Any:
    """Return the result of ``__iter__`` or ``__aiter__`` of a queue, which must call this directly."""
    caller = sys._getframe(1).f_back
    variable = None if caller is None else _private_variable(caller.f_code, caller.f_lasti)
    return queue if variable is None else _JobLoop(queue, variable)


def _private_variable(code: CodeType, offset: int) -> str | None:
    """Return the variable of the loop that begins at an offset; None if there is no loop, or it shares its variable."""
    if opname[code.co_code[offset]] not in ("GET_ITER", "GET_AITER"):
        return None
    for each in get_instructions(code):
        if each.offset > offset and each.opname.startswith("STORE_"):
            name: str = each.argval[0] if isinstance(each.argval, tuple) else each.argval
            is_local = each.opname.startswith("STORE_FAST")
            return name if is_local or (each.opname == "STORE_NAME" and not _is_used_within(code, name)) else None
    return None


def _is_used_within(module: CodeType, name: str) -> bool:
    """Return whether a function of a module may read one of its global variables."""
    inner = [each for each in module.co_consts if isinstance(each, CodeType)]
    return any(name in code.co_names or _is_used_within(code, name) for code in inner)


class _JobLoop:
    """The iterator of one ``for`` statement, for the queue of any kind of Clerk."""

    def __init__(self, queue: Any, variable: str) -> None:
        self._queue = queue
        self._variable = variable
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
        return frame.f_locals.get(self._variable) is job()
