"""Running totals for each Redis database, so that DBSIZE and INFO need not read the keys.

The totals are derived from the keys, and are not part of the stored state.
"""

from collections.abc import Collection
from typing import Final

from twisted_kv.common.constants import REDIS_PAGE_MARK, REDIS_PREFIXES

COUNTED_MARK: Final = REDIS_PREFIXES[0]
"""Every counted key contains this text. Checking for it first is faster than calling ``DatabaseCounts.add``."""
assert all(COUNTED_MARK in prefix for prefix in REDIS_PREFIXES)


def count_alike(keys: Collection[str]) -> bool:
    """Return whether all these keys belong to the same database, so that they can be counted together.

    >>> count_alike(["redis:a", "redis:b"]), count_alike(["redis:a", "{redis:1}a"]), count_alike([])
    (True, False, False)
    """
    lowest, highest = min(keys, default=""), max(keys, default="")
    is_one = any(lowest.startswith(prefix) and highest.startswith(prefix) for prefix in REDIS_PREFIXES)
    return is_one and REDIS_PAGE_MARK not in "".join(keys)


class DatabaseCounts:
    r"""A running total for each Redis database. Keys outside Redis, and the pages of collections, are ignored.

    >>> counts = DatabaseCounts()
    >>> for key in ("redis:a", "redis:b", "redis:b\uffff01", "{redis:12}a", "{redis:channels}a", "a"):
    ...     counts.add(key, 1)
    >>> counts.sums
    {'redis:': 2, '{redis:12}': 1}

    Attributes:
        sums: prefix of a database → its sum.
    """

    __slots__ = ("sums",)

    def __init__(self) -> None:
        self.sums: dict[str, int] = {}

    def add(self, key: str, amount: int) -> None:
        """Add ``amount`` to the total of the Redis database that contains ``key``."""
        if key.startswith(REDIS_PREFIXES) and REDIS_PAGE_MARK not in key:
            prefix = key[: key.index("}") + 1] if key[0] == "{" else REDIS_PREFIXES[0]
            self.sums[prefix] = self.sums.get(prefix, 0) + amount
