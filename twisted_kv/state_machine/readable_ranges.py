"""Compares a caller's read permissions with the permissions that its watches expect.

A server leaves out the changes that the caller may not read, so a watch is complete only while the readable part of its
range stays the same. Each page of changes therefore lists the prefixes that were readable, and each request contains an
*expectation*: ANY, WHOLE_RANGE, or the fingerprint of such a list.
"""

from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

import msgspec

from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.key_ranges import end_of_prefix, merge_ranges, range_of

ANY: Final = 0
"""Any permissions are accepted."""
WHOLE_RANGE: Final = 1
"""All watched keys are readable."""
NO_KEYS: Final = 2
"""No watched key is readable."""
UNKNOWN: Final = 3
"""Differs from every fingerprint."""


def fingerprint(readable: Sequence[str] | Sequence[KeyRange]) -> int:
    """Return a number above UNKNOWN that identifies these prefixes or ranges."""
    return UNKNOWN + 1 + crc32(msgspec.msgpack.encode(readable))


def readable_part(readable: Sequence[str], bounds: KeyRange) -> int:
    """Return how much of a range the ``readable`` prefixes cover.

    The result is WHOLE_RANGE, NO_KEYS, or the fingerprint of the covered ranges.

    >>> readable_part(["a/", "b/"], ("a/", "a0")), readable_part(["b/"], ("a/", "a0"))
    (1, 2)
    >>> readable_part(["a/x", "b/"], ("a/", "a0")) == readable_part(["a/x"], ("a/", "a0")) > UNKNOWN
    True
    """
    start, end = bounds
    parts: list[KeyRange] = []
    for prefix in readable:
        ends = [each for each in (end, end_of_prefix(prefix)) if each is not None]
        first, last = max(start, prefix), min(ends, default=None)
        if last is None or first < last:
            parts.append((first, last))
    merged = merge_ranges(parts)
    return WHOLE_RANGE if merged == (bounds,) else fingerprint(merged) if merged else NO_KEYS


def is_expected(expectation: int, readable: Sequence[str] | None, ranges: Iterable[KeyRange]) -> bool:
    """Return whether the caller's ``readable`` prefixes are what a watch request on these ranges expected."""
    if readable is None or expectation == ANY:
        return True
    if expectation != WHOLE_RANGE:
        return expectation == fingerprint(readable)
    covered = merge_ranges([(prefix, end_of_prefix(prefix)) for prefix in readable])
    for start, end in ranges:
        found = range_of(covered, start)
        if found is None or (found[1] is not None and (end is None or end > found[1])):
            return False
    return True
