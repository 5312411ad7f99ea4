"""Read-only access to the files of a replica, running or stopped, and complete checks of them."""

import io
import os
import sqlite3
from pathlib import Path

import pytest

from tests.support.example_directories import make_group_directory
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Position
from twisted_kv.errors import StartRefused
from twisted_kv.storage import read_only
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.read_only import (
    TookTooLong,
    check_data,
    check_log,
    file_sizes,
    open_read_only,
    process_with_lock,
    read_format,
)
from twisted_kv.storage.schema import DATA, LOG


class Clock:
    def __init__(self, step: float = 0.0) -> None:
        self.now = 0.0
        self.step = step

    def __call__(self) -> float:
        self.now += self.step
        return self.now


def test_reading_leaves_no_files(tmp_path: Path) -> None:
    make_group_directory(tmp_path)
    before = file_sizes(str(tmp_path))
    for kind, check, count, position in (
        (LOG, check_log, 5, Position(5, 2)),
        (DATA, check_data, 18, Position(4, 2)),
    ):
        path = str(tmp_path / kind.file)
        with open_read_only(path, False, Clock(), 1) as connection:
            assert check(connection, path) == (count, position)
            assert read_format(connection, kind, path) == kind.format
            with pytest.raises(sqlite3.OperationalError, match="readonly"):
                connection.execute("CREATE TABLE t (x)")
    assert file_sizes(str(tmp_path)) == before


@pytest.mark.slow
@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="no list of open files")
def test_sorting_needs_no_temporary_files(tmp_path: Path) -> None:
    """The directory for them may be read-only."""
    make_group_directory(tmp_path)
    with open_read_only(str(tmp_path / DATA.file), False, Clock(), 1) as connection:
        many = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 99999)"
        connection.execute("PRAGMA cache_size = 10")
        found = connection.execute(f"{many} SELECT i, zeroblob(100) FROM n ORDER BY -i")
        assert found.fetchone()[0] == 99999
        opened = [f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd")]
        assert not [link for link in opened if os.path.islink(link) and "etilqs_" in os.readlink(link)]


def test_an_old_sqlite_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_group_directory(tmp_path)
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    with (
        pytest.raises(StartRefused, match=r"3\.37\.0 or newer"),
        open_read_only(str(tmp_path / DATA.file), False, Clock(), 1),
    ):
        pass


def test_a_connection_reads_one_snapshot(tmp_path: Path) -> None:
    directory = make_group_directory(tmp_path, close=False)
    path = str(tmp_path / DATA.file)
    try:
        with open_read_only(path, True, Clock(), 1) as connection:
            checkpoint = directory.data.checkpoint()
            write_rows(checkpoint, [])
            checkpoint.commit(5, 2)
            assert check_data(connection, path).position == Position(4, 2)
        with open_read_only(path, True, Clock(), 1) as connection:
            assert check_data(connection, path).position == Position(5, 2)
    finally:
        directory.close()


def test_reading_has_a_time_limit(tmp_path: Path) -> None:
    make_group_directory(tmp_path)
    forever = "WITH RECURSIVE n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT count(*) FROM n"
    with pytest.raises(TookTooLong), open_read_only(str(tmp_path / LOG.file), True, Clock(1.0), 50) as connection:
        connection.execute(forever).fetchone()


def test_the_process_that_uses_a_directory(tmp_path: Path) -> None:
    """Without taking the lock, which could make the start of a server fail."""
    directory = make_group_directory(tmp_path, close=False)
    assert process_with_lock(str(tmp_path)) == os.getpid()
    directory.close()
    assert process_with_lock(str(tmp_path)) is None
    assert process_with_lock(str(tmp_path / "nowhere")) is None


def test_a_lock_is_found_although_the_list_of_linux_skips_it_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = tmp_path / "lock"
    lock.write_text(f"{os.getpid()}\n")
    lists = iter(["", f"1: FLOCK  ADVISORY  WRITE {os.getpid()} 00:00:{lock.stat().st_ino} 0 EOF"])

    def open_file(path: str, *mode: str, **_: str) -> object:
        return io.StringIO(next(lists, "")) if path == "/proc/locks" else open(path, *mode)

    monkeypatch.setattr(read_only, "open", open_file, raising=False)
    assert process_with_lock(str(tmp_path)) == os.getpid()
    assert process_with_lock(str(tmp_path)) is None


def test_a_file_of_another_kind_is_refused(tmp_path: Path) -> None:
    make_group_directory(tmp_path)
    path = str(tmp_path / LOG.file)
    with open_read_only(path, False, Clock(), 1) as connection, pytest.raises(Damaged, match=r"not a data\.sqlite3"):
        read_format(connection, DATA, path)


def test_a_missing_row_is_detected(tmp_path: Path) -> None:
    make_group_directory(tmp_path)
    path = tmp_path / DATA.file
    connection = sqlite3.connect(path)
    connection.execute("DELETE FROM runs WHERE space = 'copy' AND shard = 1")
    connection.commit()
    connection.close()
    with open_read_only(str(path), False, Clock(), 1) as connection, pytest.raises(Damaged, match="it has 17 rows"):
        check_data(connection, str(path))
