"""Shields work from cancellation, so that it continues after its caller stops waiting.

For example, a request for a job must run to its end, because the server may already have assigned the job.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.common.scheduling.deadlines import Deadlines

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class _Shielded:
    kind: Hashable
    waiting: Deferred[Any] | None = None


class ShieldedWork:
    """Tracks one Clerk's shielded work: requests that continue after their callers stop waiting."""

    def __init__(self, clock: IReactorTime) -> None:
        self._awaited: Deadlines[_Shielded] = Deadlines(clock, lambda work: self._end_wait(work, TimeoutError()))
        self._abandoned: dict[_Shielded, None] = {}

    def wait(
        self, running: Deferred[T], undo: Callable[[T], object], deadline: float, kind: Hashable = None
    ) -> Deferred[T]:
        """Fire with the result of ``running``, or fail with TimeoutError at the deadline.

        If this wait times out or is canceled, the work continues. ``undo`` is then called with the work's result,
        unless another caller has taken over the wait by calling ``resume`` with the same ``kind``.
        """
        work = _Shielded(kind)

        def on_ended(result: Any) -> None:
            self._abandoned.pop(work, None)
            if self._awaited.drop(work) and work.waiting is not None:
                work.waiting.callback(result)
            elif not isinstance(result, Failure):
                undo(result)

        waiting = self._begin_wait(work, deadline)
        running.addBoth(on_ended)
        return waiting

    def resume(self, kind: Hashable, deadline: float) -> Deferred[Any] | None:
        """Take over the wait for the oldest work of this kind whose caller stopped waiting. Return None if none did."""
        for work in self._abandoned:
            if work.kind == kind:
                del self._abandoned[work]
                return self._begin_wait(work, deadline)
        return None

    def close(self) -> None:
        """Fail all waits with Closed, and leave nothing in the reactor."""
        while self._awaited.waiting:
            self._end_wait(next(iter(self._awaited.waiting)), closed_error())
        self._awaited.stop()

    def _begin_wait(self, work: _Shielded, deadline: float) -> Deferred[Any]:
        work.waiting = Deferred(lambda _: self._abandon(work))
        self._awaited.add(work, deadline)
        return work.waiting

    def _abandon(self, work: _Shielded) -> None:
        self._awaited.drop(work)
        self._abandoned[work] = None

    def _end_wait(self, work: _Shielded, error: Exception) -> None:
        assert work.waiting is not None
        self._abandon(work)
        work.waiting.errback(error)
