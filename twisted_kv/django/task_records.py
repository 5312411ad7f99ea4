"""The stored form of a task and its result, and the conversions to Django's classes.

A job's value is the task's initial record, so a job can run, or be retried from the command line, even after its
result key has expired. The result key starts with the same record, and workers update it.
"""

import json
import sys
from datetime import datetime
from importlib import import_module
from traceback import format_exception
from typing import Any, Final, Literal, Self

import msgspec
from django.apps import apps
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from msgspec.structs import replace

ERRORS_MAX: Final = 10
"""A record keeps this many of the latest errors."""
TRACEBACK_CHARACTERS_MAX: Final = 16_000

TaskStatus = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]


class TaskRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task and its result so far. Unless described here, the fields are the same as in Django's TaskResult.

    Unknown fields are ignored, so that workers of different versions can share a queue.

    Attributes:
        task: the dotted path of the task.
        headers: metadata from the process that enqueued the task, such as a trace context.
        errors: the class path and the traceback of each exception.
    """

    id: str
    task: str
    queue: str
    enqueued_at: datetime
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    run_after: datetime | None = None
    headers: dict[str, str] = {}
    status: TaskStatus = "READY"
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    finished_at: datetime | None = None
    worker_ids: list[str] = []
    errors: list[tuple[str, str]] = []
    return_value: Any = None

    def encode(self) -> str:
        """Return the record as JSON. Unlike msgspec, the standard library preserves NaN and lone surrogates."""
        fields = msgspec.to_builtins(replace(self, args=[], kwargs={}, return_value=None))
        values = {"args": self.args, "kwargs": self.kwargs, "return_value": self.return_value}
        return json.dumps(fields | values, separators=(",", ":"))

    @classmethod
    def decode(cls, stored: str | bytes) -> Self:
        """Return the record in a stored value. Raises InvalidTask if it is something else."""
        try:
            return msgspec.convert(json.loads(stored), cls)
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            raise InvalidTask(f"The value is not a Django task: {error}") from None

    def after_start(self, worker_id: str, now: datetime) -> Self:
        """Return the record after a worker has started an attempt."""
        times = {"started_at": self.started_at or now, "last_attempted_at": now, "finished_at": None}
        return replace(self, status="RUNNING", worker_ids=[*self.worker_ids, worker_id], **times)

    def after_success(self, return_value: Any, now: datetime) -> Self:
        """Return the record after the task has returned."""
        return replace(self, status="SUCCESSFUL", return_value=return_value, finished_at=now)

    def after_error(self, error: BaseException, now: datetime, will_retry: bool) -> Self:
        """Return the record after an attempt has failed."""
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        errors = [*self.errors, (path, "".join(format_exception(error))[-TRACEBACK_CHARACTERS_MAX:])][-ERRORS_MAX:]
        if will_retry:
            return replace(self, status="READY", errors=errors)
        return replace(self, status="FAILED", errors=errors, finished_at=now)

    def find_task(self, backend: str) -> Any:
        """Return the Task with the options that it was enqueued with. Raises InvalidTask, or an import's error."""
        task = declared_task(self.task)
        if (task.queue_name, task.backend, task.run_after) == (self.queue, backend, self.run_after):
            return task
        return task.using(queue_name=self.queue, backend=backend, run_after=self.run_after)

    def to_result(self, task: Any, backend: str) -> Any:
        """Return Django's TaskResult."""
        result = TaskResult(
            task=task,
            id=self.id,
            status=TaskResultStatus(self.status),
            enqueued_at=self.enqueued_at,
            started_at=self.started_at,
            last_attempted_at=self.last_attempted_at,
            finished_at=self.finished_at,
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=[TaskError(exception_class_path=path, traceback=traceback) for path, traceback in self.errors],
            worker_ids=[*self.worker_ids],
        )
        object.__setattr__(result, "_return_value", self.return_value)  # Django has no public way to set it
        return result


def declared_task(path: str) -> Any:
    """Return the Task that is declared at a dotted path. Raises InvalidTask, or an import's error.

    The path comes from the store, and importing a module runs its code. A new module is therefore imported only if it
    is part of an installed app.
    """
    module, _, name = path.rpartition(".")
    if module not in sys.modules and (apps.get_containing_app_config(module) is None or "__main__" in module):
        raise InvalidTask(f"{path!r} is not in an installed app. Import its module in the tasks.py of an app.")
    task = vars(import_module(module)).get(name)
    if not issubclass(type(task), Task):  # isinstance would evaluate a lazy object
        raise InvalidTask(f"{path!r} is not a task.")
    return task
