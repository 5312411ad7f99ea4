"""Finds the ranges that a request reads, so that the leader can order their keys before it executes the request.

After a restart or a move, that takes seconds in a large shard. A request that did it itself would delay all later ones.
"""

from __future__ import annotations

from typing import NamedTuple

from twisted_kv.state_machine.keys.jobs import range_of_kind
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import Step, Transaction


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


def ranges_of_transaction(transaction: Transaction) -> set[NeededRange]:
    """Return the ranges of a valid transaction."""
    return {
        NeededRange(part.key, part.end, isinstance(part, Step) and part.by_age is not None)
        for part in transaction.parts()
        if part.end is not None
    }


def range_of_jobs(queue: str) -> NeededRange:
    """Return the range from which the jobs of a queue are taken."""
    return NeededRange(*range_of_kind(queue, "waiting"), is_by_age=True)
