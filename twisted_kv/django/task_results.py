"""Updates a task's result key by compare-and-swap, even during an outage or in a full store.

A successful result is never changed, so a worker that was presumed dead cannot overwrite it.
"""

import threading
from collections.abc import Callable
from typing import Final

from twisted_kv.blocking import Delete, Get, GroupFull, Is, KVError, OutcomeUnknown, Put, ValueTooLarge
from twisted_kv.django.connection import get_clerk, log
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_records import TaskRecord, with_spare_room

PAUSE_SECONDS: Final = 1.0
"""The pause before retrying a request that the store did not execute."""


class ResultKey:
    """A worker's view of the result key of the task in a job.

    Args:
        message: the job's value.
        stopping: set when the worker must stop, and so must no longer wait for the end of an outage.

    Raises:
        InvalidTask: the message is not a task.
    """

    def __init__(self, backend: TaskBackend, message: str | bytes, stopping: threading.Event) -> None:
        self.record = TaskRecord.decode(message)
        self._backend = backend
        self._stopping = stopping
        self._key = backend.result_key(self.record.id)
        self._stored: str | bytes | None = with_spare_room(message)  # the key's expected value

    def read(self) -> TaskRecord:
        """Return the current record."""
        self._adopt(get_clerk().get(self._key, None))
        return self.record

    def update(self, change: Callable[[TaskRecord], TaskRecord], delay: float = 0.0) -> None:
        """Change the record, which usually takes one request. ``delay`` is the time until the task is due again.

        If the new record does not fit, a shortened one is stored. If that does not fit either, the task continues
        without it, so that workers can drain the queue. A finished task's outdated result is then deleted.

        Raises:
            GroupFull, ValueTooLarge: a return value does not fit.
        """
        while self.record.status != "SUCCESSFUL":
            changed = change(self.record)
            try:
                if self._store(changed, delay):
                    return
            except (GroupFull, ValueTooLarge) as error:
                if changed.return_value is not None:
                    raise
                log.warning("The result of task %s was not updated: %s", changed.id, error.text)
                self.record = changed
                if changed.finished_at is not None and self._stored is not None:
                    get_clerk().transact([Is(self._key, value=self._stored)], [Delete(self._key)])
                return

    def _store(self, changed: TaskRecord, delay: float) -> bool:
        """Store a record, unless the key has an unexpected value. Return whether it was stored."""
        try:
            return self._swap(changed, changed.encode(), delay)
        except GroupFull, ValueTooLarge:
            if changed.finished_at is None:  # a later attempt needs the arguments
                raise
            return self._swap(changed, changed.shortened().encode(), delay)

    def _swap(self, changed: TaskRecord, encoded: str, delay: float) -> bool:
        """Keep trying during an outage unless the task is only starting, because giving up would make it run again."""
        key, ttl = self._key, self._backend.result_ttl(changed, delay)
        unchanged = Is(key, exists=False) if self._stored is None else Is(key, value=self._stored)
        if changed.finished_at is None:
            encoded = encoded.ljust(len(self._stored or ""))  # keeps the spare room
        while True:
            try:
                done = get_clerk().transact([unchanged], [Put(key, encoded, ttl)], [Get(key)])
                break
            except KVError as error:
                if changed.status == "RUNNING" or not is_outage(error) or self._stopping.is_set():
                    raise
                log.warning("Waiting to store the result of task %s: %s", changed.id, error.text)
                self._stopping.wait(PAUSE_SECONDS)
        found = encoded if done else done.results[0] and done.results[0].value
        if found == encoded:
            self._stored, self.record = encoded, changed
        else:
            self._adopt(found)
        return found == encoded

    def _adopt(self, stored: str | bytes | None) -> None:
        self._stored = stored
        if stored is not None:  # a shortened record lacks what is needed to run the task again
            self.record = TaskRecord.decode(stored).with_call_of(self.record)


def is_outage(error: KVError) -> bool:
    """Return whether an error means that a part of the store is down or overloaded."""
    return isinstance(error, OutcomeUnknown) or (error.retryable and not isinstance(error, GroupFull))
