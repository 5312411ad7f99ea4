"""The broker: sends messages, and decides whether a message that a worker has received may start."""

import threading
import time
from collections import deque
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any, Final, NoReturn

import dramatiq
from dramatiq.middleware import SkipMessage

from twisted_kv.blocking import BadRequest, Clerk, GroupFull, JobQueue, KVError, StoredJob
from twisted_kv.client.calls.optimistic import TransactionWrites
from twisted_kv.client.calls.queue_layouts import check_partitions
from twisted_kv.dramatiq import nested_actors
from twisted_kv.dramatiq.consumer import JobConsumer
from twisted_kv.dramatiq.delivery import JobDelivery, announce, is_temporary, log
from twisted_kv.dramatiq.follow_ups import recover_result
from twisted_kv.dramatiq.group_members import after_group_member, is_group_member
from twisted_kv.dramatiq.stored_messages import outgoing, to_store, with_eta
from twisted_kv.dramatiq.task_gate import TaskGate

JOIN_SECONDS: Final = 0.02
EXCEPTIONS_MAX: Final = 32
"""This many exceptions of failed tasks are kept for ``join``."""

_current: Final[ContextVar[JobDelivery | None]] = ContextVar("twisted_kv.dramatiq", default=None)


class Broker(dramatiq.Broker):
    """A Dramatiq broker that keeps its messages in the store: ``dramatiq.set_broker(Broker())``.

    Args:
        clerk: a blocking Clerk, which the program must close. By default, the broker creates and owns a ``Clerk(url)``.
        url: the controllers' endpoints, as for a Clerk.
        ttl: the number of seconds after which a dead worker's messages are given to another worker. A task that holds
            the GIL for more than three quarters of this time looks like a dead worker.
        deliveries_max: the number of consecutive deliveries without a result after which a message becomes a failed
            job: at least 2, or None for no limit. The last delivery waits for the other tasks of its process to end
            and runs alone for up to a minute, so that a message does not fail because another one kills the worker.
        failed_ttl: the number of seconds for which a failed job is kept, or None for no limit.
        partitions: the minimum number of partitions of each queue, as for ``Clerk.queue``.
        middleware: the middleware to use, as for any Dramatiq broker.

    Attributes:
        clerk: the broker's Clerk, which tasks can use too.

    A message with the ``job_id`` option is skipped if one with the same ID was already sent to its queue, as with
    ``JobQueue.put``. Sending a message can raise any of the Clerk's errors. The middleware's ``after_enqueue`` is
    called only for messages that are known to be stored.
    """

    def __init__(
        self,
        clerk: Clerk | None = None,
        *,
        url: str | None = None,
        ttl: float | timedelta = 60.0,
        deliveries_max: int | None = 5,
        failed_ttl: float | timedelta | None = None,
        partitions: int | None = None,
        middleware: list[dramatiq.Middleware] | None = None,
    ) -> None:
        if not isinstance(clerk, Clerk | None):
            raise TypeError(f"the broker needs a twisted_kv.blocking.Clerk, not {type(clerk).__name__}")
        if clerk is not None and url is not None:
            raise TypeError("the broker takes a Clerk or a url, but not both")
        if deliveries_max is not None and (type(deliveries_max) is not int or deliveries_max < 2):
            raise BadRequest("deliveries_max must be a whole number of at least 2, or None for no limit")
        self._partitions_per_queue = check_partitions("", partitions)
        super().__init__(middleware)
        self.clerk = clerk or Clerk(url)
        self._owns_clerk = clerk is None
        self._ttl = ttl
        self._deliveries_max = deliveries_max
        self._failed_ttl = failed_ttl
        self._gate = TaskGate()
        self._exceptions: deque[tuple[str, str, Any]] = deque(maxlen=EXCEPTIONS_MAX)

    def close(self) -> None:
        """Close the Clerk if the broker created it."""
        if self._owns_clerk:
            self.clerk.close()

    def declare_actor(self, actor: dramatiq.Actor[Any, Any]) -> None:
        actor.fn = nested_actors.counting_depth(actor.fn)
        super().declare_actor(actor)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues[queue_name] = self.clerk.queue(
                queue_name, ttl=self._ttl, failed_ttl=self._failed_ttl, partitions=self._partitions_per_queue
            )
            self.emit_after("declare_queue", queue_name)

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30000) -> dramatiq.Consumer:
        return JobConsumer(self, self.clerk, queue_name, self._declared(queue_name), prefetch, timeout / 1000)

    def enqueue(self, message: dramatiq.Message[Any], *, delay: int | None = None) -> dramatiq.Message[Any]:
        message, current = with_eta(message, delay), _current.get()
        self.emit_before("enqueue", message, delay)
        if current is not None and current.has_run and not current.is_concluded:
            current.send_later(message, delay)
            return message
        stored = to_store(message, delay)
        if current is not None and current.stored.is_committed and current.is_same(message):
            stored = stored._replace(is_committed=True)  # a middleware postpones it
        sent = outgoing(self, message, delay, stored)
        self.clerk.transact(then=[sent.job])
        announce(self, sent)
        return message

    def send_in(
        self, tx: TransactionWrites, message: dramatiq.Message[Any], *, delay: int | timedelta | None = None
    ) -> None:
        """Send a message if and only if a transaction commits: ``broker.send_in(tx, ship.message(17))``.

        ``tx`` can belong to any kind of Clerk. ``delay`` is in milliseconds, as elsewhere in Dramatiq. The middleware's
        ``before_enqueue`` is called each time the transaction's function runs, and ``after_enqueue`` after the commit.
        """
        message = with_eta(message, delay)
        self.emit_before("enqueue", message, delay)
        sent = outgoing(self, message, delay, to_store(message, delay))
        tx.add_step(sent.job, partial(announce, self, sent))

    def finish_in(self, tx: TransactionWrites) -> None:
        """Acknowledge the current message in a transaction, so that the transaction's writes take effect exactly once.

        The transaction fails with LeaseLost if another worker has received the message. After the commit, the task is
        not retried, even if it raises an exception.

        If a pipeline, a callback, a group or a stored result follows the task, its job stays until the task has ended.
        Should the worker die before that, the next one continues without running the task. If that needs the task's
        result and the task is not annotated with ``-> None``, or if the task raises an exception after the commit, the
        message becomes a failed job. Retrying that job continues with None as the result.

        This method does nothing in an actor that is called as a function. If a task makes that call, the rest of the
        task would otherwise be lost if its worker died.

        Raises:
            BadRequest: a worker calls it in a thread that a task has started without copying its context.
        """
        current = _current.get()
        if current is None and self._gate.has_tasks and threading.current_thread() is not threading.main_thread():
            raise BadRequest(
                "finish_in cannot tell which task this thread belongs to: call it in the task's thread, or run the "
                "thread's function with contextvars.copy_context().run"
            )
        if current is not None and not nested_actors.is_in_nested_actor(current.broker, current.actor_name):
            tx.finish(current)

    def flush(self, queue_name: str) -> None:
        """Remove all messages from a queue, including delayed and failed ones."""
        self._declared(queue_name).clear()

    def flush_all(self) -> None:
        """Remove all messages from all declared queues."""
        for queue_name in self.get_declared_queues():
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None, fail_fast: bool | None = None) -> None:
        """Wait until every message in a queue has finished or failed. Raises QueueJoinTimeout after ``timeout`` ms.

        With ``fail_fast``, it then raises the exception of a failed job, if the queue has one. That is a RuntimeError
        unless the task ran in this process.
        """
        queue, began = self._declared(queue_name), time.monotonic()
        while queue.count():
            if timeout is not None and time.monotonic() - began > timeout / 1000:
                raise dramatiq.QueueJoinTimeout(queue_name)
            time.sleep(JOIN_SECONDS)
        if fail_fast and (failed := queue.jobs("failed", limit=1)):
            raise self._exception_of(queue_name, failed[0])

    # These hooks are overridden because a middleware could not be sure to run before all others.

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if not (args and isinstance(delivery := args[0], JobDelivery)):
            super().emit_before(signal, *args, **kwargs)
        elif signal == "process_message":
            self._start(delivery)
        elif signal not in ("ack", "nack") or self._before_end(delivery):
            super().emit_before(signal, *args, **kwargs)

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        if args and isinstance(delivery := args[0], JobDelivery):
            if signal in ("ack", "nack") and delivery.is_alone:
                self._gate.leave(delivery)
            if delivery.is_abandoned or (signal == "skip_message" and delivery.has_run):
                return
            delivery.has_run |= signal in ("process_message", "skip_message")
            if signal == "process_message" and kwargs.get("exception") is None and is_group_member(delivery):
                after_group_member(self, delivery, **kwargs)
                return
        super().emit_after(signal, *args, **kwargs)

    def _start(self, delivery: JobDelivery) -> None:
        """Run the middleware hooks that precede a task. Raises SkipMessage if the task must not run."""
        _current.set(delivery)
        nested_actors.depth.set(0)  # a time limit can interrupt a task anywhere
        stored, attempt = delivery.stored, delivery.job.attempt
        lost = stored.lost_deliveries(attempt) if attempt > 1 else 0
        if attempt > 1 and self._deliveries_max is not None and stored.has_had_last_delivery(attempt):
            _reject(delivery, "the message has used its deliveries: each time, its worker died or lost the message")
        result = None
        if stored.is_committed:
            try:
                result = recover_result(self, delivery)
            except LookupError as error:
                if attempt > 1:  # otherwise an operator has retried the failed job
                    _reject(delivery, str(error))
        delivery.is_alone = self._deliveries_max is not None and lost + 1 >= self._deliveries_max
        self._gate.enter(delivery, alone=delivery.is_alone)
        if not delivery.claim.is_held or (delivery.is_alone and not self._record_last_delivery(delivery, lost)):
            delivery.abandon()
            raise SkipMessage("this worker has lost the message")
        super().emit_before("process_message", delivery)
        if stored.is_committed and not delivery.failed:
            self.emit_after("process_message", delivery, result=result)
            raise SkipMessage("the task has already committed")

    def _record_last_delivery(self, delivery: JobDelivery, lost: int) -> bool:
        """Record that this is the message's last delivery. Return whether the task may start."""
        try:
            return delivery.record_last_delivery()
        except KVError as error:
            if is_temporary(error) and not isinstance(error, GroupFull):
                return False
            log.warning("The last delivery of message %r cannot be recorded: %s", delivery.message_id, error)
            if isinstance(error, BadRequest) and lost + 1 != self._deliveries_max:
                _reject(delivery, f"the message has used its deliveries, and the store rejects it: {error}")
            return True

    def _before_end(self, delivery: JobDelivery) -> bool:
        """Clean up before a message is acked or nacked. Return whether to call the middleware's hooks."""
        _current.set(None)
        if not delivery.is_alone:
            self._gate.leave(delivery)
        if delivery.error is not None and (delivery.failed or delivery.is_committed):
            with suppress(Exception):  # the exception itself would keep the task's variables in memory
                self._exceptions.append((delivery.queue_name, delivery.job.id, delivery.error.__reduce__()))
        return not delivery.is_abandoned

    def _exception_of(self, queue_name: str, job: StoredJob) -> BaseException:
        error: BaseException = RuntimeError(job.error)
        for name, id, reduced in self._exceptions.copy():
            if (name, id) == (queue_name, job.id):
                with suppress(Exception):  # not every class can be called with the arguments that it reports
                    make, arguments, *state = reduced
                    error = make(*arguments)
                    vars(error).update(*state[:1])
        error.__cause__ = RuntimeError(f"the job {job.id!r} has failed:\n{job.traceback or job.error}")
        return error

    def _declared(self, queue_name: str) -> JobQueue:
        if queue_name not in self.queues:
            raise dramatiq.QueueNotFound(queue_name)
        queue: JobQueue = self.queues[queue_name]
        return queue


def _reject(delivery: JobDelivery, reason: str) -> NoReturn:
    """Make a message a failed job without running its task, as Dramatiq's age limit does."""
    log.error("Message %r has failed: %s", delivery.message_id, reason)
    delivery.fail()
    raise SkipMessage(reason)
