"""The backend for ``django.tasks``, which enqueues tasks and reads their results.

A task is a job in a queue, and a result key. They are usually in different groups, so they are written concurrently
instead of in a transaction, which would need a two-phase commit. The job alone is enough to run the task.

Commands and the console change only the job, so a reader of an unsuccessful result also looks at the job.
"""

import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, Final

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.json import normalize_json
from django.utils.module_loading import import_string
from msgspec.structs import replace

from twisted_kv.blocking import Conflict, Enqueue, Is, JobQueue, KVError, Put, StoredJob
from twisted_kv.django.apps import TwistedKVConfig, errors_from
from twisted_kv.django.cache import as_ttl
from twisted_kv.django.connection import get_clerk, log, parse_settings, store_settings
from twisted_kv.django.task_options import CronSchedule, TaskOptions, TaskWithOptions
from twisted_kv.django.task_records import TaskRecord, declared_task, with_spare_room
from twisted_kv.telemetry import sending_task

UNFINISHED_SECONDS: Final = 7 * 86400.0
"""An unfinished task's result key is kept at least this long after it is due. It must expire, because the job can be
canceled or cleared without it."""
RESULT_ID: Final = re.compile("[0-9a-f]{32}")


class TaskBackend(BaseTaskBackend):
    """A backend for ``django.tasks`` that keeps tasks in the store's queues. ``manage.py kvworker`` runs them.

    It supports deferred tasks, async tasks, priorities and results.
    """

    task_class = TaskWithOptions
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._params = params

    @cached_property
    def parsed_options(self) -> TaskOptions:
        """The backend's OPTIONS. Raises ImproperlyConfigured if they are invalid."""
        return parse_settings(self.options, TaskOptions, "OPTIONS")

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        with self.new_message(task, args, kwargs) as record:
            self._store(record)
        return self.announce(record, task)

    def _store(self, record: TaskRecord) -> None:
        """Add a new task's job and its result concurrently. Only the admin can find the task before both exist."""
        message, key, delay = record.encode(), self.result_key(record.id), as_ttl(record.seconds_until_due())
        stored, ttl = with_spare_room(message), self.result_ttl(record, delay)
        job, result = self.job_queue(record.queue).put_beside(
            lambda client: client.put(key, stored, ttl=ttl, if_revision=0),
            message,
            delay=delay,
            id=record.id,
            priority=record.priority,
        )
        if isinstance(job, KVError):
            if job.definite and not isinstance(result, KVError):  # results without a job could use up a quota
                with suppress(KVError):
                    get_clerk().delete(key)
            raise job
        if isinstance(result, KVError) and not isinstance(result, Conflict):  # a worker may have started it already
            log.warning("Task %s was enqueued, but may have no result until it starts: %s", record.id, result.text)

    def steps_to_store(self, record: TaskRecord) -> list[Put | Enqueue]:
        """Return the steps that add a new task's job and its result in a transaction."""
        message, delay = record.encode(), as_ttl(record.seconds_until_due())
        return [
            Put(self.result_key(record.id), with_spare_room(message), self.result_ttl(record, delay)),
            Enqueue(self.stored_name(record.queue), message, delay, record.id, record.priority),
        ]

    def relay_waiting(self) -> None:
        """Move tasks from an outbox to their queues. This backend has no outbox."""

    def keep_relaying(self, stopping: threading.Event) -> None:
        """Like ``relay_waiting``, but continue until the worker stops."""

    def get_result(self, result_id: str) -> Any:
        if (record := self.find_record(result_id)) is None:
            raise TaskResultDoesNotExist(result_id)
        return record.to_result(record.describe_task(self.alias), self.alias)

    def find_record(self, result_id: str, *, is_enqueued: bool = True) -> TaskRecord | None:
        """Return a task's record with the status that its job implies, or None if it has no result.

        Args:
            is_enqueued: whether ``enqueue`` is known to have returned. Otherwise a missing job may still arrive, so
                its cancellation is not stored.
        """
        clerk, key = get_clerk(), self.result_key(str(result_id))
        if not RESULT_ID.fullmatch(str(result_id)) or (stored := clerk.get(key, None)) is None:
            return None
        record = TaskRecord.decode(stored)
        if record.status == "SUCCESSFUL" or record.job_id is None:
            return record
        with suppress(KVError):  # the stored record is the best that is known
            if (job := self.job_queue(record.queue).find(record.job_id)) is not None:
                return _with_state_of(job, record)
            if record.status == "FAILED":
                return record
            # A worker stores the result before it removes the job, so an unchanged result means a canceled job.
            if (current := clerk.get(key, None)) != stored:
                return None if current is None else TaskRecord.decode(current)
            record = record.after_cancel()
            if is_enqueued:
                clerk.transact([Is(key, value=stored)], [Put(key, record.encode(), self.result_ttl(record))])
        return record

    def check(self, **kwargs: Any) -> Iterator[Any]:
        subject = f"TASKS[{self.alias!r}]"
        yield from errors_from(self._check_app_and_params, "E003", subject)
        if errors := [*errors_from(lambda: self.parsed_options, "E004", subject)]:
            yield from errors
            return
        for name, schedule in self.parsed_options.schedules.items():
            yield from errors_from(partial(self._check_schedule, name, schedule), "E005", subject)

    @contextmanager
    def new_message(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Iterator[TaskRecord]:
        """Validate a task, and yield its message for the block to store. Periodic tasks are created here too."""
        self.validate_task(task)
        with sending_task(task.queue_name, task.module_path) as headers:
            yield TaskRecord.of_call(task, normalize_json(args), normalize_json(kwargs), headers)

    def announce(self, record: TaskRecord, task: Any) -> Any:
        """Send the ``task_enqueued`` signal, and return the TaskResult."""
        result = record.to_result(task, self.alias)
        task_enqueued.send(type(self), task_result=result)
        return result

    def stored_name(self, name: str, kind: str = "") -> str:
        """Return the store's name for one of this backend's queues or, with ``kind``, for one of its keys."""
        alias = "" if self.alias == DEFAULT_TASK_BACKEND_ALIAS else self.alias
        return "/".join(filter(None, (store_settings().app, kind, alias, name)))

    def job_queue(self, name: str) -> JobQueue:
        """Return the store's queue for a Django queue name."""
        options = self.parsed_options
        return get_clerk().queue(
            self.stored_name(name), ttl=options.ttl, failed_ttl=options.failed_ttl, partitions=options.partitions
        )

    def result_key(self, result_id: str) -> str:
        """Return the key of a task's result."""
        return self.stored_name(result_id, "task")

    def result_ttl(self, record: TaskRecord, delay: float = 0.0) -> float:
        """Return the time to live of a result key. ``delay`` is the time until the task is due."""
        ttl = self.parsed_options.result_ttl
        return ttl if record.finished_at is not None else as_ttl(delay + max(ttl, UNFINISHED_SECONDS))

    def _check_app_and_params(self) -> None:
        if not apps.is_installed(TwistedKVConfig.name):
            raise ImproperlyConfigured(f"Add {TwistedKVConfig.name!r} to INSTALLED_APPS.")
        if misplaced := [name for name in TaskOptions.__struct_encode_fields__ if name in self._params]:
            raise ImproperlyConfigured(f"Move {', '.join(misplaced)} into OPTIONS.")
        if isinstance(self._params.get("QUEUES"), str):
            raise ImproperlyConfigured("QUEUES must be a list of names.")
        for name in self.queues:
            if not isinstance(name, str) or not name or {*name} & {*"/{}"}:
                raise ImproperlyConfigured(f"{name!r} is not a valid queue name: use text without slashes or braces.")

    def _check_schedule(self, name: str, schedule: CronSchedule) -> None:
        try:
            import_string(schedule.task)  # settings can name any module, unlike messages
            declared_task(schedule.task).using(backend=self.alias)
            normalize_json([schedule.args, schedule.kwargs])
        except (ImportError, InvalidTask, TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"The schedule {name!r} is invalid: {error}") from None


def _with_state_of(job: StoredJob, record: TaskRecord) -> TaskRecord:
    """Correct a record's status after its job was retried, or has lost its worker."""
    if job.state in ("waiting", "delayed"):
        return replace(record, status="READY", finished_at=None)
    return record
