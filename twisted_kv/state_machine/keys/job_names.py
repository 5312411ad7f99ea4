"""Builds and parses job names, and derives a queue's counts from its keys (state_machine/keys/jobs).

A name begins with the time at which its job is first due, by the clock of the client that adds it. The time is in the
name because the state machine has no wall clock, and older workers would not delete an additional key. A number
follows, and optionally the id that the program chose. Before version 0.3, a name was 16 hexadecimal digits.

>>> name = job_name(1.5, 7, "order/17")
>>> name, id_of(name), due_time(name)
('t000000005dc000000000007-order%2F17', 'order/17', 1.5)
>>> id_of(job_name(1.5, 7, None)), id_of("00000000000000ab")
('t000000005dc000000000007', '00000000000000ab')
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import unquote

import msgspec

NUMBER_BITS: Final = 48
ID_CHARACTERS_MAX: Final = 256
"""A longer id is left out of the name, which must fit into a key."""
COUNTED_KINDS: Final = ("waiting", "running", "worker", "delayed", "failed")
_TIME: Final = re.compile("t([0-9a-f]{11})")


class JobCounts(msgspec.Struct, frozen=True):
    """A snapshot of the number of jobs in each state.

    Attributes:
        waiting: the jobs that a worker can claim, including those whose delay has ended or whose worker has died.
        running: the jobs that a worker has claimed.
        delayed: the jobs that are delayed by ``put``, by ``give_back``, or after an error.
        failed: the jobs that have used up their attempts.
        oldest_seconds: the age of the oldest job that has neither finished nor failed, measured from when it was first
            due, or 0 if there is none. It depends on the clock of the client that added the job. Jobs added by versions
            before 0.3 have no age.
    """

    waiting: int
    running: int
    delayed: int
    failed: int
    oldest_seconds: float


def job_name(due: float, number: int, id: str | None) -> str:
    """Return the name of a job. ``due``: seconds since 1970."""
    name = f"{time_part(due)}{number:012x}"
    return name if id is None or len(id) > ID_CHARACTERS_MAX else f"{name}-{escaped(id)}"


def time_part(due: float) -> str:
    """Return the beginning of the names of the jobs that are due at this time."""
    return f"t{max(0, int(1000 * due)):011x}"


def escaped(id: str) -> str:
    """Escape the slashes in a job ID, because older workers take a job's name from the last segment of its key."""
    return id.replace("%", "%25").replace("/", "%2F")


def id_of(name: str) -> str:
    """Return the id of a job."""
    return unquote(name.partition("-")[2]) or name


def due_time(name: str) -> float | None:
    """Return when a job was first due; None if its name has no time."""
    found = _TIME.match(name)
    return None if found is None else int(found[1], 16) / 1000


def range_by_time(prefix: str) -> tuple[str, str]:
    """Return the range of a queue's value keys whose names begin with a due time."""
    return f"{prefix}value/t", f"{prefix}value/u"


def counts_from(keys: Mapping[str, int], first_key: str, now: float) -> JobCounts:
    """Compute a queue's JobCounts.

    ``keys`` has the number of keys of each of the COUNTED_KINDS. ``first_key`` is the first key in ``range_by_time``,
    or "" if that range is empty.
    """
    delayed = min(keys["delayed"], keys["worker"])  # the two keys of a delay need not expire together
    waiting = keys["waiting"] + max(0, keys["running"] - keys["worker"])
    due = due_time(first_key.rpartition("/")[2])
    age = 0.0 if due is None else round(max(0.0, now - due), 3)
    return JobCounts(waiting, keys["worker"] - delayed, delayed, keys["failed"], age)


def sum_of_counts(parts: Sequence[JobCounts]) -> JobCounts:
    """Return the counts of a queue, given the counts of its partitions."""
    waiting, running, delayed, failed, ages = zip(*map(msgspec.structs.astuple, parts), strict=True)
    return JobCounts(sum(waiting), sum(running), sum(delayed), sum(failed), max(ages))
