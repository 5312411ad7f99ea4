"""Runs the work on one replica's state machine in slices (state_machine/slices).

A *job* is one such unit of work, such as applying entries or answering a read. One job runs at a time, and the next
begins when it has ended. So no job sees a partly applied entry, and no entry changes the data during a read. Between
two slices, the reactor serves the consensus core.

The exception is a single *long* job, for which the leader has reserved some shards (proposals). Its slices alternate
with the jobs that do not use those shards. All other jobs wait until it ends.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.common.memory.heap import visit_new_objects
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings
from twisted_kv.state_machine.slices import Work

Conflicts = Callable[[], bool]
"""Returns whether a job must wait for the long job."""


def always() -> bool:
    """Return True. Pass this as ``conflicts`` for a job that may use any shard, and so must wait for the long job."""
    return True


def never() -> bool:
    """Return False. Pass this as ``conflicts`` for a job that can run alongside the long job."""
    return False


async def run_in_slices[T](work: Work[T], clock: IReactorTime, settings: MachineSettings = MACHINE_SETTINGS) -> T:
    """Run work in slices and return its result. The work bypasses the queue, so it must not use a state machine."""
    left = settings.slice_work
    try:
        while True:
            left -= settings.do_step(work)
            if left <= 0:
                await deferLater(clock, 0)
                left = settings.slice_work
    except StopIteration as end:
        result: T = end.value
        return result


class WorkQueue:
    """The jobs of one replica.

    Jobs run immediately until together they have used up a slice. A reactor iteration therefore does at most two slices
    of work, however many jobs arrive in it.
    """

    def __init__(self, clock: IReactorTime, settings: MemberSettings = MEMBER_SETTINGS) -> None:
        self._clock = clock
        self._slice_work, self._do_step = settings.machine.slice_work, settings.machine.do_step
        self._pause_seconds = settings.pause_seconds
        self._jobs: deque[tuple[Work[Any], Deferred[Any], Conflicts]] = deque()
        # The jobs that wait for the long one; None: there is no long job.
        self._after_long: list[tuple[Work[Any], Deferred[Any], Conflicts]] | None = None
        self._used = 0
        self._is_busy = self._has_begun = False
        self._is_stopped = False
        self._next_slice = Timer(clock)

    @property
    def is_idle(self) -> bool:
        """Whether no job is running or waiting."""
        return not self._is_busy

    def add(self, work: Work[Any], done: Deferred[Any], conflicts: Conflicts = always) -> None:
        """Do some work after all earlier jobs, then fire ``done`` with its result, before the next job begins.

        ``done`` fails with ReadAbandoned if the queue stops. Canceling it does not cancel the work.
        """
        self._jobs.append((work, done, conflicts))
        if self._is_stopped:
            self.stop()
        elif not self._is_busy:
            self._run(self._slice_work - self._used, 0.0)

    @property
    def has_long_job(self) -> bool:
        """Whether a long job has begun and not ended."""
        return self._after_long is not None

    def add_long(self, work: Work[Any], done: Deferred[Any]) -> None:
        """Start the long job, from within another job. ``done`` fires before the jobs that waited for it start."""
        assert self._after_long is None
        self._after_long = []

        def on_slice(end: StopIteration | None) -> None:
            if end is None:
                self.add(
                    _next_slice(work, self._slice_work), FastDeferred().addCallbacks(on_slice, done.errback), never
                )
            else:
                self._end_long()
                done.callback(end.value)

        on_slice(None)

    def _end_long(self) -> None:
        self._jobs.extendleft(reversed(self._after_long or ()))
        self._after_long = None

    def stop(self) -> None:
        """Abandon all jobs, even those in progress. The state machine must not be used afterward."""
        self._is_stopped = True
        self._next_slice.stop()
        self._end_long()
        while self._jobs:
            _, done, _ = self._jobs.popleft()
            if not done.called:
                done.errback(ReadAbandoned())

    def _run(self, left: int, pause_seconds: float) -> None:
        self._is_busy, jobs = True, self._jobs
        while jobs:
            work, done, conflicts = jobs[0]
            if self._after_long is not None and not self._has_begun and conflicts():
                self._after_long.append(jobs.popleft())
                continue
            self._has_begun = True
            try:
                while left > 0 and jobs:
                    left -= self._do_step(work)
            except StopIteration as end:
                result: Any = end.value
            except Exception:
                result = Failure()
            else:
                if pause_seconds:
                    visit_new_objects()
                if jobs:
                    self._next_slice.start(pause_seconds, self._run, self._slice_work, self._pause_seconds)
                return
            self._has_begun = False
            if jobs:  # otherwise the job has stopped the queue
                jobs.popleft()
            if not done.called:
                done.callback(result)
        self._is_busy, self._used = False, self._slice_work - left


def _next_slice(work: Work[Any], left: int) -> Work[StopIteration | None]:
    """Run one slice of work. Return the StopIteration with its result if it has ended, and otherwise None."""
    try:
        while left > 0:
            amount = next(work)
            left -= amount
            yield amount
    except StopIteration as end:
        return end
    return None
