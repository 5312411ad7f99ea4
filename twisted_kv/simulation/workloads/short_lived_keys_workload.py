"""A client that creates and deletes keys in a shard which others use too.

Each key is created once, perhaps read or replaced, and deleted for good. So there are always keys that are deleted
while their shard moves, and must not exist at the new owner.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from twisted_kv.simulation.checkers.history import Verb
from twisted_kv.simulation.workloads.workload import Client
from twisted_kv.simulation.world.world import one_of, weighted

KEYS_MAX: Final = 8
CREATE_SHARE: Final = 0.5
"""Share of calls that create a key, unless there are ``KEYS_MAX`` keys."""
CALL_WEIGHTS: Final[Mapping[Verb, float]] = {"delete": 0.6, "put_hash": 0.25, "get": 0.15}
VALUE_CHARACTERS: Final = 60
"""A few of them are larger than the smallest chunk of a moving shard (nemesis/random_limits.py)."""


class ShortLivedKeyClient(Client):
    """Creates keys in one shard, and deletes them again.

    Args:
        tag: the part of all its keys that decides about their shard.
    """

    def __init__(self, *arguments: Any, tag: str, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._tag = tag
        self._count = 0
        self._existing_keys: dict[str, None] = {}

    def choose(self) -> tuple[Verb, str, str | None]:
        if not self._existing_keys or (len(self._existing_keys) < KEYS_MAX and self._random.random() < CREATE_SHARE):
            self._count += 1
            key = f"{{{self._tag}}}/{self.name}/{self._count}"
            self._existing_keys[key] = None
            return "put", key, self._value()
        key = one_of(self._random, list(self._existing_keys))
        verb = weighted(self._random, CALL_WEIGHTS)
        if verb == "delete":
            del self._existing_keys[key]
        return verb, key, self._value() if verb == "put_hash" else None

    def _value(self) -> str:
        return self.token().ljust(VALUE_CHARACTERS, ".")
