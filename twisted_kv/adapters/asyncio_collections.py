"""Live dictionaries and job queues for asyncio: the objects of the Deferred client, with coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, overload

from twisted.internet.defer import Deferred

from twisted_kv.adapters.asyncio_coordination import LossFuture, keep_in, to_future
from twisted_kv.adapters.signatures import copied_from, copy_signature
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.coordination import job_queue, live_dict
from twisted_kv.client.coordination.job_loops import job_iterator

P = ParamSpec("P")
T = TypeVar("T")


class LiveDict(live_dict.LiveMapping):
    """The present keys with a prefix: ``async with clerk.live_dict("config/") as settings``.

    While the servers do not answer, it stays as it was; also after ``close``. After an error that a repetition cannot
    help, such as a lost right, each use raises it.
    """

    def __init__(self, wrapped: live_dict.LiveDict, clerk: object) -> None:
        self._wrapped = wrapped
        self._clerk = clerk  # must not be dropped before

    def present_values(self) -> live_dict.PresentValues:
        return self._wrapped.present_values()

    async def changed(self, *, wait: Seconds | None = None) -> bool:
        """Return True if a key has changed since this task called this before, else after the next change.

        So a loop that reads, and then calls this, misses no change. Raises Closed if there will be none.
        After ``wait`` seconds, returns False if the servers confirm that there is no change, else raises Unavailable.
        """
        return await to_future(self._wrapped.changed(asyncio.current_task(), wait=wait))

    def close(self) -> None:
        """Follow the keys no longer."""
        self._wrapped.close()

    async def __aenter__(self) -> Self:
        await to_future(self._wrapped.complete)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Job:
    """A job that this worker does: ``async with job``. At its end the job is done; after an error it waits again."""

    def __init__(self, wrapped: job_queue.Job) -> None:
        self.wrapped = wrapped

    @property
    def id(self) -> str:
        """As ``put`` has returned it."""
        return self.wrapped.id

    @property
    def value(self) -> Any:
        """What was put into the queue."""
        return self.wrapped.value

    @property
    def attempt(self) -> int:
        """1; more if the job has begun before, and its worker failed or died, perhaps after the work."""
        return self.wrapped.attempt

    @property
    def token(self) -> int:
        """Grows from worker to worker, so that a resource can refuse an earlier one."""
        return self.wrapped.token

    @property
    def is_lost(self) -> bool:
        """Whether another worker may do the job, since this one could not renew its lease."""
        return self.wrapped.is_lost

    @property
    def lost(self) -> asyncio.Future[None]:
        """A new Future, done when another worker may do the job."""
        return LossFuture(self.wrapped.lost)

    async def finish(self) -> None:
        """Remove the job from the queue. Raises LeaseLost if another worker may do it."""
        await to_future(self.wrapped.finish())

    @copied_from(job_queue.Job.give_back)
    async def give_back(
        self, *, delay: Seconds = 0.0, error: BaseException | str | None = None, value: str | bytes | None = None
    ) -> None:
        await to_future(self.wrapped.give_back(delay=delay, error=error, value=value))

    @copied_from(job_queue.Job.fail)
    async def fail(self, error: BaseException | str, *, value: str | bytes | None = None) -> None:
        await to_future(self.wrapped.fail(error, value=value))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        await to_future(self.wrapped.leave_block(kind, error))


def _as_queue_call(
    method: Callable[Concatenate[job_queue.JobQueue, P], Deferred[T]],
) -> Callable[Concatenate[JobQueue, P], Coroutine[Any, Any, T]]:
    async def call(self: JobQueue, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await to_future(method(self._make(), *args, **kwargs))

    return copy_signature(call, method)


class JobQueue(AsyncIterator[Job]):
    """A queue of jobs: ``await queue.put("…")``, and ``async for job in queue`` in any number of workers.

    Args:
        make: returns the queue of the Deferred client; called in the event loop.

    Each job is done at least once: a worker can die after the work, and before the job is removed.
    """

    def __init__(self, make: Callable[[], job_queue.JobQueue]) -> None:
        self._make = make

    put = _as_queue_call(job_queue.JobQueue.put)
    count = _as_queue_call(job_queue.JobQueue.count)
    counts = _as_queue_call(job_queue.JobQueue.counts)
    jobs = _as_queue_call(job_queue.JobQueue.jobs)
    cancel = _as_queue_call(job_queue.JobQueue.cancel)
    retry = _as_queue_call(job_queue.JobQueue.retry)
    retry_all = _as_queue_call(job_queue.JobQueue.retry_all)
    clear = _as_queue_call(job_queue.JobQueue.clear)

    @overload
    async def next(self, *, wait: None = None) -> Job: ...
    @overload
    async def next(self, *, wait: Seconds | None) -> Job | None: ...
    async def next(self, *, wait: Seconds | None = None) -> Job | None:
        """Wait for a job, also while the servers do not answer. Cancelling this loses no job, and no attempt.

        After ``wait`` seconds, returns None if the servers confirm that no job waits, else raises Unavailable.
        """
        found: list[job_queue.Job] = []
        waiting = self._make().next(wait=wait)
        try:
            taken = await to_future(waiting.addCallback(keep_in, found))
            return None if taken is None else Job(taken)
        except asyncio.CancelledError:
            waiting.cancel()
            for job in found:  # it came at the same moment
                job.return_unused()
            raise

    def __aiter__(self) -> AsyncIterator[Job]:
        return job_iterator(self)  # type: ignore[no-any-return]

    async def __anext__(self) -> Job:
        return await self.next()
