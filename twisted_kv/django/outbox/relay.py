"""Moves tasks from the outbox table to their queues exactly once, with any number of relays and without clocks.

A relay takes these steps for the tasks of one queue:

1. Read the revision of the queue's *fence* key.
2. Read the rows.
3. In one transaction of the store, add each job with its result and a *receipt* key. The conditions are that no receipt
   exists, and that the fence has not changed.
4. Delete the rows.

A receipt never expires, so it covers a relay that dies before step 4, however late the next one comes. It is deleted
only after its row is gone and the fence has then been changed. A relay that read the row and stalled therefore finds
either the receipt or a changed fence. Both keys have the queue's tag, so they add no shard to the transaction.

Sites with separate databases can share a queue. A receipt's value therefore names the database that had the row.
"""

import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import batched
from typing import Any, Final

from django.tasks.exceptions import InvalidTask

from twisted_kv.blocking import BadRequest, Conflict, Get, GroupFull, Is, KVError, Put, Unavailable
from twisted_kv.django.connection import get_clerk
from twisted_kv.django.outbox.models import OutboxOwner, OutboxTask
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_records import TaskRecord

PAGE_TASKS: Final = 100
PAGE_RECEIPTS: Final = 10_000
"""The fence is changed once for this many receipts. Each change makes the relays in progress start again."""
ATTEMPTS_MAX: Final = 10


class OutboxRelay:
    """Relays the tasks of one backend.

    Args:
        database: the alias of the database that has the table. A replica could lack a row, or still have it.
        timeout: the timeout of each call to the store, or None for the default.
    """

    def __init__(self, backend: TaskBackend, database: str, timeout: float | None = None) -> None:
        self.rows = OutboxTask.objects.using(database).filter(backend=backend.alias)
        self._backend = backend
        self._timeout = timeout
        self._prefix = backend.stored_name("{", "outbox")

    @cached_property
    def _owner(self) -> str:
        owners = OutboxOwner.objects.using(self.rows.db)
        return str(owners.get_or_create(id=1, defaults={"name": secrets.token_hex(8)})[0].name)

    def send(self, queue: str, ids: Sequence[str]) -> dict[str, Exception]:
        """Relay the tasks with these IDs, if they are in the table. Return the errors of the rejected ones, by ID.

        Raises:
            KVError: the store is unavailable, or rejects the whole queue.
        """
        try:
            self._send_together(queue, ids)
        except (BadRequest, GroupFull, InvalidTask) as error:
            if len(ids) == 1:
                return {ids[0]: error}
            return {id: error for each in ids for id, error in self.send(queue, [each]).items()}
        return {}

    def _send_together(self, queue: str, ids: Sequence[str]) -> None:
        fence, rows = f"{self._prefix}{self._backend.stored_name(queue)}}}", self.rows.filter(task_id__in=ids)
        for _ in range(ATTEMPTS_MAX):
            revision = self._read_fence(fence)
            messages = dict(rows.order_by("id").values_list("task_id", "message"))
            if self._add_missing(Is(fence, revision), {f"{fence}/{id}": each for id, each in messages.items()}):
                if messages:  # a row that was committed after the read must stay
                    self.rows.filter(task_id__in=[*messages]).delete()
                return
        raise Unavailable("the outbox's receipts were cleaned up during every attempt")

    def _read_fence(self, key: str) -> int:
        """Return the revision of a fence. It is created now, because a full store could not add it later."""
        if (entry := get_clerk().entry(key, timeout=self._timeout)) is not None:
            return entry.revision
        with suppress(Conflict):
            get_clerk().put(key, "", if_revision=0, timeout=self._timeout)
        return 0  # the next attempt reads the revision

    def _add_missing(self, fence: Is, messages: dict[str, str]) -> bool:
        """Add the tasks without a receipt, given their messages by receipt key. Return False if the fence changed."""
        while messages:
            steps: list[Any] = []
            for receipt, message in messages.items():
                steps += [Put(receipt, self._owner), *self._backend.steps_to_store(TaskRecord.decode(message))]
            when = [fence, *[Is(receipt, exists=False) for receipt in messages]]
            if done := get_clerk().transact(when, steps, [*map(Get, messages)], timeout=self._timeout):
                break
            if not any(done.results):
                return False
            messages = {key: messages[key] for key, found in zip(messages, done.results, strict=True) if not found}
        return True

    def sweep(self) -> dict[str, str]:
        """Relay all tasks in the table. Return the first error of each queue in which some had to stay."""
        errors: dict[str, str] = {}
        for queue in sorted(self.rows.values_list("queue", flat=True).distinct()):
            rows, last = self.rows.filter(queue=queue).order_by("id").values_list("id", "task_id"), 0
            try:
                while page := dict(rows.filter(id__gt=last)[:PAGE_TASKS]):
                    rejected, last = self.send(queue, [*page.values()]), max(page)
                    for id, error in rejected.items():
                        errors.setdefault(queue, f"task {id}: {error}")
                    is_full = sum(isinstance(error, GroupFull) for error in rejected.values()) == PAGE_TASKS
                    if is_full or len(page) < PAGE_TASKS:
                        break
            except KVError as error:
                errors[queue] = str(error)
        return errors

    def delete_receipts(self) -> None:
        """Delete the receipts whose rows are gone. The caller must not be in an SQL transaction. Raises KVError."""
        clerk = get_clerk()
        for page in batched(clerk.items(self._prefix), PAGE_RECEIPTS, strict=False):
            receipts = {key.rpartition("/")[2]: key for key, owner in page if owner == self._owner}
            for ids in batched([*receipts], 5 * PAGE_TASKS, strict=False):
                for id in self.rows.filter(task_id__in=ids).values_list("task_id", flat=True):
                    del receipts[id]
            clerk.put_many({key.rpartition("/")[0]: "" for key in receipts.values()})
            clerk.delete_many(receipts.values())
