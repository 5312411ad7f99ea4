"""The steps that add jobs to their queues (state_machine/keys/jobs)."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from twisted.internet.defer import ensureDeferred

from twisted_kv.client.calls.leases import Seconds, in_seconds, to_ms
from twisted_kv.client.calls.queue_layouts import KnownQueue, KnownQueues, has_value, id_kind
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import AnyStep, Enqueue, Increment, Is, Put
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, WrongType, by_name
from twisted_kv.state_machine.keys.job_names import NUMBER_BITS, PRIORITY_MAX, job_name
from twisted_kv.state_machine.keys.job_partitions import PARTITIONS_MAX, partition_of_id
from twisted_kv.state_machine.keys.jobs import job_keys
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.operations import check_key


def checked_delay(given: Seconds) -> float:
    """Return a delay in seconds. Raises WrongType or BadRequest if it is invalid."""
    if (delay := in_seconds(given)) != 0:
        to_ms(delay, "a delay other than 0")
    return delay


def checked_priority(given: Any) -> int:
    """Return a job's priority as a plain int. Raises BadRequest if it is invalid."""
    if not isinstance(given, int) or isinstance(given, bool) or abs(given) > PRIORITY_MAX:
        raise BadRequest(f"a priority must be a whole number from {-PRIORITY_MAX} to {PRIORITY_MAX}")
    return int(given)


def checked_id(id: Any) -> str:
    """Return a job's ID as a plain str. Raises WrongType or BadRequest if it is invalid."""
    if not isinstance(id, str):
        raise WrongType(f"the id of a job is text, not {type(id).__name__}")
    if not id:
        raise BadRequest("the id of a job is empty: all such jobs would count as one")
    return str.__str__(id)


def id_key(prefix: str, id: str, size: int) -> str:
    """Return the key for a job ID in the partition with this prefix, while the queue has ``size`` partitions."""
    return f"{prefix}{id_kind(size)}/{checked_id(id)}"


class Receipt:
    """Records whether a transaction's last attempt skipped a job because its ID was in use."""

    is_duplicate = False


class TrackedEnqueue(Enqueue, frozen=True, kw_only=True):
    """An Enqueue whose sender needs to know whether the job was added, and can ask for ``partitions``."""

    receipt: Receipt
    partitions: int = 1


async def prepare_jobs(
    router: Router, known: KnownQueues, steps: Iterable[AnyStep | Enqueue], deadline: float
) -> NewJobs:
    """Prepare to add the jobs in these steps, and return a NewJobs object that names them.

    Due jobs are requeued first, so that the new jobs do not overtake them. Partitioned queues promise no such order.
    """
    jobs = [step for step in steps if isinstance(step, Enqueue)]
    queues: dict[str, KnownQueue] = {}
    wanted: dict[KnownQueue, int] = {}
    for job in jobs:
        if not isinstance(job.queue, str) or job.queue not in queues:
            queues[job.queue] = known.get(job.queue)
        queue = queues[job.queue]
        wanted[queue] = max(wanted.get(queue, 1), getattr(job, "partitions", 1))
    unpartitioned = [queue for queue, size in wanted.items() if size == queue.layout.size == 1]
    for queue in unpartitioned:
        queue.refresh_if_older()
    await router.due_jobs.before_adding([queue.prefix(0) for queue in unpartitioned], deadline)
    for queue, size in wanted.items():
        await queue.prepare(size, deadline)
    new = NewJobs(router, queues, jobs)
    if new.id_keys:
        with new.explaining_denial():
            await new.find_former_ids(jobs, deadline)
    return new


class NewJobs:
    """Generates the names and steps for the jobs that one transaction adds.

    Each name contains a number. The numbers ascend, because jobs that are added together are taken in name order. In a
    partitioned queue, the lowest bits are the partition, so that a job can be found by its generated ID.

    A job with an ID goes to the partition of that ID. The other jobs of a queue all go to the same partition.

    Attributes:
        id_keys: the ID keys that the jobs would create.
        used_ids: the ID keys whose IDs are known to be in use.
        layouts: the layout keys that the transaction must check, and their expected values. With an outdated layout, an
            ID could be added twice, or a job could go to a partition that no longer exists.
    """

    def __init__(self, router: Router, queues: Mapping[str, KnownQueue], jobs: Sequence[Enqueue]) -> None:
        self._router = router
        self._now = router.unix_time()
        self._number = router.random.getrandbits(NUMBER_BITS - 1)
        self._queues = queues
        self._layouts = {name: queue.layout for name, queue in queues.items()}
        self._partitions = {name: queue.next_partition(queue.layout.size) for name, queue in queues.items()}
        self.id_keys = [*{self._id_key(job): None for job in jobs if job.id is not None}]
        self.used_ids: set[str] = set()
        self._checked = {
            queue.layout_key(self._partition_of(job)): queue
            for job in jobs
            if (queue := queues[job.queue]).is_readable and (job.id is not None or queue.layout.size > 1)
        }
        self.layouts = {key: queue.layout.value for key, queue in self._checked.items()}

    def layout_conditions(self) -> list[Is]:
        """Return the conditions under which the cached layouts are current."""
        return [has_value(key, value) for key, value in self.layouts.items()]

    async def correct_layouts(self, values: Mapping[str, Any], deadline: float) -> bool:
        """Update the cached layouts, given the values of the keys in ``layouts``. Return whether any was outdated."""
        outdated = {self._checked[key]: values.get(key) for key, old in self.layouts.items() if values.get(key) != old}
        for queue, value in outdated.items():
            await queue.correct(value, deadline)
        return bool(outdated)

    def explaining_denial(self) -> AbstractContextManager[None]:
        """Return a context that adds the permissions that partitioned queues need to a NotAuthorized error."""
        for queue in self._queues.values():
            if queue.layout.size > 1:
                return queue.explaining_denial()
        return nullcontext()

    async def find_former_ids(self, jobs: Iterable[Enqueue], deadline: float) -> None:
        """Look for the jobs' IDs in the partitions that they had before the partition count was raised.

        This need not be a part of the transaction, because the layout conditions keep others from adding such keys.
        """
        current: dict[str, str] = {}
        places: dict[tuple[KnownQueue, int, int], list[str]] = {}
        for job in jobs:
            queue = self._queues[job.queue]
            for size in () if job.id is None else self._layouts[job.queue].sizes[:-1]:
                partition = partition_of_id(id := checked_id(job.id), size)
                if queue.may_have_ids(size, partition):
                    if refused := check_key(key := id_key(queue.prefix(partition), id, size)):
                        raise by_name(refused.error, refused.text)
                    current[key] = self._id_key(job)
                    places.setdefault((queue, size, partition), []).append(key)
        if places:
            timeout = self._router.seconds_until(deadline)
            reads = [
                queue.find_ids(size, partition, keys, timeout) for (queue, size, partition), keys in places.items()
            ]
            self.used_ids.update(current[key] for keys in await gather([*map(ensureDeferred, reads)]) for key in keys)

    def add(self, job: Enqueue) -> tuple[str, list[AnyStep]]:
        """Return a job's name and the steps that add it. The steps fail with WrongType if the job's ID is in use."""
        partition, delay = self._partition_of(job), checked_delay(job.delay)
        prefix = self._queues[job.queue].prefix(partition)
        self._number += 1 if self._layouts[job.queue].size == 1 else 1 + (partition - self._number - 1) % PARTITIONS_MAX
        name = job_name(self._now + delay, self._number, job.id, checked_priority(job.priority))
        value, waiting, running, worker = job_keys(prefix, name)
        steps: list[AnyStep] = [Put(value, job.value), Put(running if delay else waiting, "0")]
        if delay:
            steps += [Put(worker, "", delay), Put(f"{prefix}delayed/{name}", "", delay)]
        if job.id is not None:
            # The increment fails if the key exists, because its value is not a number. A condition would instead
            # execute the ``otherwise`` steps.
            key = self._id_key(job)
            steps += [
                Increment(key, 0),
                Put(key, name, min(self._router.settings.id_seconds + delay, TTL_MS_MAX / 1000)),
            ]
        return name, steps

    def expand(self, steps: Iterable[AnyStep | Enqueue], used: Collection[str] = ()) -> list[list[AnyStep]]:
        """Translate each step into a list of steps that the servers support.

        An Enqueue becomes an empty list if its ID key is in ``used`` or ``used_ids``, or if an earlier step has the
        same ID key.
        """
        seen, parts = {*used, *self.used_ids}, []
        for step in steps:
            if not isinstance(step, Enqueue):
                parts.append([step])
                continue
            keys = () if step.id is None else [self._id_key(step)]
            parts.append(self.add(step)[1] if seen.isdisjoint(keys) else [])
            seen.update(keys)
            if isinstance(step, TrackedEnqueue):
                step.receipt.is_duplicate = not parts[-1]
        return parts

    def _partition_of(self, job: Enqueue) -> int:
        if job.id is None:
            return self._partitions[job.queue]
        return partition_of_id(checked_id(job.id), self._layouts[job.queue].size)

    def _id_key(self, job: Enqueue) -> str:
        prefix = self._queues[job.queue].prefix(self._partition_of(job))
        return id_key(prefix, checked_id(job.id), self._layouts[job.queue].size)
