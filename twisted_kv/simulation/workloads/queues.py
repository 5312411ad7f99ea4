"""Clients that add and run a queue's jobs, and check that a job has one worker at a time and finishes only once.

They also check that an ID admits one job, and that a worker overlooks no partition, while the partition count grows.
The reference model checks each request where it is executed.
"""

from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.optimistic import Tx
from twisted_kv.client.calls.transactions import Enqueue, Get, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.job_queue import Job, JobQueue
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.coordination import TTL_SECONDS, ProtectedResource
from twisted_kv.simulation.workloads.fenced_writes import FencedWriter
from twisted_kv.simulation.world.world import between, chance, one_of
from twisted_kv.state_machine.keys.job_partitions import other_partitions_prefix

PREFIX: Final = "queue/"
"""The prefix of all keys that these clients use."""
JOBS_MAX: Final = 3
"""The maximum number of jobs per Clerk."""
WAIT_SECONDS: Final = (0.0, 1.5)
WORK_SECONDS: Final = (0.0, 0.4)
CROSS_SHARD_SHARE: Final = 0.3
FENCED_SHARE: Final = 0.5
"""Share of jobs that are finished in a transaction."""
ATTEMPTS_MAX: Final = (None, None, 2)
PARTITIONED_SHARE: Final = 0.5
"""Share of runs in which the queue gets partitions."""
RAISE_SHARE: Final = 0.3
"""Share of jobs before which a client asks for one more partition."""
PARTITIONS_MAX: Final = 9
PRIORITIES: Final = (0, 0, 0, 1, 100, -100)
ID_SHARE: Final = 0.6
JOBS_PER_ID: Final = 3
CONFIRMING_SHARE: Final = 0.4
"""Share of the requests for a job of a partitioned queue that do not wait."""


class JobRecords:
    """What the workers of a queue have seen.

    Args:
        has_lost_writes: returns whether a shard of the queue has lost writes, so that finished jobs can return.
        is_partitioned: whether the clients raise the queue's partition count.

    Attributes:
        resources: the resource that each job protects like a lock, by the job's value.
        finished: value of a finished job → the token of its last worker.
        partitions: the highest partition count that a client has asked for.
        id_count: the number of jobs that were sent with an ID.
        values: ID → the value of the first job that was delivered with this ID.
    """

    def __init__(
        self,
        make_resource: Callable[[], ProtectedResource],
        has_lost_writes: Callable[[], bool],
        is_partitioned: bool = False,
    ) -> None:
        self.is_partitioned = is_partitioned
        self.partitions = 1
        self.id_count = 0
        self.values: dict[str, str] = {}
        self.has_lost_writes = has_lost_writes
        self.resources: defaultdict[str, ProtectedResource] = defaultdict(self._make)
        self.finished: dict[str, int] = {}
        self.violations: list[str] = []
        self._make_resource = make_resource

    def _make(self) -> ProtectedResource:
        resource = self._make_resource()
        resource.violations = self.violations
        return resource


class QueueClient(ClerkOwner):
    """Adds and runs jobs, through a series of Clerks.

    Args:
        other_tag: a tag in another shard, for cross-shard transactions that lock the queue's keys.
    """

    def __init__(self, context: ClientContext, queue: str, other_tag: str, records: JobRecords) -> None:
        super().__init__(context)
        self.violations = records.violations
        self._queue = queue
        self._other_key = f"{PREFIX}{{{other_tag}}}/order"
        self._records = records
        self._count = 0
        self._writer = FencedWriter(self._clock, self._random, self._timeout, (queue, other_tag), self.violations)

    async def _act(self) -> None:
        clerk = self._make_clerk()
        clerk.timeout = self._timeout
        for _ in range(one_of(self._random, range(1, JOBS_MAX + 1))):
            if self._stopping or clerk.is_closed:
                break
            try:
                await self._add_and_do(clerk)
            except BadRequest as error:
                self.violations.append(f"a call of a queue is refused: {error!r}")
            except KVError, CancelledError:
                await deferLater(self._clock, between(self._random, *WORK_SECONDS))
        await clerk.close()

    async def _add_and_do(self, clerk: Clerk) -> None:
        records, partitions = self._records, None
        if records.is_partitioned and chance(self._random, RAISE_SHARE):
            partitions = records.partitions = min(records.partitions + 1, PARTITIONS_MAX)
        if chance(self._random, 0.8 if records.is_partitioned else 0.5):
            await self._add(clerk, partitions)
        ttl, attempts_max = one_of(self._random, TTL_SECONDS), one_of(self._random, ATTEMPTS_MAX)
        queue = clerk.queue(self._queue, ttl=ttl, attempts_max=attempts_max, partitions=partitions)
        if not (records.is_partitioned and chance(self._random, CONFIRMING_SHARE)):
            job: Any = await self._for_a_while(queue.next())
        elif (job := await self._for_a_while(ensureDeferred(self._take_if_waiting(clerk, queue)))) is None:
            return
        if records.values.setdefault(job.id, job.value) != job.value and not records.has_lost_writes():
            self.violations.append(f"the jobs {records.values[job.id]} and {job.value} both have the ID {job.id}")
        if job.attempt > (attempts_max or inf):
            self.violations.append(f"the job {job.value} begins although it has used its {attempts_max} attempts")
        if job.token > self._records.finished.get(job.value, inf) and not self._records.has_lost_writes():
            self.violations.append(f"the job {job.value} begins again after it was finished")
        resource = self._records.resources[job.value]
        resource.enter(job)
        await deferLater(self._clock, between(self._random, *WORK_SECONDS))
        resource.leave(job)
        await self._end(clerk, job)

    async def _add(self, clerk: Clerk, partitions: int | None) -> None:
        self._count += 1
        others = [Put(self._other_key, "")] if chance(self._random, CROSS_SHARD_SHARE) else []
        value, delay, id = f"{self._name}/{self._count}", one_of(self._random, (0.0, 0.0, 0.3)), None
        priority = one_of(self._random, PRIORITIES)
        if chance(self._random, ID_SHARE):
            id = f"id-{self._records.id_count // JOBS_PER_ID}"
            self._records.id_count += 1

        async def add(tx: Tx) -> None:
            tx.enqueue(self._queue, value, delay=delay, id=id, priority=priority)

        if partitions is not None:
            await clerk.queue(self._queue, partitions=partitions).put(value, delay=delay, id=id, priority=priority)
        elif others or chance(self._random, 0.5):
            await clerk.transact(then=[*others, Enqueue(self._queue, value, delay, id, priority)])
        else:
            await clerk.transaction(add)

    async def _take_if_waiting(self, clerk: Clerk, queue: JobQueue) -> Job | None:
        """Take a job without waiting. If there is none, check that no job has been waiting all the time."""
        keys = [key async for key in clerk.keys(other_partitions_prefix(self._queue)) if "}/waiting/" in key]
        before = await clerk.entry(one_of(self._random, keys)) if keys else None
        await queue.counts()  # a Clerk may otherwise use a layout that is a second old
        if (job := await queue.next(wait=0)) is None and before is not None:
            after = await clerk.entry(before.key)
            if after is not None and after.revision == before.revision and not self._records.has_lost_writes():
                self.violations.append(f"a worker has found no job, although {before.key} has been waiting")
        return job

    async def _end(self, clerk: Clerk, job: Job) -> None:
        if chance(self._random, CROSS_SHARD_SHARE):
            locking = clerk.transact(then=[Put(self._other_key, ""), Get(job.key_of("value"))])
            locking.addErrback(lambda failure: failure.trap(KVError))
        if chance(self._random, 0.4):
            await self._for_a_while(job.give_back(delay=one_of(self._random, (0.0, 0.3))))
            return
        with suppress(CancelledError):
            if not chance(self._random, FENCED_SHARE):
                await self._for_a_while(job.finish())
            elif not await self._writer.finish(clerk, job, self._records.resources[job.value].tokens):
                return
            self._records.finished[job.value] = min(job.token, self._records.finished.get(job.value, job.token))

    async def _for_a_while(self, call: Deferred[Any]) -> Any:
        return await for_a_while(call, self._clock, between(self._random, *WAIT_SECONDS))


async def for_a_while(call: Deferred[Any], clock: IReactorTime, seconds: float) -> Any:
    """Return the result of a call, but cancel the call if it takes longer than ``seconds``."""
    timer = clock.callLater(seconds, call.cancel)
    try:
        return await call
    finally:
        if timer.active():
            timer.cancel()
