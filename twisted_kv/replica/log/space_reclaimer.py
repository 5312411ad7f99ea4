"""Gives memory and disk space back after the data of a group have shrunk: by deletions, by expiry or by moves.

Checkpoints are due by the size of the log, but one small command can delete any amount. So each member follows the size
of its data by itself. The work is proportional to what was deleted, since it is done only when a fixed part is gone.

With ``--log-bytes-max -1``, only memory is given back. If scattered keys were deleted, part of their memory stays with
the process for new values, until a restart.
"""

from __future__ import annotations

from typing import Final

from twisted.internet.defer import Deferred

from twisted_kv.constants import MIB
from twisted_kv.memory.heap import return_free_memory
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.scheduling.tasks import Periodic
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.memory_need import memory_need

CHECK_SECONDS: Final = 1.0
DELETED_BYTES_MIN = 8 * MIB
"""No constant: in some simulated runs it is small."""
REMAINING_MAX: Final = 0.8
"""Space is reclaimed when the data have at most this part of their largest size since the last time."""
_STEADY: Final = 0.9
"""Data that have kept less of their size since the last check are still being deleted."""
_FILE_SIZES: Final = 3
"""A data file is at most so many times as large as its data, unless these were deleted."""

Copy = tuple[int, int]


class SpaceReclaimer(Periodic):
    """Checks the size of one member's data every second."""

    def __init__(self, parts: MemberParts, machine: GroupMachine, checkpoints: Checkpoints) -> None:
        super().__init__(parts.clock, CHECK_SECONDS, self._check)
        self._machine = machine
        self._checkpoints = checkpoints
        self._has_free_memory = False
        self._peaks = self._sizes()
        self._peak = self._previous = sum(self._peaks.values())
        former = parts.directory.data.opened_bytes // _FILE_SIZES
        if former > self._peak:  # the data were deleted before this start
            self._peak, self._peaks = former, dict.fromkeys(self._peaks, former)

    def _check(self) -> None:
        if self._has_free_memory:  # not before this check, since large tables are freed a part at a time
            self._has_free_memory = False
            return_free_memory()
        sizes = self._sizes()
        previous, total = self._previous, sum(sizes.values())
        self._previous, self._peak = total, max(self._peak, total)
        self._peaks = {copy: max(size, self._peaks.get(copy, 0)) for copy, size in sizes.items()}
        has_shrunk = _STEADY * previous <= total <= min(REMAINING_MAX * self._peak, self._peak - DELETED_BYTES_MIN)
        # Shards that have moved away are freed a part at a time.
        if has_shrunk and not self._checkpoints.busy and not self._machine.free_memory():
            shrunk = {copy: size for copy, size in sizes.items() if size <= _STEADY * self._peaks[copy]}
            compacted: Deferred[bool] = self._checkpoints.compact_files(shrunk, total)
            compacted.addCallback(self._on_compacted, shrunk, total)

    def _on_compacted(self, has_succeeded: bool, shrunk: dict[Copy, int], total: int) -> None:
        self._has_free_memory = True
        if has_succeeded:
            self._peak = total
            self._peaks |= shrunk

    def _sizes(self) -> dict[Copy, int]:
        return {
            (copy.shard, copy.rows_num): memory_need(copy.unchecked) + copy.unchecked.keys.history.bytes
            for copy in self._machine.copies
        }
