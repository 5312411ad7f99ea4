"""Finds the ranges that a request reads, so that the leader can order their keys before it executes the request.

After a restart or a move, that takes seconds in a large shard. A request that did it itself would delay all later ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from twisted_kv.state_machine.commands import Operation
from twisted_kv.state_machine.keys.jobs import range_of_kind
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.operations import CHANGE_JOB
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import TRANSACTION_VERBS, TRANSACTIONS, Step


class NeededRange(NamedTuple):
    """A range of keys in one shard. ``is_by_age``: they are needed in the order of their creation."""

    start: str
    end: str
    is_by_age: bool

    def prepare(self, keys: KeyTable) -> Work[None]:
        """Order the keys. If this is abandoned at a pause, a later call continues it."""
        yield from keys.order.sort()
        if self.is_by_age:
            yield from keys.creation_orders.prepare(keys, self.start, self.end)


def ranges_of_transaction(encoded: object) -> set[NeededRange]:
    """Return the ranges of a valid transaction."""
    return {
        NeededRange(part.key, part.end, isinstance(part, Step) and part.by_age is not None)
        for part in TRANSACTIONS.decode(encoded).parts()
        if part.end is not None
    }


def ranges_of_writes(operations: Iterable[Operation]) -> set[NeededRange]:
    """Return the ranges of valid operations."""
    ranges: set[NeededRange] = set()
    for operation in operations:
        if operation.verb == "p":
            continue
        if operation.verb in TRANSACTION_VERBS:
            ranges |= ranges_of_transaction(operation.value)
        elif operation.verb == CHANGE_JOB:
            ranges.add(NeededRange(*range_of_kind(operation.key, "waiting"), is_by_age=True))
    return ranges
