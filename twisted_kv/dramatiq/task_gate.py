"""Lets a task run alone in its worker process, so that a death of the process can be attributed to it."""

from __future__ import annotations

import threading


class TaskGate:
    """A readers-writer lock for tasks. No other task starts while one waits to run alone."""

    def __init__(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._running: set[int] = set()
        self._exclusive: int | None = None

    def enter(self, task: object, *, alone: bool) -> None:
        """Wait until a task may start."""
        with self._changed:
            while self._exclusive is not None:
                self._changed.wait()
            if alone:
                self._exclusive = id(task)
                while self._running:
                    self._changed.wait()
            self._running.add(id(task))

    def leave(self, task: object) -> None:
        """Record that a task has ended. Does nothing if it is not running."""
        with self._changed:
            self._running.discard(id(task))
            if self._exclusive is not None:
                self._changed.notify_all()
                if self._exclusive == id(task):
                    self._exclusive = None
