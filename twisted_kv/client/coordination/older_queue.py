"""Takes and finishes jobs with ordinary transactions, for groups whose feature level is below JOBS_LEVEL.

With this method, several workers can choose the same job. One of them gets the job, and the rest retry.
"""

from collections.abc import Callable, Sequence
from typing import Final

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.transactions import Delete, Get, Is, Put
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.keys.jobs import FinishedJob, FinishJob, NoJob, TakenJob, job_keys, range_of_kind
from twisted_kv.state_machine.transactions import READ_STEP, ByAge, Step, Transaction, TransactionResult

CHOICES_MAX: Final = 64
"""Concurrent workers choose at random among at most this many of the oldest jobs."""


class OlderQueue:
    """Takes and finishes the jobs of the queue with a given prefix, using only ordinary transactions.

    ``draw_number`` returns a random integer with the given number of bits.
    """

    def __init__(self, clerk: KeyCalls, prefix: str, draw_number: Callable[[int], int]) -> None:
        self._clerk = clerk
        self._prefix = prefix
        self._draw_number = draw_number

    async def take(self, lease: Lease) -> TakenJob | NoJob | None:
        """Take one of the oldest waiting jobs. Return None if another worker was faster."""
        while True:
            waiting, is_abandoned, revision = await self._read_state()
            if not is_abandoned:
                break
            router = self._clerk._router
            await router.due_jobs.requeue_abandoned(self._prefix, router.deadline_after(None))
        if not waiting:
            return NoJob(revision)
        return await self._begin(waiting[self._draw_number(32) % len(waiting)], lease)

    async def finish(self, change: FinishJob) -> FinishedJob:
        """Remove a job, without ending its lease."""
        value, _, running, worker = job_keys(self._prefix, change.name)
        done = await self._clerk.transact(
            when=[Is(worker, created=change.token)],
            then=[Delete(value), Delete(running), Delete(worker)],
            otherwise=[Get(value)],
        )
        return FinishedJob("removed" if done.succeeded else "absent" if done.results[0] is None else "lost")

    async def _read_state(self) -> tuple[Sequence[Entry], bool, int]:
        """Return some waiting jobs, whether any running job has no worker, and the shard's revision.

        A single worker gets only the oldest job. With more workers, more jobs are returned, to reduce collisions.
        """
        counts = [self._read_step(kind, keys_max=0) for kind in ("running", "worker", "delayed")]
        result = await self._read(self._read_step("waiting", by_age=ByAge(CHOICES_MAX)), *counts)
        found, (running_count, _), (worker_count, _), (delayed_count, _) = result.results
        oldest_first = sorted([Entry(*stored) for stored in found], key=lambda entry: entry.created)
        choices = min(CHOICES_MAX, 1 + 4 * max(0, worker_count - delayed_count))
        return oldest_first[:choices], running_count > worker_count, result.revision

    async def _begin(self, chosen: Entry, lease: Lease) -> TakenJob | None:
        name, attempt = chosen.key.rpartition("/")[2], int(chosen.value) + 1
        value_key, waiting, running, worker = job_keys(self._prefix, name)
        done = await self._clerk.transact(
            when=[Is(waiting, created=chosen.created)],
            then=[
                Delete(waiting),
                Put(running, str(attempt)),
                Put(worker, "", lease=lease),
                Get(value_key),
                Get(worker),
            ],
        )
        if not done.succeeded:
            return None
        found, own = done.results[-2:]
        value = None if found is None else found.value
        text, data = (value, None) if isinstance(value, str) else (None, value)
        return TakenJob(name, text, data, attempt, own.created)

    def _read_step(self, kind: str, keys_max: int | None = None, by_age: ByAge | None = None) -> Step:
        start, end = range_of_kind(self._prefix, kind)
        return Step(READ_STEP, start, end=end, keys_max=keys_max, by_age=by_age)

    async def _read(self, *steps: Step) -> TransactionResult:
        return await self._clerk._router.read_steps(self._prefix, Transaction((), steps))
