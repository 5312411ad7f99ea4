"""Reclaims memory and disk space after a group's data have shrunk through deletions, expiry or moves.

Checkpoints are triggered by the size of the log, but one small command can delete any amount of data. Each member
therefore monitors the size of its data. It reclaims space only when a fixed fraction is gone, so the work is
proportional to what was deleted.

With ``--log-bytes-max -1``, only memory is reclaimed. If scattered keys were deleted, part of their memory stays with
the process for new values, until a restart.
"""

from typing import Final

from twisted.internet.defer import Deferred

from twisted_kv.common.memory.heap import return_free_memory
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.memory_need import memory_need

CHECK_SECONDS: Final = 1.0
REMAINING_MAX: Final = 0.8
"""Space is reclaimed when the data have shrunk to this fraction of their peak since it was last reclaimed."""
_STEADY: Final = 0.9
"""If less than this fraction remains since the last check, the deletion is probably still in progress."""
_FILE_SIZES: Final = 3
"""A data file is larger than this multiple of its data only if data were deleted."""

Copy = tuple[int, int]


class SpaceReclaimer(Periodic):
    """Checks the size of one member's data every second."""

    def __init__(self, parts: MemberParts, machine: GroupMachine, checkpoints: Checkpoints) -> None:
        super().__init__(parts.clock, CHECK_SECONDS, self._check)
        self._machine = machine
        self._shrunk_bytes_min = parts.settings.reclaimed_bytes_min
        self._checkpoints = checkpoints
        self._has_free_memory = False
        self._peaks = self._sizes()
        self._peak = self._previous = sum(self._peaks.values())
        former = parts.directory.data.opened_bytes // _FILE_SIZES
        if former > self._peak:  # the data were deleted before this start
            self._peak, self._peaks = former, dict.fromkeys(self._peaks, former)

    def _check(self) -> None:
        if self._has_free_memory:  # delayed until now, because large tables are freed gradually
            self._has_free_memory = False
            return_free_memory()
        sizes = self._sizes()
        previous, total = self._previous, sum(sizes.values())
        self._previous, self._peak = total, max(self._peak, total)
        self._peaks = {copy: max(size, self._peaks.get(copy, 0)) for copy, size in sizes.items()}
        has_shrunk = _STEADY * previous <= total <= min(REMAINING_MAX * self._peak, self._peak - self._shrunk_bytes_min)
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
