"""Decides what to do with a job, and records its task's outcome: first in the result key, then in the queue.

If the worker dies between these two writes, the next worker finds the successful result and only removes the job.
"""

import json
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from django.tasks.exceptions import InvalidTask
from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred

from twisted_kv.blocking import GroupFull, Job, KVError, ValueTooLarge
from twisted_kv.django.connection import log
from twisted_kv.django.task_attempts import AttemptOutcome, like_a_request, report_error, run_attempt
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_processes import TaskCrashed, TaskProcess, TimeLimitExceeded
from twisted_kv.django.task_records import TaskRecord, class_path
from twisted_kv.django.task_results import ResultKey, is_outage
from twisted_kv.telemetry import running_task

REDELIVERIES_MAX: Final = 5
"""The number of deliveries beyond a task's retries, for attempts whose process or worker has died."""
RETRY_DELAY_MAX: Final = 3600.0
"""The retry delay stops doubling at this value."""
UNKNOWN_SECONDS_MAX: Final = 86400.0
"""A task fails if workers have been leaving it to others for this long."""
POSTPONE_SECONDS_MIN: Final = 1.0
POSTPONE_SECONDS_MAX: Final = 60.0


class WorkersDied(Exception):
    """The error in the result of a task whose workers kept dying or losing their connection."""


class WorkerSlot(NamedTuple):
    """What one thread of a worker needs to run tasks.

    Attributes:
        stopping: set when the worker must stop.
        suspects: a lock that the worker's threads share. It is held while a task runs that may have killed a worker.
        process: the thread's task process, or None to run every task in the thread, without a time limit.
        prefers_thread: whether the process is used only for tasks with a time limit, or that may crash.
    """

    backend: TaskBackend
    worker_id: str
    stopping: threading.Event
    suspects: threading.Lock
    process: TaskProcess | None = None
    prefers_thread: bool = False


class TaskRun:
    """One delivery of a job to this worker. Raises InvalidTask if the job's value is not a task."""

    def __init__(self, slot: WorkerSlot, job: Job) -> None:
        self._slot = slot
        self._job = job
        self._alias = slot.backend.alias
        self._options = slot.backend.parsed_options
        self._result = ResultKey(slot.backend, job.value, slot.stopping)
        self._is_started = False
        self._settle: Callable[[], None] | None = None  # finishes, retries or fails the job, once that is decided

    def run(self) -> None:
        """Run the task, and finish, retry or fail its job. Raises KVError if the outcome could not be stored."""
        job, record = self._job, self._result.record
        with running_task(record.queue, record.task, record.id, record.headers) as self._note_error:
            try:
                self._dispatch(record)
            except KVError as error:
                # Perhaps only one group is down, so try other jobs, without using up this one's attempts.
                if is_outage(error) and not self._is_started:
                    job.call(job.wrapped.return_unused)
                raise
            (self._settle or job.finish)()

    def _dispatch(self, record: TaskRecord) -> None:
        try:
            task = record.find_task(self._alias)
            record.check_arguments(task)
        except (Exception, SystemExit) as error:
            self._leave_to_others(error)
            return
        self._options = self._options.of_task(task)
        # A worker that dies takes all its tasks with it. After the second time, such tasks run one at a time, so
        # that only the guilty one uses up its deliveries.
        if self._job.attempt <= 2 or self._result.read().status != "RUNNING":
            self._attempt(is_suspect=False)
        elif self._slot.suspects.acquire(blocking=False):
            try:
                self._attempt(is_suspect=True)
            finally:
                self._slot.suspects.release()
        else:
            self._postpone(POSTPONE_SECONDS_MIN)

    def _leave_to_others(self, error: BaseException) -> None:
        """Handle a task that this worker's code cannot run. During a deployment, a newer or older worker can."""
        now = time.time()
        if (record := self._result.read()).unknown_since is None:
            log.warning("Task %s (%s) is left to a worker with other code: %r", record.id, record.task, error)
            self._result.update(lambda record: replace(record, unknown_since=record.unknown_since or now))
        waited = now - (self._result.record.unknown_since or now)
        if self._result.record.status == "SUCCESSFUL":
            return
        if waited < UNKNOWN_SECONDS_MAX:
            self._postpone(min(max(waited / 4, POSTPONE_SECONDS_MIN), POSTPONE_SECONDS_MAX))
        else:
            self._report_here(error, is_final=True)

    def _postpone(self, delay: float) -> None:
        """Decide to requeue the job without using up an attempt."""
        job, claim = self._job, self._job.wrapped.claim
        job.call(lambda: ensureDeferred(claim.execute(claim.steps_to_return())))
        self._settle = partial(job.give_back, delay=delay)

    def _attempt(self, is_suspect: bool) -> None:
        job, limit, process = self._job, self._options.time_limit, self._slot.process
        if job.attempt > self._deliveries_max:
            if self._result.read().status != "SUCCESSFUL":
                error = WorkersDied(f"The task was delivered {job.attempt - 1} times without finishing.")
                self._report_here(error, is_final=True)
            return
        has_crashed = any(path == class_path(TaskCrashed) for path, _ in self._result.record.errors)
        if self._slot.prefers_thread and not (limit or is_suspect or has_crashed):
            process = None
        try:
            if process is not None:
                process.prepare()
        except OSError as error:
            log.error("Cannot start a process for task %s: %s", self._result.record.id, error)
            self._postpone(POSTPONE_SECONDS_MIN)
            self._slot.stopping.wait(POSTPONE_SECONDS_MIN)
            return
        self._result.update(lambda record: record.after_start(self._slot.worker_id, job.id))
        if self._result.record.status == "SUCCESSFUL":
            return
        self._is_started = True
        if process is None:
            run_attempt(self._alias, self._result.record, self._report)
            return
        try:
            process.run(self._alias, self._result.record, self._report, limit)
        except (TaskCrashed, TimeLimitExceeded) as error:
            if self._settle is None:
                self._report_here(error, is_final=False)
            else:
                log.error("After the end of task %s: %s", self._result.record.id, error)

    @property
    def _deliveries_max(self) -> int:
        return 1 + self._options.retries + REDELIVERIES_MAX

    def _report_here(self, error: BaseException, is_final: bool) -> None:
        """Report an error that no task process can report."""
        with like_a_request():
            try:
                raise error
            except BaseException:
                report_error(self._alias, self._report, error, is_final)

    def _report(self, outcome: AttemptOutcome) -> TaskRecord:
        """Store an attempt's outcome, and decide what happens to the job."""
        if outcome.returned is None:
            self._store_error(outcome)
        else:
            self._store_success(json.loads(outcome.returned))
        if self._result.record.status == "SUCCESSFUL":  # perhaps by an earlier attempt that was still running
            self._settle = self._job.finish
        return self._result.record

    def _store_success(self, value: Any) -> None:
        try:
            self._result.update(lambda record: record.after_success(value))
        except (GroupFull, ValueTooLarge) as error:
            log.error("The return value of task %s was not stored: %s", self._result.record.id, error.text)
            self._store_error(AttemptOutcome.of_error(error.with_traceback(None), is_final=True))
            if isinstance(error, GroupFull):  # the work is done, and a failed job would keep its memory
                self._settle = self._job.finish

    def _store_error(self, outcome: AttemptOutcome) -> None:
        job, first_delay, (path, _) = self._job, self._options.retry_delay, outcome.error
        self._note_error(path.rpartition(".")[2], outcome.summary.text)
        if job.is_lost:  # another worker may have started it, so this attempt must not end the task
            self._settle = job.give_back
            return
        # The system may have killed an innocent process, so a crash counts like the death of a worker.
        attempts_max = self._deliveries_max if path == class_path(TaskCrashed) else 1 + self._options.retries
        will_retry = job.attempt < attempts_max and not outcome.is_final
        delay = min(first_delay * 2 ** min(job.attempt - 1, 30), max(first_delay, RETRY_DELAY_MAX))
        self._result.update(lambda record: record.after_error(outcome.error, will_retry), delay)
        summary: Any = outcome.summary
        self._settle = partial(job.give_back, delay=delay, error=summary) if will_retry else partial(job.fail, summary)


def run_job(slot: WorkerSlot, job: Job) -> None:
    """Run the task in a job. After an error outside the task, log it and requeue the job with a delay."""
    try:
        try:
            TaskRun(slot, job).run()
        except InvalidTask as error:
            log.error("Job %s cannot be run: %s", job.id, error)
            job.fail(error)
        except BaseException:
            with job:
                raise
    except KVError as error:
        log.warning("Job %s may be delivered again: %s", job.id, error.text)
    except Exception:
        log.exception("Job %s may be delivered again.", job.id)
