"""The keys in which the etcd and Redis listeners announce themselves. They are not data, so wide ranges omit them.

A range that lies within one of these prefixes still has its keys.
"""

from typing import Final

from twisted_kv.common.constants import ETCD_LISTENERS, REDIS_LISTENERS
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.key_ranges import end_of_prefix

REDIS_WAITERS: Final = "{redis:waiting}"
_PREFIXES: Final = tuple(sorted((ETCD_LISTENERS, REDIS_LISTENERS, REDIS_WAITERS)))
_RANGES: Final = [(prefix, end_of_prefix(prefix) or "") for prefix in _PREFIXES]


def without_listener_keys(start: str, end: str | None) -> list[KeyRange]:
    """Return the parts of a range that a scan or count covers, in ascending order.

    >>> without_listener_keys("a", "b"), without_listener_keys("{", "{f")
    ([('a', 'b')], [('{', '{etcd-listeners}'), ('{etcd-listeners~', '{f')])
    """
    parts: list[KeyRange] = []
    for low, high in _RANGES:
        if end is not None and (end <= low or (low <= start and end <= high and not parts)):
            break
        if start < high:
            parts.append((start, max(start, low)))
            start = high if end is None else min(high, end)
    return [*parts, (start, end)]


def is_omitted(key: str, bounds: KeyRange) -> bool:
    """Return whether a watch on a range leaves out one of its keys.

    >>> is_omitted("{etcd-listeners}a", ("", None)), is_omitted("{etcd-listeners}a", _RANGES[0])
    (True, False)
    """
    return key.startswith(_PREFIXES) and len(without_listener_keys(*bounds)) > 1
