"""The Dramatiq consumer: takes the jobs of one queue for a worker, and acks or nacks them."""

import dataclasses
import time
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final
from weakref import WeakValueDictionary

import dramatiq

from twisted_kv.adapters.thread_queues import is_patched, make_queue
from twisted_kv.blocking import Clerk, Job, JobQueue, KVError, LeaseLost
from twisted_kv.dramatiq.delivery import JobDelivery, is_temporary, log
from twisted_kv.dramatiq.stored_messages import StoredMessage

REFUSAL_SECONDS: Final = 3.0
"""A consumer waits this long after an error that a retry does not fix, such as a missing permission."""
_CONNECTION_ERROR: Final = vars(dramatiq).get("BrokerConnectionError") or vars(dramatiq)["ConnectionError"]
"""The exception after which Dramatiq retries an ack or a nack. Dramatiq 2.0 has it only under the second name."""


class JobConsumer(dramatiq.Consumer):
    """Takes the jobs of a queue, up to ``prefetch`` at a time.

    One request finishes the jobs acknowledged since the previous one, and takes new ones. The batch size doubles as
    long as the queue has enough jobs. Otherwise the consumer waits for a single job, so an empty queue costs no more
    requests than an idle worker makes.

    After a stall, the consumer may take a job again whose task is still running here, or has ended here too late. That
    delivery then continues with the new job. Otherwise workers could take a slow task from each other indefinitely.
    """

    def __init__(
        self, broker: dramatiq.Broker, clerk: Clerk, name: str, queue: JobQueue, prefetch: int, seconds: float
    ) -> None:
        self._broker = broker
        self._clerk = clerk
        self._name = name
        self._queue = queue.observed(self._on_take)
        self._seconds = seconds
        self._prefetch = self._free_places = prefetch
        self._wanted = 0
        self._waiting_take: Future[Job | None] | None = None
        self._taken: deque[Job] = deque()
        self._is_closed = False
        # Both are keyed by the job's value key.
        self._deliveries: WeakValueDictionary[str, JobDelivery] = WeakValueDictionary()
        self._too_late: dict[str, JobDelivery] = {}
        self._to_finish: list[JobDelivery] = []
        # Callbacks that other threads queue for the consumer's thread.
        self._events: SimpleQueue[Callable[[], object]] = make_queue(is_patched())

    def __next__(self) -> dramatiq.MessageProxy | None:
        if not self._end_wait() and not self._taken:
            if self._free_places and not self._wanted and self._waiting_take is None:
                self._waiting_take = self._queue.next_future()
                self._waiting_take.add_done_callback(lambda _: self._events.put(lambda: None))
            time.sleep(0)  # lets the threads run, so that quick tasks are finished in this request and not the next
            self._exchange(0 if self._free_places and self._wanted else self._seconds)
            self._end_wait()
        return self._receive(self._taken.popleft()) if self._taken else None

    def ack(self, message: Any) -> None:
        consumer: JobConsumer = message.consumer  # Dramatiq may have replaced that consumer with this one
        if message.conclude():
            consumer._post(partial(consumer._finish_soon, message))
            return
        try:
            if not message.store_outcome():
                consumer._post(partial(consumer._on_too_late, message))
        except KVError as error:
            raise _CONNECTION_ERROR(str(error)) from error
        consumer._post(consumer._free_place)

    nack = ack

    def requeue(self, messages: Iterable[Any]) -> None:
        _wait_for([message.abandon() for message in messages])

    def close(self) -> None:
        take, self._waiting_take, self._is_closed = self._waiting_take, None, True
        if take is not None and not take.cancel() and take.exception() is None and (job := take.result()) is not None:
            self._taken.append(job)
        unused = [job for job in self._taken if not self._is_adopted(job)]
        self._taken.clear()
        _wait_for([job.start(job.wrapped.return_unused) for job in unused])
        self._exchange(0)

    def _post(self, event: Callable[[], object]) -> None:
        self._events.put(event)
        if self._is_closed:  # a worker that pauses closes its consumers while tasks run
            self._exchange(0)

    def _free_place(self) -> None:
        self._free_places += 1

    def _finish_soon(self, delivery: JobDelivery) -> None:
        self._free_places += 1
        self._to_finish.append(delivery)

    def _exchange(self, seconds: float) -> None:
        """Wait up to ``seconds`` for an event. Then finish the acknowledged messages, and fill the free slots."""
        done: dict[Job, JobDelivery] = {}
        with suppress(Empty):
            while True:
                self._events.get(timeout=seconds)()
                seconds = 0
        with suppress(IndexError):  # after ``close``, several threads get here
            while True:
                delivery = self._to_finish.pop()
                done[delivery.job] = delivery
        count = 0 if self._is_closed else min(self._free_places, self._wanted)
        if not done and not count:
            return
        try:
            jobs, errors = self._queue.exchange(done, count)
        except KVError as closed:
            jobs, errors = [], dict.fromkeys(done, closed)
        for job, delivery in done.items():
            self._on_finish(delivery, errors.get(job))
        self._taken += jobs
        self._free_places -= len(jobs)
        self._wanted = 0 if len(jobs) < count else min(self._wanted + count, self._prefetch)

    def _on_finish(self, delivery: JobDelivery, error: BaseException | None) -> None:
        """Handle the result of a request to finish a job. After a temporary error, retry in the background."""
        if error is None:
            delivery.forget()
        elif isinstance(error, LeaseLost):
            self._on_too_late(delivery)
        elif isinstance(error, KVError) and is_temporary(error) and not self._is_closed:
            finishing = delivery.finish_in_background()
            finishing.add_done_callback(lambda _: self._events.put(partial(self._on_late_finish, delivery, finishing)))
        else:
            log.warning("Message %r may run again: %s", delivery.message_id, error)
            delivery.forget()

    def _on_late_finish(self, delivery: JobDelivery, finishing: Future[bool]) -> None:
        self._on_finish(delivery, finishing.exception() or (None if finishing.result() else LeaseLost()))

    def _on_too_late(self, delivery: JobDelivery) -> None:
        """Keep the outcome of a task that ended after its job was lost, in case this worker retakes the job."""
        if delivery.claim.is_held:  # this worker has already taken the job again
            self._store_again(delivery)
            return
        log.warning("Message %r may run again: it has been taken again, cancelled or cleared.", delivery.message_id)
        self._too_late[delivery.claim.value_key] = delivery
        for key in [*self._too_late][: -self._prefetch]:
            self._too_late.pop(key, None)

    def _store_again(self, delivery: JobDelivery) -> None:
        try:
            if not delivery.store_outcome():
                self._on_too_late(delivery)
        except KVError as error:
            log.warning("Message %r may run again: %s", delivery.message_id, error)
            delivery.close()

    def _end_wait(self) -> bool:
        """Collect the result of the pending blocking ``take``.

        Return False if there is none, or it has not completed.
        """
        if (take := self._waiting_take) is None or not take.done():
            return False
        self._waiting_take = None
        try:
            if (job := take.result()) is not None:
                self._taken.append(job)
                self._free_places, self._wanted = self._free_places - 1, 2
        except KVError as error:
            if not error.retryable:
                log.error("The messages of the queue %r cannot be taken: %s", self._name, error)
                time.sleep(REFUSAL_SECONDS)
        return True

    def _on_take(self, job: Job) -> None:
        """If a newly taken job already has a delivery in this worker, attach the job to that delivery.

        This runs in the Clerk's thread, so ``finish_in`` sees the new job immediately.
        """
        if job.attempt > 1 and (delivery := self._deliveries.get(job.wrapped.claim.value_key)) is not None:
            delivery.adopt(job)

    def _is_adopted(self, job: Job) -> bool:
        """Return whether this job is attached to an earlier delivery, and so must not run again.

        If that delivery ended after it had lost the job, store its outcome now.
        """
        if job.attempt == 1:
            return False
        claim = job.wrapped.claim
        late, delivery = self._too_late.pop(claim.value_key, None), self._deliveries.get(claim.value_key)
        if late is not None and late.claim.is_held:
            self._store_again(late)
        return claim.is_released or (delivery is not None and delivery.job is job)

    def _receive(self, job: Job) -> JobDelivery | None:
        """Return the delivery for a newly taken job, or None if the job has no message that must run."""
        if self._is_adopted(job):
            self._free_place()
            return None
        try:
            stored = StoredMessage.decode(job.value)
        except dramatiq.DecodeError as error:
            log.error("The job %r of the queue %r is no message of Dramatiq.", job.id, self._name)
            try:
                job.fail(error)
            except KVError as unstored:
                log.warning("The job %r may be delivered again: %s", job.id, unstored)
            self._free_place()
            return None
        if stored.message.queue_name != self._name:  # the worker finds the consumer of a message by this name
            stored = stored._replace(message=dataclasses.replace(stored.message, queue_name=self._name))
        delivery = JobDelivery(self._broker, self._clerk, stored, job, self)
        self._deliveries[delivery.claim.value_key] = delivery
        return delivery


def _wait_for(futures: list[Future[None]]) -> None:
    for future in futures:
        with suppress(KVError):
            future.result()
