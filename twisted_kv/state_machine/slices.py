"""Work that may be too long for one turn of the reactor (docs/design.md, "Long work").

Such work is a generator. Wherever it can pause, it yields how much it has done since its last yield, and in the end it
returns its result. The replica decides where it really pauses (replica/log/work_queue). The amounts are counted, never
measured, and have no influence on the result.

>>> def total_length(values):
...     total = 0
...     for value in values:
...         total += len(value)
...         yield KEY_WORK + len(value)
...     return total
>>> finish(total_length(["a", "bc"]))
3
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable
from heapq import merge
from itertools import islice
from typing import Final, TypeVar

from twisted_kv.constants import KIB, MIB
from twisted_kv.state_machine.rows import SORTED_AT_ONCE

T = TypeVar("T")
Work = Generator[int, None, T]
"""The unit of its amounts is the work to copy or hash one byte."""

KEY_WORK: Final = 1 * KIB
"""The work to look at one key, or to change it in one table."""
STEP_WORK: Final = 4 * KEY_WORK
"""The work of one command, query, operation, step or condition, besides its bytes and its ranges."""
SLICE_WORK: Final = 4 * MIB
"""The work of one turn, which takes about a hundredth of a second."""


def finish(work: Work[T]) -> T:
    """Do all work at once, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as end:
        result: T = end.value
        return result


def done(result: T) -> Work[T]:
    """Return the result of work that needs no pause."""
    yield 0
    return result


def ascending(names: Collection[str]) -> Work[Iterable[str]]:
    """Return names in ascending order. They must not change meanwhile."""
    unsorted, runs = iter(names), []
    # The garbage collector does not visit the names in a tuple each time, as it does in a list.
    while run := tuple(sorted(islice(unsorted, SORTED_AT_ONCE))):
        runs.append(run)
        yield len(run) * KEY_WORK // 2
    return runs[0] if len(runs) == 1 else merge(*runs)
