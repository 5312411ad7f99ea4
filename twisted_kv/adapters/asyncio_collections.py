"""Live dictionaries and job queues for asyncio: the objects of the Deferred client, with coroutines."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from twisted.internet.defer import Deferred

from twisted_kv.adapters.asyncio_coordination import LossFuture, keep_in, to_future
from twisted_kv.adapters.signatures import copied_from, copy_signature
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.value_codecs import PlainCodec, V, W
from twisted_kv.client.coordination import job_queue, live_dict
from twisted_kv.client.coordination.job_loops import JobLoop

P = ParamSpec("P")
T = TypeVar("T")


class LiveDict(live_dict.LiveMapping[V]):
    """A live, read-only view of the keys under a prefix: ``async with clerk.live_dict("config/") as settings``.

    It keeps its last contents while the servers are unresponsive, and after ``close``. After a non-retryable error,
    every access raises that error. A revoked read permission raises NotAuthorized until it is granted again.
    """

    def __init__(self, wrapped: live_dict.LiveDict, clerk: object) -> None:
        self._wrapped = wrapped
        self._clerk = clerk  # keeps the Clerk alive

    def present_values(self) -> live_dict.PresentValues:
        return self._wrapped.present_values()

    @property
    def is_current(self) -> bool:
        return self._wrapped.is_current

    async def changed(self, *, wait: Seconds | None = None) -> bool:
        """Wait for a change and return True. Returns immediately if a key has changed since this task's last call.

        A loop that reads the dictionary and then calls this method therefore never misses a change. Raises Closed if no
        more changes can arrive. After ``wait`` seconds, returns False if the servers confirm that nothing has changed,
        and raises Unavailable otherwise.
        """
        return await to_future(self._wrapped.changed(asyncio.current_task(), wait=wait))

    def close(self) -> None:
        """Stop updating the dictionary."""
        self._wrapped.close()

    async def __aenter__(self) -> Self:
        await to_future(self._wrapped.complete)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Job(Generic[V, W]):
    """A job claimed by this worker. ``async with job`` finishes it on success and requeues it on an error."""

    def __init__(self, wrapped: job_queue.Job[V, W]) -> None:
        self.wrapped = wrapped

    @property
    def id(self) -> str:
        """The job's ID, as returned by ``put``."""
        return self.wrapped.id

    @property
    def value(self) -> V:
        """The value that was added to the queue."""
        return self.wrapped.value

    @property
    def priority(self) -> int:
        """The priority that the job was added with."""
        return self.wrapped.priority

    @property
    def attempt(self) -> int:
        """The attempt number, from 1. An earlier worker may have done the work before it failed or died."""
        return self.wrapped.attempt

    @property
    def token(self) -> int:
        """A fencing token that increases with each worker, so that a resource can reject an earlier one."""
        return self.wrapped.token

    @property
    def is_lost(self) -> bool:
        """Whether another worker may run the job because this worker could not renew its lease."""
        return self.wrapped.is_lost

    @property
    def lost(self) -> asyncio.Future[None]:
        """A new Future that completes when this worker loses the job, meaning another worker may run it."""
        return LossFuture(self.wrapped.lost)

    async def finish(self) -> None:
        """Remove the job from the queue. Raises LeaseLost if it has been redelivered, canceled or cleared."""
        await to_future(self.wrapped.finish())

    @copied_from(job_queue.Job.give_back)
    async def give_back(
        self, *, delay: Seconds = 0.0, error: BaseException | str | None = None, value: W | None = None
    ) -> None:
        await to_future(self.wrapped.give_back(delay=delay, error=error, value=value))

    @copied_from(job_queue.Job.fail)
    async def fail(self, error: BaseException | str, *, value: W | None = None) -> None:
        await to_future(self.wrapped.fail(error, value=value))

    async def __aenter__(self) -> Self:
        self.wrapped.use.is_started = True
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        await to_future(self.wrapped.leave_block(kind, error))


def _as_queue_call(
    method: Callable[Concatenate[job_queue.JobQueue, P], Deferred[T]],
) -> Callable[Concatenate[JobQueue, P], Coroutine[Any, Any, T]]:
    async def call(self: JobQueue, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await to_future(method(self._make(), *args, **kwargs))

    return copy_signature(call, method)


class JobQueue(AsyncIterator[Job[V, W]]):
    """A job queue. Add jobs with ``await queue.put("…")``; any number of workers can run ``async for job in queue``.

    Args:
        make: a function that returns the Deferred client's queue. It is called in the event loop.

    Each job runs at least once. It may run again if a worker dies after doing the work but before the job is removed.
    """

    def __init__(self, make: Callable[[], job_queue.JobQueue]) -> None:
        self._make = make

    def with_codec(self, codec: PlainCodec) -> JobQueue[Any]:
        """Return a copy that converts the values of jobs with a codec."""
        return JobQueue(lambda: self._make().with_codec(codec))

    @copied_from(job_queue.JobQueue.put)
    async def put(
        self, value: W, *, delay: Seconds = 0.0, id: str | None = None, priority: int = 0, timeout: float | None = None
    ) -> str:
        return await to_future(self._make().put(value, delay=delay, id=id, priority=priority, timeout=timeout))

    count = _as_queue_call(job_queue.JobQueue.count)
    counts = _as_queue_call(job_queue.JobQueue.counts)
    jobs = _as_queue_call(job_queue.JobQueue.jobs)
    cancel = _as_queue_call(job_queue.JobQueue.cancel)
    retry = _as_queue_call(job_queue.JobQueue.retry)
    retry_all = _as_queue_call(job_queue.JobQueue.retry_all)
    clear = _as_queue_call(job_queue.JobQueue.clear)

    @overload
    async def next(self, *, wait: None = None) -> Job[V, W]: ...
    @overload
    async def next(self, *, wait: Seconds | None) -> Job[V, W] | None: ...
    async def next(self, *, wait: Seconds | None = None) -> Job[V, W] | None:
        """Wait for the next job, even during an outage. Canceling neither loses a job nor counts as an attempt.

        After ``wait`` seconds, returns None if the servers confirm that no job is waiting, and raises Unavailable
        otherwise.
        """
        found: list[job_queue.Job] = []
        waiting = self._make().next(wait=wait)
        try:
            taken = await to_future(waiting.addCallback(keep_in, found))
            return None if taken is None else Job(taken)
        except asyncio.CancelledError:
            waiting.cancel()
            for job in found:  # it arrived just as the wait was cancelled
                job.return_unused()
            raise

    def __aiter__(self) -> AsyncIterator[Job[V, W]]:
        return JobLoop(self.next)

    async def __anext__(self) -> Job[V, W]:
        return await self.next()
