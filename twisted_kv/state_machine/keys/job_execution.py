"""Computes the effect of taking or finishing a job (state_machine/keys/jobs) without applying it."""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.feature_level import PRIORITY_LEVEL
from twisted_kv.state_machine.keys.footprints import Access, Footprint
from twisted_kv.state_machine.keys.job_names import priorities_in_use, priority_of, range_of_priority
from twisted_kv.state_machine.keys.job_partitions import LAYOUT_KEY, OLDER_WORKER_KEY, parse_layout
from twisted_kv.state_machine.keys.jobs import (
    JOB_RESULTS,
    FinishedJob,
    FinishJob,
    NoJob,
    TakeJob,
    TakenJob,
    job_keys,
    range_of_kind,
)
from twisted_kv.state_machine.keys.key_table import NO_END, KeyTable
from twisted_kv.state_machine.keys.leases import End
from twisted_kv.state_machine.keys.records import next_record, numbers_of, value_in
from twisted_kv.state_machine.keys.transaction_execution import Effect
from twisted_kv.state_machine.operations import to_number
from twisted_kv.state_machine.replay.old_levels import marks_old_workers
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import STEP_WORK, Work

RETURNED_MAX: Final = 8
"""The most abandoned jobs that one take requeues. It affects replicated results, so it must not change."""


def take_job(keys: KeyTable, prefix: str, change: TakeJob, level: int) -> Work[Effect]:
    """Return the effect of a TakeJob. It changes keys only if a job is taken."""
    revision = keys.revision + 1
    changed: dict[str, Value | None] = {}
    is_locked = False

    def is_free(name: str) -> bool:
        nonlocal is_locked
        if keys.locks.rows and any(key in keys.locks.locked for key in job_keys(prefix, name)):
            is_locked = True
            return False
        return True

    yield from keys.order.sort()
    returned = [*filter(is_free, islice(_abandoned(keys, prefix), RETURNED_MAX))]
    for each in returned:
        _, waiting, running, _ = job_keys(prefix, each)
        changed[running], changed[waiting] = None, next_record(None, keys.get(running) or "", revision)
        yield 4 * STEP_WORK
    name = yield from _first_waiting(keys, prefix, level, is_free)
    if returned and (name is None or (level >= PRIORITY_LEVEL and priority_of(returned[0]) > priority_of(name))):
        name = returned[0]
    if name is None:
        return Effect({}, {}, Done(JOB_RESULTS.encode(NoJob(keys.revision, is_locked))))
    value_key, waiting, running, worker = job_keys(prefix, name)
    attempt = 1 + max(0, min(to_number(value_in(changed.get(waiting) or keys.records[waiting])) or 0, 2**62))
    changed[waiting] = None
    changed[running], changed[worker] = next_record(None, str(attempt), revision), next_record(None, "", revision)
    value = keys.get(value_key)
    yield STEP_WORK + 3 * len(value or "")
    text, data = (value, None) if isinstance(value, str) else (None, value)
    ends = dict.fromkeys(changed, NO_END) | {worker: End(0, change.lease)}
    return Effect(changed, ends, Done(JOB_RESULTS.encode(TakenJob(name, text, data, attempt, revision))))


def waiting_ranges(keys: KeyTable, prefix: str, level: int) -> Iterator[tuple[str, str]]:
    """Yield the ranges of ``waiting`` keys in the order in which jobs are taken. The keys must be sorted."""
    if level < PRIORITY_LEVEL:
        yield range_of_kind(prefix, "waiting")
    else:
        for priority in priorities_in_use(keys.order, prefix, "waiting"):
            yield range_of_priority(prefix, "waiting", priority)


def _first_waiting(keys: KeyTable, prefix: str, level: int, is_free: Callable[[str], bool]) -> Work[str | None]:
    """Return the name of the first waiting job that is not locked."""
    for start, end in waiting_ranges(keys, prefix, level):
        for key in (yield from keys.creation_orders.by_age(keys, start, end)):
            if is_free(name := key.removeprefix(f"{prefix}waiting/")):
                return name
            yield STEP_WORK
    return None


def mark_of_older_worker(keys: KeyTable, prefix: str, level: int) -> str | None:
    """Return the key to put after a take by a worker that does not support partitions, or None if none is needed."""
    key = prefix + OLDER_WORKER_KEY
    if not marks_old_workers(level) or key in keys or parse_layout(keys.get(prefix + LAYOUT_KEY)).size == 1:
        return None
    return None if keys.locks.rows and keys.locks.blocks(Access.exclusive(Footprint((key,))), level) else key


def finish_job(keys: KeyTable, prefix: str, change: FinishJob) -> Effect:
    """Return the effect of a FinishJob on the keys."""
    value, _, running, worker = job_keys(prefix, change.name)
    record = keys.record(worker)
    if record is None or numbers_of(record)[1] != change.token:
        return Effect({}, {}, Done(JOB_RESULTS.encode(FinishedJob("lost" if value in keys else "absent"))))
    removed = [key for key in (value, running, worker) if key in keys]
    return Effect(
        dict.fromkeys(removed), dict.fromkeys(removed, NO_END), Done(JOB_RESULTS.encode(FinishedJob("removed")))
    )


def _abandoned(keys: KeyTable, prefix: str) -> Iterator[str]:
    """Yield the names of the running jobs without a worker, in ascending order.

    Each worker has a running job. So a range of names contains an abandoned job if it has more running jobs than
    workers, and a binary search finds the first one without examining the others.
    """
    order = keys.order
    (running, running_end), (worker, worker_end) = range_of_kind(prefix, "running"), range_of_kind(prefix, "worker")
    indexes, workers_end = range(order.position(running), order.position(running_end)), order.position(worker_end)

    def worker_at(index: int) -> str:
        return worker + order.key_at(index)[len(running) :]

    def surplus(index: int) -> int:
        """Return the number of running jobs from this one on, minus the number of their workers."""
        return indexes.stop - index - (workers_end - order.position(worker_at(index)))

    while indexes and (count := surplus(indexes[0])) > 0:
        if worker_at(indexes[0]) in keys:
            # The last job at which the surplus is still this large has no worker.
            indexes = indexes[bisect_left(indexes, True, key=lambda index: surplus(index) < count) - 1 :]
        yield worker_at(indexes[0])[len(worker) :]
        indexes = indexes[1:]
