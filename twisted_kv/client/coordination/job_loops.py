"""The iterator of ``for job in queue``, which warns about a job that the loop may have skipped.

A job is requeued when the program discards it, but the loop variable keeps a skipped job alive until the next job
arrives, which can take days. The loop cannot requeue the job itself, because the program may have passed it to another
thread or task.
"""

import sys
import warnings
from collections.abc import Callable
from math import inf
from typing import Any, Final, NamedTuple, Self
from weakref import ref

from twisted.internet.interfaces import IReactorTime

_SKIPPED: Final = (
    "the job {id!r} of the queue {queue!r} stays claimed while its loop waits for the next job: call give_back() "
    "before skipping a job, or do its work in a with block"
)


class LoopLocation(NamedTuple):
    """Where a ``for`` statement is in the program."""

    file: str
    line: int
    module: str


class JobUse:
    """What the program has done with a job, as far as that is visible.

    Args:
        job: only a weak reference to it is kept.

    Attributes:
        is_started: whether its ``with`` block was entered.
        passed_by: the loop that has yielded it, while that loop is waiting for the next job.
    """

    def __init__(self, job: Any, queue: str, clock: IReactorTime) -> None:
        self.is_started = False
        self.passed_by: LoopLocation | None = None
        self._job, self._queue, self._clock = ref(job), queue, clock
        self._warns_at = clock.seconds() + job.lease.ttl

    def check(self) -> bool:
        """Return whether the program has discarded the job. If it only seems to be skipped, warn once."""
        if (job := self._job()) is None:
            return True
        if self.passed_by and not self.is_started and self._clock.seconds() >= self._warns_at and job.claim.is_held:
            self._warns_at = inf
            # In a call of its own, because a filter can make it raise, which must not stop the lease's renewal.
            self._clock.callLater(0, _warn, _SKIPPED.format(id=job.id, queue=self._queue), self.passed_by)
        return False


def _warn(text: str, loop: LoopLocation) -> None:
    """Unlike a log event, a warning is printed by default. Without a registry, its text is not kept."""
    warnings.warn_explicit(text, RuntimeWarning, loop.file, loop.line, module=loop.module)


class JobLoop:
    """The iterator of one ``for`` or ``async for`` statement. A queue's ``__iter__`` or ``__aiter__`` creates it.

    Args:
        take: the ``next`` method of a queue of any kind of Clerk.
    """

    def __init__(self, take: Callable[[], Any]) -> None:
        statement = sys._getframe(2)
        self._location = LoopLocation(
            statement.f_code.co_filename, statement.f_lineno, statement.f_globals.get("__name__", "")
        )
        self._take = take
        self._last: JobUse | None = None

    def __iter__(self) -> Self:
        return self

    __aiter__ = __iter__

    def __next__(self) -> Any:
        self._set_passed(True)
        try:
            job = self._take()
        finally:
            self._set_passed(False)
        return self._remember(job)

    async def __anext__(self) -> Any:
        self._set_passed(True)
        try:
            job = await self._take()
        finally:
            self._set_passed(False)
        return self._remember(job)

    def _set_passed(self, is_passed: bool) -> None:
        if self._last is not None:
            self._last.passed_by = self._location if is_passed else None

    def _remember(self, job: Any) -> Any:
        self._last = getattr(job, "wrapped", job).use
        return job
