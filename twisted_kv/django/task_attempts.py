"""Calls a task's function once, with Django's signals and the cleanup that a request gets.

This is the only part of a worker that runs the site's tasks. It usually does so in a child process (task_processes), so
it reports to the worker through a function, and never touches the job or the result key.
"""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from traceback import format_exception
from typing import Any, NamedTuple, Self

from django import db
from django.conf import settings
from django.core.cache import close_caches
from django.tasks import TaskContext, task_backends
from django.tasks.signals import task_finished, task_started
from django.utils import timezone, translation
from django.utils.json import normalize_json

from twisted_kv.client.coordination.stored_jobs import JobError, describe_error
from twisted_kv.django.connection import log
from twisted_kv.django.stop_signals import are_stop_signals_handled
from twisted_kv.django.task_records import TaskRecord, class_path


class AttemptOutcome(NamedTuple):
    """The end of an attempt. It contains only text, so the worker loads none of the task's objects.

    Attributes:
        returned: the return value as JSON, or None if the task did not return one that can be stored.
        error: the exception's class path and traceback, for the result.
        summary: the same exception, for the failed job.
        is_final: whether a retry is pointless, or would repeat work that is done.
    """

    returned: str | None = None
    error: tuple[str, str] = ("", "")
    summary: JobError = JobError("")
    is_final: bool = False

    @classmethod
    def of_error(cls, error: BaseException, is_final: bool = False) -> Self:
        """Return the outcome of an attempt that has raised an exception."""
        return cls(None, (class_path(type(error)), "".join(format_exception(error))), describe_error(error), is_final)


type Report = Callable[[AttemptOutcome], TaskRecord]
"""Stores an outcome, and returns the task's record afterward."""


def run_attempt(
    alias: str, record: TaskRecord, report: Report, limit: Callable[[], AbstractContextManager[None]] = nullcontext
) -> None:
    """Run a task in this thread, and report its outcome. The function runs in a ``limit()`` block."""
    with like_a_request():
        has_returned = False
        try:
            task = record.find_task(alias)
            result = _send(task_started, alias, record)
            context = [TaskContext(task_result=result)] if task.takes_context else []
            with limit():
                returned = task.call(*context, *result.args, **result.kwargs)
            has_returned = True
            outcome = AttemptOutcome(json.dumps(normalize_json(returned)))
        except BaseException as error:
            if _is_ctrl_c(error):
                raise
            report_error(alias, report, error, is_final=has_returned)
        else:
            _announce(alias, report(outcome))


def report_error(alias: str, report: Report, error: BaseException, is_final: bool = False) -> None:
    """Report a failed attempt. This must run in the ``except`` block, where Django's log finds the exception."""
    record = report(AttemptOutcome.of_error(error, is_final))
    if record.status == "READY":
        log.warning("Task %s (%s) will be retried.", record.id, record.task, exc_info=error)
    elif record.status == "RUNNING":
        log.warning("Task %s (%s) failed after its job was lost.", record.id, record.task, exc_info=error)
    elif record.status == "FAILED":
        _announce(alias, record)


def _announce(alias: str, record: TaskRecord) -> None:
    if record.finished_at is not None:
        _send(task_finished, alias, record)


def _send(django_signal: Any, alias: str, record: TaskRecord) -> Any:
    """Send a signal and return its TaskResult. A receiver's exception is logged, and does not affect the task."""
    result = record.to_result(record.describe_task(alias), alias)
    django_signal.send_robust(type(task_backends[alias]), task_result=result)
    return result


def _is_ctrl_c(error: BaseException) -> bool:
    is_main = threading.current_thread() is threading.main_thread()
    return isinstance(error, KeyboardInterrupt) and is_main and not are_stop_signals_handled()


@contextmanager
def like_a_request() -> Iterator[None]:
    """Manage this thread's connections as Django does around a request, and restore its language and time zone."""
    in_use = {each.alias for each in db.connections.all(initialized_only=True) if each.in_atomic_block}  # by a TestCase
    _close_old_connections(in_use)
    language = translation.get_language()
    try:
        with timezone.override(timezone.get_current_timezone() if settings.TIME_ZONE else None):
            yield
    finally:
        if translation.get_language() != language:
            translation.activate(language) if language else translation.deactivate_all()
        _close_old_connections(in_use)
        close_caches()


def _close_old_connections(in_use: set[str]) -> None:
    for connection in db.connections.all(initialized_only=True):
        if not connection.force_debug_cursor:  # set by assertNumQueries
            connection.queries_log.clear()
        if connection.alias in in_use:
            continue
        if connection.in_atomic_block:  # otherwise, the writes of all later tasks would never be committed
            log.error("A task left a transaction open on the database %r. It is rolled back.", connection.alias)
            connection.close()
            del db.connections[connection.alias]
        else:
            connection.close_if_unusable_or_obsolete()
