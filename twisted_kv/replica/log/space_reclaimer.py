"""Gives memory and disk space back after the data of a group have shrunk: by deletions, by expiry or by moves.

Checkpoints are due by the size of the log, but one small command can delete any amount. So each member follows the size
of its data by itself. The work is proportional to what was deleted, since it is done only when a fixed part is gone.

When disk space is short, even a small amount of deleted or overwritten data is reclaimed, because the group rejects new
data until the space is really free (storage/disk_space).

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
from twisted_kv.storage.disk_space import DATA_DIVISOR

CHECK_SECONDS: Final = 1.0
DELETED_BYTES_MIN = 8 * MIB
"""No constant: in some simulated runs it is small."""
REMAINING_MAX: Final = 0.8
"""Space is reclaimed when the data have at most this part of their largest size since the last time."""
_STEADY: Final = 0.9
"""Data that have kept less of their size since the last check are still being deleted."""
_FILE_SIZES: Final = 3
"""A data file is at most so many times as large as its data, unless these were deleted."""
OBSOLETE_BYTES_MIN: Final = MIB // 4
"""The smallest amount of obsolete data for which the file is compacted when disk space is short."""
OBSOLETE_DIVISOR: Final = 2 * DATA_DIVISOR
"""Obsolete data that reaches the file's size divided by this cannot wait, or it would use up the disk's margin."""
COMPACTING_SHARE: Final = 0.1
"""Smaller amounts are compacted for at most this share of the time."""

Copy = tuple[int, int]


class SpaceReclaimer(Periodic):
    """Checks the size of one member's data every second."""

    def __init__(self, parts: MemberParts, machine: GroupMachine, checkpoints: Checkpoints) -> None:
        super().__init__(parts.clock, CHECK_SECONDS, self._check)
        self._machine = machine
        self._checkpoints = checkpoints
        self._disk = parts.disk_space
        self._now = parts.clock.seconds
        self._overhead_bytes = 0
        self._next_compaction_at = 0.0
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
        elif not self._checkpoints.busy:
            self._compact_if_disk_is_short(sizes)

    def _compact_if_disk_is_short(self, sizes: dict[Copy, int]) -> None:
        """Compact every shard if the file has grown relative to its contents since the last such compaction."""
        if self._disk.spare_bytes is None:
            return
        file_bytes = self._disk.reading.file_bytes
        live_bytes = sum([copy.contents.keys.bytes + copy.contents.keys.history.bytes for copy in self._machine.copies])
        self._overhead_bytes = max(0, min(self._overhead_bytes, file_bytes - live_bytes))
        obsolete_bytes = file_bytes - live_bytes - self._overhead_bytes
        is_due = obsolete_bytes * OBSOLETE_DIVISOR >= file_bytes or self._now() >= self._next_compaction_at
        if is_due and obsolete_bytes >= max(OBSOLETE_BYTES_MIN, self._disk.spare_bytes):
            compacted = self._checkpoints.compact_files(sizes, sum(sizes.values()))
            compacted.addCallback(self._on_all_compacted, live_bytes, self._now())

    def _on_all_compacted(self, has_succeeded: bool, live_bytes: int, started_at: float) -> None:
        self._next_compaction_at = started_at + (self._now() - started_at) / COMPACTING_SHARE
        self._disk.measure()
        if has_succeeded:
            self._overhead_bytes = self._disk.reading.file_bytes - live_bytes

    def _on_compacted(self, has_succeeded: bool, shrunk: dict[Copy, int], total: int) -> None:
        self._has_free_memory = True
        if has_succeeded:
            self._peak = total
            self._peaks |= shrunk

    def _sizes(self) -> dict[Copy, int]:
        return {
            (copy.shard, copy.rows_num): memory_need(copy.contents) + copy.contents.keys.history.bytes
            for copy in self._machine.copies
        }
