"""Counts something in the keys that a leader serves, for its metrics.

Counting is interleaved with applying log entries, and must first sort the keys of each shard that it visits. If it has
to wait or takes longer than one slice of work, the metrics show the last complete result meanwhile.
"""

from abc import ABC, abstractmethod

from twisted_kv.replica.member import Member
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.key_order import KeyOrder
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.slices import SLICE_WORK, Work


class LeaderCounts[T](ABC):
    """The counts of one group member, by name.

    Attributes:
        has_more: whether the last result leaves out some names.
    """

    def __init__(self, member: Member) -> None:
        self.has_more = False
        self._member = member
        self._found: dict[str, T] = {}
        self._counting: Work[None] | None = None

    def _latest(self) -> dict[str, T]:
        """Start counting, and return the last complete result, or nothing unless this member is the leader."""
        machine, replica = self._member.machine, self._member.replica
        if not isinstance(machine, GroupMachine) or replica is None or not replica.is_leader:
            self._found, self.has_more = {}, False
        elif self._counting is None:
            self._counting = self._count(machine)
            replica.between_jobs().addCallback(self._continue)
        return self._found

    def _continue(self, is_possible: bool) -> None:
        """Do one slice of the counting."""
        replica, left = self._member.replica, SLICE_WORK
        if is_possible and replica is not None:
            for amount in self._counting or ():
                if (left := left - amount) <= 0:
                    replica.between_jobs(SLICE_WORK).addCallback(self._continue)
                    return
        self._counting = None

    @abstractmethod
    def _count(self, machine: GroupMachine) -> Work[None]:
        """Count, and then set ``_found`` and ``has_more``."""


def sorted_keys(keys: KeyTable) -> Work[KeyOrder]:
    """Return the order of a shard's keys, which is valid until the next pause."""
    while True:
        order = keys.order
        yield from order.sort()
        if order is keys.order:  # otherwise, it became outdated during a pause
            return order
