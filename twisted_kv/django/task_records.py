"""The stored form of a task and its result, and the conversions to Django's classes.

A job's value is the task's initial record, so a job can run, or be retried from the command line, even after its
result key has expired. The result key starts with the same record, and workers update it.
"""

import inspect
import json
import secrets
import sys
import time
from annotationlib import Format
from datetime import datetime
from functools import lru_cache
from importlib import import_module
from typing import Any, Final, Literal, Self

import msgspec
from django.apps import apps
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.utils import timezone
from msgspec.structs import replace

ERRORS_MAX: Final = 10
"""A record keeps this many of the latest errors."""
TRACEBACK_CHARACTERS_MAX: Final = 16_000
SHORT_TRACEBACK_CHARACTERS_MAX: Final = 100
SPARE_CHARACTERS: Final = 512
"""An unfinished task's result is padded by this much, so that a full store accepts the fields that workers add."""

TaskStatus = Literal["READY", "RUNNING", "FAILED", "SUCCESSFUL"]


class TaskCanceled(Exception):
    """The error in the result of a task whose job was canceled or cleared."""


class RecordedTask(Task):
    """Stands in a result for a task that the code or the settings no longer have."""

    def __post_init__(self) -> None:
        pass  # Django's validation would reject it


class TaskRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A task and its result so far. Unless described here, the fields are the same as in Django's TaskResult.

    Unknown fields are ignored, so that workers of different versions can share a queue. Times are in ISO format,
    because msgspec rejects the datetime subclasses of freezegun and pendulum.

    Attributes:
        task: the dotted path of the task.
        headers: metadata from the process that enqueued the task, such as a trace context.
        errors: the class path and the traceback of each exception.
        job_id: the ID of the task's job. It equals ``id``, except for a task from before version 0.6, where it is
            unknown until the task starts.
        arguments_fit: whether the arguments matched the function's signature in the process that enqueued the task.
        unknown_since: the Unix time at which a worker first left the task to others, because it lacks the code.
    """

    id: str
    task: str
    queue: str
    enqueued_at: str
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    run_after: str | None = None
    headers: dict[str, str] = {}
    status: TaskStatus = "READY"
    started_at: str | None = None
    last_attempted_at: str | None = None
    finished_at: str | None = None
    worker_ids: list[str] = []
    errors: list[tuple[str, str]] = []
    return_value: Any = None
    priority: int = 0
    job_id: str | None = None
    arguments_fit: bool = False
    unknown_since: float | None = None

    def __post_init__(self) -> None:
        for text in (self.enqueued_at, self.run_after, self.started_at, self.last_attempted_at, self.finished_at):
            parse_time(text)

    @classmethod
    def of_call(cls, task: Any, args: list[Any], kwargs: dict[str, Any], headers: dict[str, str]) -> Self:
        """Return a new task's record. Its ID starts with the time, so that results can be listed in order."""
        id = f"{max(0, int(1000 * time.time())):011x}{secrets.token_hex(16)}"[:32]
        return cls(
            id=id,
            job_id=id,
            task=task.module_path,
            queue=task.queue_name,
            priority=int(task.priority),
            enqueued_at=_now(),
            args=args,
            kwargs=kwargs,
            arguments_fit=_find_mismatch(task, args, kwargs) is None,
            run_after=task.run_after and task.run_after.isoformat(),
            headers=headers,
        )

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

    def seconds_until_due(self) -> float:
        """Return the time until ``run_after``, which is negative if that has passed."""
        return 0.0 if (due := parse_time(self.run_after)) is None else due.timestamp() - time.time()

    def after_start(self, worker_id: str, job_id: str) -> Self:
        """Return the record after a worker has started an attempt."""
        now = _now()
        times = {"started_at": self.started_at or now, "last_attempted_at": now, "finished_at": None}
        worker_ids = [*self.worker_ids, worker_id]
        return replace(self, status="RUNNING", worker_ids=worker_ids, job_id=job_id, unknown_since=None, **times)

    def after_success(self, return_value: Any) -> Self:
        """Return the record after the task has returned."""
        return replace(self, status="SUCCESSFUL", return_value=return_value, finished_at=_now())

    def after_error(self, error: tuple[str, str], will_retry: bool) -> Self:
        """Return the record after an attempt has failed, given the exception's class path and traceback."""
        errors = [*self.errors, (error[0], error[1][-TRACEBACK_CHARACTERS_MAX:])][-ERRORS_MAX:]
        if will_retry:
            return replace(self, status="READY", errors=errors, finished_at=None)
        return replace(self, status="FAILED", errors=errors, finished_at=_now(), unknown_since=None)

    def after_cancel(self) -> Self:
        """Return the record after the task's job has been removed."""
        path = class_path(TaskCanceled)
        return self.after_error((path, f"{path}: The task's job was canceled or cleared.\n"), will_retry=False)

    def shortened(self) -> Self:
        """Return the record without its arguments and most of its errors."""
        errors = [(path, traceback[-SHORT_TRACEBACK_CHARACTERS_MAX:]) for path, traceback in self.errors[-1:]]
        return replace(self, args=[], kwargs={}, headers={}, errors=errors)

    def with_call_of(self, other: TaskRecord) -> Self:
        """Return the record with another's arguments, headers and priority."""
        return replace(self, args=other.args, kwargs=other.kwargs, headers=other.headers, priority=other.priority)

    def find_task(self, backend: str) -> Any:
        """Return the Task with the options that it was enqueued with. Raises InvalidTask, or an import's error."""
        task, options = declared_task(self.task), self._task_options(backend)
        return task if all(getattr(task, name) == value for name, value in options.items()) else task.using(**options)

    def describe_task(self, backend: str) -> Any:
        """Like ``find_task``, but return a RecordedTask if the task was renamed, or its queue was removed."""

        def missing(*_: object, **__: object) -> None:
            raise InvalidTask(f"{self.task!r} is not a task.")

        missing.__module__, _, missing.__name__ = self.task.rpartition(".")
        missing.__qualname__, function = missing.__name__, missing
        try:
            function = declared_task(self.task).func
            return self.find_task(backend)
        except Exception, SystemExit:
            return RecordedTask(func=function, **self._task_options(backend))

    def check_arguments(self, task: Any) -> None:
        """Raise InvalidTask if the arguments were meant for another version of the task's function."""
        if self.arguments_fit and (mismatch := _find_mismatch(task, self.args, self.kwargs)):
            raise InvalidTask(f"The signature of {self.task!r} has changed: {mismatch}.")

    def _task_options(self, backend: str) -> dict[str, Any]:
        run_after = parse_time(self.run_after)
        return {"queue_name": self.queue, "backend": backend, "run_after": run_after, "priority": self.priority}

    def to_result(self, task: Any, backend: str) -> Any:
        """Return Django's TaskResult."""
        result = TaskResult(
            task=task,
            id=self.id,
            status=TaskResultStatus(self.status),
            enqueued_at=parse_time(self.enqueued_at),
            started_at=parse_time(self.started_at),
            last_attempted_at=parse_time(self.last_attempted_at),
            finished_at=parse_time(self.finished_at),
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=[TaskError(exception_class_path=path, traceback=traceback) for path, traceback in self.errors],
            worker_ids=[*self.worker_ids],
        )
        object.__setattr__(result, "_return_value", self.return_value)  # Django has no public way to set it
        return result


def parse_time(text: str | None) -> datetime | None:
    """Convert one of a record's times."""
    return None if text is None else datetime.fromisoformat(text)


def _now() -> str:
    return str(timezone.now().isoformat())


def class_path(kind: type) -> str:
    """Return the dotted path of a class."""
    return f"{kind.__module__}.{kind.__qualname__}"


def with_spare_room(message: str | bytes) -> str | bytes:
    """Return the first value of the result key for a job's value."""
    return message.ljust(len(message) + SPARE_CHARACTERS)


@lru_cache(maxsize=1024)
def _signature(function: Any) -> inspect.Signature:
    return inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF)


def _find_mismatch(task: Any, args: list[Any], kwargs: dict[str, Any]) -> TypeError | None:
    try:
        _signature(task.func).bind(*[None] * task.takes_context, *args, **kwargs)
    except TypeError as error:
        return error
    return None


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
