"""Takes one job from a partitioned queue, following the surveys of partition_search.

No request is awaited for long. A slow take stays pending while the worker tries other partitions, and the first job to
arrive ends the call.
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final, Generic, Protocol, TypeVar

from twisted.internet.defer import CancelledError, Deferred, TimeoutError, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.client.calls.router import Router
from twisted_kv.client.coordination.idle_workers import IdleWorker
from twisted_kv.client.coordination.locks import REPEAT_SECONDS, first_of
from twisted_kv.client.coordination.partition_search import PATIENCE_SECONDS, PartitionSearch, Section, Survey
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import Closed, LeaseLost, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.state_machine.keys.jobs import NoJob

LOOKS_MAX: Final = 3
"""A worker becomes idle after this many sections had no job. The watcher (idle_workers) covers the others."""
IDLE_CHECK_SECONDS: Final = 2.0
"""An idle worker reads the layout at this interval, which also shows whether the idle lock's group is down."""


class Returnable(Protocol):
    """A job."""

    def return_unused(self) -> Deferred[None]: ...


J = TypeVar("J", bound=Returnable)


def is_temporary(error: BaseException | None) -> bool:
    """Return whether a worker keeps waiting for a job after this error."""
    is_outage = isinstance(error, LeaseLost | OutcomeUnknown | Overloaded | Unavailable)
    return is_outage and not isinstance(error, Closed)


class PartitionWorker(Generic[J]):
    """One call of ``JobQueue.next``.

    Args:
        take: takes a job from the partition with a given prefix. Canceling it returns the job to the queue.
        make_idle: returns the object with which this worker waits for jobs.
        ends_at: when to stop waiting for a job.
        deadline: when to give up on unresponsive partitions, if that is after the wait has ended.
    """

    def __init__(
        self,
        router: Router,
        search: PartitionSearch,
        take: Callable[[str], Coroutine[Any, Any, J | NoJob]],
        make_idle: Callable[[], IdleWorker],
        ends_at: float,
        deadline: float,
    ) -> None:
        self._router = router
        self._clock = router.clock
        self._search = search
        self._queue = search.queue
        self._take_from = take
        self._make_idle = make_idle
        self._ends_at = ends_at
        self._deadline = max(ends_at + router.default_timeout(), deadline)
        self._job: J | None = None
        self._error: BaseException | None = None
        self._takes: dict[int, Deferred[Any]] = {}
        self._take_ended = Occurrence()
        self._must_pause = False
        self._restart_confirmation()

    async def next(self, confirms: bool) -> J | None:
        """Return a job. Return None if the layout has changed, or if no partition has a job at the end of the wait.

        Without ``confirms``, a wait ends with None even if only some partitions are known to be empty.
        """
        try:
            await self._seek(confirms)
        except GeneratorExit:
            raise  # the coroutine is being garbage-collected, so its Clerk is gone
        except BaseException:
            self._cancel_takes()
            if self._job is not None:
                self._job.return_unused()
            raise
        self._cancel_takes()
        job, self._job = self._job, None  # a job that the program drops must not stay referenced
        if job is None and self._error is not None:
            raise self._error
        return job

    @property
    def _is_over(self) -> bool:
        return self._job is not None or self._error is not None or self._queue.search is not self._search

    @property
    def _is_late(self) -> bool:
        return self._clock.seconds() >= self._deadline

    async def _seek(self, confirms: bool) -> None:
        search = self._search
        while not self._is_over:
            self._note_surveys()
            has_waited = self._clock.seconds() >= self._ends_at
            # A pending take may have got the last job, which a survey then does not count.
            if has_waited and not (self._unconfirmed or self._takes) and (self._is_late or not search.has_credits):
                return
            if self._is_late:
                raise Unavailable(f"some partitions of the queue {self._queue.name!r} do not answer: try again")
            if self._must_pause:
                self._must_pause = False
                await self._wait(REPEAT_SECONDS, self._pause(REPEAT_SECONDS))
            elif search.has_credits:
                await self._take(search.use_credit())
            elif has_waited and confirms:
                await self._confirm()
            elif await self._look_nearby() or self._is_over:
                continue
            elif self._clock.seconds() < self._ends_at:
                await self._wait_for_jobs()
            elif not confirms:
                return

    def _restart_confirmation(self) -> None:
        # A partition is confirmed to be empty by a take, or by a survey that is newer than this number.
        self._unconfirmed = set(range(self._search.layout.size))
        self._earlier_surveys = self._search.survey_count
        self._surveys: dict[Survey, None] = {}

    def _note_surveys(self) -> None:
        """Confirm the partitions that this worker's surveys have found empty, even if the answers were overdue."""
        for survey in [each for each in self._surveys if each.has_ended]:
            del self._surveys[survey]
            self._note_empty([each for each, count in (survey.jobs or {}).items() if not count], survey.ended_at)

    def _note_empty(self, partitions: Sequence[int], answered_at: float) -> None:
        """Confirm that some partitions are empty. Such progress restarts the timeout, so a slow link is no outage."""
        if not self._unconfirmed.isdisjoint(partitions):
            self._unconfirmed.difference_update(partitions)
            self._deadline = max(self._deadline, answered_at + self._router.default_timeout())

    async def _confirm(self) -> None:
        """Survey the next section, and then all partitions that are not known to be empty.

        If some do not answer, check the others again.
        """
        sections = self._search.sections()
        if await self._look([self._search.next_section(sections)]):
            return
        if await self._look([each for each in sections if not self._unconfirmed.isdisjoint(each)]) or self._is_over:
            return
        if self._takes or any(map(self._queue.is_down, self._unconfirmed)):
            await self._wait(PATIENCE_SECONDS, self._pause(PATIENCE_SECONDS))
            await self._look([each for each in sections if self._unconfirmed.isdisjoint(each)])

    async def _look_nearby(self) -> bool:
        """Survey the next sections in turn, and then the section of the last job. Return whether jobs were found."""
        search, sections = self._search, self._search.sections()
        for _ in range(min(LOOKS_MAX, len(sections))):
            if await self._look([search.next_section(sections)]):
                return True
        is_complete = len(sections) <= LOOKS_MAX
        return not is_complete and await self._look([each for each in sections if search.last_hit in each])

    async def _look(self, sections: Iterable[Section]) -> bool:
        """Survey some sections concurrently. Return whether jobs were found."""
        search = self._search
        surveys = {each: search.survey(each) for each in sections if not self._is_over and self._is_usable(each)}
        self._surveys |= {each: None for each in surveys.values() if each.number > self._earlier_surveys}
        while not (self._is_over or self._is_late or search.has_credits):
            now = self._clock.seconds()
            if not (
                due := [each.overdue_at for each in surveys.values() if not each.has_ended and each.overdue_at > now]
            ):
                break
            await self._wait(max(due) - now, search.survey_ended.wait())
            self._note_surveys()
        for section, survey in surveys.items():
            if survey.jobs is not None:
                continue
            if survey.error is not None and not is_temporary(survey.error):
                raise survey.error
            # A transaction may have locked some keys, which delays a survey but not a take.
            for partition in search.shuffled([each for each in section if each in self._unconfirmed]):
                if survey.jobs is None and not (self._is_over or search.has_credits) and self._is_usable(section):
                    await self._take(partition)
        self._note_surveys()
        return search.has_credits or any(each.has_jobs for each in surveys.values())

    def _is_usable(self, partitions: Sequence[int]) -> bool:
        """Return whether some partitions of one group are likely to answer."""
        return self._takes.keys().isdisjoint(partitions) and not self._queue.is_down(partitions[0])

    async def _try(self, partitions: Sequence[int]) -> None:
        """Try to take a job from some partitions of one group, one after another."""
        for partition in partitions:
            if not self._is_over and self._is_usable(partitions):
                await self._take(partition)

    async def _take(self, partition: int) -> None:
        if self._is_usable([partition]) and not self._is_late:
            taking = self._takes[partition] = ensureDeferred(self._take_from(self._queue.prefix(partition)))
            taking.addBoth(self._on_taken, partition)
            if partition in self._takes:
                await self._wait(self._search.patience(partition), self._take_ended.wait())
        if self._job is None:
            self._search.drop_credits()

    def _on_taken(self, found: J | NoJob | Failure, partition: int) -> None:
        del self._takes[partition]
        if isinstance(found, Failure):
            if found.check(CancelledError):
                return
            self._must_pause = True
            self._error = self._error if is_temporary(found.value) else found.value
        elif isinstance(found, NoJob):
            if found.is_locked:  # poll, because an aborted transaction changes no key
                self._must_pause = True
            else:
                self._note_empty([partition], self._clock.seconds())
        elif self._job is None:
            self._job, self._search.last_hit = found, partition
        else:
            found.return_unused()
        self._take_ended.happen()

    def _cancel_takes(self) -> None:
        for taking in [*self._takes.values()]:
            taking.cancel()

    async def _wait_for_jobs(self) -> None:
        idle = self._make_idle()
        try:
            await self._wait(
                self._ends_at - self._clock.seconds(),
                ensureDeferred(idle.wait()),
                ensureDeferred(self._wait_for_outage()),
                self._queue.changed.wait(),
            )
        except Exception as error:
            if not is_temporary(error):
                raise
            self._must_pause = True
        self._restart_confirmation()
        await self._try(idle.partitions)

    async def _wait_for_outage(self) -> None:
        """Return if a group is down or has recovered, or if partitions have moved, so that the wait starts over.

        This also lets another worker become the watcher, in case only this one cannot reach the group.
        """
        sections = self._search.sections()
        while True:
            was_down = any(self._queue.is_down(section[0]) for section in sections)
            await self._router.pause(IDLE_CHECK_SECONDS)
            self._queue.refresh_if_older(IDLE_CHECK_SECONDS)
            if was_down or self._search.sections() != sections:
                return

    def _pause(self, seconds: float) -> Deferred[None]:
        return ensureDeferred(self._router.pause(seconds))

    async def _wait(self, seconds: float, *waits: Deferred[Any]) -> None:
        """Wait for the first of some Deferreds, for at most ``seconds``, or until a take ends or the deadline."""
        seconds = min(seconds, self._deadline - self._clock.seconds())
        first = first_of([*waits, self._take_ended.wait()])
        with suppress(TimeoutError):
            await (first if seconds == inf else first.addTimeout(max(0.0, seconds), self._clock))
