"""Requeues a job that the loop ``for job in queue`` has skipped with ``continue``.

A job is normally requeued when the program drops its last reference to the job. However, the loop variable keeps a
skipped job alive until the next job arrives, which can take days. Requeuing every unfinished job at the next iteration
would break programs that pass their jobs to other threads or tasks.

While the loop waits for the next job, the previous job therefore counts as dropped if two conditions hold: the loop
variable is the only reference to the job, and no other function can read that variable. This relies on CPython's
reference counts.
"""

import sys
from collections.abc import Awaitable, Callable
from dis import get_instructions, opname
from inspect import isfunction
from itertools import islice
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple
from weakref import ref

_UNUSED_CODE: Final = ((lambda: None).__code__.replace(),)
"""A code object that no function uses, as a baseline for reference counts."""


class _Variable(NamedTuple):
    """A loop variable, and the name of the instruction that stores it, which shows its scope."""

    name: str
    store: str


def job_iterator(queue: Any) -> Any:
    """Return the iterator for a queue's ``__iter__`` or ``__aiter__``, which must call this function directly."""
    caller = sys._getframe(1).f_back
    variable = None if caller is None else _loop_variable(caller.f_code, caller.f_lasti)
    return queue if variable is None else _JobLoop(queue, variable)


def _loop_variable(code: CodeType, offset: int) -> _Variable | None:
    """Return the variable of the ``for`` loop that starts at this bytecode offset.

    Return None if no loop starts there, or if its target is nonlocal or an attribute.
    """
    if opname[code.co_code[offset]] not in ("GET_ITER", "GET_AITER"):
        # A generator expression gets its iterator before its own frame is visible, so the caller appears instead.
        if (generator := _generator_at(code, offset)) is None:
            return None
        code, offset = generator, 0
    for each in get_instructions(code):
        if each.offset > offset and each.opname.startswith("STORE_"):
            name = each.argval[0] if isinstance(each.argval, tuple) else each.argval
            return None if name in code.co_freevars or each.opname == "STORE_ATTR" else _Variable(name, each.opname)
    return None


def _generator_at(code: CodeType, offset: int) -> CodeType | None:
    """Return the code of the generator expression that is created at this bytecode offset, if there is one."""
    if opname[code.co_code[offset]] != "CALL" or code.co_code[offset + 1] != 0:
        return None
    position = next(islice(code.co_positions(), offset // 2, None), None)
    if position is None or position[2] is None:  # without columns, expressions on the same line look the same
        return None
    constants = [each.argval for each in get_instructions(code) if each.positions == position]
    return next((each for each in constants if isinstance(each, CodeType) and each.co_name == "<genexpr>"), None)


def _only_holds(frame: FrameType, variable: _Variable, job: ref[Any]) -> bool:
    """Return whether ``variable`` in a waiting frame refers to the job, and no other function can read the variable."""
    code, values = frame.f_code, dict(frame.f_locals)
    if values.get(variable.name) is not job():
        return False
    if variable.store.startswith("STORE_FAST"):  # a local variable that no closure captures
        return True
    is_global = variable.store != "STORE_DEREF"
    # If a function's only references are its variable, ``values`` and the argument, only the waiting frame can call it.
    idle = [
        id(values[name].__code__)
        for name in values
        if isfunction(values[name])
        and sys.getrefcount(values[name]) == 3
        and not _has_reader(code, name, is_global, [])
    ]
    return not _has_reader(code, variable.name, is_global, idle)


def _has_reader(code: CodeType, name: str, is_global: bool, idle: list[int]) -> bool:
    """Return whether a live function that was defined inside ``code`` may read the variable ``name``.

    A function counts as live if the reference count of its code object shows that it exists. ``idle`` contains the
    ``id`` of the code object of each function to ignore.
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

    def __init__(self, queue: Any, variable: _Variable) -> None:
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
        # The argument is one of the references.
        if frame is None or job is not self._last or sys.getrefcount(job()) != 2:
            return False
        return _only_holds(frame, self._variable, job)
