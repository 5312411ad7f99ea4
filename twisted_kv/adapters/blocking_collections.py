"""Blocking wrappers for the Deferred client's live dictionaries and job queues, which run in the background thread."""

import os
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, overload

from twisted.internet.defer import Deferred, DeferredList, TimeoutError, maybeDeferred, succeed

from twisted_kv.adapters.asyncio_coordination import keep_in
from twisted_kv.adapters.blocking_coordination import Background, OfClient, set_when
from twisted_kv.adapters.signatures import copied_from, copy_signature
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.value_codecs import PlainCodec, V, W
from twisted_kv.client.coordination import job_lookup, job_queue, live_dict
from twisted_kv.client.coordination.job_loops import JobLoop
from twisted_kv.client.coordination.stored_jobs import StoredJob, describe_error
from twisted_kv.errors import KVError, OutcomeUnknown

P = ParamSpec("P")
T = TypeVar("T")


class LiveDict(OfClient, live_dict.LiveMapping[V]):
    """A live, read-only, thread-safe view of the keys under a prefix: ``with clerk.live_dict("config/") as settings``.

    Args:
        make: a function that takes a Deferred client and returns its dictionary.

    It keeps its last contents while the servers are unresponsive, and after ``close``. After a non-retryable error,
    every access raises that error. A revoked read permission raises NotAuthorized until it is granted again. The
    first access after a fork reloads the keys.

    A key can be deleted between two accesses. ``items()`` and ``copy()`` return a snapshot of the keys and values.
    """

    def __init__(self, background: Background, make: Callable[[Any], live_dict.LiveDict]) -> None:
        client, self._wrapped = background._call(lambda client: succeed((client, make(client))))
        super().__init__(background, client)
        self._make = make
        self._process = os.getpid()

    def present_values(self) -> live_dict.PresentValues:
        if self._process != os.getpid() and not self._wrapped.is_closed:
            complete = LiveDict(self._background, self._make).__enter__()
            vars(self).update(vars(complete))  # in one step, since other threads read it too
        return self._wrapped.present_values()

    @property
    def is_current(self) -> bool:
        with suppress(KVError):  # after a fork, this loads the keys again
            self.present_values()
        return self._process == os.getpid() and self._wrapped.is_current

    def changed(self, *, wait: Seconds | None = None) -> bool:
        """Wait for a change and return True. Returns immediately if a key has changed since this thread's last call.

        A loop that reads the dictionary and then calls this method therefore never misses a change. Raises Closed if no
        more changes can arrive. After ``wait`` seconds, returns False if the servers confirm that nothing has changed,
        and raises Unavailable otherwise.
        """
        self.present_values()
        caller = threading.current_thread()
        return self._ask(lambda: self._wrapped.changed(caller, wait=wait))

    def close(self) -> None:
        """Stop updating the dictionary."""
        self._do(self._wrapped.close)

    def __enter__(self) -> Self:
        self._ask(lambda: self._wrapped.complete)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Job(OfClient, Generic[V, W]):
    """A job claimed by this worker. ``with job`` finishes it on success and requeues it on an error.

    Attributes:
        id: the job's ID, as returned by ``put``.
        value: the value that was added to the queue.
        priority: the priority that the job was added with.
        attempt: the attempt number, from 1. An earlier worker may have done the work before it failed or died.
        token: a fencing token that increases with each worker, so that a resource can reject an earlier one.
        lost: an Event that is set when this worker loses the job, meaning another worker may run it.
    """

    def __init__(self, background: Background, client: Any, wrapped: job_queue.Job) -> None:
        super().__init__(background, client)
        self.id = wrapped.id
        self.value: V = wrapped.value
        self.priority = wrapped.priority
        self.attempt = wrapped.attempt
        self.token = wrapped.token
        self.lost = threading.Event()
        self.wrapped = wrapped
        set_when(wrapped.lost, self.lost, background)

    @property
    def is_lost(self) -> bool:
        """Whether another worker may run the job because this worker could not renew its lease."""
        return self.wrapped.is_lost

    def finish(self) -> None:
        """Remove the job from the queue. Raises LeaseLost if it has been redelivered, canceled or cleared."""
        self._ask(self.wrapped.finish)

    # Errors are described in the thread of the caller, since the text of an exception can run any code.

    @copied_from(job_queue.Job.give_back)
    def give_back(
        self, *, delay: Seconds = 0.0, error: BaseException | str | None = None, value: W | None = None
    ) -> None:
        reason = job_queue.reason_to_give_back(error)
        call = self._ask if delay or value is not None else self._do  # a closed Clerk has already requeued the job
        call(lambda: self.wrapped.give_back(delay=delay, error=reason, value=value))

    @copied_from(job_queue.Job.fail)
    def fail(self, error: BaseException | str, *, value: W | None = None) -> None:
        reason = describe_error(error)
        self._ask(lambda: self.wrapped.fail(reason, value=value))

    def call(self, step: Callable[[], Deferred[T]]) -> T:
        """Call ``step`` in the background thread, and return its result. For the Dramatiq broker."""
        return self._ask(step)

    def start(self, step: Callable[[], Deferred[T]]) -> Future[T]:
        """Call ``step`` in the background thread without waiting."""
        return self._background._start(partial(self._in_own_process, step))

    def __enter__(self) -> Self:
        self.wrapped.use.is_started = True
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        reason = None if error is None else describe_error(error)
        (self._ask if kind is None else self._do)(lambda: self.wrapped.leave_block(kind, reason))


def _as_queue_call(
    method: Callable[Concatenate[job_queue.JobQueue, P], Deferred[T]],
) -> Callable[Concatenate[JobQueue, P], T]:
    def call(self: JobQueue, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._background._call(lambda client: method(self._make(client), *args, **kwargs))

    return copy_signature(call, method)


class JobQueue(Iterator[Job[V, W]]):
    """A job queue. Add jobs with ``queue.put("…")``; any number of workers can run ``for job in queue``.

    Args:
        make: a function that takes a Deferred client and returns its queue.

    Each job runs at least once. It may run again if a worker dies after doing the work but before the job is removed.
    """

    _on_take: Callable[[Job], object] | None = None

    def __init__(self, background: Background, make: Callable[[Any], job_queue.JobQueue]) -> None:
        self._background = background
        self._make = make

    def observed(self, on_take: Callable[[Job], object]) -> JobQueue:
        """Return a copy that passes each job it takes to a function first, in the background thread."""
        queue = JobQueue(self._background, self._make)
        queue._on_take = on_take
        return queue

    def with_codec(self, codec: PlainCodec) -> JobQueue[Any]:
        """Return a copy that converts the values of jobs with a codec."""
        return JobQueue(self._background, partial(_make_with_codec, self._make, codec))

    @copied_from(job_queue.JobQueue.put)
    def put(
        self, value: W, *, delay: Seconds = 0.0, id: str | None = None, priority: int = 0, timeout: float | None = None
    ) -> str:
        return self._background._call(
            lambda client: self._make(client).put(value, delay=delay, id=id, priority=priority, timeout=timeout)
        )

    count = _as_queue_call(job_queue.JobQueue.count)
    counts = _as_queue_call(job_queue.JobQueue.counts)
    jobs = _as_queue_call(job_queue.JobQueue.jobs)
    cancel = _as_queue_call(job_queue.JobQueue.cancel)
    retry = _as_queue_call(job_queue.JobQueue.retry)
    retry_all = _as_queue_call(job_queue.JobQueue.retry_all)
    clear = _as_queue_call(job_queue.JobQueue.clear)

    @overload
    def next(self, *, wait: None = None) -> Job[V, W]: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Job[V, W] | None: ...
    def next(self, *, wait: Seconds | None = None) -> Job[V, W] | None:
        """Wait for the next job, even during an outage.

        After ``wait`` seconds, returns None if the servers confirm that no job is waiting, and raises Unavailable
        otherwise.
        """
        found: list[job_queue.Job] = []
        try:
            return self._background._call(partial(self._take, wait, found))
        except BaseException:
            self._return_unused(found)  # an interrupt, such as Ctrl-C
            raise

    def next_future(self, *, wait: Seconds | None = None) -> Future[Job[V, W] | None]:
        """Return a Future for the result of ``next``. Concurrent calls share requests; canceling one loses no job."""
        found: list[job_queue.Job] = []
        future = self._background._start(partial(self._take, wait, found))
        future.add_done_callback(lambda done: self._return_unused(found) if done.cancelled() else None)
        return future

    def put_beside(
        self, other: Callable[[Any], Deferred[T]], value: W, **options: Any
    ) -> tuple[str | KVError, T | KVError]:
        """Like ``put``, but start another call of the Deferred client too, so that they can share a request.

        Returns the result or the error of each. For the Django backend.
        """

        def begin(client: Any) -> Deferred[Any]:
            calls: list[Deferred[Any]] = [self._make(client).put(value, **options), other(client)]
            return DeferredList(calls, consumeErrors=True)

        job, result = [each if succeeded else _kv_error(each) for succeeded, each in self._background._call(begin)]
        return job, result

    def find(self, id: str) -> StoredJob | None:
        """Return the job with this ID and its value as stored, or None. For the Django backend."""
        return self._background._call(lambda client: job_lookup.find_job(self._make(client), id))

    def locate(self, state: Any, limit: int) -> list[StoredJob]:
        """Like ``jobs``, but each job has the key of its value instead of the value. For the Django backend."""
        return self._background._call(lambda client: job_lookup.locate_jobs(self._make(client), state, limit))

    def exchange(self, done: Iterable[Job[V, W]], count: int) -> tuple[list[Job[V, W]], dict[Job[V, W], KVError]]:
        """Finish the jobs in ``done`` and claim up to ``count`` waiting jobs, usually in one request.

        In a partitioned queue, only some partitions are tried.

        Returns the new jobs, and an error for each job that could not be finished. If the servers do not respond or
        reject the request, no new jobs are returned, and ``next`` raises the underlying error. If finishing a job takes
        longer than the Clerk's timeout, for example because a group that is down holds a lock, its error is
        OutcomeUnknown and the operation continues in the background.
        """
        old, takes, found = [*done], range(count), list[job_queue.Job]()

        def begin(client: Any) -> Deferred[Any]:
            finishes = [partial(job._in_own_process, partial(job.wrapped.leave_block, None, None)) for job in old]
            calls: list[Deferred[Any]]
            calls = [_within_timeout(client.router, maybeDeferred(finish, client)) for finish in finishes]
            queue = self._make(client)
            calls += [self._keep(job_queue.take_nearby(queue), found, client) for _ in takes]
            return DeferredList(calls, consumeErrors=True)

        try:
            ended = [result if succeeded else result.value for succeeded, result in self._background._call(begin)]
            for result in ended:
                if isinstance(result, BaseException) and not isinstance(result, KVError):
                    raise result
        except BaseException:
            self._return_unused(found)
            raise
        errors = {job: error for job, error in zip(old, ended, strict=False) if error is not None}
        return [job for job in ended if isinstance(job, Job)], errors

    def _take(self, wait: Seconds | None, found: list[job_queue.Job], client: Any) -> Deferred[Job | None]:
        return self._keep(self._make(client).next(wait=wait), found, client)

    def _keep(self, taking: Deferred[Any], found: list[job_queue.Job], client: Any) -> Deferred[Job | None]:
        taken: Deferred[Any] = taking.addCallback(keep_in, found)
        return taken.addCallback(lambda job: None if job is None else self._wrap(client, job))

    def _wrap(self, client: Any, wrapped: job_queue.Job) -> Job:
        job = Job(self._background, client, wrapped)
        if self._on_take is not None:
            self._on_take(job)
        return job

    def _return_unused(self, found: list[job_queue.Job]) -> None:
        """Give back a job that may have arrived just as the wait was cancelled."""
        self._background._start(lambda _: succeed([job.return_unused() for job in found]))

    def __iter__(self) -> Iterator[Job[V, W]]:
        return JobLoop(self.next)

    def __next__(self) -> Job[V, W]:
        return self.next()


def _kv_error(failure: Any) -> Any:
    if not isinstance(failure.value, KVError):
        raise failure.value
    return failure.value


def _make_with_codec(make: Callable[[Any], job_queue.JobQueue], codec: PlainCodec, client: Any) -> job_queue.JobQueue:
    return make(client).with_codec(codec)


def _within_timeout(router: Router, finishing: Deferred[None]) -> Deferred[None]:
    """Wait for a job to finish, but no longer than the timeout of any other call."""

    def on_timeout(failure: Any) -> None:
        failure.trap(TimeoutError)
        raise OutcomeUnknown("the job is not finished yet: a group does not answer")

    return router.shield(finishing, lambda _: None, router.deadline_after(None)).addErrback(on_timeout)
