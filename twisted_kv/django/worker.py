"""The worker behind ``manage.py kvworker``. Each queue has its own threads, so a busy queue cannot starve another.

A thread takes a job only when it is idle, so a slow task never delays a job that another worker could run. It then has
its own child process run the task (task_processes).
"""

import os
import platform
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final

from django import db

from twisted_kv.blocking import Closed, JobQueue, KVError
from twisted_kv.django.connection import log
from twisted_kv.django.schedules import Scheduler
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_processes import ProcessLauncher, TaskProcess
from twisted_kv.django.task_runs import WorkerSlot, run_job

REFUSAL_SECONDS: Final = 3.0
"""A thread waits this long after the store has rejected its request for a job, for example for a missing permission."""


class TaskWorker:
    """Runs the tasks in some of a backend's queues, and enqueues the backend's periodic tasks."""

    def __init__(self, backend: TaskBackend, queues: Sequence[str]) -> None:
        self._backend = backend
        self._queues = queues
        self._stopping = threading.Event()
        self._slot = WorkerSlot(backend, f"{platform.node()}:{os.getpid()}", self._stopping, threading.Lock())
        self._stopped: Future[Any] = Future()  # unlike an Event, it can be waited for together with a job
        self._threads: list[threading.Thread] = []
        self._launcher: ProcessLauncher | None = None

    def start(self, concurrency: int, prefers_threads: bool = False) -> None:
        """Start the scheduler, and run this many tasks of each queue at a time."""
        scheduler = Scheduler(self._backend)
        self._launcher = launcher = ProcessLauncher()
        try:
            queues = {name: self._backend.job_queue(name) for name in self._queues}
            self._start_thread("scheduler", partial(scheduler.run, self._stopping))
            self._start_thread("outbox", partial(self._backend.keep_relaying, self._stopping))
            for name, queue in queues.items():
                for number in range(1, concurrency + 1):
                    self._start_thread(f"{name}-{number}", partial(self._serve, name, queue, launcher, prefers_threads))
        except BaseException:
            self.stop()
            raise

    @property
    def is_broken(self) -> bool:
        """Whether the worker can no longer start processes."""
        return self._launcher is not None and not self._launcher.is_alive

    def stop(self) -> None:
        """Stop taking jobs, and wait for the running tasks."""
        self._stopping.set()
        self._stopped.set_result(None)
        for thread in self._threads:
            thread.join()
        if self._launcher is not None:
            self._launcher.close()

    def run_waiting(self, in_process: bool = False) -> None:
        """Run tasks one at a time until no queue has a waiting job. Raises KVError during an outage.

        They run in the calling thread, or with ``in_process`` in a child process.
        """
        if not in_process:
            self._run_waiting(self._slot)
            return
        with closing(ProcessLauncher()) as launcher, self._slot_with_process(launcher) as slot:
            self._run_waiting(slot)

    def _run_waiting(self, slot: WorkerSlot) -> None:
        def run_next(queue: JobQueue) -> bool:
            if (job := queue.next(wait=0)) is not None:
                run_job(slot, job)
            return job is not None

        queues = [*map(self._backend.job_queue, self._queues)]
        self._backend.relay_waiting()
        while sum(map(run_next, queues)):
            self._backend.relay_waiting()

    @contextmanager
    def _slot_with_process(self, launcher: ProcessLauncher, prefers_thread: bool = False) -> Iterator[WorkerSlot]:
        with closing(TaskProcess(launcher)) as process:
            yield self._slot._replace(process=process, prefers_thread=prefers_thread)

    def _start_thread(self, name: str, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                db.connections.close_all()

        thread = threading.Thread(target=run, name=f"kvworker-{name}", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _serve(self, name: str, queue: JobQueue, launcher: ProcessLauncher, prefers_thread: bool) -> None:
        with self._slot_with_process(launcher, prefers_thread) as slot:
            while not self._stopping.is_set():
                try:
                    taking = queue.next_future()  # keeps trying during an outage
                    wait([taking, self._stopped], return_when=FIRST_COMPLETED)
                    if not taking.cancel() and (job := taking.result()) is not None:
                        run_job(slot, job)
                except Closed:
                    return
                except Exception as error:
                    is_bug = not isinstance(error, KVError)
                    log.error("Cannot take tasks from the queue %r: %s", name, error, exc_info=is_bug)
                    self._stopping.wait(REFUSAL_SECONDS)
