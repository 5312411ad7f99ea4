"""The keys on which commands run: those that were read from a shard, and the changes that the commands have made.

A view records which keys the commands have used. Its changes are written by a transaction, on the condition that these
keys still have the revisions that were read (optimistic concurrency control).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from twisted_kv.constants import MIB
from twisted_kv.errors import BadRequest, ValueTooLarge
from twisted_kv.redis.stored_keys import Item, to_stored
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.transactions import (
    DEPTH_MAX,
    TRANSACT,
    TRANSACTION_RESULTS,
    Condition,
    Step,
    Transaction,
)
from twisted_kv.state_machine.transactions import LEVEL_0_STEPS_MAX as STEPS_MAX

KEYS_MAX: Final = (DEPTH_MAX - 1) * STEPS_MAX
"""Keys that are used: each is a condition, and each level of a transaction but the last has some of them."""
CHANGES_MAX: Final = STEPS_MAX * STEPS_MAX
HANDLED_BYTES_MAX: Final = 128 * MIB
"""Of all values that the commands get and put; it limits their time and memory."""
CHANGED: Final = -1
"""In place of the revision of a key that a command has changed."""

Found = Mapping[str, tuple[int, Item | None]]
"""Stored key → its revision (0: absent) and its value (None: absent)."""
_ABSENT: Final = (0, None)


class View:
    """The keys of a shard. One that was not read appears absent.

    Attributes:
        now: the one time of all commands, in ms since 1970. No key that was read has expired at this time.
        changes: key → new value; None: deleted.
    """

    def __init__(self, found: Found, now: int) -> None:
        self._found = found
        self._used: dict[str, int] = {}
        self._handled_bytes = 0
        self.now = now
        self.changes: dict[str, Item | None] = {}

    @property
    def used(self) -> list[str]:
        """The keys on whose stored state the commands depend."""
        return [*self._used]

    @property
    def needed(self) -> list[str]:
        """The keys to read before the commands run again."""
        return [*dict.fromkeys([*self._found, *self._used])]

    @property
    def is_complete(self) -> bool:
        """Whether all used keys were read. If not, the commands must run again."""
        return all(key in self._found for key in self._used)

    def get(self, key: str) -> Item | None:
        """Return the value of a key; None if it is absent."""
        if key in self.changes:
            item = self.changes[key]
        else:
            self._used[key], item = self._found.get(key, _ABSENT)
        if item is not None:
            self._count(item.value)
        return item

    def revision(self, key: str) -> int:
        """Return the revision of a key, 0 if it is absent, or CHANGED."""
        if key in self.changes:
            return CHANGED
        return 0 if self.get(key) is None else self._used[key]

    def put(self, key: str, value: bytes, deadline: int = 0) -> None:
        """Store a value; delete the key if the deadline has passed."""
        self._count(value)
        self.changes[key] = None if deadline and deadline < self.now else Item(value, deadline)

    def delete(self, key: str) -> None:
        """Delete a key."""
        self.changes[key] = None

    def check_size(self) -> None:
        """Raise BadRequest if too many keys were used or changed for one transaction."""
        if len(self._used) > KEYS_MAX or len(self.changes) > CHANGES_MAX:
            raise BadRequest(
                f"a transaction can read {KEYS_MAX} keys and change {CHANGES_MAX}; this one reads {len(self._used)} "
                f"and changes {len(self.changes)}"
            )

    def transaction(self) -> Transaction:
        """Return the transaction that writes the changes; ``has_succeeded`` checks its result."""
        steps = [self._step(key, item) for key, item in self.changes.items()]
        if len(steps) > STEPS_MAX:
            parts = [tuple(steps[first : first + STEPS_MAX]) for first in range(0, len(steps), STEPS_MAX)]
            steps = [Step(TRANSACT, "", steps=Transaction((), part)) for part in parts]
        conditions = [Condition(key, "revision", "=", revision) for key, revision in self._used.items()]
        transaction = Transaction(tuple(conditions[:STEPS_MAX]), tuple(steps))
        for first in range(STEPS_MAX, len(conditions), STEPS_MAX):
            inner = Step(TRANSACT, "", steps=transaction)
            transaction = Transaction(tuple(conditions[first : first + STEPS_MAX]), (inner,))
        return transaction

    def has_succeeded(self, encoded: Any) -> bool:
        """Return whether all conditions of the transaction have held, given its result; unused if it has none."""
        if not self._used:
            return True
        result = TRANSACTION_RESULTS.decode(encoded)
        succeeded = result.succeeded
        results: Any = result.results
        for _ in range(STEPS_MAX, len(self._used), STEPS_MAX):
            if succeeded:
                succeeded, results, _ = results[0]  # a TransactionResult, as a list
        return succeeded

    def _step(self, key: str, item: Item | None) -> Step:
        if item is None:
            return Step("d", key)
        stored, ttl_ms = to_stored(item), item.deadline and item.deadline - self.now + 1
        if ttl_ms > TTL_MS_MAX:
            ttl_ms = 0
        return Step("p", key, stored, None, ttl_ms) if isinstance(stored, str) else Step("p", key, None, stored, ttl_ms)

    def _count(self, value: bytes) -> None:
        self._handled_bytes += len(value)
        if self._handled_bytes > HANDLED_BYTES_MAX:
            raise ValueTooLarge(f"the values that are read and written have more than {HANDLED_BYTES_MAX} bytes")
