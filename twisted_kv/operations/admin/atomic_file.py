"""Replaces a file atomically: writes a temporary file, syncs it, renames it, and syncs the directory."""

import errno
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

from twisted_kv.storage.path_checks import exists

TEMPORARY_SUFFIX: Final = ".unfinished"


@contextmanager
def replacing(path: Path, mode: int, encoding: str | None = None, unfinished: Path | None = None) -> Iterator[IO[Any]]:
    """Yield a new file, which replaces ``path`` when the block has ended without an error.

    Args:
        mode: the file's permission bits, to which the umask is applied.
        encoding: the text encoding, or None for a binary file.
        unfinished: the temporary path. The default is random, since another command may write the same file.
    """
    unfinished = unfinished or path.with_name(f"{path.name}.{secrets.token_hex(4)}{TEMPORARY_SUFFIX}")
    descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "w" if encoding else "wb", encoding=encoding) as file:
            yield file
            sync_file(file)
        os.replace(unfinished, path)
    except BaseException:
        unfinished.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def sync_file(file: IO[Any]) -> None:
    """Flush an open file and sync it to disk."""
    file.flush()
    os.fsync(file.fileno())


def sync_directory(directory: Path) -> None:
    """Sync a directory, so that new file names in it survive a power failure.

    Nothing happens if the user may not read the directory, or if its file system does not support this.
    """
    try:
        descriptor = os.open(directory, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL):
            raise


def write_durably(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Atomically replace a file, and give it exactly this mode. No other process may write the same file.

    The temporary file has a fixed name, so repeated crashes leave at most one behind.
    """
    unfinished = path.with_name(f".{path.name}{TEMPORARY_SUFFIX}")
    unfinished.unlink(missing_ok=True)
    with replacing(path, mode, unfinished=unfinished) as file:
        os.fchmod(file.fileno(), mode)
        file.write(content)


@contextmanager
def write_atomically(path: str, is_private: bool = False) -> Iterator[IO[str]]:
    """Replace a user's text file like ``replacing``, preserving its owner and mode.

    If ``is_private``, only its owner can read a new file, and an existing one loses the permissions for other users.
    Pipes, terminals and devices are written to directly.

    Raises:
        OSError: the file cannot be written.
    """
    # Check the unresolved path, since /dev/stdout links to a pipe that has no path.
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "w", encoding="utf-8") as stream:
            yield stream
        return
    target = Path(os.path.realpath(path))
    with replacing(target, 0o600 if is_private else 0o666, "utf-8") as file:
        if exists(target):
            old = target.stat()
            with suppress(PermissionError):  # only root can give a file away
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
            os.fchmod(file.fileno(), stat.S_IMODE(old.st_mode) & ~(stat.S_IRWXO if is_private else 0))
        yield file
