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
from inspect import CO_OPTIMIZED, isfunction
from types import CodeType, FrameType
from typing import Any, Final
from weakref import ref

_UNUSED_CODE: Final = ((lambda: None).__code__.replace(),)
"""Code to which only its tuple refers, as with a function that does not exist."""


def job_iterator(queue: Any) -> Any:
    """Return the result of ``__iter__`` or ``__aiter__`` of a queue, which must call this directly."""
    caller = sys._getframe(1).f_back
    variable = None if caller is None else _loop_variable(caller.f_code, caller.f_lasti)
    return queue if variable is None else _JobLoop(queue, variable)


def _loop_variable(code: CodeType, offset: int) -> str | None:
    """Return the variable of the loop that begins at an offset; None if there is none, or it is nonlocal."""
    if opname[code.co_code[offset]] not in ("GET_ITER", "GET_AITER"):
        return None
    for each in get_instructions(code):
        if each.offset > offset and each.opname.startswith("STORE_"):
            name = each.argval[0] if isinstance(each.argval, tuple) else each.argval
            return None if name in code.co_freevars else name
    return None


def _only_holds(frame: FrameType, variable: str, job: ref[Any]) -> bool:
    """Return whether a variable of a waiting frame has a job, and nothing else can read that variable meanwhile."""
    code, snapshot = frame.f_code, frame.f_locals
    is_global, values = not code.co_flags & CO_OPTIMIZED, dict(snapshot)
    # Before Python 3.13 the frame keeps this copy, and with it further references. The program may have it, too.
    if type(snapshot) is dict and not is_global and sys.getrefcount(snapshot) == 3:
        snapshot.clear()
    # Only the waiting frame can call a function whose references are its variable, ``values`` and the argument.
    idle = [
        id(values[name].__code__)
        for name in values
        if isfunction(values[name])
        and sys.getrefcount(values[name]) == 3
        and not _has_reader(code, name, is_global, [])
    ]
    return values.get(variable) is job() and not _has_reader(code, variable, is_global, idle)


def _has_reader(code: CodeType, name: str, is_global: bool, idle: list[int]) -> bool:
    """Return whether an inner function exists now that may read a variable. Each function refers to its code.

    ``idle``: the id of the code of each function that does not count.
    """
    constants = code.co_consts
    for index in [index for index, each in enumerate(constants) if isinstance(each, CodeType)]:
        functions = sys.getrefcount(constants[index]) - sys.getrefcount(_UNUSED_CODE[0])
        reads = name in (constants[index].co_names if is_global else constants[index].co_freevars)
        if reads and functions > idle.count(id(constants[index])):
            return True
        if _has_reader(constants[index], name, is_global, idle):
            return True
    return False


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
        return _only_holds(frame, self._variable, job)
