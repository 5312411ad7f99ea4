"""Measures how much disk space a replica has left for new data (docs/operate/memory.md).

Even a replica that accepts no new data needs free space: a deletion is logged, checkpointed and merged before it frees
anything. So a *margin* is kept free. It depends on the size of the data, not of the disk, so a small store works on a
large disk that other programs have almost filled.

The log and the next checkpoint are not part of the margin. Instead, the log is kept to a fraction of the free space.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB

MARGIN_BYTES: Final = 32 * MIB
"""The fixed part of the margin, for the write-ahead logs, one merge, and writes that are in flight."""
SMALL_DISK_DIVISOR: Final = 4
"""The fixed part of the margin is at most 1/SMALL_DISK_DIVISOR of the disk's size."""
DATA_DIVISOR: Final = 8
"""The margin also includes 1/DATA_DIVISOR of the data file's size, for obsolete records that await a merge."""
LOG_DIVISOR: Final = 16
"""The log gets at most 1/LOG_DIVISOR of the free space, since several replicas may share the disk."""
LOG_BYTES_MIN: Final = MIB // 2
MEASURE_BYTES: Final = MIB // 2
"""The disk is measured again after this many bytes have been logged."""


class DiskReading(NamedTuple):
    """The free space and the size of a disk, and the size of one replica's data file on it."""

    free_bytes: int = sys.maxsize
    size_bytes: int = sys.maxsize
    file_bytes: int = 0


class DiskSpace:
    """The latest measurement of one replica's disk.

    Attributes:
        read: measures the disk. If it is None, as in a simulation, the space is unlimited.
        reading: its last result.
        spare_bytes: the free space beyond the margin, which can be negative. None if the space is unlimited.
    """

    def __init__(self, read: Callable[[], DiskReading] | None = None) -> None:
        self.read = read
        self.reading = DiskReading()
        self.spare_bytes: int | None = None
        self._unmeasured_bytes = 0
        self.measure()

    def measure(self) -> None:
        """Update the reading.

        On an error, keep the previous one: other checks stop a replica that has lost its files.
        """
        self._unmeasured_bytes = 0
        if self.read is not None:
            with suppress(OSError):
                self.reading = free, size, file = self.read()
                margin = min(MARGIN_BYTES, size // SMALL_DISK_DIVISOR) + file // DATA_DIVISOR
                self.spare_bytes = None if size == sys.maxsize else free - margin

    def on_logged(self, size: int) -> None:
        """Count bytes that were added to the log, and measure the disk again after every MEASURE_BYTES."""
        self._unmeasured_bytes += size
        if self._unmeasured_bytes >= MEASURE_BYTES:
            self.measure()

    def fit_log(self, log_bytes_max: int) -> int:
        """Return the size of the log at which a checkpoint is due: the configured one, or less if space is short."""
        return min(log_bytes_max, max(LOG_BYTES_MIN, self.reading.free_bytes // LOG_DIVISOR))
