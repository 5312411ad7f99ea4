"""Checks in advance that a configuration change keeps each group's shards within its memory.

A group does not begin to copy a shard that does not fit (replica/tasks/memory_watch). The move would then wait until it
is cancelled, so such a change is not made in the first place.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB

OVERFLOW_ADVICE: Final = "first delete keys, add a group, or give its servers more disk space or memory (--memory-max)"


class GroupRoom(NamedTuple):
    """A group's memory capacity, and how much of it each shard needs.

    Attributes:
        capacity_bytes: the size of the data that it can hold, or 0 if it has no known limit.
        needs: the size of each shard's data.
    """

    capacity_bytes: int = 0
    needs: Mapping[int, int] = {}

    def fill(self, added_bytes: int = 0) -> float:
        """Return the fraction of the capacity that the data would need with ``added_bytes`` more."""
        return (sum(self.needs.values()) + added_bytes) / self.capacity_bytes if self.capacity_bytes else 0.0


def find_overflow(before: Sequence[int], after: Sequence[int], rooms: Mapping[int, GroupRoom]) -> str:
    """Describe the group that would run out of memory with the new shard owners, or return "" if none is known.

    >>> rooms = {1: GroupRoom(100 * MIB, {0: 60 * MIB}), 2: GroupRoom(100 * MIB, {1: 50 * MIB})}
    >>> find_overflow([1, 2], [1, 1], rooms)
    'group 1 would have 110 MiB of data, and its disks and its memory can hold 100 MiB'
    """
    # A shard that is still moving is in two groups, and the receiver has only a part of it.
    sizes = dict(sorted([need for room in rooms.values() for need in room.needs.items()]))
    totals_before, totals = Counter[int](), Counter[int]()
    for shard, (source, destination) in enumerate(zip(before, after, strict=True)):
        totals_before[source] += sizes.get(shard, 0)
        totals[destination] += sizes.get(shard, 0)
    for gid, (capacity, needs) in sorted(rooms.items()):
        # A group still has the shards that are moving away, so canceling these moves needs no memory.
        if capacity and totals[gid] > max(capacity, totals_before[gid], sum(needs.values())):
            has, holds = totals[gid] / MIB, capacity / MIB
            return (
                f"group {gid} would have {has:,.0f} MiB of data, and its disks and its memory can hold {holds:,.0f} MiB"
            )
    return ""
