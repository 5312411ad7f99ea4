"""A broker for Dramatiq on the queues of the store. It needs the extra ``dramatiq``, and uses only public calls.

Each message is a job of the queue with the same name. A retry is a new job with a delay, which is added in the
transaction that finishes the old one. A message that Dramatiq gives up is a failed job.
"""

from __future__ import annotations

import dataclasses
import logging
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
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


class Broker(dramatiq.Broker):
    """Keeps the messages of Dramatiq in the store: ``dramatiq.set_broker(Broker())``.

    Args:
        clerk: a blocking Clerk, which the program closes. None: a ``Clerk()`` that belongs to this broker.
        ttl: seconds after which another worker gets the messages of one that has died.
        middleware: as for every broker of Dramatiq.

    Attributes:
        clerk: the tasks can use it, too.

    A message with the option ``job_id`` is left out if one with the same id was sent to its queue, as for
    ``JobQueue.put``. Sending raises the errors of the Clerk.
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
        """Close the Clerk, unless the program has given it."""
        if self._owns_clerk:
            self.clerk.close()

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
        elif message.message_id == current.message_id and not (current.retry or current.failed):
            current.retry = job
        else:
            current.followers.append(job)
        self.emit_after("enqueue", message, delay)
        return message

    def send_in(self, tx: Tx, message: dramatiq.Message[Any], *, delay: int | timedelta | None = None) -> None:
        """Send a message exactly if a transaction commits: ``broker.send_in(tx, ship.message(17))``.

        ``delay``: in milliseconds, as everywhere in Dramatiq. The middleware sees the message in each run of the
        transaction's function.
        """
        self.emit_before("enqueue", message, delay)
        job = _job_of(message, delay)
        tx.enqueue(job.queue, job.value, delay=job.delay, id=job.id)
        self.emit_after("enqueue", message, delay)

    def finish_in(self, tx: Tx) -> None:
        """Finish the message of the running task in a transaction, whose writes therefore happen exactly once.

        The transaction fails with LeaseLost if another worker may have got the message. After the commit, the task is
        not repeated, even if it raises an exception. Outside a task there is no message, and this does nothing. That is
        also so in a thread that a task starts without copying its context. An actor that another task calls as a
        function finishes the message of that task, so send it a message instead.
        """
        if (current := _current.get()) is not None:
            tx.finish(current.job)

    def flush(self, queue_name: str) -> None:
        """Remove all messages of a queue, also delayed and failed ones."""
        self._declared(queue_name).clear()

    def flush_all(self) -> None:
        """Remove the messages of all declared queues."""
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None) -> None:
        """Wait until each message of a queue is done or has failed. Raises QueueJoinTimeout after ``timeout`` ms."""
        queue, began = self._declared(queue_name), time.monotonic()
        while queue.count():
            if timeout is not None and time.monotonic() - began > timeout / 1000:
                raise dramatiq.QueueJoinTimeout(queue_name)
            time.sleep(JOIN_SECONDS)

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        # A middleware of this broker could not be sure to run before all others.
        if signal == "process_message":
            _current.set(args[0])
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

    One take waits without a limit. Each job that arrives allows two further takes that do not wait. So a full queue is
    emptied with many takes in each request, and an empty one costs no requests but those of one idle worker.
    """

    def __init__(self, clerk: Clerk, name: str, queue: JobQueue, prefetch: int, seconds: float) -> None:
        self._clerk = clerk
        self._name = name
        self._queue = queue
        self._seconds = seconds
        self._places = threading.Semaphore(prefetch)
        self._takes: set[Future[Job | None]] = set()
        self._finishes: set[Future[None]] = set()
        self._wanted = 0
        self._prefetch = prefetch
        # A take that has ended, or None when a place has become free.
        self._events: SimpleQueue[Future[Job | None] | None] = SimpleQueue()

    def __next__(self) -> dramatiq.MessageProxy | None:
        while (self._wanted or not self._takes) and self._places.acquire(blocking=False):
            take = self._queue.next_future(wait=0 if self._wanted else None)
            self._wanted = max(0, self._wanted - 1)
            self._takes.add(take)
            take.add_done_callback(self._events.put)
        try:
            ended = self._events.get(timeout=self._seconds)
        except Empty:
            return None
        if ended is None:
            return None
        self._takes.remove(ended)
        delivery = self._receive(ended)
        if delivery is None:
            self._places.release()
        self._wanted = 0 if delivery is None else min(self._wanted + 2, self._prefetch)
        return delivery

    def ack(self, message: Any) -> None:
        self._send_followers(message)
        try:
            if message.retry is None:
                # The thread does not wait, so that the next request can finish more jobs.
                self._finishes.add(finish := message.job.finish_future())
                finish.add_done_callback(partial(self._on_finished, message.message_id))
            else:
                self._clerk.transaction(lambda tx: _replace(tx, message.job, message.retry))
        except BadRequest as error:
            message.job.fail(error)
        except KVError as error:
            _log.warning("The retry of message %r was not stored: %s", message.message_id, error)
            message.job.give_back()
        finally:
            message.consumer._free_place()

    def nack(self, message: Any) -> None:
        self._send_followers(message)
        try:
            options = {name: value for name, value in message.options.items() if name not in ("retries", "traceback")}
            message.job.fail(message.error, value=_encode(message, options))
        finally:
            message.consumer._free_place()

    def requeue(self, messages: Iterable[Any]) -> None:
        for message in messages:
            message.job.give_back()

    def close(self) -> None:
        takes, self._takes = self._takes, set()
        for take in takes:
            if not take.cancel() and take.exception() is None and (job := take.result()) is not None:
                job.give_back()
        wait(self._finishes.copy())

    def _on_finished(self, message_id: str, finish: Future[None]) -> None:
        self._finishes.discard(finish)
        if (error := finish.exception()) is not None:
            _log.warning("Message %r may run again: %s", message_id, error)

    def _free_place(self) -> None:
        self._places.release()
        if not self._takes:  # else the end of a take lets the consumer use this place
            self._events.put(None)

    def _receive(self, take: Future[Job | None]) -> _Delivery | None:
        """Return the message of a take that has ended, if it has one."""
        try:
            job = take.result()
        except KVError as error:
            if not error.retryable:
                _log.error("The messages of the queue %r cannot be taken: %s", self._name, error)
                time.sleep(REFUSAL_SECONDS)
            return None
        if job is None:
            return None
        try:
            message = dramatiq.Message.decode(job.value.encode() if isinstance(job.value, str) else job.value)
        except dramatiq.DecodeError as error:
            _log.error("The job %r of the queue %r is no message of Dramatiq.", job.id, self._name)
            job.fail(error)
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


def _replace(tx: Tx, job: Job, retry: Enqueue) -> None:
    tx.finish(job)
    tx.enqueue(retry.queue, retry.value, delay=retry.delay)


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
