"""Enqueues periodic tasks. Every worker runs a Scheduler, and there is no leader.

A schedule's key holds the time up to which it has been handled. A worker that finds a due time after that advances the
key to the current time and enqueues the task, in one conditional transaction. Any number of missed due times result in
one run.

A stored time in the future means that its writer's clock was fast, or that the reader's is slow. To tell which, each
write also sets a *timer* key, which expires by the store's clock shortly after the writer's next run is due.
If it has expired, the writer is gone or its clock was corrected, and the reader sets the time back.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, Self

import msgspec
from django.conf import settings
from django.tasks import task_backends
from django.tasks.signals import task_enqueued
from django.utils.module_loading import import_string
from msgspec.structs import replace

from twisted_kv.blocking import Enqueue, Is, KVError, Put
from twisted_kv.django.cache import as_ttl
from twisted_kv.django.connection import get_clerk, log
from twisted_kv.django.task_attempts import like_a_request
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_options import CronSchedule

RETRY_SECONDS: Final = 5.0
SLEEP_SECONDS_MAX: Final = 10.0
"""The scheduler looks at the clock this often, because the clock can be set and the machine can be suspended."""
CLOCK_ERROR_SECONDS_MAX: Final = 60.0
"""A stored time that is at most this far in the future is accepted."""
TIMER_MARGIN_SECONDS: Final = 5.0


class ScheduleState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a schedule's key.

    Attributes:
        handled_until: the Unix time of the last run, or of when a worker first saw the schedule or its new rule.
        rule: the cron expression and time zone that were in use then.
        last_run, last_task: the Unix time of the last run, and the ID of its task.
        is_removed: whether a worker has started without this schedule, and none with it has started since.
    """

    handled_until: float
    rule: str
    last_run: float | None = None
    last_task: str | None = None
    is_removed: bool = False

    def encode(self) -> str:
        """Return the state as JSON."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, stored: str | bytes) -> Self:
        """Return the state in a stored value."""
        return msgspec.json.decode(stored, type=cls)


class Scheduler:
    """Enqueues the periodic tasks of one backend. It makes requests only at startup and when a task is due.

    Args:
        now: returns the Unix time.
    """

    def __init__(self, backend: TaskBackend, now: Callable[[], float] = time.time) -> None:
        self._backend = backend
        self._now = now
        self._started = self._last_woken = now()
        self._schedules = backend.parsed_options.schedules
        self._tasks = {name: import_string(schedule.task) for name, schedule in self._schedules.items()}
        self._due: dict[str | None, float] = dict.fromkeys([None, *self._schedules], self._started)
        """The next time to handle each schedule. None stands for the removed ones."""
        self._adopted: set[str] = set()
        self._warned: set[str] = set()

    def run(self, stopping: threading.Event) -> None:
        """Enqueue tasks when they are due, until ``stopping`` is set."""
        while not stopping.wait(min(min(self._due.values()) - self._now(), SLEEP_SECONDS_MAX)):
            self.enqueue_due(stopping)

    def enqueue_due(self, stopping: threading.Event) -> None:
        """Handle each schedule that is due. After an error, try that schedule again later."""
        if (now := self._now()) < self._last_woken:  # the clock was set back
            self._started = min(self._started, now)
            self._due |= dict.fromkeys(self._schedules, now)
        self._last_woken = now
        for name, due in self._due.items():
            if due > self._now() or stopping.is_set():
                continue
            try:
                self._due[name] = self._mark_removed() if name is None else self._advance(name, self._schedules[name])
            except Exception as error:
                subject = "The check for removed schedules" if name is None else f"The schedule {name!r}"
                log.warning("%s will be retried: %s", subject, error, exc_info=not isinstance(error, KVError))
                self._due[name] = self._now() + RETRY_SECONDS

    def _mark_removed(self) -> float:
        """Mark the stored schedules that this worker lacks, so that they make up for no runs if they are put back."""
        clerk, prefix = get_clerk(), self._backend.stored_name("", "schedule") + "/"
        others = tuple(f"{alias}/" for alias in task_backends if alias != self._backend.alias)
        for key, stored in clerk.items(prefix):
            if (name := key.removeprefix(prefix)) not in self._schedules and not name.startswith(others):
                with suppress(msgspec.DecodeError):
                    if not (state := ScheduleState.decode(stored)).is_removed:
                        marked = Put(key, replace(state, is_removed=True).encode())
                        if not clerk.transact([Is(key, value=stored)], [marked]):
                            return self._now()
        return float("inf")

    def _advance(self, name: str, schedule: CronSchedule) -> float:
        """Enqueue a schedule's task if it is due and no other worker has done so. Return the next due time."""
        clerk, rule = get_clerk(), schedule.rule
        key, timer = self._backend.stored_name(name, "schedule"), self._backend.stored_name(name, "schedule-timer")

        def store(state: ScheduleState, *steps: Put | Enqueue) -> bool:
            unchanged = Is(key, exists=False) if entry is None else Is(key, revision=entry.revision)
            ttl = as_ttl(max(0.0, schedule.next_after(state.handled_until) - now) + TIMER_MARGIN_SECONDS)
            return bool(clerk.transact([unchanged], [Put(key, state.encode()), Put(timer, "", ttl), *steps]))

        while True:
            entry, now = clerk.entry(key), self._now()
            if entry is None:
                store(ScheduleState(now, rule))
                continue
            state = ScheduleState.decode(entry.value)
            is_restored = state.is_removed and name not in self._adopted
            if is_restored or (state.rule != rule and state.handled_until < self._started):
                # It has missed nothing before this worker started. Later workers must count from then too.
                since = max(state.handled_until, self._started)
                store(replace(state, handled_until=since, rule=rule, is_removed=False))
                continue
            self._adopted.add(name)
            if state.handled_until > now + CLOCK_ERROR_SECONDS_MAX:
                self._warn_of_clock(name, state.handled_until - now)
                if clerk.exists(timer):
                    return now + RETRY_SECONDS
                store(replace(state, handled_until=now))
                continue
            self._warned.discard(name)
            if (due := schedule.next_after(state.handled_until)) > now:
                return due
            if self._enqueue(name, due, replace(state, handled_until=now, last_run=now, rule=rule), store):
                return schedule.next_after(now)

    def _enqueue(self, name: str, due: float, state: ScheduleState, store: Callable[..., bool]) -> bool:
        """Store a schedule's new state together with its task. Return False if another worker was faster."""
        backend, schedule = self._backend, self._schedules[name]
        run_after = datetime.fromtimestamp(due, UTC if settings.USE_TZ else None)
        task = self._tasks[name].using(backend=backend.alias, run_after=run_after)
        with backend.new_message(task, schedule.args, schedule.kwargs) as record:
            is_enqueued = store(replace(state, last_task=record.id), *backend.steps_to_store(record))
        if is_enqueued:
            with like_a_request():  # a receiver's exception must not delay the next run
                task_enqueued.send_robust(type(backend), task_result=record.to_result(task, backend.alias))
        return is_enqueued

    def _warn_of_clock(self, name: str, seconds: float) -> None:
        if name not in self._warned:
            self._warned.add(name)
            log.warning("The schedule %r was last handled by a clock that is %d s ahead of this one.", name, seconds)
