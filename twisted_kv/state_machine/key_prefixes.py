"""Splits keys into levels at ``/`` and ``:``, like paths into directories.

The name of an etcd space, a Redis database, a queue or a lock is one level, even if it contains a separator.
"""

import re
from collections.abc import Sequence
from typing import Final

from twisted_kv.common.constants import REDIS_PAGE_MARK

_LEVEL: Final = re.compile(f"[^{REDIS_PAGE_MARK}][^/:{REDIS_PAGE_MARK}]*[/:]")
_NAMED: Final = re.compile(r"(?:\{(?:etcd|redis):|((?:queue|lock|semaphore|election|once)/)\{)[^}]*")


def next_level(key: str, length: int = 0) -> str:
    """Return the prefix of a key that is one level below its first ``length`` characters, or "" if there is none.

    All keys that start with the returned prefix give the same result. A separator alone is not a level.

    >>> next_level("shop/cart:7"), next_level("shop/cart:7", 4), next_level("shop/cart:7", 10)
    ('shop/', 'shop/cart:', '')
    >>> next_level("{etcd:default}/pods/a"), next_level("queue/{mail:eu}/value/1", 6)
    ('{etcd:default}', 'queue/{mail:eu}/')
    """
    if "{" in key and (named := _NAMED.match(key)) and named.end(1) - 1 <= length <= named.end():
        length = named.end()
        if named[1] is None:
            return key[: length + 1] if length < len(key) else ""
    level = _LEVEL.match(key, length)
    return key[: level.end()] if level else ""


def next_levels(keys: Sequence[str], length: int) -> list[str]:
    """Return the ``next_level`` of each key, faster than one by one."""
    lines = "\n".join([*keys, ""])
    if "{" in lines or REDIS_PAGE_MARK in lines or lines.count("\n") > len(keys):
        return [next_level(key, length) for key in keys]
    return re.findall(f"(.{{{length + 1}}}[^/:\n]*[/:]|).*\n", lines)


def whole_levels(prefix: str) -> str:
    """Return a prefix without its incomplete last level.

    >>> whole_levels("shop/cart:17"), whole_levels("{redis:1}a"), whole_levels("shop")
    ('shop/cart:', '{redis:1}', '')
    """
    whole = ""
    while longer := next_level(prefix, len(whole)):
        whole = longer
    return whole
