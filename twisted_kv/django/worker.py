"""The worker behind ``manage.py kvworker``. Each queue has its own threads, so a busy queue cannot starve another.

A thread takes a job only when it is idle, so a slow task never delays a job that another worker could run.
"""

import os
import platform
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from django import db
from django.core.cache import close_caches

from twisted_kv.blocking import Closed, Job, JobQueue, KVError
from twisted_kv.django.connection import log
from twisted_kv.django.schedules import Scheduler
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_runs import run_job

REFUSAL_SECONDS: Final = 3.0
"""A thread waits this long after the store has rejected its request for a job, for example for a missing permission."""


class TaskWorker:
    """Runs the tasks in some of a backend's queues, and enqueues the backend's periodic tasks."""

    def __init__(self, backend: TaskBackend, queues: Sequence[str]) -> None:
        self._backend = backend
        self._queues = {name: backend.job_queue(name) for name in queues}
        self._id = f"{platform.node()}:{os.getpid()}"
        self._stopping = threading.Event()
        self._stopped: Future[Any] = Future()  # unlike an Event, it can be waited for together with a job
        self._threads: list[threading.Thread] = []

    def start(self, threads: int) -> None:
        """Start the scheduler, and this many threads for each queue."""
        self._start_thread("scheduler", partial(Scheduler(self._backend).run, self._stopping))
        for name in self._queues:
            for number in range(1, threads + 1):
                self._start_thread(f"{name}-{number}", partial(self._serve, name))

    def stop(self) -> None:
        """Stop taking jobs, and wait for the running tasks."""
        self._stopping.set()
        self._stopped.set_result(None)
        for thread in self._threads:
            thread.join()

    def run_waiting(self) -> None:
        """Run tasks in the calling thread until no queue has a waiting job. Raises KVError during an outage."""
        while sum(map(self._run_next, self._queues.values())):
            pass

    def _run_next(self, queue: JobQueue) -> bool:
        if (job := queue.next(wait=0)) is not None:
            self._run(job)
        return job is not None

    def _start_thread(self, name: str, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                db.connections.close_all()

        # A daemon thread does not keep the process alive after a second signal.
        self._threads.append(threading.Thread(target=run, name=f"kvworker-{name}", daemon=True))
        self._threads[-1].start()

    def _serve(self, name: str) -> None:
        while not self._stopping.is_set():
            try:
                taking = self._queues[name].next_future()  # keeps trying during an outage
                wait([taking, self._stopped], return_when=FIRST_COMPLETED)
                if not taking.cancel() and (job := taking.result()) is not None:
                    self._run(job)
            except Closed:
                return
            except Exception as error:
                log.error(
                    "Cannot take tasks from the queue %r: %s", name, error, exc_info=not isinstance(error, KVError)
                )
                self._stopping.wait(REFUSAL_SECONDS)

    def _run(self, job: Job) -> None:
        with _like_a_request():
            run_job(self._backend, job, self._id, self._stopping)


@contextmanager
def _like_a_request() -> Iterator[None]:
    """Manage this thread's database and cache connections as Django does around a request."""
    db.reset_queries()
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()
        close_caches()


def _close_old_connections() -> None:
    for connection in db.connections.all(initialized_only=True):
        if not connection.in_atomic_block:  # a TestCase's transaction must stay open
            connection.close_if_unusable_or_obsolete()
