"""The stores' errors, and what they mean for a write.

A write has three possible outcomes. If it returns, the data is on disk. If it raises ``SaveRefused``, nothing was
written. If it raises any other sqlite3.Error or OSError, the outcome is unknown, because a commit whose fsync failed
may be there after a restart. The process must then stop without answering.
"""

import errno
import sqlite3

from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused


class Damaged(StartRefused):
    """The files do not contain the data that was written. Nothing was repaired or deleted.

    The operator can move the directory away, and the server then starts as a learner. The directory must not be
    replaced by an older copy, which would be missing votes and entries that other members rely on.
    """


def is_disk_full(error: BaseException) -> bool:
    """Return whether an error means that the disk is full. A replica keeps running after such an error.

    An exhausted disk quota is recognised only in an OSError, because SQLite reports it like any other failed write
    (storage/disk_quota).

    >>> is_disk_full(OSError(errno.ENOSPC, "No space left on device")), is_disk_full(OSError(errno.EIO, "I/O error"))
    (True, False)
    """
    if isinstance(error, sqlite3.Error):
        return error_code(error) == sqlite3.SQLITE_FULL or is_index_full(error)
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return isinstance(error, SaveRefused)


def is_index_full(error: BaseException) -> bool:
    """Return whether the error means that the disk had no space for the write-ahead log's index (the ``-shm`` file).

    SQLite extends the index only after writing and syncing a commit. The commit that failed will therefore take effect
    at the next start, unless the write-ahead log is truncated first.
    """
    return getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE


def error_code(error: sqlite3.Error) -> int:
    """Return SQLite's primary result code, or 0 if Python's sqlite3 module raised the error itself."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF
