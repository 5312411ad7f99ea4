"""Tracks the memory of a group's members: this member's own, and what the other members report in their messages.

A member's *capacity* is the estimated size of the data that it can hold. The group's capacity is the largest size that
a majority of the voters can hold, so one small member does not make the group full. Instead, that member *stays out*:
it drops the leader's messages while the data does not fit, as if they were lost, and catches up once it fits.

Disk space follows the same majority rule. It is tracked separately, because the capacity also determines the limits for
buffers and sessions.
"""

from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from twisted_kv.common.memory.process_memory import MemoryReading, can_hold
from twisted_kv.consensus.types import NodeID
from twisted_kv.transport.peer_messages import PeerStep

UNLIMITED: Final = 1 << 62


class Capacity(NamedTuple):
    """The size of the data that a server or group can hold, and the memory limit from which that size is derived."""

    data_bytes: int = UNLIMITED
    limit_bytes: int = UNLIMITED


class GroupMemory:
    """One member's view of the group's memory. replica/tasks/memory_watch keeps it up to date.

    Args:
        read: returns the memory of this server; None: it has no limit.
        now: returns the time.

    Attributes:
        reading: the latest result of ``read``.
        own: the capacity of this member.
        group: the capacity of the group, while this member leads.
        disk_spare_bytes: the disk space for new data that a majority of the voters has, while this member leads.
        demanded_bytes: the size of the data that followers must be able to hold; 0 unless this member leads.
        refused_bytes: the leader's ``demanded_bytes`` while this member is dropping its messages for lack of memory,
            and otherwise 0.
        evicted_bytes: how much this member has recently evicted from caches. It decays (replica/log/disk_pressure).
    """

    def __init__(self, read: Callable[[], MemoryReading] | None = None, now: Callable[[], float] = lambda: 0.0) -> None:
        self._read = read
        self._now = now
        self._peers: dict[NodeID, tuple[float, int, int, int | None]] = {}
        self.reading = MemoryReading(UNLIMITED, UNLIMITED, UNLIMITED)
        self.own = self.group = Capacity()
        self.disk_spare_bytes = UNLIMITED
        self.demanded_bytes = self.refused_bytes = self.evicted_bytes = 0

    @property
    def is_limited(self) -> bool:
        """Whether this server has a limit."""
        return self._read is not None

    def group_bytes(self) -> int:
        """Return the size of the data that the group can hold, or 0 if it has no limit. Valid only on the leader."""
        return max(1, (self.own if self.group == Capacity() else self.group).data_bytes) if self.is_limited else 0

    def storable_bytes(self, need_bytes: int) -> int:
        """Return the size of the data that fits in both the memory and the disks of the group, given its current size.

        The result is at least 1, or 0 if the group has no limit. It is valid while this member leads.
        """
        return max(1, min(self.group.data_bytes, need_bytes + max(0, self.disk_spare_bytes))) if self.is_limited else 0

    def measure(self, need_bytes: int) -> None:
        """Measure this server's memory and update its capacity. ``need_bytes`` is the estimated size of its data."""
        if self._read is not None:
            self.reading = limit, capacity, spare = self._read()
            self.own = Capacity(max(0, min(capacity, need_bytes + spare)), limit)

    def can_hold(self, data_bytes: int) -> bool:
        """Return whether this member may follow a leader with this much data."""
        return can_hold(self.reading.capacity_bytes, data_bytes)

    def accepts(self, step: PeerStep) -> bool:
        """Record the capacity that a peer's message reports. Return False if the message must be dropped.

        A message is dropped if it comes from a leader whose data does not fit in this member's memory.
        """
        if step.limit_bytes:
            self._peers[step.sender] = (self._now(), step.capacity_bytes, step.limit_bytes, step.disk_spare_bytes)
        if not step.demanded_bytes:
            return True
        self.refused_bytes = 0 if self.can_hold(step.demanded_bytes) else step.demanded_bytes
        return not self.refused_bytes

    def update_group(self, others: Collection[NodeID], seconds: float, disk_spare_bytes: int | None) -> bool:
        """Update ``group`` and ``disk_spare_bytes``. Return False, and change nothing, unless a majority has reported.

        Args:
            others: the other voters.
            seconds: the maximum age of a report. If a large member is down, the group depends on a smaller one.
            disk_spare_bytes: this member's disk space for new data; None if it is unlimited.
        """
        since, index = self._now() - seconds, (len(others) + 1) // 2
        reports = [self._peers[node] for node in others if node in self._peers and self._peers[node][0] >= since]
        if len(reports) < index:
            return False
        self.group = sorted([self.own, *[Capacity(each[1], each[2]) for each in reports]], reverse=True)[index]
        spares = [disk_spare_bytes, *[each[3] for each in reports]]
        self.disk_spare_bytes = sorted([UNLIMITED if each is None else each for each in spares], reverse=True)[index]
        return True
