"""Opens an SQLite file, runs its transactions and copies its write-ahead log into the database.

SQLite's automatic checkpoints are disabled, because they ignore a failed fsync and try again. The second attempt may
succeed although the kernel has dropped the pages. This module runs each checkpoint as an explicit statement instead, so
that an error stops the replica.

Only one connection per file writes and checkpoints. SQLite before 3.51.3 can lose a write-ahead log if two connections
reset it. Source: https://sqlite.org/wal.html.
"""

import os
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import cache
from mmap import ACCESS_READ, mmap
from typing import Any, Final, Literal
from urllib.parse import quote

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.errors import MOVE_AWAY_ADVICE, REPLACE_DIRECTORY_ADVICE, StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage import wal
from twisted_kv.storage.disk_executor import sync_data
from twisted_kv.storage.disk_quota import is_quota_exceeded
from twisted_kv.storage.errors import Damaged, error_code, is_disk_full, is_index_full
from twisted_kv.storage.schema import Kind, migrate
from twisted_kv.storage.settings import STORAGE_SETTINGS, StorageSettings

_SYNCHRONOUS: Final = {"OFF": 0, "NORMAL": 1, "FULL": 2, "EXTRA": 3}
DURABLE: Final = ("FULL", "EXTRA")
"""The settings that sync a commit before it returns. In WAL mode, NORMAL loses commits in a power failure."""

# A larger write-ahead log would block the reactor for longer when it is copied.
_CHECKPOINT_BYTES: Final = 1 * MIB
# A larger -wal file is truncated; a smaller one is reused.
_WAL_KEPT_BYTES: Final = 4 * MIB
# How long a statement waits for another program's lock. No other program should write.
_LOCK_SECONDS: Final = 1.0
_COMMIT_PAGES: Final = 2
_STATEMENT_BYTES: Final = 128 * KIB
# Large copies leave a twentieth of the disk free, up to 16 MiB.
_LEFT_PART: Final = 20
_LEFT_BYTES_MAX: Final = 16 * MIB


SQLITE_MIN: Final = (3, 37, 0)
"""The first version with STRICT tables."""

UNFINISHED: Final = ".new"
"""The suffix of a file's name until the file is complete."""

Statement = tuple[str, Sequence[Any]]


class SqliteFile:
    """The only connection that writes to a file.

    Args:
        path: an existing file.
        kind: its schema.
        synchronous: SQLite's setting, as for ``open_directory``.
    Raises:
        StartRefused: it is another kind of file, has a newer format, or cannot be opened.
        Damaged: its content was changed.
    """

    def __init__(self, path: str, kind: Kind, synchronous: str, settings: StorageSettings = STORAGE_SETTINGS) -> None:
        self.settings = settings
        self.path = path
        self.kind = kind
        self._wal_path = f"{path}-wal"
        self._wal: int | None = None
        self._durable = synchronous in DURABLE
        self._bytes_since_checkpoint = 0
        if complaint := _wal_damage(path):
            raise damaged(self._wal_path, complaint)
        with reading(path):
            self.connection = connect(path, "rw")
            try:
                migrate(self.connection, kind, path)
                self._set_pragmas(synchronous)
                if self._wal_bytes():
                    self.checkpoint_wal("TRUNCATE")
            except BaseException:
                self.connection.close()
                raise

    def write(self, statements: Sequence[Statement], size: int) -> None:
        """Execute statements as one transaction, which is on disk when this returns.

        Args:
            statements: SQL with parameters.
            size: the approximate size of the parameters in bytes.
        Raises:
            SaveRefused: nothing was written.
            sqlite3.Error: the outcome is unknown; the process must stop.
        """
        with self.transaction() as connection:
            if len(statements) == 1:
                connection.execute(*statements[0])
            else:
                connection.execute("BEGIN IMMEDIATE")
                for sql, parameters in statements:
                    connection.execute(sql, parameters)
                connection.execute("COMMIT")
        self._bytes_since_checkpoint += size + _COMMIT_PAGES * self.kind.page_bytes
        if self._bytes_since_checkpoint >= _CHECKPOINT_BYTES:
            self.checkpoint_wal()

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Yield the connection. If the block fails, roll back, and raise SaveRefused if the disk is full.

        SaveRefused promises that nothing was committed. That is true after SQLITE_FULL, which SQLite returns before
        writing the commit frame, when a page cannot be allocated or write() returns ENOSPC. A failed fsync is reported
        as SQLITE_IOERR instead.

        If the disk has no space for the write-ahead log's index, the commit may already have been written. In that
        case, SaveRefused is raised only if the write-ahead log could be truncated.
        """
        try:
            yield self.connection
        except BaseException as error:
            self.roll_back()
            if self._is_full(error):
                self.checkpoint_wal("TRUNCATE")  # frees the space that the attempt took
                if is_index_full(error) and not self._wal_is_empty():
                    raise
                raise SaveRefused(f"{self.path}: {error}") from error
            raise

    def roll_back(self) -> None:
        """Roll back the open transaction, if there is one."""
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def sync_wal(self) -> None:
        """Sync what the open transaction has written so far.

        Otherwise a large commit would delay every other fsync on the same disk, including the log's.

        Raises:
            OSError: the kernel may have dropped pages that it could not write; the process must stop.
        """
        if self._durable:
            if self._wal is None:
                self._wal = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
            sync_data(self._wal)

    def checkpoint_wal(self, how: Literal["PASSIVE", "TRUNCATE"] = "PASSIVE") -> None:
        """Copy the write-ahead log into the database (an SQLite checkpoint), unless the disk is full.

        PASSIVE copies what readers permit and does not wait for them.
        """
        self._bytes_since_checkpoint = 0
        try:
            self.connection.execute(f"PRAGMA wal_checkpoint({how})")
        except sqlite3.OperationalError as error:
            if not self._is_full(error):
                raise

    def shrink_wal(self) -> None:
        """Copy the write-ahead log into the database, and truncate its file if it is large."""
        self.checkpoint_wal()
        if self._wal_bytes() > _WAL_KEPT_BYTES:
            # Do not wait for a reader, such as a snapshot that is being sent: the next call tries again.
            self.connection.execute("PRAGMA busy_timeout = 0")
            try:
                self.checkpoint_wal("TRUNCATE")
            finally:
                self.connection.execute(f"PRAGMA busy_timeout = {int(1000 * _LOCK_SECONDS)}")

    def shrink(self) -> bool:
        """Release some free pages to the file system, and return whether to call this again.

        A file without incremental vacuum can only be rewritten as a whole, so it is shrunk only if it is nearly empty.
        This raises the same errors as ``write``.
        """
        used, free = page_bytes_of(self.connection)
        (is_incremental,) = self.connection.execute("PRAGMA auto_vacuum").fetchone()
        if not free or not (is_incremental or used <= min(free, self.settings.shrunk_bytes)):
            return False
        with self.transaction() as connection:
            # ``execute`` would free only one page.
            pages = self.settings.shrunk_bytes // self.kind.page_bytes
            connection.executescript(f"PRAGMA incremental_vacuum({pages})" if is_incremental else "VACUUM")
        self.shrink_wal()
        return True

    def bytes_used(self) -> int:
        """Return the size of the used pages and of the write-ahead log, not counting free pages."""
        return page_bytes_of(self.connection)[0] + self._wal_bytes()

    def bytes_free(self) -> int:
        """Return how much can still be stored: the free pages of the file, and the free space of the disk."""
        return page_bytes_of(self.connection)[1] + disk_bytes(self.path)[0]

    def check_room(self, size: int, copied: int) -> None:
        """Check that a full copy of the data can grow by ``size`` bytes and leave room for the log and other programs.

        The file shrinks only after deletions, so a large copy that filled the disk would leave it full. A small copy is
        allowed to leave less free space, because the server may need that copy before it can compact its log.

        Args:
            copied: the size of the whole copy so far, including these bytes.
        Raises:
            SaveRefused: there is not enough room.
        """
        _, disk_size = disk_bytes(self.path)
        if self.bytes_free() - size < min(_LEFT_BYTES_MAX, disk_size // _LEFT_PART, copied):
            raise SaveRefused(f"{self.path}: the disk has no room for {size} bytes more and for the log")

    def close(self) -> None:
        """Roll back an open transaction and close the file."""
        if self._wal is not None:
            os.close(self._wal)
            self._wal = None
        self.connection.close()

    def _is_full(self, error: BaseException) -> bool:
        return is_disk_full(error) or is_quota_exceeded(error, os.path.dirname(self.path))

    def _set_pragmas(self, synchronous: str) -> None:
        execute = self.connection.execute
        wanted = _SYNCHRONOUS[synchronous]
        execute(f"PRAGMA synchronous = {wanted}")
        execute("PRAGMA fullfsync = ON")  # on macOS, fsync does not flush the disk's cache
        execute("PRAGMA checkpoint_fullfsync = ON")
        execute("PRAGMA secure_delete = OFF")  # Debian enables it, which makes deleting twice as slow
        execute("PRAGMA cell_size_check = ON")
        execute("PRAGMA wal_autocheckpoint = 0")
        execute(f"PRAGMA journal_size_limit = {_WAL_KEPT_BYTES}")
        (mode,) = execute("PRAGMA journal_mode = WAL").fetchone()
        (level,) = execute("PRAGMA synchronous").fetchone()
        if (mode, level) != ("wal", wanted):
            raise StartRefused(
                f"{self.path} has journal_mode {mode} and synchronous {level}, not wal and {wanted}: "
                "put the directory on a local file system"
            )

    def _wal_is_empty(self) -> bool:
        """Return whether the write-ahead log is empty, even after a power failure."""
        if self._wal_bytes():
            return False
        descriptor = os.open(self._wal_path, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        return True

    def _wal_bytes(self) -> int:
        return os.stat(self._wal_path).st_size


def check_sqlite() -> None:
    """Check SQLite's version, and that it has the JSON functions, which were optional before 3.38.

    Raises:
        StartRefused: it is too old, or lacks them.
    """
    if sqlite3.sqlite_version_info < SQLITE_MIN:
        raise StartRefused(
            f"this Python uses SQLite {sqlite3.sqlite_version}, and {'.'.join(map(str, SQLITE_MIN))} or newer is "
            "needed: use a Python with a newer one"
        )
    with closing(sqlite3.connect(":memory:")) as connection:
        try:
            connection.execute("SELECT value FROM json_each('[]')")
        except sqlite3.OperationalError as error:
            raise StartRefused(
                f"this Python uses SQLite {sqlite3.sqlite_version} without JSON functions ({error}): use another one"
            ) from None


def insertions(start: str, rows: Sequence[Sequence[Any]], rows_max: int) -> list[Statement]:
    """Return INSERT statements that each insert several rows.

    Fewer statements are faster, because in a thread, every statement may have to wait for the GIL. Large rows are still
    inserted one at a time, because SQLite caches a prepared statement for each number of rows, with a copy of its last
    parameters.

    Args:
        start: the SQL up to VALUES.
        rows: the rows, in which only the last column may be large.
    """
    statements: list[Statement] = []
    first = 0
    while first < len(rows):
        parameters, count, size = [*rows[first]], 1, len(rows[first][-1])
        for row in rows[first + 1 : first + rows_max]:
            size += len(row[-1])
            if size > _STATEMENT_BYTES:
                break
            parameters += row
            count += 1
        statements.append((_insertion(start, len(rows[first]), count), parameters))
        first += count
    return statements


@cache
def _insertion(start: str, columns: int, count: int) -> str:
    return f"{start} " + ", ".join([f"({', '.join('?' * columns)})"] * count)


def page_bytes_of(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the total sizes of a file's used pages and of its free pages."""
    names = ("page_count", "freelist_count", "page_size")
    pages, free, size = [int(connection.execute(f"PRAGMA {name}").fetchone()[0]) for name in names]
    return (pages - free) * size, free * size


def disk_bytes(path: str) -> tuple[int, int]:
    """Return the free space and size of the disk that contains a path. Both are unlimited if it reports no size."""
    figures = os.statvfs(path)
    if not figures.f_blocks:
        return sys.maxsize, sys.maxsize
    return figures.f_bavail * figures.f_frsize, figures.f_blocks * figures.f_frsize


def open_reader(path: str) -> sqlite3.Connection:
    """Open a read-only connection. During its transactions the write-ahead log cannot be reused."""
    return connect(path, "ro")


def _wal_damage(path: str) -> str | None:
    """Describe any damage that would make SQLite silently ignore commits in the write-ahead log (storage/wal)."""
    try:
        with open(f"{path}-wal", "rb") as file:
            if not os.fstat(file.fileno()).st_size:
                return None
            with mmap(file.fileno(), 0, access=ACCESS_READ) as content:
                return wal.find_damage(content, _accepted_frames(path))
    except FileNotFoundError:
        return None


def _accepted_frames(path: str) -> int:
    with reading(path):
        # Reading makes SQLite rebuild the index of the write-ahead log; nothing else is changed.
        connection = open_reader(path)
        try:
            connection.execute("SELECT 1 FROM sqlite_schema").fetchone()
        finally:
            connection.close()
    try:
        with open(f"{path}-shm", "rb") as file:
            return wal.accepted_frames(file.read(96))
    except FileNotFoundError:
        return 0


def check_wal(path: str) -> None:
    """Check the write-ahead log of a file that is not being written.

    Raises:
        Damaged: SQLite would silently ignore commits in it.
    """
    if complaint := _wal_damage(path):
        raise damaged(f"{path}-wal", complaint)


def check_pages(connection: sqlite3.Connection, path: str) -> None:
    """Check the structure of all pages of a file.

    Raises:
        Damaged: one was changed.
    """
    with reading(path):
        (complaint,) = connection.execute("PRAGMA quick_check(1)").fetchone()
    if complaint != "ok":
        raise damaged(path, complaint.replace("\n", " "))


def damaged(path: str, complaint: str) -> Damaged:
    """Return the error for a file whose content was changed."""
    return Damaged(f"{path} is damaged ({complaint}): {MOVE_AWAY_ADVICE}; {REPLACE_DIRECTORY_ADVICE}")


@contextmanager
def reading(path: str) -> Iterator[None]:
    """Convert SQLite's read errors to StartRefused or Damaged."""
    try:
        yield
    except sqlite3.ProgrammingError:
        raise  # a bug, such as a closed connection
    except sqlite3.DatabaseError as error:
        if error_code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise damaged(path, str(error)) from error
        if error_code(error) == 0:  # raised by Python, whose message would include the value
            raise damaged(path, "text that is not UTF-8") from None
        raise StartRefused(
            f"{path} cannot be opened: {error}; check its owner, the room on the disk, and who else has it open"
        ) from error
    except UnicodeDecodeError as error:  # SQLite quotes a damaged schema in its message
        raise damaged(path, "its schema") from error


def connect(path: str, mode: str) -> sqlite3.Connection:
    """Open an existing file. ``mode`` is "ro" or "rw"."""
    connection = sqlite3.connect(
        f"file://{quote(os.fsencode(os.path.abspath(path)))}?mode={mode}",
        uri=True,
        timeout=_LOCK_SECONDS,
        isolation_level=None,
        check_same_thread=False,
    )
    use_no_temporary_files(connection)
    return connection


def use_no_temporary_files(connection: sqlite3.Connection) -> None:
    """Prevent SQLite from using temporary files, because /var/tmp and /tmp may be full or read-only."""
    connection.execute("PRAGMA temp_store = MEMORY")
