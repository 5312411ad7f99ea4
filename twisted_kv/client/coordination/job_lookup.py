"""Finds jobs without reading the values of others. One job is looked for where ``cancel`` does (stored_jobs)."""

from typing import Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.stored_jobs import JobState, StoredJob, StoredJobs, failed_keys
from twisted_kv.errors import Overloaded
from twisted_kv.state_machine.keys.job_names import GENERATED_ID, id_of

OVERDUE_JOBS_MAX: Final = 2000
"""A job's ID key expires a day after the job is due. At most this many such jobs of a partition are searched."""


def locate_jobs(queue: JobQueue, state: JobState, limit: int) -> Deferred[list[StoredJob]]:
    """Like ``JobQueue.jobs``, but each job has the key of its value instead of the value."""
    return ensureDeferred(queue._stored(None).jobs(state, limit, lacks_values=True))


def find_job(queue: JobQueue, id: str) -> Deferred[StoredJob | None]:
    """Fire with the job that has this ID, or with None if it is finished, canceled or unknown.

    Fails with Overloaded if the job may be among too many overdue ones.
    """
    found: list[StoredJob] = []

    async def find(jobs: StoredJobs, id: str) -> bool:
        found.extend(await _find_in_partition(jobs, id))
        return bool(found)

    return ensureDeferred(queue._stored(None)._change(id, find)).addCallback(lambda _: found[0] if found else None)


async def _find_in_partition(jobs: StoredJobs, id: str) -> list[StoredJob]:
    clerk, prefix = jobs._clerk, jobs._prefix
    known, failed = await jobs._look_up(id)
    name = failed or (known and known.value) or (id if GENERATED_ID.fullmatch(id) else await _find_overdue(jobs, id))
    if not name:
        return []
    failed_key, failed_value = failed_keys(prefix, name)
    for _ in range(2):  # the job can fail, or be retried, between two reads
        if (stored := await clerk.entry(f"{prefix}value/{name}")) and (present := await jobs._present_jobs([stored])):
            return [replace(present[name], value=stored.value)]
        if (facts := await clerk.entry(failed_key)) and (value := await clerk.get(failed_value, None)) is not None:
            return [replace(jobs._failed_jobs([facts])[name], value=value)]
    return []


async def _find_overdue(jobs: StoredJobs, id: str) -> str | None:
    count = 0
    for start, end in await jobs._ranges_without_id_keys():
        async for key in jobs._clerk.keys(jobs._prefix, start=start, end=end, limit=OVERDUE_JOBS_MAX - count):
            if id_of(name := key.rpartition("/")[2]) == id:
                return name
            count += 1
    if count == OVERDUE_JOBS_MAX:
        raise Overloaded(f"the queue has too many overdue jobs to find the job {id!r}")
    return None
