"""The keys, ranges and leases that a call uses. Two calls conflict if their footprints overlap."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from twisted_kv.state_machine.commands import KeyRange, Operation
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES, FinishJob, job_keys
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.operations import CHANGE_JOB
from twisted_kv.state_machine.transactions import READ_LEASE, TRANSACTION_VERBS, TRANSACTIONS, Condition, Step


class Footprint(NamedTuple):
    """Keys and numbers of leases (``names``), and ranges of keys."""

    names: Collection[str | int] = ()
    ranges: Collection[KeyRange] = ()


def footprint_of(parts: Iterable[Condition | Step], leases: Iterable[int] = ()) -> Footprint:
    """Return the footprint of conditions and steps, with further leases.

    >>> footprint_of([Step("p", "a", "1", lease=7), Step("d", "b", end="c")])
    Footprint(names=['a', 7], ranges=[('b', 'c')])
    """
    names: list[str | int] = [*leases]
    ranges: list[KeyRange] = []
    for part in parts:
        if part.end is not None:
            ranges.append((part.key, part.end))
        elif not isinstance(part, Step) or part.verb != READ_LEASE:
            names.append(part.key)
        if isinstance(part, Step) and part.lease:
            names.append(part.lease)
    return Footprint(names, ranges)


def footprint_of_write(operation: Operation) -> Footprint:
    """Return the footprint of an operation. The renewal of a lease has none: a lock must not let a lease expire."""
    if operation.verb in TRANSACTION_VERBS:
        return footprint_of(TRANSACTIONS.decode(operation.value).parts())
    if operation.verb == CHANGE_LEASE:
        change = LEASE_CHANGES.decode(operation.value)
        return Footprint(() if change.action == "renew" else (change.lease,))
    if operation.verb == CHANGE_JOB:
        job = JOB_CHANGES.decode(operation.value)
        return Footprint((job.lease, *(job_keys(operation.key, job.name) if isinstance(job, FinishJob) else ())))
    return Footprint((operation.key,))


class FootprintSet:
    """Several footprints, which may overlap each other."""

    __slots__ = ("_names", "_ranges")

    def __init__(self) -> None:
        self._names: dict[str | int, int] = {}
        self._ranges: list[KeyRange] = []

    def add(self, footprint: Footprint) -> None:
        """Add a footprint."""
        for name in footprint.names:
            self._names[name] = self._names.get(name, 0) + 1
        self._ranges += footprint.ranges

    def remove(self, footprint: Footprint) -> None:
        """Remove a footprint that was added."""
        for name in footprint.names:
            if count := self._names.pop(name) - 1:
                self._names[name] = count
        for bounds in footprint.ranges:
            self._ranges.remove(bounds)

    def __contains__(self, name: str | int) -> bool:
        if name in self._names:
            return True
        return bool(self._ranges) and any(_contains(bounds, name) for bounds in self._ranges)

    def overlaps(self, footprint: Footprint) -> bool:
        """Return whether a footprint has a key or a lease in common with these; keys need not exist."""
        for name in footprint.names:
            if name in self:
                return True
        for bounds in footprint.ranges:
            if any(_contains(bounds, name) for name in self._names):
                return True
            if any(_contains(bounds, other[0]) or _contains(other, bounds[0]) for other in self._ranges):
                return True
        return False


def _contains(bounds: KeyRange, name: str | int) -> bool:
    start, end = bounds
    return isinstance(name, str) and start <= name and (end is None or name < end)
