"""Reads a replica's files without changing them, even while the replica is running.

The reading time is limited, because the write-ahead log cannot be reused while a reader is open.

Even in read-only mode, SQLite creates ``-wal`` and ``-shm`` files. To avoid that, a file is opened as immutable if no
server is writing to it and its write-ahead log is missing or empty.
"""

import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from twisted_kv.consensus.types import Position
from twisted_kv.storage.data_store import check_rows
from twisted_kv.storage.log_store import LogReader
from twisted_kv.storage.migrations.conversion import convert_in_memory
from twisted_kv.storage.schema import DATA, LOG, Kind
from twisted_kv.storage.sqlite_file import check_pages, check_sqlite, damaged, reading, use_no_temporary_files

_LOCK_SECONDS: Final = 1.0
_STEPS_BETWEEN: Final = 20_000
_LOCK_READINGS: Final = 8
"""How often to read Linux's lock list, which skips entries if other locks are released while it is being read."""


class TookTooLong(Exception):
    """Reading took longer than the limit for a running replica."""


class FileContent(NamedTuple):
    """The number of rows or entries in a file, and its last position."""

    row_count: int
    position: Position


class _LimitedConnection(sqlite3.Connection):
    """A connection that executes nothing after a time limit."""

    is_over: Callable[[], bool] = staticmethod(lambda: False)

    def execute(self, *arguments: Any) -> sqlite3.Cursor:
        if self.is_over():
            raise sqlite3.OperationalError("interrupted")
        return super().execute(*arguments)


@contextmanager
def open_read_only(
    path: str, live: bool, seconds: Callable[[], float], seconds_max: float
) -> Iterator[sqlite3.Connection]:
    """Open a read-only connection with a transaction, so that everything read is consistent.

    For a file from an older version, the connection is to a converted copy in memory.

    Args:
        path: an existing file.
        live: whether a server may be writing to it.
        seconds: a clock.
        seconds_max: the time limit.
    Raises:
        StartRefused: the file cannot be opened, or is corrupt (Damaged).
        TookTooLong: the time limit was exceeded.
    """
    check_sqlite()
    still = not live and not _has_wal(path)
    how = "mode=ro&immutable=1" if still else "mode=ro"
    deadline = seconds() + seconds_max
    over: list[bool] = []

    def is_over() -> bool:
        if seconds() >= deadline:
            over.append(True)
        return bool(over)

    with reading(path):
        connection = sqlite3.connect(
            f"file://{quote(os.fsencode(os.path.abspath(path)))}?{how}",
            uri=True,
            timeout=_LOCK_SECONDS,
            isolation_level=None,
            factory=_LimitedConnection,
        )
    use_no_temporary_files(connection)
    connection.set_progress_handler(is_over, _STEPS_BETWEEN)
    connection.is_over = is_over
    try:
        with reading(path):
            connection.execute("BEGIN")
            connection.execute("SELECT 1 FROM sqlite_schema").fetchone()
            kind = _find_old_kind(connection)
        if kind is None:
            yield connection
        else:
            with closing(convert_in_memory(connection, kind, path)) as converted:
                yield converted
    except BaseException as error:
        if over and not isinstance(error, KeyboardInterrupt):
            raise TookTooLong from None
        raise
    finally:
        connection.close()


def file_sizes(directory: str) -> dict[str, int]:
    """Return the size in bytes of each file in a directory, by name."""
    found = {}
    for entry in sorted(os.scandir(directory), key=lambda entry: entry.name):
        if entry.is_file(follow_symlinks=False):
            found[entry.name] = entry.stat(follow_symlinks=False).st_size
    return found


def process_with_lock(directory: str) -> int | None:
    """Return the ID of the process that has locked the directory, or None if there is none.

    The ID is read from the lock file and the kernel, because taking the lock could prevent a server from starting.
    """
    path = os.path.join(directory, "lock")
    try:
        found = os.stat(path)
        with open(path, "rb") as file:
            text = file.read(20).strip()
    except OSError:
        return None
    named = int(text) if text.isdigit() else 0
    is_alive = bool(named) and _is_running(named)
    try:
        readings = (_find_lock(found, named) for _ in range(_LOCK_READINGS if is_alive else 1))
        return next(filter(None, readings), None)
    except OSError, IndexError, ValueError:
        return named if is_alive else None


def _find_lock(file: os.stat_result, named: int) -> int | None:
    """Return the process that holds a lock on a file, according to /proc/locks."""
    device = f"{os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:"
    with open("/proc/locks", encoding="ascii") as locks:
        held = [fields[4:6] for fields in map(str.split, locks) if fields[5].endswith(f":{file.st_ino}")]
    # Files on other disks can have the same inode number. Btrfs and overlayfs report a different device here than in
    # stat.
    return next((int(pid) for pid, at in held if at.startswith(device) or int(pid) == named), None)


def check_data(connection: sqlite3.Connection, path: str) -> FileContent:
    """Read and check all pages and rows.

    Raises:
        Damaged: something was changed, removed or added.
    """
    check_pages(connection, path)
    return FileContent(*check_rows(connection, path))


def check_log(connection: sqlite3.Connection, path: str) -> FileContent:
    """Read and check all pages and entries.

    Raises:
        Damaged: something was changed.
    """
    log = LogReader(connection, path)
    log.identity()
    entries = log.restore().entries
    last = Position(entries[-1].index, entries[-1].term) if entries else log.boundary()
    return FileContent(len(entries), last)


def read_format(connection: sqlite3.Connection, kind: Kind, path: str) -> int:
    """Return the format version of a file.

    Raises:
        Damaged: it is another kind of file.
    """
    with reading(path):
        (application_id,) = connection.execute("PRAGMA application_id").fetchone()
        (version,) = connection.execute("PRAGMA user_version").fetchone()
    if application_id != kind.application_id:
        raise damaged(path, f"it is not a {kind.file} of twisted-kv")
    return int(version)


def _find_old_kind(connection: sqlite3.Connection) -> Kind | None:
    (application_id,) = connection.execute("PRAGMA application_id").fetchone()
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    return next((kind for kind in (LOG, DATA) if kind.is_old(application_id, version)), None)


def _has_wal(path: str) -> bool:
    try:
        return os.path.getsize(f"{path}-wal") > 0
    except OSError:
        return False


def _is_running(process: int) -> bool:
    try:
        os.kill(process, 0)
    except PermissionError:
        return True
    except OSError:
        return False
    return True
