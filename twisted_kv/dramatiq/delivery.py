"""A message that a worker has received, and the transaction that stores its outcome.

Dramatiq only logs errors in sending the messages that its middleware produces after a task. These messages are
therefore collected, and stored in the transaction that ends the job. Each is sent exactly once, and only by the worker
whose result counts.

If they do not fit into one transaction, the first ones are stored ahead of it. These are sent at least once.
"""

import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, NamedTuple

import dramatiq
from twisted.internet.defer import ensureDeferred, maybeDeferred, succeed

from twisted_kv.blocking import BadRequest, Clerk, Entry, GroupFull, Job, KVError, ValueTooLarge
from twisted_kv.client.calls.new_jobs import checked_delay
from twisted_kv.client.calls.optimistic import JobFence
from twisted_kv.client.calls.transactions import TOO_MANY_PARTS
from twisted_kv.client.coordination.job_claim import JobClaim
from twisted_kv.client.coordination.stored_jobs import JobError, describe_error
from twisted_kv.dramatiq.follow_ups import has_follow_ups, has_foreign_middleware
from twisted_kv.dramatiq.stored_messages import Outgoing, StoredMessage, outgoing, to_store, with_ids, without_options

log: Final = logging.getLogger("twisted_kv.dramatiq")


class _Outcome(NamedTuple):
    """How a job ends: failed, retried or finished. ``followers`` are messages to send in the same transaction."""

    failure: JobError | None = None
    retry: Outgoing | None = None
    followers: tuple[Outgoing, ...] = ()


_FINISH: Final = _Outcome()


def is_temporary(error: KVError) -> bool:
    """Return whether an idempotent request that failed with this error may succeed if it is retried."""
    return error.retryable or not error.definite


def announce(broker: dramatiq.Broker, sent: Outgoing) -> None:
    """Report a message to the middleware after its transaction has committed, unless it was a duplicate."""
    if not sent.job.receipt.is_duplicate:
        broker.emit_after("enqueue", sent.message, sent.delay)


class JobDelivery(dramatiq.MessageProxy):
    """One delivery of a message to a worker, together with the job that stores the message.

    Attributes:
        job: the job. It is replaced if this worker takes the job again after the lease has expired.
        stored: the message as it was received.
        is_committed: whether a transaction with ``finish_in`` has committed, in this delivery or an earlier one.
        is_alone: whether this is the last delivery, which runs alone.
        is_abandoned: whether the worker had lost the job before the task began.
        has_run: whether the task has ended or was skipped.
        is_concluded: whether the outcome is fixed, so that no message can be added to it.
        error: the exception of the task, or the reason for which it has not run.
    """

    def __init__(self, broker: dramatiq.Broker, clerk: Clerk, stored: StoredMessage, job: Job, consumer: Any) -> None:
        super().__init__(stored.message)
        # The worker reads these often, and the proxy's ``__getattr__`` is slow.
        message = stored.message
        self.queue_name, self.actor_name, self.message_id = message.queue_name, message.actor_name, message.message_id
        self.job = job
        self.stored = stored
        self.consumer = consumer
        self.is_committed = stored.is_committed
        self.is_alone = self.is_abandoned = self.has_run = self.is_concluded = False
        self.error: BaseException | None = None
        self.broker = broker
        self._clerk = clerk
        self._value = job.value
        self._is_removed = False  # whether ``finish_in`` removed the job
        self._is_void = False  # no outcome is left to store
        self._retry: Outgoing | None = None
        self._followers: list[Outgoing] = []
        self._send_error: JobError | None = None
        self._outcome = _FINISH

    @property
    def claim(self) -> JobClaim:
        """The claim on the current job."""
        return self.job.wrapped.claim

    @property
    def token(self) -> int:
        """The fencing token of the current job."""
        return self.job.token

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.error = exception

    def clear_exception(self) -> None:
        super().clear_exception()
        self.error = None  # the traceback refers to this object

    def is_same(self, message: dramatiq.Message[Any]) -> bool:
        """Return whether ``message`` is this delivery's own message, as it is when Dramatiq retries the task."""
        return (message.message_id, message.queue_name) == (self.message_id, self.queue_name)

    def adopt(self, job: Job) -> None:
        """Continue with a job that this worker has taken again, unless another worker has changed it meanwhile."""
        if not self._is_void and not self._is_removed and job.attempt > self.job.attempt and job.value == self._value:
            former, self.job = self.claim, job
            _release(former)

    def abandon(self) -> Future[None]:
        """Put the job back in its queue without running the task, so that this delivery does not count."""
        self.is_abandoned = self._is_void = True
        return self.job.start(lambda: self.job.wrapped.return_unused())

    def record_last_delivery(self) -> bool:
        """Record in the job that this is its last delivery. Return False if the worker has lost the job."""
        job = self.job
        value = self._pristine().at(job.attempt, is_last=True).encode(self.claim.value_bytes_max)
        if is_stored := job.call(lambda: ensureDeferred(job.wrapped.claim.replace_value(value))):
            self._value = value
        return is_stored

    def job_fence(self) -> JobFence:
        """Return the transaction fence for ``finish_in``, which fails the transaction if the job has been lost.

        If the task has follow-ups, such as a pipeline step, the job is not removed until the ack.
        """
        stays = has_follow_ups(self.broker, self) or has_foreign_middleware(self.broker)
        value = self._pristine()._replace(is_committed=True).encode(self.claim.value_bytes_max) if stays else None

        def on_commit() -> None:
            self.is_committed, self._is_removed, self._value = True, not stays, value
            self._is_void = False

        def current() -> JobFence:  # the job may be replaced while the transaction runs
            return self.claim.fence(on_commit, value)

        def steps_given(entries: Mapping[str, Entry | None]) -> Sequence[Any] | None:
            if self.is_committed:
                return None
            steps = current().steps_given(entries)
            self._is_void = steps is None  # the LeaseLost that follows is no fault of the task
            return steps

        fence = current()._replace(steps_given=steps_given, on_commit=lambda: current().on_commit())
        return fence._replace(token=0) if self.is_committed else fence

    def send_later(self, message: dramatiq.Message[Any], delay: int | None) -> None:
        """Buffer a message that the middleware sends after the task. If it cannot be encoded, the job will fail."""
        try:
            stored = to_store(message, delay)
            if self.is_same(message) and not (self._retry or self.failed):
                stored = stored.at(self.job.attempt, is_last=False)
                self._retry = outgoing(self.broker, message, delay, stored, self.claim.value_bytes_max)
            else:
                self._followers.append(outgoing(self.broker, message, delay, stored))
        except Exception as error:
            self.fail_follow_up(error)
            raise

    def fail_follow_up(self, error: Exception) -> None:
        """Make the job fail when it ends, because a pipeline step or callback would otherwise be lost."""
        self._send_error = describe_error(error)

    def conclude(self) -> bool:
        """Determine the job's outcome. Return True if it only needs finishing, which can wait for the next request."""
        self.is_concluded = True
        if self.error is not None:
            with suppress(KVError):  # the Clerk's thread may still be handling an interrupted commit
                self.job.call(lambda: succeed(None))
        failure = self._send_error
        if self.is_committed:  # it must not run again, and nothing that waits for it may vanish
            is_awaited = self.stored.is_committed or has_follow_ups(self.broker, self)
            has_failed = is_awaited and (self.failed or self.error is not None)
        else:
            has_failed = self.failed
        if has_failed:
            failure = describe_error(self.error or "a middleware of Dramatiq has rejected the message")
        retry = None if failure or self.is_committed else self._retry
        self._outcome = _Outcome(failure, retry, tuple(self._followers))
        # A last delivery finishes immediately. Otherwise the next task could kill the worker, and this message would be
        # blamed.
        return self._outcome == _FINISH and not (self.is_alone or self._is_removed or self._is_void)

    def store_outcome(self) -> bool:
        """Store the outcome and end the claim. Return False if the job has been taken again, cancelled or cleared.

        Raises:
            KVError: the error is temporary, and the call can be retried.
        """
        job = self.job
        if self.is_abandoned:
            return True
        try:
            is_stored = self._is_void or self._execute_in_batches(job)
        except KVError as error:
            failure, retry, followers = self._outcome
            # A full group needs workers to keep finishing jobs. They wait only if a follow-up would be lost.
            if is_temporary(error) and (followers or not isinstance(error, GroupFull)):
                raise
            log.warning("The outcome of message %r may not have been stored: %s", self.message_id, error)
            if not self._is_removed and (followers or (retry and isinstance(error, BadRequest))):
                self._outcome = _Outcome(failure or describe_error(error))
                return self.store_outcome()
            self.close()
            return True
        if not is_stored:
            job.wrapped.claim.is_released = True
            job.start(job.wrapped.lease.end)
            return False
        _, retry, followers = self._outcome
        sent = () if self._is_void else (*followers, *([retry] if retry else []))
        self.close(is_removed=not self._is_void and retry is None)
        for each in sent:
            announce(self.broker, each)
        return True

    def finish_in_background(self) -> Future[bool]:
        """Finish the job in the background. The result is False if the worker has already lost the job."""
        claim = self.claim

        async def finish() -> bool:
            is_finished = await claim.execute(claim.steps_to_finish())
            _release(claim)
            return is_finished

        return self.job.start(lambda: ensureDeferred(finish()))

    def close(self, *, is_removed: bool = False) -> None:
        """Release the claim on the job.

        Unless ``is_removed``, this sends a request, which requeues an unfinished job.
        """
        self._is_void = True
        self.job.start(lambda: maybeDeferred(JobClaim.release_removed if is_removed else _release, self.claim))

    def forget(self) -> None:
        """Record that the job has been finished by other means."""
        self._is_void = True

    def _execute_in_batches(self, job: Job) -> bool:
        """Store the outcome. While the transaction is too large, halve the number of messages sent per transaction."""
        batch_max = len(self._outcome.followers)
        if self._is_removed:  # no claim keeps a repeated request from adding them again
            self._give_ids_to_followers()
        while True:
            followers = self._outcome.followers
            try:
                if len(followers) <= batch_max:
                    return self._execute(job)
                if not self._send_ahead(job, followers[: max(1, batch_max)]):
                    return False
            except BadRequest as error:
                is_too_large = isinstance(error, ValueTooLarge) or error.text == TOO_MANY_PARTS
                if not (batch_max and is_too_large and all(self._fits(each.job.value) for each in followers)):
                    raise
                batch_max //= 2
                self._give_ids_to_followers()

    def _give_ids_to_followers(self) -> None:
        """Make the follow-up messages idempotent, because they are not stored atomically with the outcome."""
        run = f"{self.claim.value_key} {self.options.get('retries')}"
        self._outcome = self._outcome._replace(followers=with_ids(self._outcome.followers, run))

    def _fits(self, value: str | bytes) -> bool:
        return len(value.encode() if isinstance(value, str) else value) <= self.claim.value_bytes_max

    def _send_ahead(self, job: Job, batch: Sequence[Outgoing]) -> bool:
        """Enqueue a batch of follow-up messages ahead of the outcome. Return False if the worker has lost the job."""
        sends = [each.job for each in batch]
        if self._is_removed:
            self._clerk.transact(then=sends)
        elif not job.call(lambda: ensureDeferred(job.wrapped.claim.execute(sends))):
            return False
        self._outcome = self._outcome._replace(followers=self._outcome.followers[len(batch) :])
        for each in batch:
            announce(self.broker, each)
        return True

    def _execute(self, job: Job) -> bool:
        failure, retry, followers = self._outcome
        sends = [each.job for each in followers]
        if self._is_removed:
            return not sends or bool(self._clerk.transact(then=sends))
        if failure is not None:
            message = without_options(self._pristine().message, "retries", "traceback")
            value = StoredMessage(message, self.is_committed).encode(self.claim.value_bytes_max)
        elif retry is not None:
            value = retry.job.value

        async def execute() -> bool:
            claim = job.wrapped.claim
            if failure is not None:
                return await claim.fail(claim.describe_failure(failure), value, sends)
            if retry is not None:
                return await claim.execute([*claim.steps_to_requeue(checked_delay(retry.job.delay), value), *sends])
            return await claim.execute([*claim.steps_to_finish(), *sends])

        try:
            return job.call(lambda: ensureDeferred(execute()))
        except GroupFull:
            if retry is None:
                raise
        # Without its traceback, the message grows only by the retry counter, which a full store allows.
        stored = StoredMessage.decode(value)
        value = stored._replace(message=without_options(stored.message, "traceback")).encode(self.claim.value_bytes_max)
        return job.call(lambda: ensureDeferred(execute()))

    def _pristine(self) -> StoredMessage:
        """Decode the message again, since the task and the middleware may have changed its arguments and options."""
        return StoredMessage.decode(self._value)


def _release(claim: JobClaim) -> None:
    claim.is_released = True
    claim.lease.end()
