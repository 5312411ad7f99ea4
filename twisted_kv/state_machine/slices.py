"""Work that may be too long for one reactor iteration (docs/internals/design.md, "Long-running work").

Such work is a generator. Wherever it can pause, it yields how much it has done since its last yield, and finally it
returns its result. The replica decides where it actually pauses (replica/log/work_queue). The amounts are estimated
from counts, never timed, and do not affect the result.

>>> def total_length(values):
...     total = 0
...     for value in values:
...         total += len(value)
...         yield KEY_WORK + len(value)
...     return total
>>> finish(total_length(["a", "bc"]))
3
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from operator import is_
from typing import Any, Final

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.state_machine.rows import sorted_run

type Work[T] = Generator[int, None, T]
"""Work that yields amounts. One unit is the work of copying or hashing one byte."""

KEY_WORK: Final = 1 * KIB
"""The work to look at one key, or to change it in one table."""
PASS_WORK: Final = KEY_WORK // 8
"""The work for one step of a transaction in a loop that only decodes, hashes or collects the steps."""
STEP_WORK: Final = 4 * KEY_WORK
"""The work of one command, query, operation, step or condition, besides its bytes and its ranges."""
SLICE_WORK: Final = 4 * MIB
"""The work of one iteration, which takes about a hundredth of a second."""


def finish[T](work: Work[T]) -> T:
    """Run work to its end without pausing, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as end:
        result: T = end.value
        return result


def in_larger_steps(work: Iterable[int], step_work: int) -> Work[None]:
    """Run work that has no result, and combine its small amounts so that it yields less often.

    Each yield passes through every calling generator, so it can cost as much as processing a key.
    """
    done = 0
    for amount in work:
        done += amount
        if done >= step_work:
            yield done
            done = 0
    yield done


def returning[T](result: T, amount: int = 0) -> Work[T]:
    """Return work that yields this amount and returns this result. With an amount of 0, it never causes a pause."""
    yield amount
    return result


def one_slice(do_some: Callable[[], bool], slice_work: int) -> Work[bool]:
    """Call ``do_some``, which does up to one slice of work and returns whether it has finished. Return that result.

    If the work has not finished, a whole slice is counted, so that the replica pauses.
    """
    has_ended = do_some()
    yield 0 if has_ended else slice_work
    return has_ended


def in_order(
    items: Iterable[Any], run_keys: int, key: Callable[[Any], Any] | None = None, reverse: bool = False
) -> Work[Iterator[Any]]:
    """Sort items, pausing after each ``run_keys``, and return an iterator. The items must not change meanwhile."""
    unsorted, runs = iter(items), []
    while run := sorted_run(islice(unsorted, run_keys), key, reverse):
        runs.append(run)
        yield len(run) * KEY_WORK // 2
    ends = [item for run in runs for item in (run[0], run[-1])]
    was_sorted = all(map(is_, ends, sorted(ends, key=key, reverse=reverse), strict=False))
    return chain(*runs) if was_sorted else iter(merge(*runs, key=key, reverse=reverse))
