import errno
import sqlite3

import pytest

from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage.errors import Damaged, error_code, is_disk_full


def full_error() -> sqlite3.Error:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.execute("PRAGMA max_page_count = 2")
    connection.execute("CREATE TABLE t (b)")
    with pytest.raises(sqlite3.OperationalError) as caught:
        connection.execute("INSERT INTO t VALUES (?)", (bytes(100_000),))
    connection.close()
    return caught.value


def test_which_errors_mean_a_full_disk():
    """Hazards 27 and 28: other errors stop the replica."""
    assert is_disk_full(full_error())
    assert is_disk_full(OSError(errno.ENOSPC, "full"))
    assert is_disk_full(OSError(errno.EDQUOT, "quota"))
    assert is_disk_full(SaveRefused("full"))
    assert not is_disk_full(OSError(errno.EIO, "bad"))
    assert not is_disk_full(sqlite3.OperationalError("disk I/O error"))
    assert not is_disk_full(ValueError("full"))


def test_errors_without_a_code_have_code_zero():
    assert error_code(full_error()) == sqlite3.SQLITE_FULL
    assert error_code(sqlite3.OperationalError("made by Python")) == 0


def test_damage_refuses_the_start():
    assert issubclass(Damaged, StartRefused)
    assert not issubclass(SaveRefused, StartRefused)
