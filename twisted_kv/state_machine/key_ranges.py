"""Key ranges. A range is its first key and its exclusive end, which is None if the range is unbounded."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final

from twisted_kv.state_machine.commands import KeyRange

_CHARACTER_MAX: Final = 0x10FFFF
_SURROGATES: Final = range(0xD800, 0xE000)


def end_of_prefix(prefix: str) -> str | None:
    """Return the exclusive end of the range of keys with this prefix, or None if it is unbounded.

    >>> end_of_prefix("user/"), end_of_prefix(""), end_of_prefix("a\\U0010ffff")
    ('user0', None, 'b')
    """
    for index in range(len(prefix), 0, -1):
        following = ord(prefix[index - 1]) + 1
        if following <= _CHARACTER_MAX:
            return prefix[: index - 1] + chr(_SURROGATES.stop if following in _SURROGATES else following)
    return None


def common_prefix(start: str, end: str | None) -> str:
    """Return the longest prefix that all keys in a range share.

    >>> common_prefix("user/7", "user/8"), common_prefix("user/7", "user0"), common_prefix("user/7", None)
    ('user/7', 'user/', '')
    """
    for length in range(len(start) if end is not None else 0, 0, -1):
        last = end_of_prefix(start[:length])
        if last is None or (end is not None and end <= last):
            return start[:length]
    return ""


def rest_after(name: str, bounds: KeyRange, reverse: bool) -> KeyRange:
    """Return the part of ``bounds`` that remains to be read after the key ``name``, in the direction of the scan.

    >>> rest_after("b", ("a", "d"), False), rest_after("b", ("a", "d"), True)
    (('b\\x00', 'd'), ('a', 'b'))
    """
    start, end = bounds
    return (start, name) if reverse else (name + "\0", end)


def merge_ranges(ranges: Iterable[KeyRange]) -> tuple[KeyRange, ...]:
    """Return ranges that contain the same keys, in ascending order, and do not overlap.

    >>> merge_ranges([("c", "d"), ("a", "b"), ("aa", "bb"), ("x", None), ("y", "z")])
    (('a', 'bb'), ('c', 'd'), ('x', None))
    """
    merged: list[KeyRange] = []
    for start, end in sorted(ranges, key=itemgetter(0)):
        last_end = merged[-1][1] if merged else ""
        if last_end is None:
            break
        if merged and start <= last_end:
            merged[-1] = (merged[-1][0], None if end is None else max(last_end, end))
        else:
            merged.append((start, end))
    return tuple(merged)


def range_of(ranges: Sequence[KeyRange], key: str) -> KeyRange | None:
    """Return the range that contains a key, if there is one. The ranges are as ``merge_ranges`` returns them.

    >>> range_of((("a", "c"), ("e", None)), "b"), range_of((("a", "c"), ("e", None)), "c")
    (('a', 'c'), None)
    """
    index = bisect_right(ranges, key, key=itemgetter(0)) - 1
    if index < 0:
        return None
    end = ranges[index][1]
    return ranges[index] if end is None or key < end else None
