"""Creates, locks and opens the directory of one replica, and checks that its log and its data belong together.

A directory is rejected if it is in a state that no crash can cause: one of the files is missing, the log starts after
the data's position, or the log has an older term than the data.

A crash can leave a log that lacks the entry at the data's position. This happens while installing a snapshot, after
writing the data but before resetting the log. Opening the directory then completes the installation. See
docs/internals/storage.md.
"""

import errno
import fcntl
import os
import sqlite3
import stat
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Final

from twisted.logger import Logger

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.common.memory.disk_space import DiskReading
from twisted_kv.consensus.types import Position
from twisted_kv.errors import MOVE_AWAY_ADVICE, REPLACE_DIRECTORY_ADVICE, StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.rows import MACHINE_SHARD, RowKey
from twisted_kv.storage.ballast import Ballast
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.disk_executor import PROBE_FILE
from twisted_kv.storage.disk_quota import BtrfsQuota
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.migrations.conversion import convert_directory, enable_shrinking
from twisted_kv.storage.migrations.old_members import convert_members, has_old_members
from twisted_kv.storage.nested_stores import NODE_PARTS, holds_replica
from twisted_kv.storage.schema import DATA, LOG, empty_file
from twisted_kv.storage.settings import STORAGE_SETTINGS, StorageSettings
from twisted_kv.storage.sqlite_file import DURABLE, UNFINISHED, check_sqlite, disk_bytes

_LOCK_FILE: Final = "lock"
_BALLAST_FILE: Final = "ballast"
_UNFINISHED_FILES: Final = (LOG.file + UNFINISHED, DATA.file + UNFINISHED, PROBE_FILE)
_OWN_FILES: Final = (
    *[kind.file + suffix for kind in (LOG, DATA) for suffix in ("", "-wal", "-shm", "-journal")],
    *_UNFINISHED_FILES,
    _BALLAST_FILE,
    _LOCK_FILE,
)
_LOCK_BYTES: Final = 20

# The errors from a directory that is unreadable or on a read-only file system, such as an appliance's image.
_NOT_CREATED_BY_US: Final = (errno.EACCES, errno.EPERM, errno.EINVAL, errno.EROFS)

BALLAST_BYTES: Final = 4 * MIB
"""Enough to copy a full write-ahead log into its database."""

# To open the files, SQLite creates a 32 KiB index of the write-ahead log for each.
_OPENING_BYTES: Final = 256 * KIB

_events = Logger(__name__)


class ReplicaDirectory:
    """An open directory, returned by ``open_directory``.

    Attributes:
        path: the absolute path.
        log: its LogStore.
        data: its DataStore.
        durable: whether acknowledged writes survive a power failure. It is True unless the caller chose a weaker
            ``synchronous`` setting.
    """

    def __init__(
        self, path: str, log: LogStore, data: DataStore, durable: bool, ballast: Ballast, held: ExitStack
    ) -> None:
        self.path = path
        self.log = log
        self.data = data
        self.durable = durable
        self._ballast = ballast
        self._resources = held
        self._opened_ids = _file_ids(path)

    def check(self, identity: Mapping[str, str]) -> None:
        """Check that the directory belongs to the member with this identity, or does not belong to any member yet.

        Raises:
            StartRefused: it belongs to another member.
        """
        bound = self.log.identity()
        for name, value in identity.items():
            if bound.get(name, value) != value:
                raise StartRefused(
                    f"{self.path} belongs to {name} {bound[name]}, not {value}: correct the option, or name the "
                    "right directory; an empty one if this server has never been a member"
                )

    def bind(self, identity: Mapping[str, str]) -> None:
        """Store this member's identity in the directory, so that no other member can use the directory.

        Raises:
            StartRefused: it belongs to another member.
        """
        self.check(identity)
        bound = self.log.identity()
        self.log.bind({name: value for name, value in identity.items() if name not in bound})

    def release_ballast(self) -> None:
        """Free the reserved space, so that the log can be compacted on a full disk."""
        self._ballast.release()
        self.log.truncate_wal()

    def reserve_ballast(self, spare: int = 0) -> bool:
        """Reserve the emergency disk space again (storage/ballast). Return False if too little space is free.

        Args:
            spare: the number of bytes that must remain free afterwards.
        """
        if self._ballast.is_reserved:
            return True
        self.log.truncate_wal()  # compaction has used the ballast's space
        if spare and disk_bytes(self.path)[0] < self._ballast.size + spare:
            return False
        return self._ballast.reserve()

    def find_loss(self) -> str | None:
        """Return a description if the files were deleted or replaced, or None otherwise.

        Writes to a deleted file succeed, but a restart does not find them. Closing such files is safe: SQLite deletes a
        write-ahead log only if its database is still in place.
        """
        try:
            found = _file_ids(self.path)
        except OSError:
            return None
        for name, opened in self._opened_ids.items():
            if found[name] is None:
                return f"{os.path.join(self.path, name)} was deleted while this server ran"
            if found[name] != opened:
                return f"{os.path.join(self.path, name)} was replaced while this server ran"
        return None

    def close(self) -> None:
        """Roll back open transactions, close both files and release the lock. It may be called twice."""
        self._resources.close()


def read_disk_space(directory: str, quota: BtrfsQuota | None = None) -> DiskReading:
    """Measure the disk that contains a replica's directory. A quota with less free space counts as the disk.

    Raises:
        OSError: the directory or its data file is gone.
    """
    disk = disk_bytes(directory)
    return DiskReading(
        *min(disk, (quota and quota.measure()) or disk), os.path.getsize(os.path.join(directory, DATA.file))
    )


def open_directory(
    path: str,
    *,
    synchronous: str = "FULL",
    create: bool = True,
    ballast_bytes: int = BALLAST_BYTES,
    settings: StorageSettings = STORAGE_SETTINGS,
) -> ReplicaDirectory:
    """Lock and open a replica's directory, creating it if it does not exist, and converting it if it is old.

    Args:
        path: the directory. It is created with its parents, and only its owner can access it.
        synchronous: SQLite's setting, which should be FULL or EXTRA. OFF and NORMAL lose acknowledged writes in a power
            failure.
        create: whether to create a replica in a missing or empty directory, instead of failing.
        ballast_bytes: the space to reserve in case the disk fills up.
    Raises:
        StartRefused: the directory cannot be used, or its files are corrupt (Damaged). The one-line message says what
            is wrong and what to do. Nothing was repaired or deleted.
    """
    check_sqlite()
    path = os.path.abspath(path)
    durable = synchronous in DURABLE
    try:
        with ExitStack() as held:
            _check_path(path, create, durable)
            _refuse_foreign_ballast(path, ballast_bytes)
            held.callback(os.close, lock_directory(path))
            _create_files(path, durable)
            _refuse_read_only(path)
            ballast = Ballast(os.path.join(path, _BALLAST_FILE), ballast_bytes)
            if disk_bytes(path)[0] < _OPENING_BYTES:
                ballast.release()
            convert_directory(path, partial(_sync, durable=durable))
            enable_shrinking(path, partial(_sync, durable=durable))
            log = LogStore(os.path.join(path, LOG.file), synchronous)
            held.callback(log.close)
            data = DataStore(os.path.join(path, DATA.file), synchronous, settings)
            held.callback(data.close)
            _check_consistency(path, log, data)
            if has_old_members(log.identity()):
                convert_members(log, _applied_members(data), data.position())
            # SQLite syncs the directory after it has created a -wal file, but ignores errors.
            _sync(path, durable)
            if not ballast.reserve():
                _events.warn(
                    "{path}: the disk has no room for the ballast, a file that reserves space",
                    event="ballast_missing",
                    path=path,
                )
            return ReplicaDirectory(path, log, data, durable, ballast, held.pop_all())
    except SaveRefused as error:
        raise StartRefused(f"{error}: make room on the disk, then start again") from error
    except sqlite3.Error as error:
        # The log could not be completed after a crash. The next start tries again.
        raise StartRefused(f"{path}: {error}; check the disk, then start again") from error
    except OSError as error:
        raise StartRefused(
            f"{error.filename or path}: {error.strerror}; name a directory that can be written"
        ) from error


def delete_directory(path: str) -> None:
    """Delete the files of a stopped replica, and then the directory or the link to it. Other files are left alone.

    Raises:
        OSError: the directory remains, for example because it contains other files.
    """
    for name in _OWN_FILES:
        with suppress(FileNotFoundError):
            os.unlink(os.path.join(path, name))
    if os.path.islink(path):  # the operator's link to a directory on another disk
        os.unlink(path)
    else:
        os.rmdir(path)


def _refuse_foreign_ballast(path: str, size: int) -> None:
    file = os.path.join(path, _BALLAST_FILE)
    if not holds_replica(path) and os.path.isfile(file) and os.path.getsize(file) not in (0, size):
        raise StartRefused(f"{file} would be overwritten: move it away, or name an empty directory")


def _applied_members(data: DataStore) -> str | None:
    with closing(data.snapshot()) as snapshot:
        rows = [row for batch in snapshot.batches(RowKey(MACHINE_SHARD, 0, "members", ""), 1) for row in batch.rows()]
    return next((str(row.value) for row in rows if (row.shard, row.space) == (MACHINE_SHARD, "members")), None)


def _check_path(path: str, create: bool, durable: bool) -> None:
    if create:
        _make_directories(path, durable)
    elif not os.path.isdir(path):
        raise StartRefused(f"{path} is not a directory: name the one that this server was started with before")
    elif not holds_replica(path):
        raise StartRefused(_missing_replica_text(path))
    refuse_world_writable(path)


def refuse_world_writable(path: str) -> None:
    """Check that a directory is not writable by every user.

    Raises:
        StartRefused: it is.
    """
    with suppress(OSError):
        mode = os.stat(path).st_mode
        if stat.S_ISDIR(mode) and mode & stat.S_IWOTH:
            # A sticky directory such as /tmp is shared on purpose, so do not suggest changing its mode.
            shared = mode & stat.S_ISVTX
            advice = "name a directory of your own, below it for example" if shared else "chmod 700 it"
            raise StartRefused(f"{path} can be written by everybody: {advice}")


def _make_directories(path: str, durable: bool) -> None:
    """Create a directory and any missing parents, and sync each parent.

    If a directory already exists, its parent is still synced, because the process that created the directory may have
    crashed before syncing.
    """
    parent = os.path.dirname(path)
    if not os.path.isdir(path) and parent != path:
        _make_directories(parent, durable)
        try:
            os.mkdir(path, 0o700)
        except FileExistsError:
            if not os.path.isdir(path):
                raise  # otherwise another server created the common parent at the same time
        _sync(parent, durable)
    else:
        try:
            _sync(parent, durable)
        except OSError as error:
            if error.errno not in _NOT_CREATED_BY_US:
                raise


def lock_directory(path: str) -> int:
    """Keep other processes from using a directory until the returned descriptor is closed. Raises StartRefused."""
    descriptor = os.open(os.path.join(path, _LOCK_FILE), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        owner = os.read(descriptor, _LOCK_BYTES).decode("ascii", "replace").strip()
        os.close(descriptor)
        raise StartRefused(f"{path} is in use by process {owner}: stop it, or name another directory") from None
    # If the file has other contents, it still serves as the lock, but is left unchanged.
    if not os.read(descriptor, _LOCK_BYTES + 1).strip(b"0123456789 \n\0"):
        os.pwrite(descriptor, f"{os.getpid():<{_LOCK_BYTES - 1}}\n".encode(), 0)  # needs no new space on a full disk
    return descriptor


def _create_files(path: str, durable: bool) -> None:
    """Create the log and data files if neither exists, and check that both exist afterwards.

    Both files are written and synced under temporary names, and then renamed. If a power failure interrupted this, each
    missing file still exists under its temporary name, and is renamed now. If a file is missing and has no temporary
    file, it was deleted, and the start is refused.
    """
    log, data = (os.path.join(path, kind.file) for kind in (LOG, DATA))
    if not os.path.lexists(log) and not os.path.lexists(data):
        for file, kind in ((log, LOG), (data, DATA)):
            if os.path.lexists(f"{file}-wal"):
                raise StartRefused(f"{file} is missing, although its -wal file exists: {MOVE_AWAY_ADVICE}")
            _write(file + UNFINISHED, empty_file(kind), durable)
        _sync(path, durable)
    unfinished = [file for file in (data, log) if not os.path.lexists(file) and os.path.lexists(file + UNFINISHED)]
    for file in unfinished:
        os.rename(file + UNFINISHED, file)
    if unfinished:
        _sync(path, durable)
    for file in (log, data):
        if not os.path.isfile(file) or os.path.islink(file):
            raise StartRefused(f"{file} is missing: {MOVE_AWAY_ADVICE}; {REPLACE_DIRECTORY_ADVICE}")
    for name in os.listdir(path):
        if name in _UNFINISHED_FILES:
            os.unlink(os.path.join(path, name))


def _missing_replica_text(path: str) -> str:
    parts = [os.path.join(path, part) for part in NODE_PARTS]
    if all(holds_replica(part) for part in parts):
        return f"{path} is the directory of a kv-node, which has two replicas: name {' or '.join(parts)}"
    return f"{path} holds no replica: name the directory that this server was started with before"


def _refuse_read_only(path: str) -> None:
    """Check that this user can write all files of both databases.

    SQLite opens a read-only file without an error and fails at the first write. A ``-shm`` file keeps the mode that its
    database had when it was created.
    """
    for kind in (LOG, DATA):
        for suffix in ("", "-wal", "-shm"):
            file = os.path.join(path, kind.file + suffix)
            try:
                os.close(os.open(file, os.O_RDWR | os.O_CLOEXEC))
            except FileNotFoundError:
                continue
            except OSError as error:
                advice = "it must belong to the user of this server, with mode 600"
                raise StartRefused(f"{file} cannot be written: {error.strerror}; {advice}") from error


def _check_consistency(path: str, log: LogStore, data: DataStore) -> None:
    """Check that the log and the data belong together.

    If the log lacks the entry at the data's position, reset the log so that it starts after that position.
    """
    index, term = data.position()
    complaint = disagreement(index, term, log.boundary(), log.hard_state().term)
    if complaint:
        raise StartRefused(
            f"{path}: {LOG.file} and {DATA.file} do not belong together ({complaint}): {MOVE_AWAY_ADVICE}; "
            f"{REPLACE_DIRECTORY_ADVICE}"
        )
    if not log.holds(Position(index, term)):
        _events.info(
            "{path}: the log was reset to begin after entry {index}", event="log_begun_anew", path=path, index=index
        )
        log.reset(index, term)


def disagreement(index: int, term: int, boundary: Position, promised: int) -> str | None:
    """Return why a log and data do not belong together, or None if they do.

    Args:
        index, term: the data's position.
        boundary: the last position before the log.
        promised: the hard state's term.

    >>> disagreement(7, 2, Position(8, 2), 2)
    'the log begins after entry 8, but the data end at entry 7'
    """
    complaint = None
    if boundary.index > index:
        complaint = f"the log begins after entry {boundary.index}, but the data end at entry {index}"
    elif boundary.index == index and boundary.term != term:
        complaint = f"at {index} the log has term {boundary.term}, the data have {term}"
    elif promised < term:
        complaint = f"the log is at term {promised}, the data at {term}"
    return complaint


def _write(path: str, content: bytes, durable: bool) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    with open(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        if durable:
            os.fsync(file.fileno())


def _file_ids(path: str) -> dict[str, tuple[int, int] | None]:
    """Return each file's (device, inode) by name, or None for a file that does not exist."""
    found: dict[str, tuple[int, int] | None] = {}
    for name in (_LOCK_FILE, LOG.file, DATA.file):
        try:
            seen = os.stat(os.path.join(path, name))
        except FileNotFoundError, NotADirectoryError:
            found[name] = None
        else:
            found[name] = (seen.st_dev, seen.st_ino)
    return found


def _sync(path: str, durable: bool = True) -> None:
    if durable:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
