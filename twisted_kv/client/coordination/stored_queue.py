"""Counts, lists, cancels and retries the jobs in all partitions of a queue. stored_jobs does so for one partition."""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.python.failure import Failure

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.calls.new_jobs import checked_id
from twisted_kv.client.calls.queue_layouts import counting
from twisted_kv.client.coordination.stored_jobs import JOB_STATES, StoredJob, StoredJobs
from twisted_kv.common.scheduling.waiting import gather, wait_for_all
from twisted_kv.errors import BadRequest, KeyTooLong, KVError, NotAuthorized
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.keys.job_names import GENERATED_ID, JobCounts, sum_of_counts
from twisted_kv.state_machine.keys.job_partitions import (
    PARTITIONS_MAX,
    QueueLayout,
    other_partitions_prefix,
    partition_of_id,
    split_partition_name,
)
from twisted_kv.state_machine.keys.jobs import queue_of, range_of_kind
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

T = TypeVar("T")

_UNREADABLE_LAYOUT: Final = (NotAuthorized, KeyTooLong)
"""The user may be allowed to read only the jobs, and a long queue name leaves no room for the layout key."""


async def count_queues(clerk: KeyCalls, count_max: float, timeout: float | None = None) -> dict[str, JobCounts]:
    """Return the job counts of up to ``count_max`` readable queues, by name."""
    found: dict[str, JobCounts] = {}
    start = ""
    while len(found) < count_max:
        keys = [key async for key in clerk.keys("queue/{", start=start, limit=1, timeout=timeout)]
        if not keys:
            break
        name, start = queue_of(keys[0])
        if name:
            with suppress(NotAuthorized):  # the user may read only some of its keys
                queue, partition = split_partition_name(name)
                if partition and (await clerk._queue_layout_cache.get(queue).read(timeout)).size > 1:
                    start = end_of_prefix(other_partitions_prefix(queue)) or start  # counted with partition 0
                else:
                    found[name] = await StoredQueue(clerk, name, timeout).counts()
    return found


class StoredQueue:
    """The jobs of a queue. Each call also reads the current layout.

    Args:
        timeout: applies to the whole of ``count`` and ``counts``, and to each request of the other calls.
        partitions: the partition count that the program has asked for.
    """

    def __init__(self, clerk: KeyCalls, name: str, timeout: float | None = None, partitions: int = 1) -> None:
        self._clerk = clerk
        self._queue = clerk._queue_layout_cache.get(name)
        self._timeout = timeout
        self._wanted = partitions

    async def count(self) -> int:
        """Return the number of jobs that have not failed. It is 0 only if all partitions were empty together."""
        router, left = self._clerk._router, self._clerk._router.countdown(self._timeout)
        if self._wanted == self._queue.layout.size == 1:  # an unpartitioned queue needs only one request
            prefix = self._queue.prefix(0)
            steps = counting(range_of_kind(prefix, "value")), Step(READ_STEP, self._queue.layout_key(0))
            with suppress(*_UNREADABLE_LAYOUT):
                (total, _), layout = (await router.read_steps(prefix, Transaction((), steps), left())).results
                if layout is None:
                    return int(total)
        prefixes = [*map(self._queue.prefix, range((await self._layout(left())).size))]
        with self._queue.explaining_denial():
            total = sum(await gather([self._clerk.count(f"{prefix}value/", timeout=left()) for prefix in prefixes]))
            if total or len(prefixes) == 1:
                return total
            # A job may have added its successor to a partition that was already counted.
            read = Transaction((), tuple([counting(range_of_kind(prefix, "value")) for prefix in prefixes]))
            return sum(count for count, _ in (await router.read_steps(prefixes[0], read, left())).results)

    async def counts(self) -> JobCounts:
        """Return the number of jobs in each state."""
        return sum_of_counts(await self._counts_by_partition())

    async def _counts_by_partition(self) -> list[JobCounts]:
        left = self._clerk._router.countdown(self._timeout)
        if self._wanted == self._queue.layout.size == 1:  # an unpartitioned queue needs only one request
            with suppress(*_UNREADABLE_LAYOUT):
                counts, (layout,) = await self._partition(0, left()).counts_and_entries([self._queue.layout_key(0)])
                if layout is None:
                    return [counts]
        layout = await self._layout(left())
        return await self._in_all(layout, StoredJobs.counts, left())

    async def jobs(self, state: str | None, limit: int | None, lacks_values: bool = False) -> list[StoredJob]:
        """Return up to ``limit`` jobs in the given state. If ``state`` is None, list the states one after another."""
        if state is not None and state not in JOB_STATES:
            raise BadRequest(f"{state!r} is not a state of jobs: use {', '.join(JOB_STATES)}")
        KeyScan("keys", "", None, None, False, limit)  # checks the limit
        counts = await self._counts_by_partition()
        found: dict[str, StoredJob] = {}
        for each in JOB_STATES if state is None else (state,):
            for partition, counted in enumerate(counts):
                # Stopping at the count avoids scanning all delayed jobs, whose keys are among the running ones.
                wanted = len(found) + getattr(counted, each)
                jobs = self._partition(partition, self._timeout)
                await jobs.collect(each, found, wanted if limit is None else min(wanted, limit), lacks_values)
        return [*found.values()]

    async def cancel(self, id: str) -> bool:
        """Remove a job unless it is running. Return whether it was removed."""
        return await self._change(id, StoredJobs.cancel)

    async def retry(self, id: str) -> bool:
        """Requeue a failed job. Return whether it existed."""
        return await self._change(id, StoredJobs.retry)

    async def retry_all(self) -> int:
        """Requeue each failed job once. Return the number requeued."""
        return await self._change_all(StoredJobs.retry_all)

    async def clear(self) -> int:
        """Remove all jobs and IDs, atomically in each partition. Return the number of jobs removed."""
        return await self._change_all(StoredJobs.clear)

    async def repair_layout(self) -> None:
        """Give all partitions the highest partition count that any of them has."""
        await self._queue.repair()

    async def _layout(self, timeout: float | None) -> QueueLayout:
        router = self._clerk._router
        deadline = router.deadline_after(timeout)
        if self._wanted > 1:
            await self._queue.prepare(self._wanted, deadline)
        return await self._queue.read(router.seconds_until(deadline))

    def _partition(self, partition: int, timeout: float | None, size: int = 1) -> StoredJobs:
        return StoredJobs(self._clerk, self._queue.prefix(partition), timeout, size)

    async def _in_all(
        self,
        layout: QueueLayout,
        call: Callable[[StoredJobs], Coroutine[Any, Any, T]],
        timeout: float | None,
        first: int = 0,
    ) -> list[T]:
        partitions = [self._partition(each, timeout) for each in range(first, layout.size)]
        with self._queue.explaining_denial():
            return await wait_for_all([ensureDeferred(call(each)) for each in partitions])

    async def _change_all(self, change: Callable[[StoredJobs], Coroutine[Any, Any, int]]) -> int:
        count, reading = await self._change_if_unpartitioned(change)
        is_first_done, size = count is not None, 1
        try:
            layout = await reading or await self._layout(self._timeout)
            size = layout.size
            return (count or 0) + sum(await self._in_all(layout, change, self._timeout, int(is_first_done)))
        except KVError as error:
            # Some partitions may have been changed.
            error.definite = error.definite and size == 1 and not is_first_done  # type: ignore[misc]
            raise

    async def _change_if_unpartitioned(
        self, change: Callable[[StoredJobs], Coroutine[Any, Any, T]]
    ) -> tuple[T | None, Deferred[QueueLayout | None]]:
        """If the queue is believed to have no partitions, change partition 0 while the layout is being read.

        That saves a round trip, and is safe because every layout has partition 0. Return the result of the change, and
        a Deferred with the layout. Each is None if it was not obtained. The read gets twice the timeout, because a
        deletion may exceed its timeout while the leader responds.
        """
        if not self._wanted == self._queue.layout.size == 1:
            return None, succeed(None)
        left = self._clerk._router.countdown(self._timeout)
        reading: Deferred[Any] = ensureDeferred(self._queue.read(2 * left())).addErrback(_ignore_failed_read)
        with self._queue.explaining_denial():
            return await change(self._partition(0, self._timeout)), reading

    async def _change(self, id: str, change: Callable[[StoredJobs, str], Coroutine[Any, Any, bool]]) -> bool:
        """Try a change in each partition that can have the job, beginning with the most likely one."""
        id = checked_id(id)
        is_changed, reading = await self._change_if_unpartitioned(lambda jobs: change(jobs, id))
        if is_changed:
            return True
        layout = await reading or await self._layout(self._timeout)
        sizes = layout.sizes if is_changed is None else layout.sizes[1:]
        places = [(partition_of_id(id, size), size) for size in reversed(sizes)]
        if GENERATED_ID.fullmatch(id) and 0 < (partition := int(id[-2:], 16) % PARTITIONS_MAX) < layout.size:
            places.insert(0, (partition, layout.size))
        with self._queue.explaining_denial():
            for partition, size in places:
                if await change(self._partition(partition, self._timeout, size), id):
                    return True
        return False


def _ignore_failed_read(failure: Failure) -> None:
    failure.trap(KVError)
