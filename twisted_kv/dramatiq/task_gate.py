"""Lets a task run alone in its worker process, so that a death of the process can be attributed to it."""

import threading
import time
from typing import Final

DRAIN_SECONDS: Final = 5.0
"""How long new tasks are held back while the running ones end. The time doubles after each failed attempt."""
ALONE_SECONDS: Final = 60.0
"""New tasks wait this long for a task that runs alone."""


class TaskGate:
    """A readers-writer lock for tasks, whose readers wait only for a limited time.

    A running task may take hours, or wait for the result of a task that has yet to start.
    """

    def __init__(self, drain_seconds: float = DRAIN_SECONDS, alone_seconds: float = ALONE_SECONDS) -> None:
        self._drain_seconds = drain_seconds
        self._alone_seconds = alone_seconds
        self._changed = threading.Condition(threading.Lock())
        self._running: set[int] = set()
        self._exclusive: int | None = None
        self._closed_until = 0.0

    @property
    def has_tasks(self) -> bool:
        """Whether any task is running."""
        return bool(self._running)

    def enter(self, task: object, *, alone: bool) -> None:
        """Wait until a task may start."""
        if not alone:
            self._running.add(id(task))
            if self._exclusive is None:  # an exclusive task sets this before it checks ``_running``
                return
            self.leave(task)
        with self._changed:
            if alone:
                self._changed.wait_for(lambda: self._exclusive is None)
                self._exclusive = id(task)
                self._drain()
                self._closed_until = time.monotonic() + self._alone_seconds
            else:
                while self._exclusive is not None and (seconds := self._closed_until - time.monotonic()) > 0:
                    self._changed.wait(seconds)
            self._running.add(id(task))

    def leave(self, task: object) -> None:
        """Record that a task has ended. Does nothing if it is not running."""
        self._running.discard(id(task))
        if self._exclusive is not None:
            with self._changed:
                self._changed.notify_all()
                if self._exclusive == id(task):
                    self._exclusive = None

    def _drain(self) -> None:
        """Wait until no task is running. If one takes too long, let new tasks start until it has ended, then retry."""
        seconds = self._drain_seconds
        while True:
            self._closed_until = time.monotonic() + seconds
            if self._changed.wait_for(lambda: not self._running, seconds):
                return
            self._wait_for_end_of(self._running.copy())
            seconds *= 2

    def _wait_for_end_of(self, tasks: set[int]) -> None:
        self._changed.wait_for(lambda: tasks.isdisjoint(self._running.copy()))
