"""A Dramatiq broker built on the store's queues. It requires the ``dramatiq`` extra and uses only the public API.

Each message is a job in the queue of the same name. To retry a message, the broker requeues its job with a delay and
the updated message. A message that Dramatiq gives up on becomes a failed job.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import wraps
from queue import Empty, SimpleQueue
from typing import Any, Final

try:
    import dramatiq
except ImportError as error:
    raise ImportError("the broker needs Dramatiq: python -m pip install 'twisted-kv[dramatiq]'") from error

from twisted_kv.blocking import BadRequest, Clerk, Enqueue, Job, JobQueue, KVError, OutcomeUnknown, Tx

__all__ = ["Broker"]

ID_OPTION: Final = "job_id"
"""The option of a message that becomes the ``id`` of its job."""
JOIN_SECONDS: Final = 0.02
REFUSAL_SECONDS: Final = 3.0
"""A consumer waits so long after an error that a repetition does not help, such as a missing right."""

_log: Final = logging.getLogger(__name__)


class _Delivery(dramatiq.MessageProxy):
    """A message that a worker has got.

    Attributes:
        has_run: whether its task has ended. Dramatiq only logs the errors of what its middleware sends from then on, so
            those messages are kept in ``retry`` and ``followers`` until this one is acknowledged.
        error: the exception of the task, or the reason for which it has not run.
    """

    def __init__(self, message: dramatiq.Message[Any], job: Job, consumer: _Consumer) -> None:
        super().__init__(message)
        self.job = job
        self.consumer = consumer
        self.has_run = False
        self.retry: Enqueue | None = None
        self.followers: list[Enqueue] = []
        self.error: BaseException | str = "a middleware of Dramatiq has rejected the message"

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.error = exception

    def clear_exception(self) -> None:
        super().clear_exception()
        self.error = ""  # the traceback refers to this object


_current: Final[ContextVar[_Delivery | None]] = ContextVar("twisted_kv.dramatiq", default=None)
_depth: Final = ContextVar("twisted_kv.dramatiq.depth", default=0)
"""The number of actors that have called each other as functions."""


class Broker(dramatiq.Broker):
    """A Dramatiq broker that keeps its messages in the store: ``dramatiq.set_broker(Broker())``.

    Args:
        clerk: a blocking Clerk, which the program must close. By default, the broker creates and owns a ``Clerk()``.
        ttl: the number of seconds after which a dead worker's messages are given to another worker.
        middleware: the middleware to use, as for any Dramatiq broker.

    Attributes:
        clerk: the broker's Clerk, which tasks can use too.

    A message with the ``job_id`` option is skipped if one with the same ID was already sent to its queue, as with
    ``JobQueue.put``. Sending a message can raise any of the Clerk's errors.
    """

    def __init__(
        self,
        clerk: Clerk | None = None,
        *,
        ttl: float | timedelta = 10.0,
        middleware: list[dramatiq.Middleware] | None = None,
    ) -> None:
        if not isinstance(clerk, Clerk | None):
            raise TypeError(f"the broker needs a twisted_kv.blocking.Clerk, not {type(clerk).__name__}")
        super().__init__(middleware)
        self.clerk = clerk or Clerk()
        self._owns_clerk = clerk is None
        self._ttl = ttl

    def close(self) -> None:
        """Close the Clerk if the broker created it."""
        if self._owns_clerk:
            self.clerk.close()

    def declare_actor(self, actor: dramatiq.Actor[Any, Any]) -> None:
        actor.fn = _counting_depth(actor.fn)
        super().declare_actor(actor)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = self.clerk.queue(queue_name, ttl=self._ttl)
            self.emit_after("declare_queue", queue_name)

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30000) -> dramatiq.Consumer:
        return _Consumer(self.clerk, queue_name, self._declared(queue_name), prefetch, timeout / 1000)

    def enqueue(self, message: dramatiq.Message[Any], *, delay: int | None = None) -> dramatiq.Message[Any]:
        self.emit_before("enqueue", message, delay)
        job, current = _job_of(message, delay), _current.get()
        if current is None or not current.has_run:
            self.clerk.transact(then=[job])
        elif (message.message_id, message.queue_name) == (current.message_id, current.queue_name) and not (
            current.retry or current.failed
        ):
            current.retry = job
        else:
            current.followers.append(job)
        self.emit_after("enqueue", message, delay)
        return message

    def send_in(self, tx: Tx, message: dramatiq.Message[Any], *, delay: int | timedelta | None = None) -> None:
        """Send a message if and only if a transaction commits: ``broker.send_in(tx, ship.message(17))``.

        ``delay`` is in milliseconds, as elsewhere in Dramatiq. The middleware sees the message each time the
        transaction's function runs.
        """
        self.emit_before("enqueue", message, delay)
        job = _job_of(message, delay)
        tx.enqueue(job.queue, job.value, delay=job.delay, id=job.id)
        self.emit_after("enqueue", message, delay)

    def finish_in(self, tx: Tx) -> None:
        """Finish the running task's message in a transaction, so that its writes take effect exactly once.

        The transaction fails with LeaseLost if another worker may have received the message. After the commit, the task
        is not retried, even if it raises an exception.

        This method does nothing outside a task, or in a thread that a task starts without copying its context. It also
        does nothing in an actor that a task calls as a function, because the rest of the calling task would be lost if
        its worker died. However, the broker cannot detect a GenericActor that is called as a function, so in that case
        this method finishes the calling task's message.
        """
        if (current := _current.get()) is not None and _depth.get() <= 1:
            tx.finish(current.job)

    def flush(self, queue_name: str) -> None:
        """Remove all messages from a queue, including delayed and failed ones."""
        self._declared(queue_name).clear()

    def flush_all(self) -> None:
        """Remove all messages from all declared queues."""
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until every message in a queue has finished or failed. Raises QueueJoinTimeout after ``timeout`` ms."""
        queue, began = self._declared(queue_name), time.monotonic()
        while queue.count():
            if timeout is not None and time.monotonic() - began > timeout / 1000:
                raise dramatiq.QueueJoinTimeout(queue_name)
            time.sleep(JOIN_SECONDS)

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        # A middleware of this broker could not be sure to run before all others.
        if signal == "process_message":
            _current.set(args[0])
            _depth.set(0)  # a time limit can interrupt a task anywhere
        elif signal in ("ack", "nack"):
            _current.set(None)
        super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if signal in ("process_message", "skip_message"):
            args[0].has_run = True
        super().emit_after(signal, *args, **kwargs)

    def _declared(self, queue_name: str) -> JobQueue:
        if queue_name not in self.queues:
            raise dramatiq.QueueNotFound(queue_name)
        queue: JobQueue = self.queues[queue_name]
        return queue


class _Consumer(dramatiq.Consumer):
    """Takes the jobs of a queue, up to ``prefetch`` at a time.

    One request finishes the jobs that were acknowledged since the last one, and takes new ones. Their number doubles as
    long as the queue has enough. Otherwise one take waits, so an empty queue costs only the requests of an idle worker.
    """

    def __init__(self, clerk: Clerk, name: str, queue: JobQueue, prefetch: int, seconds: float) -> None:
        self._clerk = clerk
        self._name = name
        self._queue = queue
        self._seconds = seconds
        self._prefetch = self._free_places = prefetch
        self._wanted = 0
        self._waiting_take: Future[Job | None] | None = None
        self._taken: deque[Job] = deque()
        self._is_closed = False
        # A message to finish, None for one that has ended otherwise, or the waiting take when it has ended.
        self._events: SimpleQueue[_Delivery | Future[Job | None] | None] = SimpleQueue()

    def __next__(self) -> dramatiq.MessageProxy | None:
        if self._waiting_take is not None and self._waiting_take.done():
            self._end_wait(self._waiting_take)
        elif not self._taken:
            if self._free_places and not self._wanted and self._waiting_take is None:
                self._waiting_take = self._queue.next_future()
                self._waiting_take.add_done_callback(self._events.put)
            time.sleep(0)  # lets the threads run, so that quick tasks are finished in this request and not the next
            self._exchange(0 if self._free_places and self._wanted else self._seconds)
        return self._receive(self._taken.popleft()) if self._taken else None

    def ack(self, message: Any) -> None:
        self._send_followers(message)
        if message.retry is None:
            message.consumer._on_ended(message)
            return
        try:
            message.job.give_back(delay=message.retry.delay, value=message.retry.value)
        except KVError as error:
            _log.warning("The retry of message %r may not have been stored: %s", message.message_id, error)
            if isinstance(error, BadRequest):
                message.job.fail(error)
        finally:
            message.consumer._on_ended(None)

    def nack(self, message: Any) -> None:
        self._send_followers(message)
        try:
            options = {name: value for name, value in message.options.items() if name not in ("retries", "traceback")}
            message.job.fail(message.error, value=_encode(message, options))
        finally:
            message.consumer._on_ended(None)

    def requeue(self, messages: Iterable[Any]) -> None:
        for message in messages:
            message.job.give_back()

    def close(self) -> None:
        take, self._waiting_take, self._is_closed = self._waiting_take, None, True
        if take is not None and not take.cancel() and take.exception() is None and (job := take.result()) is not None:
            self._taken.append(job)
        while self._taken:
            self._taken.popleft().give_back()
        self._exchange(0)

    def _on_ended(self, to_finish: _Delivery | None) -> None:
        self._events.put(to_finish)
        if self._is_closed:  # a worker that pauses closes its consumers while tasks run
            self._exchange(0)

    def _exchange(self, seconds: float) -> None:
        """Wait so long for an event. Then finish the acknowledged messages, and fill the free places."""
        events: list[Any] = []
        with suppress(Empty):
            while True:
                events.append(self._events.get(timeout=0 if events else seconds))
        self._free_places += sum(not isinstance(event, Future) for event in events)
        done = {event.job: event.message_id for event in events if isinstance(event, _Delivery)}
        count = 0 if self._is_closed else min(self._free_places, self._wanted)
        if not done and not count:
            return
        try:
            jobs, errors = self._queue.exchange(done, count)
        except KVError as closed:
            jobs, errors = [], dict.fromkeys(done, closed)
        for job, error in errors.items():
            _log.warning("Message %r may run again: %s", done[job], error)
        self._taken += jobs
        self._free_places -= len(jobs)
        self._wanted = 0 if len(jobs) < count else min(self._wanted + count, self._prefetch)

    def _end_wait(self, take: Future[Job | None]) -> None:
        self._waiting_take = None
        try:
            if (job := take.result()) is not None:
                self._taken.append(job)
                self._free_places, self._wanted = self._free_places - 1, 2
        except KVError as error:
            if not error.retryable:
                _log.error("The messages of the queue %r cannot be taken: %s", self._name, error)
                time.sleep(REFUSAL_SECONDS)

    def _receive(self, job: Job) -> _Delivery | None:
        """Return the message of a job, if it has one."""
        try:
            message = dramatiq.Message.decode(job.value.encode() if isinstance(job.value, str) else job.value)
        except dramatiq.DecodeError as error:
            _log.error("The job %r of the queue %r is no message of Dramatiq.", job.id, self._name)
            job.fail(error)
            self._on_ended(None)
            return None
        if message.queue_name != self._name:  # the worker finds the consumer of a message by this name
            message = dataclasses.replace(message, queue_name=self._name)
        return _Delivery(message, job, self)

    def _send_followers(self, message: _Delivery) -> None:
        """Send what the middleware has sent after the task, such as the next message of a pipeline.

        The task may have finished its job, so they cannot be a part of that. Dramatiq repeats the call after the error.
        """
        while message.followers:
            try:
                self._clerk.transact(then=message.followers[:1])
            except KVError as error:
                if error.retryable or isinstance(error, OutcomeUnknown):
                    raise dramatiq.BrokerConnectionError(str(error)) from error
                _log.error("A message that follows %r cannot be sent: %s", message.message_id, error)
                message.job.fail(error)
            del message.followers[0]


def _counting_depth(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the function of an actor. One that is declared again, as for another broker, still counts once."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        token = _depth.set(_depth.get() + 1)
        try:
            return function(*args, **kwargs)
        finally:
            _depth.reset(token)

    return function if getattr(function, "__code__", None) is getattr(call, "__code__", ()) else call


def _job_of(message: dramatiq.Message[Any], delay: int | timedelta | None) -> Enqueue:
    """Return the job for a message. The stored message lacks the id, so that it can be sent again."""
    options = dict(message.options)
    id = options.pop(ID_OPTION, None)
    seconds = delay.total_seconds() if isinstance(delay, timedelta) else (delay or 0) / 1000
    return Enqueue(message.queue_name, _encode(message, options), max(0.0, seconds), id)


def _encode(message: dramatiq.Message[Any], options: dict[str, Any]) -> str | bytes:
    """Return a message with other options; as text if possible, which the commands and the console can show."""
    encoded = dataclasses.replace(message.copy(), options=options).encode()
    with suppress(UnicodeDecodeError):
        return encoded.decode()
    return encoded
