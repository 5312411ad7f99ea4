"""The command ``manage.py kvworker``: its options, log and signals."""

import logging
import signal
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import autodiscover_modules
lazy from django.tasks import DEFAULT_TASK_QUEUE_NAME, task_backends

from twisted_kv.blocking import KVError
from twisted_kv.django.connection import log
lazy from twisted_kv.django.task_backend import TaskBackend
lazy from twisted_kv.django.worker import TaskWorker

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class WorkerCommand(BaseCommand):
    """Runs a TaskWorker."""

    help = "Run tasks from twisted-kv's queues, and enqueue periodic tasks. SIGTERM or Ctrl-C stops it gracefully."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", metavar="QUEUE", help="Queues to serve (default: all in QUEUES).")
        parser.add_argument("--backend", default="default", help="Alias of the backend in TASKS (default: default).")
        parser.add_argument("--threads", type=int, default=4, help="Number of threads for each queue (default: 4).")
        parser.add_argument(
            "--burst", action="store_true", help="Run the waiting tasks one at a time and exit. Ignores schedules."
        )

    def handle(self, *args: Any, queues: list[str], backend: str, threads: int, burst: bool, **options: Any) -> None:
        if threads < 1:
            raise CommandError("--threads must be at least 1.")
        try:
            worker, queues = _make_worker(backend, queues)
            if burst:
                # call_command skips the checks, and its caller has its own logging.
                with _log_to_stderr(0 if options["skip_checks"] else options["verbosity"]):
                    worker.run_waiting()
                return
        except (ImproperlyConfigured, KVError) as error:
            raise CommandError(str(error)) from error
        with _log_to_stderr(options["verbosity"]):
            with _catching_stop_signals() as signals:
                worker.start(threads)
                log.info("Serving %s with %d threads per queue.", ", ".join(queues), threads)
                signals.get()
            log.info("Waiting for the running tasks. Send the signal again to abandon them.")
            worker.stop()


Command = WorkerCommand
"""The name under which Django loads the command."""


def _make_worker(alias: str, queues: list[str]) -> tuple[TaskWorker, list[str]]:
    """Return a worker and the names of its queues."""
    if django.VERSION < (6, 0):
        raise CommandError(f"Tasks need Django 6.0 or later, not {django.get_version()}.")
    backend = task_backends[alias]
    if not isinstance(backend, TaskBackend):
        raise CommandError(f"The BACKEND in TASKS[{alias!r}] is not 'twisted_kv.django.TaskBackend'.")
    if backend.queues and (unknown := [name for name in queues if name not in backend.queues]):
        raise CommandError(f"The queue {unknown[0]!r} is not in the backend's QUEUES.")
    autodiscover_modules("tasks")
    queues = sorted({*queues} or backend.queues or {DEFAULT_TASK_QUEUE_NAME})
    return TaskWorker(backend, queues), queues


@contextmanager
def _catching_stop_signals() -> Iterator[SimpleQueue[int]]:
    """Yield a queue of signals. Unlike an Event, a SimpleQueue is safe to use in a signal handler."""
    signals: SimpleQueue[int] = SimpleQueue()
    before = {number: signal.signal(number, lambda number, _: signals.put(number)) for number in STOP_SIGNALS}
    try:
        yield signals
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextmanager
def _log_to_stderr(verbosity: int) -> Iterator[None]:
    """Show the worker's log, unless the project has a root handler. By default, Django would only mail errors."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
    names = ["twisted_kv"] if settings.DEBUG else ["twisted_kv", "django.tasks"]  # with DEBUG, Django shows its own
    is_wanted = verbosity and not logging.getLogger().handlers
    levels = {logger: logger.level for logger in map(logging.getLogger, names) if is_wanted}
    for logger, level in levels.items():
        logger.addHandler(handler)
        logger.setLevel(level or logging.INFO)
    try:
        yield
    finally:
        for logger, level in levels.items():
            logger.removeHandler(handler)
            logger.setLevel(level)
