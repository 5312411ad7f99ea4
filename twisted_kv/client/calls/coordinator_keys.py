"""Chooses the key whose shard coordinates a cross-shard transaction (docs/internals/two-phase-commit.md).

A coordinator locks no keys of its own group, and the transactions of one batch do not exclude each other. So a key is
fastest if its own group coordinates all transactions on it. Clerks that use the same keys choose alike.
"""

from collections.abc import Collection, Iterable
from typing import Final

KEYS_MAX: Final = 1000
"""All counts are halved when there are more keys than this, so only recent uses matter."""
HOT_USES: Final = 8


class CoordinatorKeys:
    """Counts how often one Clerk has recently used each key in cross-shard transactions."""

    def __init__(self) -> None:
        self._uses: dict[str, int] = {}

    def count(self, keys: Collection[str]) -> None:
        """Count the keys of a transaction, unless it has very many."""
        uses = self._uses
        for key in keys if len(keys) <= KEYS_MAX // 2 else ():
            uses[key] = uses.get(key, 0) + 1
        while len(self._uses) > KEYS_MAX:
            self._uses = {key: count // 2 for key, count in self._uses.items() if count > 1}

    def hottest(self, keys: Iterable[str]) -> str | None:
        """Return the most used of these keys, or None if none has been used often.

        Counts within a factor of two are a tie, which the key's name decides.

        >>> hot = CoordinatorKeys()
        >>> for number in range(HOT_USES):
        ...     hot.count(["stock", f"cart/{number}"])
        >>> hot.hottest(["cart/1", "stock"]), hot.hottest(["cart/1", "cart/2"])
        ('stock', None)
        """
        uses = self._uses
        if not (hot := [key for key in keys if uses.get(key, 0) >= HOT_USES]):
            return None
        most = max([uses[key] for key in hot])
        return min([key for key in hot if 2 * uses[key] > most])
