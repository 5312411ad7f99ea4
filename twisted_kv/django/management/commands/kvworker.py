"""The command ``manage.py kvworker``: its options, log and signals."""

import logging
import os
import signal
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.utils.module_loading import autodiscover_modules
lazy from django.tasks import DEFAULT_TASK_QUEUE_NAME, task_backends

from twisted_kv.blocking import KVError
from twisted_kv.django.connection import log
from twisted_kv.django.stop_signals import handling_stop_signals
lazy from twisted_kv.django.task_backend import TaskBackend
lazy from twisted_kv.django.worker import TaskWorker

CHECK_SECONDS: Final = 1.0
"""How often the command checks that the worker can still start processes."""


class WorkerCommand(BaseCommand):
    """Runs a TaskWorker."""

    help = "Run tasks from twisted-kv's queues, and enqueue periodic tasks. SIGTERM or Ctrl-C stops it gracefully."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("queues", nargs="*", metavar="QUEUE", help="Queues to serve (default: all in QUEUES).")
        parser.add_argument("--backend", default="default", help="Alias of the backend in TASKS (default: default).")
        kinds = parser.add_mutually_exclusive_group()
        kinds.add_argument("--processes", type=int, default=4, help="Number of processes for each queue (default: 4).")
        kinds.add_argument("--threads", type=int, help="Use this many threads for each queue instead of processes.")
        parser.add_argument(
            "--burst", action="store_true", help="Run the waiting tasks one at a time and exit. Ignores schedules."
        )

    def handle(self, *args: Any, queues: list[str], backend: str, threads: int | None, **options: Any) -> None:
        kind, count = ("processes", options["processes"]) if threads is None else ("threads", threads)
        if count < 1:
            raise CommandError(f"--{kind} must be at least 1.")
        # call_command skips the checks. Its caller has its own logging, and may be a test with mocks.
        is_called = options["skip_checks"] and not self._called_from_command_line
        try:
            worker, queues = _make_worker(backend, queues)
            with _log_to_stderr(0 if is_called and options["burst"] else options["verbosity"]):
                if options["burst"]:
                    worker.run_waiting(in_process=not is_called and threads is None)
                else:
                    _serve(worker, count, kind, queues)
        except (ImproperlyConfigured, KVError) as error:
            raise CommandError(str(error)) from error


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


def _serve(worker: TaskWorker, count: int, kind: str, queues: list[str]) -> None:
    """Run a worker until a signal arrives."""
    wakeups: SimpleQueue[int] = SimpleQueue()  # unlike an Event, it is safe to use in a signal handler
    received: list[int] = []

    def on_signal(number: int) -> None:
        if received:
            _exit_now(number)
        received.append(number)
        wakeups.put(number)

    with handling_stop_signals(on_signal):
        worker.start(count, prefers_threads=kind == "threads")
        if os.getpid() == 1 and kind == "processes":  # in a container, it inherits the children of killed processes
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        log.info("Serving %s with %d %s per queue.", ", ".join(queues), count, kind)
        while not (received or worker.is_broken):
            with suppress(Empty):
                wakeups.get(timeout=CHECK_SECONDS)
        log.info("Waiting for the running tasks. Send the signal again to abandon them.")
        worker.stop()
    if not received:
        raise CommandError("The process that starts task processes has died. Restart the worker.")


def _exit_now(number: int) -> None:
    """Exit without waiting for any thread. The launcher then kills the task processes."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(128 + number)  # process 1 ignores signals that have no handler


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
