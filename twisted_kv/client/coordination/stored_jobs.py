"""Counts, lists, cancels and retries the jobs of one partition of a queue, with ordinary reads and transactions."""

import re
from collections.abc import Iterable, Sequence
from functools import partial
from traceback import format_exception, format_exception_only
from typing import Any, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import asdict, astuple
from twisted.internet.defer import ensureDeferred, succeed

from twisted_kv.client.calls.key_calls import KeyCalls, for_each_key
from twisted_kv.client.calls.lock_blocks import Fences
from twisted_kv.client.calls.new_jobs import id_key
from twisted_kv.client.calls.prefix_deletion import delete_ranges
from twisted_kv.client.calls.transactions import Delete, Put
from twisted_kv.common.entry import Entry
from twisted_kv.errors import by_name
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.keys.job_names import (
    COUNTED_KINDS,
    GENERATED_ID,
    ID_CHARACTERS_MAX,
    PRIORITIES,
    JobCounts,
    counts_from,
    escaped,
    id_of,
    priority_of,
    range_by_time,
    range_of_priority,
    time_part,
)
from twisted_kv.state_machine.keys.jobs import job_keys, range_of_kind
from twisted_kv.state_machine.operations import DELETE, PUT, check_key, to_number
from twisted_kv.state_machine.transactions import READ_STEP, TRANSACT, Condition, Step, Transaction, TransactionResult

JobState = Literal["waiting", "running", "delayed", "failed"]
ERROR_CHARACTERS_MAX: Final = 1000
TRACEBACK_CHARACTERS_MAX: Final = 4000
FAILED_JOB_BYTES_MAX: Final = 32_000
"""The error and traceback fit in a value of this size, even if JSON escapes every character."""
SHORT_ERROR_BYTES_MAX: Final = 100
"""A full store without a reserve keeps only this much of an error."""
CLOCK_ERROR_SECONDS: Final = 3600.0
"""The maximum assumed clock skew between clients."""
_KINDS_OF_STATES: Final[dict[str, Sequence[str]]] = {
    "waiting": ("waiting", "running"),
    "running": ("worker",),
    "delayed": ("delayed",),
    "failed": ("failed",),
}
"""Maps each state to the kinds of keys that can list its jobs."""
JOB_STATES: Final = tuple(_KINDS_OF_STATES)


class StoredJob(msgspec.Struct, frozen=True):
    """A job as listed by ``JobQueue.jobs``.

    Attributes:
        id: the job's ID, as returned by ``put``.
        state: "waiting", "running", "delayed" or "failed".
        value: the value that was added to the queue.
        attempts: the number of times the job has been started.
        delay: a delayed job's remaining delay in seconds, overestimated by at most a minute. None for other jobs.
        error: a failed job's last error. None for other jobs.
        failed_at, worker, traceback: the Unix time of a failed job's last error, the worker's "HOST:PID", and the end
            of the traceback. Each is None if unknown. They are ignored when jobs are compared.
        priority: the priority that the job was added with.
    """

    id: str
    state: JobState
    value: Any
    attempts: int
    delay: float | None = None
    error: str | None = None
    failed_at: float | None = None
    worker: str | None = None
    traceback: str | None = None
    priority: int = 0

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StoredJob) and (astuple(self)[:6], self.priority) == (
            astuple(other)[:6],
            other.priority,
        )

    def __hash__(self) -> int:
        return hash(astuple(self)[:6])


class FailedJob(msgspec.Struct, frozen=True, omit_defaults=True):
    """The details of a failed job, stored as JSON under the key ``failed/ID/JOB``.

    A job that failed under an earlier release may have only the first two fields.
    """

    attempts: int
    error: str
    failed_at: float | None = None
    worker: str | None = None
    traceback: str | None = None

    def shortened(self) -> FailedJob:
        """Return the details that fit into the space that the job has used while it was running."""
        error = self.error.encode()[:SHORT_ERROR_BYTES_MAX].decode(errors="ignore")
        text = re.sub(r"[\0-\x1f]", " ", error)  # JSON would escape these
        return FailedJob(self.attempts, text if error == self.error else text + "…", self.failed_at)


class JobError(NamedTuple):
    """The message and traceback that are stored for a failed job's last error."""

    text: str
    traceback: str | None = None


def describe_error(error: BaseException | str | JobError) -> JobError:
    """Convert an error to a JobError within the size limits.

    A long message is cut off at its end. A long traceback is cut off at its start.
    """
    if isinstance(error, JobError):
        return error
    if not isinstance(error, BaseException):
        return JobError(_encodable(str(error)[:ERROR_CHARACTERS_MAX]))
    parts = [
        part if len(part) <= ERROR_CHARACTERS_MAX else part[:ERROR_CHARACTERS_MAX] + "…\n"
        for part in format_exception(error)
    ]
    whole = "".join(parts)
    shown = whole if len(whole) <= TRACEBACK_CHARACTERS_MAX else "…" + whole[1 - TRACEBACK_CHARACTERS_MAX :]
    return JobError(_encodable(_summary(error)[:ERROR_CHARACTERS_MAX]), _encodable(shown))


def _summary(error: BaseException) -> str:
    text = "".join(format_exception_only(error)).strip()
    if isinstance(error, BaseExceptionGroup):
        text += ": " + "; ".join(map(_summary, error.exceptions))
    return text


def _encodable(text: str) -> str:
    return text.encode(errors="replace").decode()


def failed_keys(prefix: str, name: str) -> tuple[str, str]:
    """Return a job's ``failed`` and ``failed-value`` keys."""
    return f"{prefix}failed/{escaped(id_of(name))}/{name}", f"{prefix}failed-value/{name}"


def steps_to_fail(prefix: str, name: str, value: Any, facts: FailedJob, ttl: float | None) -> list[Put | Delete]:
    """Return the steps that mark a running job as failed, keeping it for ``ttl`` seconds, or indefinitely if None."""
    failed, failed_value = failed_keys(prefix, name)
    return [
        *map(Delete, job_keys(prefix, name)),
        Put(failed, msgspec.json.encode(facts).decode(), ttl),
        Put(failed_value, value, ttl),
    ]


class StoredJobs:
    """The jobs of the partition with a given prefix. ``timeout`` applies to each request.

    IDs are looked up among the jobs that were added while the queue had ``size`` partitions.
    """

    def __init__(self, clerk: KeyCalls, prefix: str, timeout: float | None = None, size: int = 1) -> None:
        self._clerk = clerk
        self._page_jobs = clerk._router.settings.page_jobs
        self._prefix = prefix
        self._timeout = timeout
        self._size = size

    async def counts(self) -> JobCounts:
        """Return the number of jobs in each state."""
        return (await self.counts_and_entries(()))[0]

    async def counts_and_entries(self, others: Sequence[str]) -> tuple[JobCounts, Sequence[Any]]:
        """Like ``counts``, but read some other keys of the partition in the same request."""
        counting = [_first_keys(*range_of_kind(self._prefix, kind), 0) for kind in COUNTED_KINDS]
        steps = [_first_keys(*range_by_time(self._prefix, 0), 1), *counting, *[Step(READ_STEP, key) for key in others]]
        (plain, oldest), *rest = await self._read(steps)
        keys = {kind: count for kind, (count, _) in zip(COUNTED_KINDS, rest, strict=False)}
        first = [Entry(*each).key for each in oldest]
        if plain < keys["waiting"] + keys["running"]:  # some jobs have a priority
            first = await self._oldest_keys()
        return counts_from(keys, first, self._clerk._router.unix_time()), rest[len(counting) :]

    async def _oldest_keys(self) -> list[str]:
        """Return the value key of the oldest job of each priority."""
        found = await self._read([_first_keys(*range_by_time(self._prefix, each), 1) for each in PRIORITIES])
        return [Entry(*first[0]).key for _, first in found if first]

    async def collect(self, state: str, found: dict[str, StoredJob], count: int, lacks_values: bool = False) -> None:
        """Add jobs in the given state to ``found``, by name, until it contains ``count`` jobs.

        With ``lacks_values``, each job has the key of its value instead of the value.
        """
        for kind in _KINDS_OF_STATES[state]:
            await self._collect(state, kind, found, count, lacks_values)

    async def cancel(self, id: str) -> bool:
        """Remove a job unless it is running. Return whether it was removed."""
        known, failed = await self._look_up(id)
        names = dict.fromkeys([known and known.value, failed, id if GENERATED_ID.fullmatch(id) else None])
        for name in filter(None, names):
            if (is_removed := await self._remove(name, known)) is not None:
                return is_removed
        for start, end in () if GENERATED_ID.fullmatch(id) else await self._ranges_without_id_keys():
            async for key in self._clerk.keys(self._prefix, start=start, end=end, timeout=self._timeout):
                if id_of(name := _name_in(key)) == id and await self._remove(name, None):
                    return True
        return False

    async def _ranges_without_id_keys(self) -> list[tuple[str, str]]:
        """Return the value keys of the jobs that have been due for a day, whose ID keys have expired, as ranges."""
        router, prefix = self._clerk._router, self._prefix
        expired_at = router.unix_time() - router.settings.id_seconds + CLOCK_ERROR_SECONDS

        def old_range(priority: int) -> tuple[str, str]:
            return range_by_time(prefix, priority)[0], f"{prefix}value/{time_part(expired_at, priority)}"

        ranges = [old_range(0), range_of_priority(prefix, "value", 0), range_of_kind(prefix, "value")]
        (old, _), (plain, _), (total, _) = await self._read([_first_keys(*each, 0) for each in ranges])
        if plain == total:
            return ranges[:1] if old else []
        firsts = {key: old_range(priority_of(_name_in(key))) for key in await self._oldest_keys()}
        return [(start, end) for key, (start, end) in firsts.items() if key < end]

    async def retry(self, id: str) -> bool:
        """Requeue a failed job. Return whether it existed."""
        _, name = await self._look_up(id)
        return name is not None and await self._retry(name)

    async def retry_all(self) -> int:
        """Requeue each failed job once, by priority and then by when it was first due. Return the number requeued."""
        start, end = range_of_kind(self._prefix, "failed-value")
        count = 0
        while keys := [
            key
            async for key in self._clerk.keys(
                self._prefix, start=start, end=end, limit=self._page_jobs, timeout=self._timeout
            )
        ]:
            count += sum((await for_each_key(keys, lambda key: ensureDeferred(self._retry(_name_in(key))))).values())
            start = keys[-1] + "\0"
        return count

    async def _retry(self, name: str) -> bool:
        (failed, failed_value), (value, waiting, _, _) = failed_keys(self._prefix, name), job_keys(self._prefix, name)
        stored = await self._clerk.entry(failed_value, timeout=self._timeout)
        if stored is None:
            return False
        text, data = (stored.value, None) if isinstance(stored.value, str) else (None, stored.value)
        # The value only moves. Without the mark, a full store would count the new key, but not the deleted one.
        moved = from_reserve(Step(PUT, value, text, data))
        steps = (Step(DELETE, failed), Step(DELETE, failed_value), moved, Step(PUT, waiting, "0"))
        retry = Transaction((Condition(failed_value, "revision", "=", stored.revision),), steps)
        return (await self._execute(retry)).succeeded

    async def clear(self) -> int:
        """Remove all jobs and IDs, but not the keys of idle workers. Return the number of jobs removed."""
        kinds = ("value", "failed-value", "id", *COUNTED_KINDS)
        ranges = [*[range_of_kind(self._prefix, kind) for kind in kinds], (f"{self._prefix}id-", f"{self._prefix}id.")]
        steps = tuple(Step(DELETE, start, end=end) for start, end in ranges)
        return sum((await delete_ranges(self._clerk._router, self._prefix, steps, self._timeout))[:2])

    async def _look_up(self, id: str) -> tuple[Entry | None, str | None]:
        """Look up a job ID. Return the entry of its ID key, and the name of a failed job that has this ID.

        Each is None if it does not exist.
        """
        key = id_key(self._prefix, id, self._size)
        if (refused := check_key(key)) is not None:
            raise by_name(refused.error, refused.text)
        if len(id) > ID_CHARACTERS_MAX:
            return await self._clerk.entry(key, timeout=self._timeout), None
        start, end = range_of_kind(self._prefix, f"failed/{escaped(id)}")
        known, (_, failed) = await self._read([Step(READ_STEP, key), _first_keys(start, end, 1)])
        return known and Entry(*known), _name_in(Entry(*failed[0]).key) if failed else None

    async def _remove(self, name: str, known: Entry | None) -> bool | None:
        """Remove the job with this name. ``known`` is the entry of an ID key, which is deleted if it refers to the job.

        Return True if the job was removed, False if it is running, or None if it does not exist.
        """
        value, waiting, running, worker = job_keys(self._prefix, name)
        failed, failed_value = failed_keys(self._prefix, name)
        keys = (value, failed_value, failed, waiting, running, worker, f"{self._prefix}delayed/{name}")
        steps = [Step(DELETE, key) for key in keys]
        if known is not None and known.value == name:  # a finished job's ID stays in use
            for key in (value, failed_value):
                is_present = (Condition(key, "revision", ">", 0), Condition(known.key, "revision", "=", known.revision))
                steps.append(Step(TRANSACT, key, steps=Transaction(is_present, (Step(DELETE, known.key),))))
        removal = Transaction((Condition(worker, "lease", "=", 0),), tuple(steps))
        done = await self._execute(removal)
        return done.succeeded and (any(done.results[:2]) or None)

    async def _collect(
        self, state: str, kind: str, found: dict[str, StoredJob], count: int, lacks_values: bool
    ) -> None:
        """Scan the queue's keys of one kind, and add the jobs that are in ``state`` to ``found``.

        Stop when ``found`` contains ``count`` jobs.
        """
        start, end = range_of_kind(self._prefix, kind)
        page_jobs = min(self._page_jobs, count - len(found))
        while len(found) < count:
            ((_, stored),) = await self._read([Step(READ_STEP, start, end=end, keys_max=page_jobs)])
            entries = [Entry(*each) for each in stored]
            jobs = self._failed_jobs(entries) if state == "failed" else await self._present_jobs(entries)
            chosen = [name for name, job in jobs.items() if job.state == state][: count - len(found)]
            keys = {f"{self._prefix}{'failed-' if state == 'failed' else ''}value/{name}": name for name in chosen}
            read = succeed if lacks_values else partial(self._clerk.get, default=None, timeout=self._timeout)
            values: dict[str, Any] = await for_each_key(keys, read)
            for key, name in keys.items():
                if values[key] is not None:
                    found[name] = msgspec.structs.replace(jobs[name], value=values[key])
            if len(entries) < page_jobs:
                break
            start, page_jobs = entries[-1].key + "\0", self._page_jobs

    def _failed_jobs(self, entries: Iterable[Entry]) -> dict[str, StoredJob]:
        """Return the failed jobs for these entries, by name and without their values."""
        jobs = {}
        for entry in entries:
            name, facts = _name_in(entry.key), asdict(msgspec.json.decode(entry.value, type=FailedJob))
            jobs[name] = StoredJob(id_of(name), "failed", None, **facts, priority=priority_of(name))
        return jobs

    async def _present_jobs(self, entries: Iterable[Entry]) -> dict[str, StoredJob]:
        """Return the jobs for these entries in their current states, by name and without their values."""
        names = [_name_in(entry.key) for entry in entries]
        steps = [Step(READ_STEP, key) for name in names for key in job_keys(self._prefix, name)[1:]]
        stored = iter([each and Entry(*each) for each in (await self._read(steps) if steps else ())])
        jobs = {}
        for name, waiting, running, worker in zip(names, stored, stored, stored, strict=True):
            if (counter := waiting or running) is not None:
                state: JobState = "waiting" if worker is None else "running" if worker.lease else "delayed"
                delay = worker.ttl if state == "delayed" else None
                jobs[name] = StoredJob(
                    id_of(name), state, None, to_number(counter.value) or 0, delay, priority=priority_of(name)
                )
        return jobs

    async def _execute(self, transaction: Transaction) -> TransactionResult:
        send = partial(self._clerk._router.execute, self._prefix, timeout=self._timeout)
        return await Fences(self._clerk._router).execute(transaction, send, self._timeout)

    async def _read(self, steps: Iterable[Step]) -> Sequence[Any]:
        read = Transaction((), tuple(steps))
        return (await self._clerk._router.read_steps(self._prefix, read, self._timeout)).results


def _first_keys(start: str, end: str, count: int) -> Step:
    """Return the step that counts the keys in a range, and reads its first entries without their values."""
    return Step(READ_STEP, start, end=end, keys_max=count, lacks_values=True)


def _name_in(key: str) -> str:
    return key.rpartition("/")[2]
