"""Runs the task in one job, and records the outcome: first in the result key, then in the queue.

If the worker dies between these two writes, the next worker finds the successful result and only removes the job. A
successful result is never changed, so a worker that was presumed dead cannot overwrite it either.
"""

import threading
from collections.abc import Callable
from typing import Any, Final

from django.tasks import TaskContext
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from twisted_kv.blocking import Delete, Get, GroupFull, Is, Job, KVError, OutcomeUnknown, Put, ValueTooLarge
from twisted_kv.django.connection import get_clerk, log
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_records import TaskRecord
from twisted_kv.telemetry import running_task

REDELIVERIES_MAX: Final = 5
"""The number of deliveries beyond a task's retries. It stops a task that kills every worker."""
RETRY_DELAY_MAX: Final = 3600.0
"""The retry delay stops doubling at this value."""
PAUSE_SECONDS: Final = 1.0
"""The pause before retrying a request that the store did not execute."""


class WorkersDied(Exception):
    """The error in the result of a task whose workers kept dying or losing their connection."""


class TaskRun:
    """One delivery of a job to this worker.

    Args:
        stopping: set when the worker must stop, and so must no longer wait for the end of an outage.

    Raises:
        InvalidTask: the job's value is not a task.
    """

    def __init__(self, backend: TaskBackend, job: Job, worker_id: str, stopping: threading.Event) -> None:
        self._backend = backend
        self._job = job
        self._worker_id = worker_id
        self._stopping = stopping
        self._record = TaskRecord.decode(job.value)
        self._key = backend.result_key(self._record.id)
        self._stored: str | bytes | None = job.value  # the expected value of the result key
        self._task: Any = None

    def run(self) -> None:
        """Run the task, and finish, retry or fail its job. Raises KVError if the outcome could not be stored."""
        job = self._job
        try:
            self._update(lambda record: record.after_start(self._worker_id, timezone.now()))
        except KVError as error:
            if _is_outage(error):  # perhaps of only one group, so try other jobs, without using up this one's attempts
                job.call(job.wrapped.return_unused)
            raise
        if self._record.status == "SUCCESSFUL":
            job.finish()
        else:
            self._attempt()

    def _attempt(self) -> None:
        retries = self._backend.parsed_options.retries
        may_retry = self._job.attempt <= retries
        try:
            self._task = self._record.find_task(self._backend.alias)
            if self._job.attempt > 1 + retries + REDELIVERIES_MAX:
                raise WorkersDied(f"The task was delivered {self._job.attempt - 1} times without finishing.")
            returned = call_task(self._task, self._send(task_started), self._record)
            may_retry = False  # the work is done, even if the return value cannot be stored
            value = normalize_json(returned)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread():
                raise
            self._on_error(error, may_retry)
            return
        try:
            self._update(lambda record: record.after_success(value, timezone.now()))
        except ValueTooLarge as error:
            self._on_error(error, will_retry=False)
            return
        self._send(task_finished)
        self._job.finish()

    def _on_error(self, error: BaseException, will_retry: bool) -> None:
        """Record a failed attempt. This must run in the ``except`` block, where Django's log finds the exception."""
        job, record, first_delay = self._job, self._record, self._backend.parsed_options.retry_delay
        if job.is_lost:  # another worker may have started it, so this attempt must not end the task
            log.warning("Task %s (%s) failed after its job was lost.", record.id, record.task, exc_info=error)
            job.give_back()
            return
        delay = min(first_delay * 2 ** min(job.attempt - 1, 30), max(first_delay, RETRY_DELAY_MAX))
        self._update(lambda record: record.after_error(error, timezone.now(), will_retry), delay)
        if self._record.status == "SUCCESSFUL":  # an earlier attempt was still running
            job.finish()
        elif will_retry:
            log.warning("Task %s (%s) will be retried in %g s.", record.id, record.task, delay, exc_info=error)
            job.give_back(delay=delay, error=error)
        else:
            if self._task is None:
                log.error("Task %s (%s) cannot be run.", record.id, record.task, exc_info=error)
            else:
                self._send(task_finished)
            job.fail(error)

    def _send(self, signal: Any) -> Any:
        """Send a signal and return its TaskResult. A receiver's exception is logged, and does not affect the task."""
        result = self._record.to_result(self._task, self._backend.alias)
        signal.send_robust(type(self._backend), task_result=result)
        return result

    def _update(self, change: Callable[[TaskRecord], TaskRecord], delay: float = 0.0) -> None:
        """Change the result key by compare-and-swap, which usually takes one request.

        If the store has no space for the result, the task continues without it, so that workers can drain the queue.
        A finished task's outdated result is then deleted. Only a return value that is too large is an error.
        """
        while self._record.status != "SUCCESSFUL":
            changed = change(self._record)
            encoded = changed.encode()
            try:
                found = self._swap(encoded, self._backend.result_ttl(changed, delay), changed.status != "RUNNING")
            except (GroupFull, ValueTooLarge) as error:
                if isinstance(error, ValueTooLarge) and changed.return_value is not None:
                    raise
                log.warning("The result of task %s was not updated: %s", changed.id, error.text)
                self._record = changed
                if changed.finished_at is not None and self._stored is not None:
                    get_clerk().transact([Is(self._key, value=self._stored)], [Delete(self._key)])
                return
            self._stored = found
            if found == encoded:
                self._record = changed
                return
            if found is not None:
                self._record = TaskRecord.decode(found)

    def _swap(self, encoded: str, ttl: float, waits: bool) -> str | bytes | None:
        """Write the result key if it has the expected value, and return its value afterward.

        With ``waits``, keep trying during an outage, because giving up would make the task run again.
        """
        key = self._key
        unchanged = Is(key, exists=False) if self._stored is None else Is(key, value=self._stored)
        while True:
            try:
                done = get_clerk().transact([unchanged], [Put(key, encoded, ttl)], [Get(key)])
                return encoded if done else done.results[0] and done.results[0].value
            except KVError as error:
                if not (waits and _is_outage(error)) or self._stopping.is_set():
                    raise
                log.warning("Waiting to store the result of task %s: %s", self._record.id, error.text)
                self._stopping.wait(PAUSE_SECONDS)


def _is_outage(error: KVError) -> bool:
    return isinstance(error, OutcomeUnknown) or (error.retryable and not isinstance(error, GroupFull))


def call_task(task: Any, result: Any, record: TaskRecord) -> Any:
    """Call a task's function. Every task runs here, as a part of the trace in its message's headers."""
    context = [TaskContext(task_result=result)] if task.takes_context else []
    with running_task(record.queue, record.task, record.id, record.headers):
        return task.call(*context, *result.args, **result.kwargs)


def run_job(backend: TaskBackend, job: Job, worker_id: str, stopping: threading.Event) -> None:
    """Run the task in a job. After an error outside the task, log it and requeue the job with a delay."""
    try:
        with job:
            try:
                TaskRun(backend, job, worker_id, stopping).run()
            except InvalidTask as error:
                log.error("Job %s cannot be run: %s", job.id, error)
                job.fail(error)
    except KVError as error:
        log.warning("Job %s may be delivered again: %s", job.id, error.text)
    except Exception:
        log.exception("Job %s may be delivered again.", job.id)
