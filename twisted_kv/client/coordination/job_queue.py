"""A job queue for many workers. state_machine/keys/jobs describes its keys.

A worker takes a job with one request, and finishes it with another. Idle workers compete for a lock, the *idle lock*.
Only its holder watches for new jobs, while the other idle workers wait for the lock. The cost of a job therefore does
not grow with the number of idle workers. partition_worker takes the jobs of a queue that has several partitions.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, Generic, Self, overload

from msgspec.structs import replace
from twisted.internet.defer import CancelledError, Deferred, TimeoutError, ensureDeferred, fail, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.batching.pending_calls import TAKE_SECONDS_MAX
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease, Seconds, in_seconds, to_ms
from twisted_kv.client.calls.new_jobs import Receipt, TrackedEnqueue, checked_delay
from twisted_kv.client.calls.optimistic import JobFence
from twisted_kv.client.calls.queue_layouts import REFRESH_SECONDS, KnownQueue, check_partitions
from twisted_kv.client.calls.transactions import Enqueue, Get, Is, queue_prefix
from twisted_kv.client.calls.value_codecs import PLAIN, PlainCodec, V, W
from twisted_kv.client.coordination.idle_workers import IdleWorker
from twisted_kv.client.coordination.job_claim import LOST, JobClaim
from twisted_kv.client.coordination.job_loops import JobLoop, JobUse
from twisted_kv.client.coordination.locks import GUARD_AFTER_SECONDS, REPEAT_SECONDS, Lock, first_of
from twisted_kv.client.coordination.partition_search import PartitionSearch
from twisted_kv.client.coordination.partition_worker import PartitionWorker
from twisted_kv.client.coordination.stored_jobs import (
    FailedJob,
    JobError,
    JobState,
    StoredJob,
    describe_error,
)
from twisted_kv.client.coordination.stored_queue import StoredQueue
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watches import checked_wait
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import (
    BadRequest,
    Closed,
    GroupFull,
    KVError,
    LeaseLost,
    LockHeld,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    WrongType,
    by_name,
)
from twisted_kv.state_machine.keys.job_names import JobCounts, id_of, priority_of
from twisted_kv.state_machine.keys.job_partitions import LAYOUT_KEY, NEWER_WORKER_MARK
from twisted_kv.state_machine.keys.jobs import FinishedJob, FinishJob, NoJob, TakeJob, TakenJob
from twisted_kv.state_machine.operations import PUT, validate_write

log: Final = Logger(__name__)
DELAY_SECONDS_MAX: Final = 60.0
"""The maximum retry delay. A job is delayed by a second after its first error, and the delay then doubles."""
IDLE_LOCK_TTL_MAX: Final = 10.0
"""The longest that a dead idle worker can delay the others, regardless of the jobs' time to live."""
LAYOUT_AGE_MAX: Final = 1.0
"""A worker that finds no job in an unpartitioned queue reads the layout, unless it has done so within this time."""
ANSWER_SECONDS: Final = 0.01
"""The wait for a take outlasts its request's timeout by this much, because the request's error is more specific."""


def retry_delay(attempt: int) -> float:
    """Return the delay after an attempt has raised an exception."""
    return min(2.0 ** min(attempt - 1, 30), DELAY_SECONDS_MAX)


def reason_to_give_back(error: BaseException | str | JobError | None) -> JobError:
    """Return the error to record for a job that is given back. It defaults to the exception being handled."""
    return describe_error((sys.exception() or "the worker has given the job back") if error is None else error)


class Job(Generic[V, W]):
    """A job claimed by this worker. ``async with job`` finishes it on success and requeues it on an error.

    A job stays with its worker until it is finished, given back or garbage-collected. To skip a job in a loop, call
    ``give_back``, because the loop variable keeps it alive until the next job arrives.

    Attributes:
        id: the job's ID, as returned by ``put``.
        value: the value that was added to the queue.
        priority: the priority that the job was added with.
        attempt: the attempt number, from 1. An earlier worker may have done the work before it failed or died.
        token: a fencing token that increases with each worker, so that a resource can reject an earlier one.
    """

    def __init__(self, queue: JobQueue, claim: JobClaim, value: Any) -> None:
        self.id = id_of(claim.name)
        self.value: V = value
        self.priority = priority_of(claim.name)
        self._stored = value
        self.attempt = claim.attempt
        self.token = claim.token
        self.claim = claim
        self.lease = claim.lease
        self._queue = queue
        self._may_be_removed = False  # whether this worker may have removed the job
        self._is_settled = False  # whether exiting its block has nothing left to do
        self.use = JobUse(self, queue._name, queue._clock)
        self.lease.is_dropped = self.use.check

    @property
    def is_lost(self) -> bool:
        """Whether another worker may run the job because this worker could not renew its lease."""
        return self.lease.is_lost

    @property
    def lost(self) -> Deferred[None]:
        """A new Deferred that fires when this worker loses the job, meaning another worker may run it."""
        return self.lease.lost

    def finish(self) -> Deferred[None]:
        """Remove the job from the queue. Fails with LeaseLost if it was redelivered, canceled or cleared.

        During an outage, this call is retried for as long as the job's lease lasts. Canceling the call requeues the
        job, unless it has just been removed. Like ``give_back`` and ``fail``, it also counts after the lease has ended.
        """
        return ensureDeferred(self._queue._finish(self))

    def give_back(
        self,
        *,
        delay: Seconds = 0.0,
        error: BaseException | str | JobError | None = None,
        value: W | None = None,
    ) -> Deferred[None]:
        """Move the job to the back of the queue after ``delay`` seconds.

        The current attempt counts toward the limit. If it was the last one, the job is marked as failed with ``error``,
        which is an exception or a string and defaults to the exception being handled. ``value`` replaces the job's
        value.

        If the delay, the value or the failure cannot be stored, this call fails like ``fail``. Without a delay or a
        value, a job that this worker no longer owns is not an error.
        """
        try:
            delay, stored = checked_delay(delay), self._encode(value)
        except KVError as refusal:
            return fail(refusal)
        given = self._give_back(delay, reason_to_give_back(error) if self._is_last_attempt else None, stored, None)
        return given if delay or stored is not None else given.addErrback(_ignore_lost_job)

    def fail(self, error: BaseException | str | JobError, *, value: W | None = None) -> Deferred[None]:
        """Mark the job as failed with the given exception or message, even if it has attempts left.

        ``value`` replaces the job's value. This call fails with LeaseLost if the job was redelivered, canceled, cleared
        or given back. After any other error, the job is requeued unless the request has taken effect.
        """
        try:
            stored = self._encode(value)
        except KVError as refusal:
            return fail(refusal)
        return self._give_back(0.0, describe_error(error), stored, None)

    @property
    def _is_last_attempt(self) -> bool:
        """Whether giving the job back now marks it as failed."""
        return self._stored is not None and self.attempt >= self._queue._attempts_max and not self.claim.is_released

    def _give_back(self, delay: float, failure: JobError | None, value: Any, timeout: float | None) -> Deferred[None]:
        """Requeue the job, or mark it as failed if ``failure`` is given. ``value`` is encoded, or None to keep it."""
        self._is_settled, claim = True, self.claim
        if failure is not None:
            stored = self._stored if value is None else value
            return ensureDeferred(self._end_with(partial(claim.fail, claim.describe_failure(failure), stored)))
        if steps := claim.steps_to_requeue(delay, value):
            return ensureDeferred(self._end_with(partial(claim.execute, steps, timeout)))
        claim.is_released = True
        return self.lease.revoke()

    def _encode(self, value: W | None) -> Any:
        if value is None:
            return None
        stored = self._queue._codec.encode(value, self._stored)
        if refused := validate_write(PUT, self.claim.value_key, stored, self.claim.value_bytes_max):
            raise by_name(refused.error, refused.text)
        return stored

    def key_of(self, kind: str) -> str:
        """Return this job's key of the given kind, such as "value"."""
        return f"{self.claim.prefix}{kind}/{self.claim.name}"

    def leave_block(
        self, kind: type[BaseException] | None, error: BaseException | str | JobError | None
    ) -> Deferred[None]:
        """Finish or requeue the job when its ``with`` block exits.

        ``kind`` and ``error`` are the class and the instance of the exception that ended the block, if any.
        """
        if self._is_settled:
            return succeed(None)
        if kind is None:
            return self.finish()
        # If the worker was cancelled or interrupted, the attempt counts too, because the job may have hung.
        has_failed = issubclass(kind, Exception) and not issubclass(kind, CancelledError)
        delay = retry_delay(self.attempt) if has_failed else 0.0
        failure = reason_to_give_back(error) if self._is_last_attempt else None
        timeout = min(RELEASE_SECONDS, self._queue._clerk.timeout)
        return self._give_back(delay, failure, None, timeout).addErrback(self._log_unstored)

    def _log_unstored(self, failure: Failure) -> None:
        """Log an error that must not replace the exception of the block."""
        failure.trap(KVError)
        text = "The job {id!r} of the queue {queue!r} may run again at once, because its error was not stored: {reason}"
        log.warn(text, event="job_error_not_stored", id=self.id, queue=self._queue._name, reason=str(failure.value))

    def job_fence(self) -> JobFence:
        """Return the JobFence with which ``Tx.finish`` checks that this worker owns the job, and removes the job."""
        return self.claim.fence(self._on_finished_in_transaction)

    def _on_finished_in_transaction(self) -> None:
        self._is_settled = self._may_be_removed = True
        self.claim.release_removed()

    def return_unused(self) -> Deferred[None]:
        """Give back a job that the program has not started. The attempt does not count, if the store responds."""

        async def undo_attempt() -> None:
            with suppress(KVError):  # the job is requeued in any case, and no caller waits for more
                await self._end_with(partial(self.claim.execute, self.claim.steps_to_return()))

        return self._queue._router.finish_before_close(lambda: ensureDeferred(undo_attempt()))

    async def _end_with(self, store: Callable[[], Awaitable[bool]]) -> None:
        """Store the result of this attempt, and then end the lease. All requests share the Clerk's timeout.

        Args:
            store: makes the request, and returns whether this worker still owned the job.
        Raises:
            LeaseLost: this worker no longer owns the job, or has already reported a result.
        """
        router = self._queue._router
        deadline = router.deadline_after(None)
        was_released, self.claim.is_released = self.claim.is_released, True
        try:
            is_stored = not was_released and await store()
        except KVError:
            self.claim.is_released = False  # the caller may try again
            await self.lease.end(router.seconds_until(deadline))
            raise
        finally:
            if not was_released:
                self.lease.end()
        if not was_released:
            await self.lease.end(router.seconds_until(deadline))
        if not is_stored:
            raise LeaseLost(LOST)

    async def __aenter__(self) -> Self:
        self.use.is_started = True
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        await self.leave_block(kind, error)


class _IdleLock(Lock):
    """The lock held by the idle worker that watches for new jobs."""

    _leave_seconds = 0.0  # the worker's next request needs the whole timeout

    def _key_of(self, lease: Lease) -> str:
        return f"{self._prefix}{NEWER_WORKER_MARK}{lease.number:016x}"


class JobQueue(Generic[V, W]):
    """A job queue. Add jobs with ``await queue.put("…")``; any number of workers can run ``async for job in queue``.

    Args:
        ttl: the number of seconds after which a dead worker's job is given to another worker.
        attempts_max: the number of attempts after which a job is marked as failed instead of retried, or None for no
            limit.
        failed_ttl: the number of seconds for which a failed job is kept, or None for no limit.
        partitions: the minimum number of partitions, or None to use the queue as it is.

    Each job runs at least once. It may run again if a worker dies after doing the work but before the job is removed.
    """

    _codec: PlainCodec = PLAIN

    def __init__(
        self,
        clerk: KeyCalls,
        watch_requests: WatchRequests,
        name: str,
        ttl: Seconds,
        attempts_max: int | None,
        failed_ttl: Seconds | None = None,
        partitions: int | None = None,
    ) -> None:
        if attempts_max is not None and (type(attempts_max) is not int or attempts_max < 1):
            raise BadRequest("attempts_max must be a whole number of at least 1, or None for no limit")
        self._clerk = clerk
        self._router = clerk._router
        self._watch_requests = watch_requests
        self._clock = clerk._router.clock
        self._name = name
        self._prefix = queue_prefix("queue", name)
        self._partitions = check_partitions(name, partitions)
        self._ttl = in_seconds(ttl)
        self._attempts_max = attempts_max or inf
        self._failed_ttl = in_seconds(failed_ttl)
        to_ms(ttl)
        if failed_ttl is not None:
            to_ms(failed_ttl, "failed_ttl")

    def with_codec(self, codec: PlainCodec) -> JobQueue[Any]:
        """Convert the values of jobs with a codec from now on, and return this queue."""
        self._codec = codec
        return self

    def put(
        self, value: W, *, delay: Seconds = 0.0, id: str | None = None, priority: int = 0, timeout: float | None = None
    ) -> Deferred[str]:
        """Add a job. Fires with the job's ID once it is stored.

        Args:
            delay: the number of seconds before a worker can claim the job.
            id: an ID that makes the call idempotent. No other job with the same ID is added until 24 hours after the
                first one was due. An ID longer than 256 characters is used only for deduplication, and the job gets a
                generated ID.
            priority: from -100 to 100. Within each partition, workers get the waiting jobs with the highest priority
                first. A job keeps its priority when it is retried.
        """
        try:
            stored = self._codec.encode(value)
        except WrongType as refusal:
            return fail(refusal)
        job = TrackedEnqueue(self._name, stored, delay, id, priority, receipt=Receipt(), partitions=self._partitions)
        return ensureDeferred(self._put(job, timeout))

    def count(self) -> Deferred[int]:
        """Fire with the total number of waiting, running and delayed jobs."""
        return ensureDeferred(self._stored(None).count())

    def counts(self, *, timeout: float | None = None) -> Deferred[JobCounts]:
        """Fire with the number of jobs in each state and the age of the oldest job."""
        return ensureDeferred(self._stored(timeout).counts())

    def jobs(
        self, state: JobState | None = None, *, limit: int | None = None, timeout: float | None = None
    ) -> Deferred[list[StoredJob]]:
        """Fire with a list of all jobs, or only those in one ``state``: "waiting", "running", "delayed" or "failed".

        Failed jobs are sorted by ID, and the others by priority and then by the time they were first due, within each
        partition. Waiting jobs whose delay or lease has ended follow the other waiting jobs. The list is not a
        consistent snapshot, so it may omit jobs that change state during the call.

        Args:
            limit: the maximum number of jobs to return.
            timeout: the timeout for each page.
        """
        listing = ensureDeferred(self._stored(timeout).jobs(state, limit))
        return listing if self._codec is PLAIN else listing.addCallback(lambda jobs: [*map(self._decode_listed, jobs)])

    def cancel(self, id: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Remove a waiting, delayed or failed job. Fires with False if the job is running, finished or unknown.

        The ID of a canceled job can be reused immediately.
        """
        return ensureDeferred(self._stored(timeout).cancel(id))

    def retry(self, id: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Requeue a failed job and reset its attempt count. Fires with False if no failed job has this ID."""
        return ensureDeferred(self._stored(timeout).retry(id))

    def retry_all(self, *, timeout: float | None = None) -> Deferred[int]:
        """Requeue all failed jobs. Fires with the number requeued. ``timeout`` applies to each request."""
        return ensureDeferred(self._stored(timeout).retry_all())

    def clear(self, *, timeout: float | None = None) -> Deferred[int]:
        """Remove all jobs and free their IDs, atomically in each partition. Fires with the number of jobs removed.

        A running job is not interrupted, but its worker gets LeaseLost when it tries to finish the job.
        """
        return ensureDeferred(self._stored(timeout).clear())

    @overload
    def next(self, *, wait: None = None) -> Deferred[Job[V, W]]: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Deferred[Job[V, W] | None]: ...
    def next(self, *, wait: Seconds | None = None) -> Deferred[Any]:
        """Wait for the next job, even during an outage. Canceling neither loses a job nor counts as an attempt.

        Args:
            wait: the number of seconds to wait. The call then fires with None if the servers confirm that no job is
                waiting, or fails with Unavailable or Overloaded if they do not respond within the Clerk's timeout.
        """
        return ensureDeferred(self._next(wait))

    def __aiter__(self) -> AsyncIterator[Job[V, W]]:
        return JobLoop(self.next)

    async def __anext__(self) -> Job[V, W]:
        return await self.next()

    def _key(self, kind: str, name: str) -> str:
        return f"{self._prefix}{kind}/{name}"

    def _make_idle_lock(self, ends_at: float) -> Lock:
        wait = None if ends_at == inf else self._seconds_until(ends_at)
        return _IdleLock(
            self._clerk, self._watch_requests, self._key("turn", ""), min(self._ttl, IDLE_LOCK_TTL_MAX), wait
        )

    def _seconds_until(self, ends_at: float) -> float:
        return max(0.0, ends_at - self._clock.seconds())

    def _stored(self, timeout: float | None) -> StoredQueue:
        return StoredQueue(self._clerk, self._name, timeout, self._partitions)

    async def _put(self, job: Enqueue, timeout: float | None) -> str:
        if (refused := validate_write(PUT, self._prefix, job.value, VALUE_BYTES_CEILING)) is not None:
            raise by_name(refused.error, refused.text)
        deadline = self._router.deadline_after(timeout)
        while True:
            jobs = await self._clerk._prepare_jobs([job], deadline)
            name, steps = jobs.add(job)
            if not jobs.used_ids:
                when = [*[Is(key, exists=False) for key in jobs.id_keys], *jobs.layout_conditions()]
                with jobs.explaining_denial():
                    done = await self._clerk.transact(
                        when, steps, [*map(Get, jobs.layouts)], timeout=self._router.seconds_until(deadline)
                    )
                if done:
                    return id_of(name)
                if await jobs.correct_layouts({each.key: each.value for each in done.results if each}, deadline):
                    continue
            return job.id or id_of(name)

    async def _next(self, given: Seconds | None, confirms: bool = True) -> Job | None:
        """Like ``next``. Without ``confirms``, the result can be None although some partitions have jobs."""
        wait = checked_wait(given)
        ends_at = inf if wait is None else self._clock.seconds() + wait
        while True:
            queue = self._clerk._queue_layout_cache.get(self._name)
            try:
                queue.before_take()
                began = self._clock.seconds()
                if self._partitions > 1:
                    await queue.prepare(self._partitions, self._router.deadline_after(None))
                layout = queue.layout
                # The timeout starts again after each response, but not after an attempt to add partitions has failed.
                deadline = self._clerk.timeout + (began if layout.size < self._partitions else self._clock.seconds())
                if layout.size == 1:
                    job = await self._next_unpartitioned(queue, ends_at, deadline)
                else:
                    job = await self._next_partitioned(queue, ends_at, deadline, confirms)
                if job is not None or queue.layout is layout:
                    return job
                continue
            except LockHeld:
                continue  # the worker that has the idle lock may be dead
            except Closed:
                raise
            except (LeaseLost, OutcomeUnknown, Overloaded, Unavailable) as error:
                if not self._seconds_until(ends_at):
                    if error.retryable:
                        raise
                    raise self._no_answer() from error
            await self._router.pause(min(GUARD_AFTER_SECONDS, self._seconds_until(ends_at)))

    async def _next_partitioned(self, queue: KnownQueue, ends_at: float, deadline: float, confirms: bool) -> Job | None:
        """Return the next job, or None if the wait has ended or the layout has changed."""
        search = queue.search = queue.search or PartitionSearch(queue, self._watch_requests)
        make_idle = partial(IdleWorker, self._clerk, self._watch_requests, search, min(self._ttl, IDLE_LOCK_TTL_MAX))
        with queue.explaining_denial():
            return await PartitionWorker[Job](self._router, search, self._take, make_idle, ends_at, deadline).next(
                confirms
            )

    async def _next_unpartitioned(self, queue: KnownQueue, ends_at: float, deadline: float) -> Job | None:
        """Return the next job, or None if the wait has ended or the layout has changed."""
        layout, began = queue.layout, self._clock.seconds()
        if queue.was_empty:  # read the layout during the take, which saves a polling worker a round trip
            queue.refresh_if_older(LAYOUT_AGE_MAX)
        found = await self._take(self._prefix, deadline)
        queue.was_empty = isinstance(found, NoJob)
        if isinstance(found, Job):
            return found
        await queue.refresh(began - LAYOUT_AGE_MAX)
        if queue.layout is not layout or not self._seconds_until(ends_at):
            return None
        jobs: list[Job | None] = []
        waiting = ensureDeferred(self._wait_as_idle(queue, ends_at)).addCallback(jobs.append)
        await first_of([waiting, queue.changed.wait(), ensureDeferred(self._poll_layout(queue))])
        return jobs[0] if jobs else None

    async def _wait_as_idle(self, queue: KnownQueue, ends_at: float) -> Job | None:
        idle_lock = self._make_idle_lock(ends_at)
        try:
            await idle_lock.acquire()
        except GroupFull:  # there is no room for the lock, so poll
            while isinstance(found := await self._take(self._prefix), NoJob):
                if not (seconds := self._seconds_until(ends_at)):
                    return None
                await self._router.pause(min(GUARD_AFTER_SECONDS, seconds))
            return found
        # Do not await the release, because canceling that wait would waste one of the job's attempts.
        return await ensureDeferred(self._wait_for_job(queue, idle_lock, ends_at)).addBoth(_release, idle_lock)

    async def _poll_layout(self, queue: KnownQueue) -> None:
        """Keep reading the layout, and retry raising it, while this worker waits for the idle lock."""
        while True:
            await self._router.pause(REFRESH_SECONDS)
            queue.refresh_if_older(REFRESH_SECONDS / 2)
            if self._partitions > 1:
                await queue.prepare(self._partitions, self._router.deadline_after(None))

    def _no_answer(self) -> Unavailable:
        return Unavailable(f"no answer to the request for a job of {self._name!r}: try again")

    async def _wait_for_job(self, queue: KnownQueue, idle_lock: Lock, ends_at: float) -> Job | None:
        while isinstance(found := await self._take(self._prefix), NoJob):
            queue.refresh_if_older(LAYOUT_AGE_MAX)
            if not (seconds := self._seconds_until(ends_at)):
                return None
            if found.is_locked:  # poll, because an aborted transaction changes no key
                await self._router.pause(REPEAT_SECONDS)
                continue
            changed = ensureDeferred(self._wait_for_change(queue, idle_lock, found.revision))
            with suppress(TimeoutError):
                await (changed if seconds == inf else changed.addTimeout(seconds, self._clock))
        return found

    async def _take(self, prefix: str, first_deadline: float = inf) -> Job | NoJob:
        """Take the next waiting job of a partition, or return NoJob if there is none.

        If the caller stops waiting, the request continues, and any job that it gets is returned to the end of the
        queue. To avoid that where possible, this method first takes over any such request that is still pending.
        Otherwise, every wait that was canceled during an outage would move a job to the end of the queue.
        """
        router, kind = self._router, (prefix, self._ttl, self._attempts_max, self._codec)
        while True:
            if not router.known_shards:
                await router.count_shards(router.deadline_after(None))
                first_deadline = inf
            deadline = min(first_deadline, self._clock.seconds() + self._clerk.timeout) + ANSWER_SECONDS
            first_deadline = inf
            try:
                while router.takes_calls and (resumed := router.shielded.resume(kind, deadline)) is not None:
                    with suppress(KVError):  # an error, or an empty queue, may be outdated
                        if isinstance(job := await resumed, Job):
                            return job
                if not router.takes_calls:
                    raise closed_error()
                found = await router.shield(ensureDeferred(self._take_any(prefix)), _return_unused, deadline, kind)
            except TimeoutError:
                raise self._no_answer() from None
            if found is not None:
                return found

    async def _take_any(self, prefix: str) -> Job | NoJob | None:
        """Take a job under a new lease, or return NoJob if none is waiting.

        Return None if the caller must try again. That happens if the job has no valid value or no attempts left.
        """
        lease = await self._clerk.lease(self._ttl)
        try:
            deadline = self._clock.seconds() + TAKE_SECONDS_MAX
            taken = await lease.begin_by(prefix, partial(self._request_job, prefix, lease), deadline)
        except BaseException:
            lease.end()
            raise
        if not isinstance(taken, TakenJob):
            lease.end()
            return taken
        value = taken.data if taken.text is None else taken.text
        job = Job(self, JobClaim(self._clerk, prefix, taken, lease, self._failed_ttl), value)
        with suppress(LeaseLost):  # another worker has the job
            if value is None:  # this queue's keys are being deleted or restored
                await job.give_back(delay=DELAY_SECONDS_MAX)
            elif job.attempt > self._attempts_max:
                error = "the worker has not finished the job: it died, was cut off, or dropped the job"
                facts = FailedJob(job.attempt - 1, error, self._router.unix_time())
                await job._end_with(partial(job.claim.fail, facts, value))
            else:
                return await self._decode_taken(job)
        return None

    async def _decode_taken(self, job: Job) -> Job | None:
        try:
            job.value = self._codec.decode(job.value)
        except WrongType as error:
            text = "The job {id!r} of the queue {queue!r} is marked as failed, because its value has another type"
            log.warn(text, event="job_has_wrong_type", id=job.id, queue=self._name)
            await job.fail(error)
            return None
        return job

    def _decode_listed(self, job: StoredJob) -> StoredJob:
        """Decode the value of a listed job. One that has another type is listed as it is stored."""
        with suppress(WrongType):
            return replace(job, value=self._codec.decode(job.value))
        return job

    async def _request_job(self, prefix: str, lease: Lease) -> TakenJob | NoJob:
        try:
            taken = await self._router.change_job(prefix, TakeJob(lease.number, to_ms(self._ttl), True))
        except KVError as error:
            if error.definite:
                lease.forget()
            raise
        assert not isinstance(taken, FinishedJob)
        if not isinstance(taken, TakenJob):
            lease.forget()
        return taken

    async def _wait_for_change(self, queue: KnownQueue, idle_lock: Lock, revision: int) -> None:
        """Wait until one of the queue's keys changes, as when a job is added or a worker stops."""
        own = self._key("turn", "")
        watch = await idle_lock._watch(self._prefix, revision)
        try:
            async for change in watch:
                if change.key == self._prefix + LAYOUT_KEY:
                    queue.refresh_if_older(0)
                if not change.key.startswith(own):
                    return
        finally:
            watch.close()

    async def _finish(self, job: Job) -> None:
        try:
            await self._remove(job)
        finally:
            # End the lease even after an error or cancellation. Otherwise, this worker would keep the job until it
            # exits.
            job.lease.end()

    async def _remove(self, job: Job) -> None:
        change = FinishJob(job.lease.number, job.claim.name, job.token)
        while True:
            may_be_removed, job._may_be_removed = job._may_be_removed, True
            try:
                finished = await self._router.change_job(job.claim.prefix, change)
                assert isinstance(finished, FinishedJob)
                job.lease.forget()
                if finished.state == "lost" and not job.claim.is_released:
                    finished = await self._finish_late(job.claim, may_be_removed)
            except Closed:
                raise
            except (OutcomeUnknown, Overloaded, Unavailable) as error:
                job._may_be_removed = may_be_removed or not error.definite
                if job.lease.is_ended:
                    raise
                await self._router.pause(min(GUARD_AFTER_SECONDS, job.lease.seconds_left))
                continue
            job._may_be_removed = finished.state == "removed" or (may_be_removed and finished.state == "absent")
            if not job._may_be_removed:
                raise LeaseLost(LOST)
            job._is_settled = job.claim.is_released = True
            return

    async def _finish_late(self, claim: JobClaim, may_be_removed: bool) -> FinishedJob:
        """Remove a job whose lease has expired, unless another worker has taken it since.

        ``may_be_removed`` is True if an earlier request from this worker may already have removed the job.
        """
        if await claim.execute(claim.steps_to_finish()):
            return FinishedJob("removed")
        return FinishedJob("absent" if may_be_removed and await self._clerk.entry(claim.value_key) is None else "lost")


def take_nearby(queue: JobQueue) -> Deferred[Job | None]:
    """Like ``queue.next(wait=0)``, but try only some partitions, so that a group that is down causes no long delay."""
    return ensureDeferred(queue._next(0, confirms=False))


def _ignore_lost_job(failure: Failure) -> None:
    failure.trap(LeaseLost)


def _release(result: Any, idle_lock: Lock) -> Any:
    idle_lock.release()
    return result


def _return_unused(found: Job | NoJob | None) -> None:
    if isinstance(found, Job):
        found.return_unused()
