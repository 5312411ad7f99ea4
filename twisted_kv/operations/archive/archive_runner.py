"""Runs an archiver on the cluster's time, keeps track of what its folder can restore, and reports both."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from threading import BoundedSemaphore, Thread
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.tasks import RunningTasks, Timer
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.backup_targets import STORAGE_ERRORS, Target
from twisted_kv.operations.admin.change_feed import ChangeFeed
from twisted_kv.operations.archive.archiver import Archiver
from twisted_kv.operations.archive.coverage import is_still_there, survey
from twisted_kv.operations.archive.reports import ArchiverReport, FolderCoverage

REPORT_SECONDS: Final = 0.5
CLOCK_SECONDS: Final = 60.0
"""How often the cluster's time is read. In between, a steady clock measures it."""
STORAGE_SECONDS: Final = 120.0
"""The time limit of one use of the storage."""
THREADS_MAX: Final = 8
"""A process has at most this many threads that use the storage, including abandoned ones."""
CHECK_SECONDS: Final = 30.0
SURVEY_SECONDS: Final = 3600.0
"""How often the folder is checked cheaply, and how often completely, if nothing else suggests a change."""
RETRY_SECONDS: Final = 3.0
PROBLEM_SECONDS: Final = 3.0
"""A shorter problem, such as an election, is not reported."""
_free_threads: Final = BoundedSemaphore(THREADS_MAX)


class ArchiveRunner:
    """Archives the changes of one cluster to one folder.

    Args:
        make_feed: takes a function that returns the Unix time, and returns a new feed of the cluster.
        read_time: returns the cluster's Unix time, or None if its clocks disagree. Raises KVError.
        own_time: returns this machine's Unix time, which is used only until the cluster's clocks first agree.
        run_blocking: runs a function that uses the folder.

    Attributes:
        backups: the number of full backups that were added. Increasing it causes another survey.
    """

    def __init__(
        self,
        make_feed: Callable[[Callable[[], float]], ChangeFeed],
        folder: Target,
        cluster: str,
        clock: Any,
        random: Random,
        read_time: Callable[[], Awaitable[float | None]],
        own_time: Callable[[], float],
        run_blocking: Callable[[Callable[[], Any]], Awaitable[Any]],
        on_report: Callable[[ArchiverReport], object],
    ) -> None:
        self._folder = folder
        self._cluster = cluster
        self._clock = clock
        self._read_time = read_time
        self._run_blocking = run_blocking
        self._on_report = on_report
        self._offset = own_time() - clock.seconds()
        self._archiver = Archiver(partial(make_feed, self._now), folder, clock, random, self._now, run_blocking)
        self._coverage: FolderCoverage | None = None
        self._survey_problem = ""
        self._surveyed_backups = self.backups = 0

    async def run(self) -> None:
        """Archive until this is canceled. Raises the first unexpected error."""
        tasks, failed = RunningTasks(), Deferred[None]()
        try:
            for work in (self._report, self._watch_folder, self._archive, self._follow_time):
                tasks.start(work()).addErrback(lambda failure: None if failed.called else failed.errback(failure))
            await failed
        finally:
            tasks.cancel()

    def _now(self) -> float:
        return float(self._clock.seconds() + self._offset)

    async def _set_time(self) -> None:
        with suppress(KVError):
            if (now := await self._read_time()) is not None:
                self._offset = now - self._clock.seconds()

    async def _archive(self) -> None:
        await self._set_time()
        await self._archiver.run()

    async def _follow_time(self) -> None:
        while True:
            await deferLater(self._clock, CLOCK_SECONDS)
            await self._set_time()

    async def _report(self) -> None:
        problem_since = inf
        while True:
            state, now = self._archiver.state, self._clock.seconds()
            problem = state.problem or self._survey_problem
            problem_since = min(problem_since, now) if problem else inf
            lag = None if state.until is None else max(0.0, self._now() - state.until)
            shown = problem if state.is_refused or now - problem_since >= PROBLEM_SECONDS else ""
            found = self._coverage, self._surveyed_backups, state.is_lost
            self._on_report(ArchiverReport(state.line, state.until, lag, shown, state.is_refused, *found))
            await deferLater(self._clock, REPORT_SECONDS)

    async def _watch_folder(self) -> None:
        surveyed_at = checked_at = -inf
        seen: object = None
        while True:
            state, backups, now = self._archiver.state, self.backups, self._clock.seconds()
            # After a storage problem, the folder may be an emptied or a different one.
            cause = state.line, backups, state.outages
            try:
                if self._coverage is not None and now - checked_at >= CHECK_SECONDS:
                    checked_at = now
                    if not await self._run_blocking(partial(is_still_there, self._folder, self._coverage)):
                        seen = None
                if cause != seen or now - surveyed_at >= SURVEY_SECONDS:
                    self._coverage = await self._run_blocking(partial(survey, self._folder, self._cluster, state.line))
                    self._surveyed_backups, self._survey_problem = backups, ""
                    seen, surveyed_at, checked_at = cause, now, now
            except STORAGE_ERRORS as error:
                seen, self._survey_problem = None, str(error)
            await deferLater(self._clock, RETRY_SECONDS if self._survey_problem else REPORT_SECONDS)


def run_in_thread(reactor: Any, location: str, work: Callable[[], Any]) -> Deferred[Any]:
    """Run a function that uses the storage. Fails with CommandRefused if it takes too long.

    Each call gets its own daemon thread, because a hanging one must delay neither later calls nor the exit. While
    THREADS_MAX are hanging, calls fail immediately, until one returns or the process is restarted.
    """
    if not _free_threads.acquire(blocking=False):
        return fail(CommandRefused(f"{location} has not responded to {THREADS_MAX} requests"))
    timer = Timer(reactor)
    done: Deferred[Any] = Deferred(lambda _: timer.stop())

    def finish(result: Any) -> None:
        timer.stop()
        if not done.called:
            (done.errback if isinstance(result, Exception) else done.callback)(result)

    def run() -> None:
        try:
            result = work()
        except Exception as error:
            result = error
        _free_threads.release()
        reactor.callFromThread(finish, result)

    too_long = CommandRefused(f"{location} has not responded for {STORAGE_SECONDS:g} s")
    timer.start(STORAGE_SECONDS, finish, too_long)
    Thread(target=run, daemon=True).start()
    return done
