"""The operation that takes or finishes a job of a queue.

A queue consists of the ordinary keys below, which share one tag and are therefore in one shard. JOB is the job's name
(state_machine/keys/job_names).

==================  ============================================================================
 value/JOB           what the program has put into the queue; deleted when the job is done or has failed
 waiting/JOB         how often the job has begun; the oldest of these keys with the highest priority is the next job
 running/JOB         the same, while a worker does the job, or while it is delayed
 worker/JOB          ends with the lease of this worker, or with the delay; then the job is *abandoned*
 delayed/JOB         exists during a delay, so that the key above is not counted as a busy worker
 failed/ID/JOB       the attempts and the last error of a job that has used its attempts
 failed-value/JOB    its value
 id/ID               the name of the job that was added with this id; it expires a day after the job is due
==================  ============================================================================

Older clients make the same changes with transactions, so both kinds of workers can share a queue. To any worker, a job
that is added with a delay looks like one that was given back, and a failed job has no keys. Only clients know the limit
of attempts: the worker that ends the last attempt, or takes the job after that, moves it to ``failed``.

A take and a finish are one request each, whatever the number of jobs. After a restart or a move of the shard, a server
first sorts the jobs.

Taking a job never scans the whole queue. Each priority is a range of names, whose oldest waiting job comes from an
index (creation_order). A range of names contains an abandoned job if it has more ``running`` keys than ``worker`` keys,
so a binary search finds the first one, which has the highest priority.
"""

import re
from typing import Final, Literal

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import KEY_BYTES_MAX, VALUE_BYTES_CEILING
from twisted_kv.state_machine.commands import ErrorOutcome, Operation
from twisted_kv.state_machine.keys.leases import check_lease
from twisted_kv.state_machine.operations import check_key, check_numbers

_QUEUE_PREFIX: Final = re.compile(r"queue/\{[^{}]+\}/")


class TakeJob(msgspec.Struct, frozen=True, array_like=True, tag="take"):
    """Requeue some abandoned jobs, then start the oldest waiting job of the highest priority with a new lease.

    This never waits for a transaction: it skips locked jobs. Result: TakenJob, or NoJob, in which case no lease is
    granted.

    Older workers do not send ``knows_partitions``. In a queue with partitions, their takes leave a mark
    (job_partitions).
    """

    lease: int
    ttl_ms: int
    knows_partitions: bool = False


class FinishJob(msgspec.Struct, frozen=True, array_like=True, tag="finish"):
    """Remove a job if its worker key was created at the revision ``token``. Result: FinishedJob.

    The lease is revoked if it has no keys afterwards.
    """

    lease: int
    name: str
    token: int


class TakenJob(msgspec.Struct, frozen=True, array_like=True, tag="taken"):
    """A job that a worker has taken.

    Attributes:
        text, data: its value; both are None if that key was deleted.
        token: the revision at which it was taken.
    """

    name: str
    text: str | None
    data: bytes | None
    attempt: int
    token: int


class NoJob(msgspec.Struct, frozen=True, array_like=True, tag="none"):
    """No job is available at this revision of the shard. ``is_locked`` means that a locked job was skipped."""

    revision: int
    is_locked: bool = False


class FinishedJob(msgspec.Struct, frozen=True, array_like=True, tag="finished"):
    """The result of FinishJob.

    ``state`` is "removed" if the job was removed now, or "absent" if it was already gone. It is "lost" if the job is
    still in the queue, but no longer belongs to this worker.
    """

    state: Literal["removed", "absent", "lost"]


JOB_CHANGES: Final[Codec[TakeJob | FinishJob]] = Codec(TakeJob | FinishJob, 2 * KEY_BYTES_MAX)
"""The value of an operation with the verb CHANGE_JOB, whose key is the prefix of the queue."""
JOB_RESULTS: Final[Codec[TakenJob | NoJob | FinishedJob]] = Codec(
    TakenJob | NoJob | FinishedJob, 2 * VALUE_BYTES_CEILING
)


def job_keys(prefix: str, name: str) -> tuple[str, str, str, str]:
    """Return a job's ``value``, ``waiting``, ``running`` and ``worker`` keys."""
    return f"{prefix}value/{name}", f"{prefix}waiting/{name}", f"{prefix}running/{name}", f"{prefix}worker/{name}"


def range_of_kind(prefix: str, kind: str) -> tuple[str, str]:
    """Return the key range that contains a queue's keys of one kind, such as "waiting"."""
    return f"{prefix}{kind}/", f"{prefix}{kind}0"


def queue_of(key: str) -> tuple[str, str]:
    """Return the name of a key's queue, or "", and the first key that can belong to a later queue.

    >>> queue_of("queue/{mail}/value/1"), queue_of("queue/{mail")
    (('mail', 'queue/{mail}0'), ('', 'queue/{mail\\x00'))
    """
    found = _QUEUE_PREFIX.match(key)
    return ("", key + "\0") if found is None else (found[0][len("queue/{") : -2], found[0][:-1] + "0")


def check_job_change(operation: Operation) -> ErrorOutcome | None:
    """Validate a TakeJob or FinishJob operation. Return an error if it must not be logged, and otherwise None."""
    try:
        change = JOB_CHANGES.decode(operation.value)
    except Malformed as error:
        return ErrorOutcome("BadRequest", f"not a change of a job: {error}")
    if not _QUEUE_PREFIX.fullmatch(operation.key):
        return ErrorOutcome("BadRequest", "the key of the change of a job is the prefix of its queue")
    refused = check_lease(change.lease, change.ttl_ms if isinstance(change, TakeJob) else None)
    return refused or check_key(operation.key) or check_numbers(operation)
