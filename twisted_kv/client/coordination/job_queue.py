"""A queue of jobs for many workers. state_machine/keys/jobs describes its keys.

A worker takes a job with one request, and finishes it with another one. Only one idle worker watches for new jobs: the
holder of a lock, for which the others wait. So idle workers add nothing to the cost of a job.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Self
from weakref import ref

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease, to_ms
from twisted_kv.client.calls.transactions import Delete, Enqueue, Is, Put, queue_prefix, steps_to_add
from twisted_kv.client.coordination.locks import GUARD_AFTER_SECONDS, REPEAT_SECONDS, Lock
from twisted_kv.client.coordination.older_queue import OlderQueue
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.constants import VALUE_BYTES_CEILING
from twisted_kv.errors import (
    BadRequest,
    Closed,
    KVError,
    LeaseLost,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    WrongType,
    by_name,
)
from twisted_kv.state_machine.keys.jobs import FinishedJob, FinishJob, NoJob, TakeJob, TakenJob
from twisted_kv.state_machine.operations import check_write

ID_SECONDS: Final = 24 * 3600.0
DELAY_SECONDS_MAX: Final = 60.0
"""After its first error a job is delayed by a second, and after each further one by twice as long, up to this."""


class Job:
    """A job that this worker does: ``async with job``. At its end the job is done; after an error it waits again.

    A job that the program drops without finishing it is given back.

    Attributes:
        value: what was put into the queue.
        attempt: 1; more if the job has begun before, and its worker failed or died, perhaps after the work.
        token: grows from worker to worker, so that a resource can refuse an earlier one.
    """

    def __init__(self, queue: JobQueue, name: str, value: Any, attempt: int, token: int, lease: Lease) -> None:
        self.value = value
        self.attempt = attempt
        self.token = token
        self._queue = queue
        self._name = name
        self._lease = lease
        self._may_be_removed = False  # by this worker
        self._is_given_back = False
        job = ref(self)
        lease.is_dropped = lambda: job() is None

    @property
    def is_lost(self) -> bool:
        """Whether another worker may do the job, since this one could not renew its lease."""
        return self._lease.is_lost

    @property
    def lost(self) -> Deferred[None]:
        """Fires when another worker may do the job. Each use returns a new one."""
        return self._lease.lost

    def finish(self) -> Deferred[None]:
        """Remove the job from the queue. Fails with LeaseLost if another worker may do it.

        If this is cancelled, the job is given back, unless it was removed at the same moment.
        """
        return ensureDeferred(self._queue._finish(self))

    def give_back(self, *, delay: float = 0.0) -> Deferred[None]:
        """Let a worker do the job again, after ``delay`` seconds, and after the jobs that wait by then."""
        if delay != 0:
            try:
                to_ms(delay, "a delay other than 0")
            except KVError as error:
                return fail(error)
        self._is_given_back = True
        if not delay:
            return self._lease.revoke()
        worker, delayed = (self._queue._key(kind, self._name) for kind in ("worker", "delayed"))
        # The key of the worker is created anew, so that the token of this one is no longer valid.
        return self._give_back_with(Delete(worker), Put(worker, "", ttl=delay), Put(delayed, "", ttl=delay))

    def _leave(self, error: type[BaseException] | None) -> Deferred[None]:
        """Do what the end of the block does; ``error`` is the class of the exception that has ended it."""
        if self._is_given_back:
            return succeed(None)
        if error is None:
            return self.finish()
        if issubclass(error, Exception) and not issubclass(error, CancelledError):
            return self.give_back(delay=min(2.0 ** min(self.attempt - 1, 30), DELAY_SECONDS_MAX))
        # The worker was cancelled or interrupted. The attempt counts, since the reason may be that the job hangs.
        return self.give_back()

    def _return_unused(self) -> Deferred[None]:
        """Give back a job that the program has not got, so that this attempt does not count."""
        return self._give_back_with(Put(self._queue._key("running", self._name), str(self.attempt - 1)))

    def _give_back_with(self, *steps: Put | Delete) -> Deferred[None]:
        """Execute steps if this worker still has the job, then end the lease. If they fail, the job waits at once."""

        async def give_back() -> None:
            try:
                with suppress(KVError):
                    own = Is(self._queue._key("worker", self._name), created=self.token)
                    await self._queue._clerk.transact([own], steps, timeout=RELEASE_SECONDS)
            finally:
                revoked = self._lease.revoke()
            await revoked

        return self._lease.revoke() if self._lease.is_ended or self.is_lost else ensureDeferred(give_back())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        await self._leave(error)


class JobQueue:
    """A queue of jobs: ``await queue.put("…")``, and ``async for job in queue`` in any number of workers.

    Args:
        ttl: seconds after which another worker gets the job of one that has died.
        draw_number: returns a random number of so many bits.

    Each job is done at least once: a worker can die after the work, and before the job is removed.
    """

    def __init__(
        self, clerk: KeyCalls, watch_requests: WatchRequests, name: str, ttl: float, draw_number: Callable[[int], int]
    ) -> None:
        self._clerk = clerk
        self._router = clerk.router
        self._watch_requests = watch_requests
        self._clock = clerk.router.clock
        self._name = name
        self._prefix = queue_prefix("queue", name)
        self._ttl = ttl
        self._draw_number = draw_number
        self._make_turn()  # checks the time to live

    def put(self, value: str | bytes, *, id: str | None = None, timeout: float | None = None) -> Deferred[None]:
        """Add a job. The value is stored when this fires.

        Args:
            id: if a job with this id was added within the last 24 hours, none is added. So the call can be repeated.
        """
        refused = check_write("p", self._prefix, value, VALUE_BYTES_CEILING)
        if refused is not None:
            return fail(by_name(refused.error, refused.text))
        if not isinstance(id, str | None):
            return fail(WrongType(f"the id of a job is text, not {type(id).__name__}"))  # type: ignore[unreachable]
        if id == "":
            return fail(BadRequest("the id of a job is empty: all such jobs would count as one"))
        ids = [] if id is None else [self._key("id", id)]
        steps = [*steps_to_add(Enqueue(self._name, value), self._draw_number(64))]
        steps += [Put(key, "", ttl=ID_SECONDS) for key in ids]
        added = self._clerk.transact([Is(key, exists=False) for key in ids], steps, timeout=timeout)
        return added.addCallback(lambda _: None)

    def count(self) -> Deferred[int]:
        """Fire with the number of jobs that are not done, also of those that have begun."""
        return self._clerk.count(self._key("value", ""))

    def next(self) -> Deferred[Job]:
        """Wait for a job, also while the servers do not answer. Cancelling this loses no job."""
        return ensureDeferred(self._next())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        return await self.next()

    def _key(self, kind: str, name: str) -> str:
        return f"{self._prefix}{kind}/{name}"

    def _make_turn(self) -> Lock:
        return Lock(self._clerk, self._watch_requests, self._key("turn", ""), self._ttl, None)

    def _older_queue(self) -> OlderQueue:
        return OlderQueue(self._clerk, self._prefix, self._draw_number)

    async def _next(self) -> Job:
        while True:
            job: Job | None = None
            try:
                if isinstance(found := await self._take(), Job):
                    return found
                async with self._make_turn() as turn:
                    job = await self._wait_for_job(turn)
            except BaseException as error:
                if job is not None:
                    job._return_unused()
                if isinstance(error, Closed) or not isinstance(
                    error, LeaseLost | OutcomeUnknown | Overloaded | Unavailable
                ):
                    raise
            else:
                return job
            await self._router.pause(GUARD_AFTER_SECONDS)

    async def _wait_for_job(self, turn: Lock) -> Job:
        while isinstance(found := await self._take(), NoJob):
            if found.is_locked:  # a transaction that is aborted changes no key
                await self._router.pause(REPEAT_SECONDS)
            else:
                await self._wait_for_change(turn, found.revision)
        return found

    async def _take(self) -> Job | NoJob:
        """Take the oldest waiting job, with a lease of its own."""
        while True:
            lease = await self._clerk.lease(self._ttl)
            try:
                deadline = self._clock.seconds() + self._clerk.timeout
                taken = await lease.begin_by(self._prefix, partial(self._request_job, lease), deadline)
                taken = taken or await self._older_queue().take(lease)
            except BaseException:
                lease.revoke()
                raise
            if not isinstance(taken, TakenJob):
                lease.revoke()
                if taken is not None:
                    return taken
                continue
            value = taken.data if taken.text is None else taken.text
            job = Job(self, taken.name, value, taken.attempt, taken.token, lease)
            if value is not None:
                return job
            # Somebody is deleting or restoring the keys of this queue.
            await job.give_back(delay=DELAY_SECONDS_MAX)

    async def _request_job(self, lease: Lease) -> TakenJob | NoJob | None:
        try:
            taken = await self._router.change_job(self._prefix, TakeJob(lease.number, to_ms(self._ttl)))
        except KVError as error:
            if error.definite:
                lease.forget()
            raise
        assert not isinstance(taken, FinishedJob)
        if not isinstance(taken, TakenJob):
            lease.forget()
        return taken

    async def _wait_for_change(self, turn: Lock, revision: int) -> None:
        """Wait until a job is added, or a worker has ended."""
        own = self._key("turn", "")
        watch = await turn._watch(self._prefix, revision)
        try:
            async for change in watch:
                if not change.key.startswith(own):
                    return
        finally:
            watch.close()

    async def _finish(self, job: Job) -> None:
        try:
            await self._remove(job)
        finally:
            # Also after an error or a cancelled wait: the job would stay with this worker as long as its process lives.
            job._lease.revoke()

    async def _remove(self, job: Job) -> None:
        change = FinishJob(job._lease.number, job._name, job.token)
        while True:
            may_be_removed, job._may_be_removed = job._may_be_removed, True
            try:
                finished = await self._router.change_job(self._prefix, change)
                if isinstance(finished, FinishedJob):
                    job._lease.forget()
                else:
                    finished = await self._older_queue().finish(change)
            except Closed:
                raise
            except (OutcomeUnknown, Overloaded, Unavailable) as error:
                job._may_be_removed = may_be_removed or not error.definite
                if job._lease.is_ended:
                    raise
                await self._router.pause(GUARD_AFTER_SECONDS)
                continue
            job._may_be_removed = finished.state == "removed" or (may_be_removed and finished.state == "absent")
            if not job._may_be_removed:
                raise LeaseLost("the lease of this job has ended, so another worker may do it, or has done it")
            return
