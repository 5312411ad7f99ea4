"""The task backend that writes to the outbox table, and decides when to relay: after each commit, and in workers."""

import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched
from math import inf
from typing import Any, Final
from weakref import WeakKeyDictionary

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, Error, connections

from twisted_kv.blocking import Clerk, Closed, KVError, ValueTooLarge
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT
from twisted_kv.django.apps import errors_from
from twisted_kv.django.connection import get_clerk, log
from twisted_kv.django.outbox.apps import OutboxConfig
from twisted_kv.django.task_backend import RESULT_ID, TaskBackend
from twisted_kv.django.task_records import SPARE_CHARACTERS, TaskRecord
lazy from twisted_kv.django.outbox.relay import PAGE_TASKS, OutboxRelay

UNSENT_MAX: Final = 100_000
_VALUE_LIMITS: Final[WeakKeyDictionary[Clerk, int]] = WeakKeyDictionary()
"""The value size limit of each Clerk's cluster, which never changes."""


@dataclass
class RelayTimes:
    """When tasks are relayed. Django makes a backend for each thread, and they share one of these.

    Attributes:
        commit_timeout: the timeout of the calls that follow a commit, for which a request waits.
        pause_seconds: after such a call has failed, the process leaves its tasks to the workers for this long.
        sweep_seconds: how often a worker looks for tasks in the table.
        cleanup_seconds: how often a worker deletes receipts, and repeats an error in its log.
        paused_until: the end of the current pause.
    """

    commit_timeout: float = 1.0
    pause_seconds: float = 10.0
    sweep_seconds: float = 2.0
    cleanup_seconds: float = 60.0
    paused_until: float = -inf


_TIMES: Final = RelayTimes()


class OutboxBackend(TaskBackend):
    """A TaskBackend whose ``enqueue`` is part of the current transaction in the database ``DATABASE``."""

    def __init__(self, alias: str, params: dict[str, Any], times: RelayTimes = _TIMES) -> None:
        super().__init__(alias, params)
        self._times = times
        self._database = params.get("DATABASE", DEFAULT_DB_ALIAS)
        # Each connection's queue names and task IDs since its last commit. Some may have been rolled back.
        self._unsent: WeakKeyDictionary[Any, deque[tuple[str, str]]] = WeakKeyDictionary()

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        with self.new_message(task, args, kwargs) as record:
            if len(message := record.encode()) > (limit := self._value_limit() - SPARE_CHARACTERS):
                raise ValueTooLarge(f"the task has {len(message)} bytes, but the limit is {limit}")
            self._relay().rows.create(task_id=record.id, backend=self.alias, queue=record.queue, message=message)
            connection = connections[self._database]
            if connection.in_atomic_block or connection.get_autocommit():  # manual commits have no hook
                unsent = self._unsent.setdefault(connection, deque(maxlen=UNSENT_MAX))
                unsent.append((record.queue, record.id))
                connection.on_commit(partial(self._send, unsent))
        return self.announce(record, task)

    def find_record(self, result_id: str, *, is_enqueued: bool = True) -> TaskRecord | None:
        # A task moves from the table to the store, so it cannot be missed in this order.
        if RESULT_ID.fullmatch(str(result_id)) and (row := self._relay().rows.filter(task_id=result_id).first()):
            return TaskRecord.decode(row.message)
        return super().find_record(result_id, is_enqueued=is_enqueued)

    def check(self, **kwargs: Any) -> Iterator[Any]:
        yield from super().check(**kwargs)
        yield from errors_from(self._check_table, "E003", f"TASKS[{self.alias!r}]")

    def relay_waiting(self) -> None:
        _log_errors(self._relay().sweep())

    def keep_relaying(self, stopping: threading.Event) -> None:
        relay, connection, cleaned_at, logged_at = self._relay(), connections[self._database], -inf, -inf
        while not stopping.is_set():
            try:
                connection.set_autocommit(True)  # whatever the site's AUTOCOMMIT setting is
                if (errors := relay.sweep()) and time.monotonic() >= logged_at + self._times.cleanup_seconds:
                    logged_at = time.monotonic()
                    _log_errors(errors)
                if time.monotonic() >= cleaned_at + self._times.cleanup_seconds:
                    cleaned_at = time.monotonic()
                    relay.delete_receipts()
            except Closed:
                return
            except Exception as error:
                if time.monotonic() >= logged_at + self._times.cleanup_seconds:
                    logged_at = time.monotonic()
                    log.error("Cannot sweep the outbox: %s", error, exc_info=not isinstance(error, KVError | Error))
                connection.close()  # the database may have restarted
            stopping.wait(self._times.sweep_seconds)

    def _relay(self, timeout: float | None = None) -> OutboxRelay:
        self._check_table()
        return OutboxRelay(self, self._database, timeout)

    def _value_limit(self) -> int:
        """Return the default value size limit, or the cluster's if that is lower and the store has ever responded."""
        if (clerk := get_clerk()) not in _VALUE_LIMITS and time.monotonic() >= self._times.paused_until:
            try:
                _VALUE_LIMITS[clerk] = clerk.configuration(timeout=self._times.commit_timeout).value_bytes_max
            except KVError as error:
                self._pause(error)
        return min(_VALUE_LIMITS.get(clerk, VALUE_BYTES_DEFAULT), VALUE_BYTES_DEFAULT)

    def _check_table(self) -> None:
        if not apps.is_installed(OutboxConfig.name):
            raise ImproperlyConfigured(f"Add {OutboxConfig.name!r} to INSTALLED_APPS, and run migrate.")
        if not isinstance(self._database, str) or self._database not in connections:
            raise ImproperlyConfigured(f"DATABASE is {self._database!r}, which is not in DATABASES.")

    def _send(self, unsent: deque[tuple[str, str]]) -> None:
        """Relay all tasks of a committed transaction. An error must not fail the request, because the commit stands."""
        queues: dict[str, list[str]] = {}
        while unsent:
            queue, id = unsent.popleft()
            queues.setdefault(queue, []).append(id)
        if not queues or time.monotonic() < self._times.paused_until:
            return
        try:
            relay = self._relay(self._times.commit_timeout)
            for queue, ids in queues.items():
                for page in batched(ids, PAGE_TASKS, strict=False):
                    for error in relay.send(queue, page).values():
                        raise error
        except Exception as error:
            self._pause(error)

    def _pause(self, error: Exception) -> None:
        self._times.paused_until = time.monotonic() + self._times.pause_seconds
        is_expected = isinstance(error, KVError | Error)
        log.warning("Tasks stay in the outbox until a worker relays them: %s", error, exc_info=not is_expected)


def _log_errors(errors: Mapping[str, str]) -> None:
    for queue, error in errors.items():
        log.error("Tasks of the queue %r stay in the outbox: %s", queue, error)
