"""Reserves disk space, so that a server with a full disk can still compact its log.

SQLite needs space to delete, because the change is written to the write-ahead log before any space is freed.
"""

import hashlib
import os

from twisted_kv.common.constants import KIB
from twisted_kv.storage.errors import is_disk_full


class Ballast:
    """A file that only occupies disk space, so that deleting it frees space when the disk is full.

    Args:
        path: the file's path, in an existing directory.
        size: the number of bytes to reserve, or 0 for none.

    Attributes:
        size: the number of bytes to reserve.
    """

    def __init__(self, path: str, size: int) -> None:
        self._path = path
        self.size = size

    @property
    def is_reserved(self) -> bool:
        """Whether the file exists and reserves the full size.

        A file of zeros, as older versions wrote it, does not count, because a compressing file system would not
        allocate space for it.
        """
        try:
            with open(self._path, "rb") as file:
                return os.fstat(file.fileno()).st_size >= self.size and file.read(1) != b"\0"
        except FileNotFoundError:
            return self.size == 0

    def reserve(self) -> bool:
        """Reserve the space. Return False if the disk has too little."""
        if self.is_reserved:
            return True
        try:
            self._take()
        except OSError as error:
            if not is_disk_full(error):
                raise
            return False
        return True

    def _take(self) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            _fill(descriptor, self.size)
            os.fsync(descriptor)
        except OSError:
            os.unlink(self._path)
            raise
        finally:
            os.close(descriptor)

    def release(self) -> None:
        """Free the space."""
        try:
            os.unlink(self._path)
        except FileNotFoundError:
            return
        descriptor = os.open(os.path.dirname(self._path), os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)  # a journaling file system frees the blocks only after this
        finally:
            os.close(descriptor)


def _fill(descriptor: int, size: int) -> None:
    # Write the blocks, because not every file system can preallocate. Use hashes, because some file systems compress.
    written = 0
    while written < size:
        content = hashlib.shake_128(b"%d" % written).digest(min(size - written, 64 * KIB))
        written += os.write(descriptor, content)
