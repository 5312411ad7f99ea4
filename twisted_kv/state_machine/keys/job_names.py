"""Builds and parses job names, and derives a queue's counts from its keys (state_machine/keys/jobs).

A name begins with the time at which its job is first due, by the clock of the client that adds it. The time is in the
name because the state machine has no wall clock, and older workers would not delete an additional key. A number
follows, and optionally the id that the program chose. Before version 0.3, a name was 16 hexadecimal digits.

A priority other than 0 is a prefix of the name, chosen so that higher priorities sort first. Version 0.5 treats such a
name as one without a time.

>>> name = job_name(1.5, 7, "order/17")
>>> name, id_of(name), due_time(name)
('t000000005dc000000000007-order%2F17', 'order/17', 1.5)
>>> id_of(job_name(1.5, 7, None)), id_of("00000000000000ab")
('t000000005dc000000000007', '00000000000000ab')
>>> names = sorted(job_name(1.5, 7, None, priority) for priority in (-100, -1, 0, 1, 100))
>>> names[1], [priority_of(name) for name in names], due_time(names[-1])
('0.099t000000005dc000000000007', [100, 1, 0, -1, -100], 1.5)
"""

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final
from urllib.parse import unquote

import msgspec

from twisted_kv.state_machine.keys.key_order import KeyOrder

NUMBER_BITS: Final = 48
ID_CHARACTERS_MAX: Final = 256
"""A longer id is left out of the name, which must fit into a key."""
COUNTED_KINDS: Final = ("waiting", "running", "worker", "delayed", "failed")
PRIORITY_MAX: Final = 100
PRIORITIES: Final = range(PRIORITY_MAX, -PRIORITY_MAX - 1, -1)
"""All priorities, in the order of their names."""
_MARKS: Final = {each: f"{'0' if each > 0 else 'u'}.{PRIORITY_MAX - each:03}" if each else "" for each in PRIORITIES}
_BOUNDS: Final = [_MARKS[each] or "0/" for each in PRIORITIES[1:]]
"""The first name of each priority but the highest. They affect replicated results, so they must not change."""
_ANY_MARK: Final = r"(?:[0u]\.[0-9]{3})?"
_TIME: Final = re.compile(_ANY_MARK + "t([0-9a-f]{11})")
GENERATED_ID: Final = re.compile(_ANY_MARK + "t[0-9a-f]{23}|[0-9a-f]{16}")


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


def job_name(due: float, number: int, id: str | None, priority: int = 0) -> str:
    """Return the name of a job. ``due``: seconds since 1970."""
    name = f"{time_part(due, priority)}{number:012x}"
    return name if id is None or len(id) > ID_CHARACTERS_MAX else f"{name}-{escaped(id)}"


def time_part(due: float, priority: int) -> str:
    """Return the beginning of the names of the jobs that have this priority and are due at this time."""
    return f"{_MARKS[priority]}t{max(0, int(1000 * due)):011x}"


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


def priority_of(name: str) -> int:
    """Return the priority of a job. Any text has one, because a program can write any key."""
    return PRIORITY_MAX - bisect_right(_BOUNDS, name)


def range_of_priority(prefix: str, kind: str, priority: int) -> tuple[str, str]:
    """Return the range of a queue's keys of one kind, such as "waiting", whose jobs have this priority.

    >>> range_of_priority("", "value", 100), range_of_priority("", "value", 0), range_of_priority("", "value", -100)
    (('value/', 'value/0.001'), ('value/0/', 'value/u.101'), ('value/u.200', 'value0'))
    """
    start, index = f"{prefix}{kind}/", PRIORITY_MAX - priority
    end = start + _BOUNDS[index] if index < len(_BOUNDS) else f"{prefix}{kind}0"
    return start + _BOUNDS[index - 1] if index else start, end


def priorities_in_use(order: KeyOrder, prefix: str, kind: str) -> Iterator[int]:
    """Yield the priorities that have keys of this kind in a queue, highest first. ``order`` must be sorted."""
    start, end = f"{prefix}{kind}/", f"{prefix}{kind}0"
    while (key := next(order.range(start, end), None)) is not None:
        yield (priority := priority_of(key.removeprefix(f"{prefix}{kind}/")))
        _, start = range_of_priority(prefix, kind, priority)


def range_by_time(prefix: str, priority: int) -> tuple[str, str]:
    """Return the range of a queue's value keys that have this priority and a due time. They are sorted by that time."""
    return f"{prefix}value/{_MARKS[priority]}t", f"{prefix}value/{_MARKS[priority]}u"


def counts_from(keys: Mapping[str, int], first_keys: Iterable[str], now: float) -> JobCounts:
    """Compute a queue's JobCounts.

    ``keys`` has the number of keys of each of the COUNTED_KINDS. ``first_keys`` has the first key in each priority's
    ``range_by_time``, unless that range is empty.
    """
    delayed = min(keys["delayed"], keys["worker"])  # the two keys of a delay need not expire together
    waiting = keys["waiting"] + max(0, keys["running"] - keys["worker"])
    times = [due for key in first_keys if (due := due_time(key.rpartition("/")[2])) is not None]
    age = round(now - min([now, *times]), 3)
    return JobCounts(waiting, keys["worker"] - delayed, delayed, keys["failed"], age)


def sum_of_counts(parts: Sequence[JobCounts]) -> JobCounts:
    """Return the counts of a queue, given the counts of its partitions."""
    waiting, running, delayed, failed, ages = zip(*map(msgspec.structs.astuple, parts), strict=True)
    return JobCounts(sum(waiting), sum(running), sum(delayed), sum(failed), max(ages))
