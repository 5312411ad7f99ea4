"""Enqueues periodic tasks. Every worker runs a Scheduler, and there is no leader.

A schedule's key holds the time up to which it has been handled. A worker that finds a due time after that advances the
key to the current time and enqueues the task, in one conditional transaction. The stored time only increases, so a due
time is never used twice, whatever the workers' clocks say. Any number of missed due times result in one run.
"""

import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

import msgspec
from django.conf import settings
from django.utils.module_loading import import_string

from twisted_kv.blocking import Enqueue, Is, KVError, Put
from twisted_kv.django.connection import get_clerk, log
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_options import CronSchedule

RETRY_SECONDS: Final = 5.0
SLEEP_SECONDS_MAX: Final = 10.0
"""The scheduler looks at the clock this often, because the clock can be set and the machine can be suspended."""


class ScheduleState(msgspec.Struct, frozen=True):
    """The value of a schedule's key.

    Attributes:
        handled_until: the Unix time of the last run, or of when a worker first saw the schedule or its new rule.
        rule: the cron expression and time zone that were in use then.
    """

    handled_until: float
    rule: str

    def encode(self) -> str:
        """Return the state as JSON."""
        return msgspec.json.encode(self).decode()


class Scheduler:
    """Enqueues the periodic tasks of one backend. It makes requests only at startup and when a task is due.

    Args:
        now: returns the Unix time.
    """

    def __init__(self, backend: TaskBackend, now: Callable[[], float] = time.time) -> None:
        self._backend = backend
        self._now = now
        self._started = now()
        self._schedules = backend.parsed_options.schedules
        self._tasks = {name: import_string(schedule.task) for name, schedule in self._schedules.items()}
        self._due = dict.fromkeys(self._schedules, self._started)

    def run(self, stopping: threading.Event) -> None:
        """Enqueue tasks when they are due, until ``stopping`` is set."""
        while self._due and not stopping.wait(min(min(self._due.values()) - self._now(), SLEEP_SECONDS_MAX)):
            self.enqueue_due(stopping)

    def enqueue_due(self, stopping: threading.Event) -> None:
        """Handle each schedule that is due. After an error, try that schedule again later."""
        for name, schedule in self._schedules.items():
            if self._due[name] > self._now() or stopping.is_set():
                continue
            try:
                self._due[name] = self._advance(name, schedule)
            except Exception as error:
                log.warning("The schedule %r will be retried: %s", name, error, exc_info=not isinstance(error, KVError))
                self._due[name] = self._now() + RETRY_SECONDS

    def _advance(self, name: str, schedule: CronSchedule) -> float:
        """Enqueue a schedule's task if it is due and no other worker has done so. Return the next due time."""
        backend, clerk, rule = self._backend, get_clerk(), f"{schedule.cron} {schedule.zone_name}"
        key = backend.stored_name(name, "schedule")
        while True:
            entry, now = clerk.entry(key), self._now()
            advance = Put(key, ScheduleState(now, rule).encode())
            if entry is None:
                clerk.transact([Is(key, exists=False)], [advance])
                continue
            state = msgspec.json.decode(entry.value, type=ScheduleState)
            if state.rule != rule and state.handled_until < self._started:
                # A new rule has missed nothing before this worker started. Later workers must count from then too.
                adopt = Put(key, ScheduleState(self._started, rule).encode())
                clerk.transact([Is(key, revision=entry.revision)], [adopt])
                continue
            if (due := schedule.next_after(state.handled_until)) > now:
                return due
            run_after = datetime.fromtimestamp(due, UTC if settings.USE_TZ else None)
            task = self._tasks[name].using(backend=backend.alias, run_after=run_after)
            with backend.new_message(task, schedule.args, schedule.kwargs) as record:
                message = record.encode()
                result = Put(backend.result_key(record.id), message, backend.result_ttl(record))
                job = Enqueue(backend.stored_name(task.queue_name), message, id=record.id)
                is_enqueued = clerk.transact([Is(key, revision=entry.revision)], [advance, result, job])
            if is_enqueued:
                backend.announce(record, task)
                return schedule.next_after(now)
