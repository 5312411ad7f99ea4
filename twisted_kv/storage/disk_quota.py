"""Detects file system quotas, which limit a directory although its disk has space.

``statvfs`` already reflects project quotas and ZFS dataset quotas. It does not reflect a Btrfs quota group, which is
read from sysfs here, or a user's quota, which is noticed only when a write fails.
"""

import errno
import fcntl
import os
import sqlite3
import struct
import sys
from hashlib import shake_128
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from twisted_kv.common.constants import MIB

PROBE_BYTES: Final = 4 * MIB
"""A write that fails for a quota leaves less space than this, even if the file system has released some since."""
_BTRFS_SYSFS: Final = Path("/sys/fs/btrfs")
_KINDS: Final = ("referenced", "exclusive")
# From linux/btrfs.h and linux/btrfs_tree.h.
_BTRFS_FS_INFO: Final = 0x8400941F
_BTRFS_INO_LOOKUP: Final = 0xD0009412
_BTRFS_ROOT_INODE: Final = 256


def is_quota_exceeded(error: BaseException, directory: str) -> bool:
    """Return whether SQLite has failed to write because of a quota.

    SQLite reports EDQUOT like any other failed write, so this tries a write of its own. The failure has the same effect
    as SQLITE_FULL, which comes from the same system call.
    """
    if getattr(error, "sqlite_errorcode", 0) != sqlite3.SQLITE_IOERR_WRITE:
        return False
    try:
        with TemporaryFile(dir=directory) as probe:
            probe.write(shake_128().digest(PROBE_BYTES))  # zeros would be compressed
    except OSError as failure:
        return failure.errno == errno.EDQUOT
    return False


class BtrfsQuota:
    """The quota of the Btrfs subvolume that contains a directory.

    Btrfs updates the usage only every 30 seconds. Its reservations are no substitute, because they also count every
    overwritten page. So the directory's growth since the last update is added.
    """

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._group = _quota_group(directory)
        self._usage: list[int] = []
        self._counted_bytes = 0

    def measure(self) -> tuple[int, int] | None:
        """Return the quota's free space and size, or None if there is no quota."""
        if (group := self._group) is None:
            return None
        try:
            sizes = [int((group / f"max_{kind}").read_text()) for kind in _KINDS]
            usage = [int((group / kind).read_text()) for kind in _KINDS]
        except OSError:  # quotas are disabled
            return None
        if not any(sizes):
            return None
        own = sum([entry.stat().st_size for entry in os.scandir(self._directory)])
        if usage != self._usage:
            self._usage, self._counted_bytes = usage, own
        growth = max(0, own - self._counted_bytes)
        return min([(max(0, size - used - growth), size) for size, used in zip(sizes, usage, strict=True) if size])


def _quota_group(directory: str) -> Path | None:
    """Return the sysfs directory of a subvolume's quota group, or None if the file system is not Btrfs."""
    if sys.platform != "linux":
        return None
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        info, lookup = bytearray(1024), bytearray(struct.pack("QQ4080x", 0, _BTRFS_ROOT_INODE))
        fcntl.ioctl(descriptor, _BTRFS_FS_INFO, info)
        fcntl.ioctl(descriptor, _BTRFS_INO_LOOKUP, lookup)
    except OSError:
        return None
    finally:
        os.close(descriptor)
    (subvolume,) = struct.unpack_from("Q", lookup)
    uuid = "-".join([part.hex() for part in struct.unpack_from("16x4s2s2s2s6s", info)])
    return _BTRFS_SYSFS / uuid / "qgroups" / f"0_{subvolume}"
