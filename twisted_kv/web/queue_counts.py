"""Counts the jobs of the queues that a leader serves, for its metrics.

Counting is interleaved with applying log entries, and must first sort the keys of each shard that has queues. If it has
to wait or takes longer than one slice of work, the metrics show the last complete result meanwhile.
"""

from __future__ import annotations

import time
from typing import Final

from twisted_kv.replica.member import Member
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.job_names import COUNTED_KINDS, JobCounts, counts_from, range_by_time
from twisted_kv.state_machine.keys.jobs import queue_of, range_of_kind
from twisted_kv.state_machine.slices import SLICE_WORK, STEP_WORK, Work

QUEUES_MAX: Final = 100
"""The maximum number of queues reported per group. Each queue has five series."""


class QueueCounts:
    """The job counts of the queues that one group member serves.

    Attributes:
        has_more: whether the last result leaves out some queues.
    """

    def __init__(self, member: Member) -> None:
        self.has_more = False
        self._member = member
        self._found: dict[str, tuple[dict[str, int], str]] = {}
        self._counting: Work[None] | None = None

    def read(self) -> dict[str, JobCounts]:
        """Return the job counts by queue name. The result is empty unless this member leads a group."""
        machine, replica = self._member.machine, self._member.replica
        if not isinstance(machine, GroupMachine) or replica is None or not replica.is_leader:
            self._found, self.has_more = {}, False
        elif self._counting is None:
            self._counting = self._count(machine)
            replica.between_jobs().addCallback(self._continue)
        return {name: counts_from(keys, first, time.time()) for name, (keys, first) in self._found.items()}

    def _continue(self, is_possible: bool) -> None:
        """Do one slice of the counting."""
        replica, left = self._member.replica, SLICE_WORK
        if is_possible and replica is not None:
            for amount in self._counting or ():
                if (left := left - amount) <= 0:
                    replica.between_jobs(SLICE_WORK).addCallback(self._continue)
                    return
        self._counting = None

    def _count(self, machine: GroupMachine) -> Work[None]:
        found: dict[str, tuple[dict[str, int], str]] = {}
        for copy in sorted(machine.served_copies, key=lambda copy: copy.shard):
            keys, start = copy.contents.keys, "queue/{"
            while keys.may_have_queues and len(found) <= QUEUES_MAX:
                order = keys.order
                yield from order.sort()
                if order is not keys.order:  # it became outdated during a pause
                    continue
                if (key := next(order.range(start, "queue/|"), None)) is None:
                    break
                name, start = queue_of(key)
                if name:
                    prefix = f"queue/{{{name}}}/"
                    counted = {kind: order.count(*range_of_kind(prefix, kind)) for kind in COUNTED_KINDS}
                    found[name] = counted, next(order.range(*range_by_time(prefix)), "")
                yield 4 * STEP_WORK
        self._found, self.has_more = dict([*found.items()][:QUEUES_MAX]), len(found) > QUEUES_MAX
