"""A file system quota counts as a full disk."""

import errno
import os
import sqlite3

import pytest

from tests.storage.test_sqlite_file import INSERT, file_size_limit, indices
from twisted_kv.common.constants import MIB
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage import disk_quota
from twisted_kv.storage.directory import read_disk_space
from twisted_kv.storage.disk_quota import BtrfsQuota
from twisted_kv.storage.schema import DATA, LOG, empty_file
from twisted_kv.storage.sqlite_file import SqliteFile


@pytest.mark.parametrize(("number", "error"), [(errno.EDQUOT, SaveRefused), (errno.EIO, sqlite3.OperationalError)])
def test_a_failed_write_is_survivable_only_if_a_quota_has_caused_it(tmp_path, monkeypatch, number, error):
    def fail(**_):
        raise OSError(number, os.strerror(number))

    (path := tmp_path / LOG.file).write_bytes(empty_file(LOG))
    file = SqliteFile(str(path), LOG, "OFF")
    monkeypatch.setattr(disk_quota, "TemporaryFile", fail)
    with file_size_limit(200_000), pytest.raises(error):
        file.write([(INSERT, (1, 1, bytes(MIB)))], MIB)
    file.write([(INSERT, (2, 1, b""))], 0)
    assert indices(file.connection) == [2]
    file.close()


def test_a_btrfs_quota_includes_the_growth_that_the_kernel_has_not_counted_yet(tmp_path, monkeypatch):
    group, directory = tmp_path / "0_5", tmp_path / "data"
    group.mkdir()
    directory.mkdir()
    for name, size in {"max_referenced": 9000, "referenced": 1000, "max_exclusive": 0, "exclusive": 1000}.items():
        (group / name).write_text(f"{size}\n")
    (directory / DATA.file).write_bytes(bytes(500))
    monkeypatch.setattr(disk_quota, "_quota_group", lambda _: group)
    quota = BtrfsQuota(str(directory))
    assert read_disk_space(str(directory), quota) == (8000, 9000, 500)
    (directory / DATA.file).write_bytes(bytes(2500))
    assert quota.measure() == (6000, 9000)
    (group / "referenced").write_text("3100\n")
    assert quota.measure() == (5900, 9000)
    (group / "max_referenced").write_text("0\n")
    assert quota.measure() is None
