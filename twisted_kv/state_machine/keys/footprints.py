"""The keys, ranges and leases that a call uses (its *footprint*).

Two calls conflict if one of them writes something that the other uses.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from twisted_kv.state_machine.commands import KeyRange, Operation
from twisted_kv.state_machine.key_ranges import merge_ranges, range_of
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES, FinishJob, job_keys
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.permissions import keys_written
from twisted_kv.state_machine.operations import CHANGE_JOB, WRITE_BULK
from twisted_kv.state_machine.transactions import (
    READ_LEASE,
    READ_VERBS,
    TRANSACTION_VERBS,
    TRANSACTIONS,
    Condition,
    Step,
)


class Footprint(NamedTuple):
    """What a call uses: individual keys and lease numbers (``names``), and key ranges (``ranges``)."""

    names: Collection[str | int] = ()
    ranges: Collection[KeyRange] = ()


class Access(NamedTuple):
    """The footprint of everything that a call reads or writes (``used``), and of what it may change (``written``)."""

    used: Footprint
    written: Footprint = Footprint()

    @classmethod
    def exclusive(cls, footprint: Footprint) -> Access:
        """Return the access of a call that may change all that it uses."""
        return cls(footprint, footprint)


def footprint_of(parts: Iterable[Condition | Step], leases: Iterable[int] = ()) -> Footprint:
    """Return the footprint of conditions and steps, with additional leases.

    >>> footprint_of([Step("p", "a", "1", lease=7), Step("d", "b", end="c")])
    Footprint(names=dict_keys(['a', 7]), ranges=[('b', 'c')])
    """
    names: list[str | int] = [*leases]
    ranges: list[KeyRange] = []
    for part in parts:
        if part.end is not None:
            ranges.append((part.key, part.end))
        elif type(part) is not Step or part.verb != READ_LEASE:
            names.append(part.key)
        if type(part) is Step and part.lease:
            names.append(part.lease)
    # Unlike a set, dict keys have the same order in every process. Like a set, ``isdisjoint`` iterates over the smaller
    # side.
    return Footprint(dict.fromkeys(names).keys(), ranges)


def access_of(parts: Sequence[Condition | Step], leases: Collection[int] = ()) -> Access:
    """Return what these conditions and steps use and write. The additional ``leases`` count as written."""
    writes = [part for part in parts if type(part) is Step and part.verb not in READ_VERBS]
    used = footprint_of(parts, leases)
    return Access(used, used if len(writes) == len(parts) else footprint_of(writes, leases))


def access_of_write(operation: Operation) -> Access:
    """Return what an operation uses and writes.

    A lease renewal counts as using nothing, so that a lock cannot delay it and make the lease expire.
    """
    if operation.verb in TRANSACTION_VERBS:
        return access_of([*TRANSACTIONS.decode(operation.value).parts()])
    names: tuple[str | int, ...] = (operation.key,)
    if operation.verb == CHANGE_LEASE:
        change = LEASE_CHANGES.decode(operation.value)
        names = () if change.action == "renew" else (change.lease,)
    elif operation.verb == CHANGE_JOB:
        job = JOB_CHANGES.decode(operation.value)
        names = (job.lease, *(job_keys(operation.key, job.name) if isinstance(job, FinishJob) else ()))
    elif operation.verb == WRITE_BULK:
        names = tuple(keys_written(operation))
    return Access.exclusive(Footprint(names))


class FootprintSet:
    """A collection of footprints, which may overlap, that can be searched for conflicts."""

    __slots__ = ("_names", "_ranges")

    def __init__(self) -> None:
        self._names: dict[str | int, int] = {}
        # The ranges of each footprint that has any, both as given and merged.
        self._ranges: list[tuple[Collection[KeyRange], Sequence[KeyRange]]] = []

    def add(self, footprint: Footprint) -> None:
        """Add a footprint."""
        names = self._names
        for name in footprint.names:
            names[name] = names.get(name, 0) + 1
        if footprint.ranges:
            self._ranges.append((footprint.ranges, merge_ranges(footprint.ranges)))

    def remove(self, footprint: Footprint) -> None:
        """Remove a footprint that was added."""
        for name in footprint.names:
            if count := self._names.pop(name) - 1:
                self._names[name] = count
        if footprint.ranges:
            self._ranges.remove((footprint.ranges, merge_ranges(footprint.ranges)))

    def __contains__(self, name: str | int) -> bool:
        if name in self._names:
            return True
        return bool(self._ranges) and any(_has_any(merged, (name,)) for _, merged in self._ranges)

    def overlaps(self, footprint: Footprint) -> bool:
        """Return whether ``footprint`` shares a key or lease with any footprint here. The keys need not exist."""
        if not self._names.keys().isdisjoint(footprint.names):
            return True
        for _, merged in self._ranges:
            if _has_any(merged, footprint.names) or _has_any(merged, [start for start, _ in footprint.ranges]):
                return True
        if not footprint.ranges:
            return False
        merged, starts = merge_ranges(footprint.ranges), [start for given, _ in self._ranges for start, _ in given]
        return _has_any(merged, self._names) or _has_any(merged, starts)


class AccessSet:
    """The keys and leases that several calls use and write, for finding conflicts with another call."""

    __slots__ = ("used", "written")

    def __init__(self, *accesses: Access) -> None:
        self.used = FootprintSet()
        self.written = FootprintSet()
        for access in accesses:
            self.add(access)

    def add(self, access: Access) -> None:
        """Add an access."""
        self.used.add(access.used)
        self.written.add(access.written)

    def remove(self, access: Access) -> None:
        """Remove an access that was added."""
        self.used.remove(access.used)
        self.written.remove(access.written)

    def excludes(self, access: Access) -> bool:
        """Return whether ``access`` conflicts with these calls, by writing what they use or using what they write."""
        return self.used.overlaps(access.written) or self.written.overlaps(access.used)


def _has_any(merged: Sequence[KeyRange], names: Iterable[str | int]) -> bool:
    return any(type(name) is str and range_of(merged, name) is not None for name in names)
