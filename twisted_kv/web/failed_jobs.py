"""Lists a queue's failed jobs page by page for the console, and retries or cancels exactly the job that was listed.

An ID is not enough for that: the job may since have been retried, and a later job can have the same ID. A listed job is
therefore identified by its ``failed`` key and that key's revision (state_machine/keys/jobs).
"""

from contextlib import suppress
from typing import NamedTuple

import msgspec

from twisted_kv.client.calls.bulk import read_many
from twisted_kv.client.calls.new_jobs import id_key
from twisted_kv.client.calls.transactions import Delete, Is, queue_prefix
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.stored_jobs import FailedJob, StoredJobs, failed_keys
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, KeyTooLong, NotAuthorized
from twisted_kv.state_machine.keys.job_names import id_of
from twisted_kv.state_machine.keys.job_partitions import (
    LAYOUT_KEY,
    UNPARTITIONED,
    QueueLayout,
    parse_layout,
    partition_prefix,
    split_partition_name,
)
from twisted_kv.state_machine.keys.jobs import queue_of
from twisted_kv.state_machine.rows import Value


class ListedJob(NamedTuple):
    """A failed job. ``value`` is None if the job has ended while it was read."""

    id: str
    key: str
    revision: int
    facts: FailedJob
    value: Value | None


async def read_page(clerk: Clerk, queue: str, start: str, count: int, timeout: float) -> list[ListedJob]:
    """Return up to ``count`` failed jobs, partition by partition, beginning with the key ``start`` if it is not ""."""
    first = split_partition_name(queue_of(start)[0])[1] if start else 0
    layout, found = await _layout(clerk, queue_prefix("queue", queue), timeout), list[ListedJob]()
    for partition in range(first, layout.size):
        prefix = partition_prefix(queue, partition)
        scan = clerk.keys(f"{prefix}failed/", start=start or None, limit=count - len(found), timeout=timeout)
        keys = [key async for key in scan]
        stored = await read_many(clerk.router, keys, timeout, as_entries=True)
        entries = {key.rpartition("/")[2]: Entry(*stored[key]) for key in keys if key in stored}
        values = await clerk.get_many([failed_keys(prefix, name)[1] for name in entries], timeout=timeout)
        for name, entry in entries.items():
            facts, value = msgspec.json.decode(entry.value, type=FailedJob), values.get(failed_keys(prefix, name)[1])
            found.append(ListedJob(id_of(name), entry.key, entry.revision, facts, value))
        if len(found) == count:
            break
        start = ""
    return found


async def retry(clerk: Clerk, key: str, revision: int, timeout: float) -> bool:
    """Requeue a listed job. Return False if it has changed."""
    prefix, name = _parse(key)
    same_id = [each async for each in clerk.keys(key.removesuffix(name), limit=1, timeout=timeout)]
    if (entry := await clerk.entry(key, timeout=timeout)) is None or entry.revision != revision:
        return False
    if same_id != [key]:
        raise BadRequest("an earlier failed job has the same ID: retry or cancel that one first")
    return await StoredJobs(clerk, prefix, timeout).retry(id_of(name))


async def cancel(clerk: Clerk, key: str, revision: int, timeout: float) -> bool:
    """Remove a listed job, and let its ID be used again. Return False if it has changed."""
    prefix, name = _parse(key)
    when, keys = [Is(key, revision=revision)], [*failed_keys(prefix, name)]
    for size in (await _layout(clerk, prefix, timeout)).sizes:
        known = await clerk.entry(id_key(prefix, id_of(name), size), timeout=timeout)
        if known is not None and known.value == name:
            when.append(Is(known.key, revision=known.revision))
            keys.append(known.key)
    return bool(await clerk.transact(when, [*map(Delete, keys)], timeout=timeout))


def _parse(key: str) -> tuple[str, str]:
    """Return the partition's prefix and the job's name in a ``failed`` key."""
    prefix, name = f"queue/{{{queue_of(key)[0]}}}/", key.rpartition("/")[2]
    if failed_keys(prefix, name)[0] != key:
        raise BadRequest("this is not the key of a failed job")
    return prefix, name


async def _layout(clerk: Clerk, prefix: str, timeout: float) -> QueueLayout:
    with suppress(NotAuthorized, KeyTooLong):  # such a user or queue cannot have partitions
        return parse_layout(await clerk.get(prefix + LAYOUT_KEY, None, timeout=timeout))
    return UNPARTITIONED
