"""Keeps obsolete records from filling a disk that is short of space (common/memory/disk_space).

A full group still accepts deletions and overwrites, and both grow the data file until it is compacted. So a member that
is short of space compacts even small amounts of obsolete data, and the leader slows writes down while its compaction
falls behind.

The obsolete data are estimated as the size of the file, minus the size of the keys and values, minus the *overhead*:
the difference that remained after the last compaction.
"""

from collections.abc import Callable
from typing import Final

from twisted_kv.common.constants import KIB
from twisted_kv.common.memory.disk_space import DATA_DIVISOR
from twisted_kv.common.scheduling.pace import SMALL_WRITE_BYTES, WritePace
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.checkpoints import NEVER, Checkpoints
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.group.shard_group import GroupMachine

CHECK_SECONDS: Final = 0.5
OBSOLETE_BYTES_MIN: Final = 256 * KIB
"""The smallest amount of obsolete data for which the file is compacted."""
URGENT_DIVISOR: Final = 2 * DATA_DIVISOR
"""Compaction is urgent at the file's size divided by this: more obsolete data would use up the disk's margin."""
COMPACTING_SHARE: Final = 0.1
"""Smaller amounts are compacted for at most this share of the time."""
BEHIND_DIVISOR: Final = 4
"""Compaction is behind if the obsolete data exceed the free space divided by this."""
FILLING_SECONDS: Final = 60.0
"""Writes are then limited to the rate at which they would fill the free space in this time."""
BUSY_DIVISOR: Final = 4
"""A cache is busy if it has evicted the spare space divided by this within about FILLING_SECONDS."""
BYTES_PER_SECOND_MIN: Final = 64 * KIB
BURST_SECONDS: Final = 0.1
WINDOW_DIVISOR: Final = 8
"""Large writes wait while the data that no checkpoint has written exceed the group's free space divided by this."""


class DiskPressure(Periodic):
    """Compacts one member's data file and throttles its writes when disk space is short.

    Args:
        checkpoints: returns the member's Checkpoints. They are created later, because they need the throttled replica.
    """

    def __init__(
        self, parts: MemberParts, machine: GroupMachine, retention: LogRetention, checkpoints: Callable[[], Checkpoints]
    ) -> None:
        super().__init__(parts.clock, CHECK_SECONDS, self._check)
        self._disk = parts.disk_space
        self._memory = parts.memory
        self._now = parts.clock.seconds
        self._machine = machine
        self._checkpoints = checkpoints
        self._retention = retention
        self._live_bytes = self._overhead_bytes = self._admitted_bytes = 0
        # When the current compaction started, and the live and applied bytes at that time.
        self._started: tuple[float, int, int] | None = None
        self._next_compaction_at = 0.0
        self._pace = WritePace(parts.clock, BURST_SECONDS, "writes are slowed down until disk space is reclaimed")

    def throttle_write(self, size: int) -> None:
        """Raise Overloaded if the leader must not log a client's write of this size yet."""
        if size > SMALL_WRITE_BYTES:
            self._check_window()
            if self._memory.evicted_bytes and self._needs_space_back():
                raise Overloaded("writes wait until the disk space of evicted keys is reclaimed", BURST_SECONDS)
        if self._memory.disk_spare_bytes < 0 and self._is_behind():
            self._pace.admit(size, max(BYTES_PER_SECOND_MIN, self._disk.reading.free_bytes / FILLING_SECONDS))
        self._admitted_bytes = max(self._admitted_bytes, self._retention.applied_bytes) + size

    def _needs_space_back(self) -> bool:
        """Return whether a busy cache would make the group full before an urgent compaction has ended."""
        spare_bytes = self._disk.spare_bytes
        if spare_bytes is None or BUSY_DIVISOR * self._memory.evicted_bytes < max(OBSOLETE_BYTES_MIN, spare_bytes):
            return False
        least = max(OBSOLETE_BYTES_MIN, spare_bytes, self._disk.reading.file_bytes // URGENT_DIVISOR + 1)
        return self._obsolete_bytes() >= least and self._checkpoints().log_bytes_max != NEVER

    def _check_window(self) -> None:
        """Raise Overloaded if too much data has been accepted but not yet written to the data file.

        The disk space measurements do not include that data yet.
        """
        checkpoints = self._checkpoints()
        if self._disk.spare_bytes is None or checkpoints.log_bytes_max == NEVER:
            return
        free_bytes = self._memory.disk_spare_bytes + self._disk.reading.free_bytes - self._disk.spare_bytes
        pending_bytes = checkpoints.unwritten_bytes + self._admitted_bytes - self._retention.applied_bytes
        # The window exceeds the size at which a checkpoint starts, so it always opens again.
        if pending_bytes > max(2 * checkpoints.log_bytes_max, free_bytes // WINDOW_DIVISOR):
            raise Overloaded("writes wait for a checkpoint, because disk space is short", BURST_SECONDS)

    def _obsolete_bytes(self) -> int:
        return self._disk.reading.file_bytes - self._live_bytes - self._overhead_bytes

    def _is_behind(self) -> bool:
        return self._obsolete_bytes() > max(OBSOLETE_BYTES_MIN, self._disk.reading.free_bytes // BEHIND_DIVISOR)

    def _check(self) -> None:
        self._memory.evicted_bytes = int(self._memory.evicted_bytes * (1 - CHECK_SECONDS / FILLING_SECONDS))
        if self._disk.spare_bytes is None:
            return
        self._admitted_bytes = self._retention.applied_bytes  # admitted writes may have been dropped
        tables = [copy.unchecked.keys for copy in self._machine.copies]
        self._live_bytes = sum([keys.bytes + keys.history.bytes for keys in tables])
        self._overhead_bytes = max(0, self._overhead_bytes + min(0, self._obsolete_bytes()))
        self._checkpoints().begin_if_due()  # otherwise the window would stay closed until the next entry
        if self._checkpoints().busy:
            return
        if self._started is not None:
            self._compact([])  # it has given way to a checkpoint, and continues where it stopped
        elif self._is_due(self._disk.spare_bytes):
            self._started = self._now(), self._live_bytes, self._retention.applied_bytes
            self._compact([(copy.shard, copy.rows_num) for copy in self._machine.copies])

    def _is_due(self, spare_bytes: int) -> bool:
        obsolete_bytes = self._obsolete_bytes()
        is_urgent = obsolete_bytes * URGENT_DIVISOR >= self._disk.reading.file_bytes or self._is_behind()
        is_worthwhile = obsolete_bytes >= max(OBSOLETE_BYTES_MIN, spare_bytes)
        return is_worthwhile and (is_urgent or self._now() >= self._next_compaction_at)

    def _compact(self, copies: list[tuple[int, int]]) -> None:
        self._checkpoints().compact_files(copies, self._live_bytes).addCallback(self._on_compacted, bool(copies))

    def _on_compacted(self, has_run: bool, is_first: bool) -> None:
        self._disk.measure()
        if not has_run and is_first:
            self._started = None
        elif has_run and self._started is not None and not self._checkpoints().has_unfinished_merge:
            (started_at, live_bytes, applied_bytes), self._started = self._started, None
            self._next_compaction_at = started_at + (self._now() - started_at) / COMPACTING_SHARE
            # Anything that was written meanwhile may have made records obsolete again.
            written_bytes = 2 * (self._retention.applied_bytes - applied_bytes)
            self._overhead_bytes = max(0, self._disk.reading.file_bytes - live_bytes - written_bytes)
            self._pace.reset()
