"""Decides whether a worker may still finish, fail or requeue a job that it took (state_machine/keys/jobs).

This right is the worker's *claim* on the job. The claim can outlast the worker's lease, as long as nothing else has
happened to the job. To check that, the worker compares two things. The job's attempt counter increases whenever a
worker takes the job. The job's value key is deleted if the job is cancelled, cleared or retried. If both are unchanged,
the claim is still valid.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal

from twisted.internet.defer import Deferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.lock_blocks import unfenced
from twisted_kv.client.calls.optimistic import JobFence
from twisted_kv.client.calls.transactions import Delete, Enqueue, Is, Put, Transacted
from twisted_kv.client.coordination.stored_jobs import (
    FAILED_JOB_BYTES_MAX,
    FailedJob,
    JobError,
    steps_to_fail,
)
from twisted_kv.common.entry import Entry
from twisted_kv.errors import GroupFull
from twisted_kv.state_machine.keys.jobs import TakenJob, job_keys
from twisted_kv.state_machine.transactions import Condition

UNREVOKED_SECONDS_MAX: Final = 60.0
"""A finished job's lease has no keys. If it expires within this time, revoking it is not worth a request."""
LOST: Final = "the lease of this job has ended, so another worker may do it, or has done it"

Steps = Sequence[Put | Delete | Enqueue]


class JobClaim:
    """A worker's right to finish, fail or requeue a job during one attempt.

    Args:
        failed_ttl: the number of seconds for which the job is kept if it fails, or None for no limit.

    Attributes:
        prefix: the key prefix of the job's partition.
        value_key: the key of the job's value, which is unique across all queues.
        is_released: whether the worker has reported its result or returned the job, after which it can no longer change
            the job.
    """

    def __init__(self, clerk: KeyCalls, prefix: str, taken: TakenJob, lease: Lease, failed_ttl: float | None) -> None:
        self.name, self.attempt, self.token = taken.name, taken.attempt, taken.token
        self.lease = lease
        self.is_released = False
        self.value_key, self._waiting, self._running, self._worker = job_keys(prefix, taken.name)
        self._clerk = clerk
        self.prefix = prefix
        self._failed_ttl = failed_ttl
        self._value_revision_max = taken.token
        # A transaction that replaces the value does not report its revision. If its outcome is unknown, the changed
        # revisions invalidate this claim, so that no later result overwrites that value.
        self._fact: Literal["revision", "created"] = "revision"

    @property
    def is_held(self) -> bool:
        """Whether the lease still keeps other workers from taking the job."""
        return not (self.is_released or self.lease.is_ended or self.lease.is_lost)

    @property
    def value_bytes_max(self) -> int:
        """The cluster's size limit for the job's value."""
        return self._clerk._router.value_bytes_max

    def steps_to_finish(self) -> list[Put | Delete]:
        """Return the steps that remove the job."""
        return [Delete(self._worker), Delete(self._running), Delete(self.value_key)]

    def steps_to_requeue(self, delay: float, value: str | bytes | None) -> list[Put | Delete]:
        """Return the steps that requeue the job after ``delay`` seconds, and replace its value if ``value`` is given.

        Without a delay, no step is needed to requeue the job, because that happens when its lease ends.
        """
        steps: list[Put | Delete] = [] if value is None else [Put(self.value_key, value)]
        if delay:
            delayed = f"{self.prefix}delayed/{self.name}"
            # Recreate the worker key, which invalidates this worker's token.
            steps += [Delete(self._worker), Put(self._worker, "", ttl=delay), Put(delayed, "", ttl=delay)]
        return steps

    def steps_to_return(self) -> list[Put | Delete]:
        """Return the steps that undo this attempt, so that it does not count."""
        return [Put(self._running, str(self.attempt - 1))]

    async def execute(self, steps: Steps, timeout: float | None = None) -> bool:
        """Execute steps, unless the job has been taken again, cancelled or cleared. Return whether they were executed.

        While the lease lasts, this takes one request. If the lease has ended and the job is waiting in the queue again,
        the same transaction first marks the job as running.
        """
        router = self._clerk._router
        deadline, count = router.deadline_after(timeout), str(self.attempt)
        unchanged = [
            Is(self.value_key, exists=True),
            Condition(self.value_key, self._fact, "<", self._value_revision_max + 1),
        ]
        # Try the states in the order in which a job passes through them, so that it cannot slip between two requests.
        # Rewriting the counter shows a full store that the steps belong to an existing job.
        states: Sequence[tuple[Sequence[Any], Steps]] = (
            ([self._has_worker_key()], ()),
            ([*unchanged, Is(self._running, value=count)], (Put(self._running, count),)),
            ([*unchanged, Is(self._waiting, value=count)], (Delete(self._waiting), Put(self._running, count))),
        )
        for when, first in states:
            if await self._transact(when, [*first, *steps], router.seconds_until(deadline)):
                return True
        return False

    def describe_failure(self, error: JobError) -> FailedJob:
        """Return the details to store if this attempt fails with the given error."""
        router = self._clerk._router
        traceback = error.traceback if router.value_bytes_max >= FAILED_JOB_BYTES_MAX else None
        return FailedJob(self.attempt, error.text, router.unix_time(), router.process_name() or None, traceback)

    async def fail(self, facts: FailedJob, value: str | bytes, more: Steps = ()) -> bool:
        """Mark the job as failed, and execute ``more`` steps, like ``execute``. A full store gets fewer details."""
        router = self._clerk._router
        deadline = router.deadline_after(None)

        async def store(details: FailedJob) -> bool:
            steps = steps_to_fail(self.prefix, self.name, value, details, self._failed_ttl)
            return await self.execute([*steps, *more], router.seconds_until(deadline))

        try:
            return await store(facts)
        except GroupFull:
            return await store(facts.shortened())

    async def replace_value(self, value: str | bytes) -> bool:
        """Replace the job's value and keep the job. Return False, and change nothing, if the lease has expired."""
        done = await self._transact([self._has_worker_key()], [Put(self.value_key, value)], None)
        if done:
            self._value_revision_max = done.revision
        return done.succeeded

    def fence(self, on_commit: Callable[[], None], value: str | bytes | None = None) -> JobFence:
        """Return the JobFence with which a transaction checks that this worker still owns the job.

        The transaction then removes the job or, if ``value`` is given, keeps the job and replaces its value.
        """
        held_steps = self.steps_to_finish()
        late_steps = [Delete(self._waiting), *held_steps]
        if value is not None:
            late_steps = [Put(self.value_key, value)]
            held_steps = [*late_steps, Put(self._worker, "", keep_ttl=True)]

        def steps_given(entries: Mapping[str, Entry | None]) -> Steps | None:
            stored, worker = entries[self.value_key], entries[self._worker]
            counter = entries[self._running] or entries[self._waiting]
            if self.is_released or stored is None or counter is None:
                return None
            if counter.value != str(self.attempt) or stored.revision > self._value_revision_max:
                return None
            return held_steps if worker is not None and worker.revision == self.token else late_steps

        def committed() -> None:  # may run in another Clerk's reactor, so it must not touch the lease
            if value is None:
                self.is_released = True
            else:
                self._fact = "created"
            on_commit()

        keys = (self.value_key, self._waiting, self._running, self._worker)
        token = self.token if self.is_held else 0
        return JobFence(self._worker, token, held_steps, keys, steps_given, LOST, committed)

    def release_removed(self) -> None:
        """Give up the job and end its lease, after a transaction has deleted the job's keys."""
        self.is_released = True
        if self.lease.ttl <= UNREVOKED_SECONDS_MAX:
            self.lease.forget()
        self.lease.end()

    def _transact(self, when: Sequence[Any], steps: Steps, timeout: float | None) -> Deferred[Transacted]:
        """Execute steps whatever lock the worker has lost, because the conditions check that it still has the job."""
        return unfenced(lambda: self._clerk.transact(when, steps, timeout=timeout))

    def _has_worker_key(self) -> Is:
        if self._fact == "created":
            return Is(self._worker, created=self.token)
        return Is(self._worker, revision=self.token)
