import os
import resource
import sqlite3
from contextlib import contextmanager

import pytest

from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.schema import LOG, empty_file
from twisted_kv.storage.sqlite_file import SqliteFile, disk_bytes, open_reader, reading

INSERT = "REPLACE INTO entries VALUES (?, ?, ?)"


@pytest.fixture
def path(tmp_path):
    # Special characters of URIs.
    directory = tmp_path / "50% of #1? ü"
    directory.mkdir()
    made = directory / "log.sqlite3"
    made.write_bytes(empty_file(LOG))
    return str(made)


@pytest.fixture
def file(path):
    opened = SqliteFile(path, LOG, "FULL")
    yield opened
    opened.close()


@contextmanager
def file_size_limit(size):
    """Writes beyond this size fail with EFBIG, which SQLite reports as an I/O error."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def indices(connection):
    return [index for (index,) in connection.execute("SELECT idx FROM entries ORDER BY idx")]


@pytest.mark.parametrize(("name", "level"), [("FULL", 2), ("EXTRA", 3), ("OFF", 0)])
def test_pragmas_are_set(path, name, level):
    file = SqliteFile(path, LOG, name)
    read_back = {
        pragma: file.connection.execute(f"PRAGMA {pragma}").fetchone()[0]
        for pragma in ("journal_mode", "synchronous", "secure_delete", "wal_autocheckpoint")
    }
    file.close()
    assert read_back == {"journal_mode": "wal", "synchronous": level, "secure_delete": 0, "wal_autocheckpoint": 0}


def test_a_pragma_without_effect_refuses_the_start(path, monkeypatch):
    class IgnoresSynchronous(sqlite3.Connection):
        def execute(self, sql, *parameters):
            return super().execute("SELECT 1" if sql.startswith("PRAGMA synchronous =") else sql, *parameters)

    def connect(*arguments, connect=sqlite3.connect, **options):
        connection = connect(*arguments, factory=IgnoresSynchronous, **options)
        sqlite3.Connection.execute(connection, "PRAGMA synchronous = OFF")
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect)
    with pytest.raises(StartRefused, match="synchronous 0, not wal and 2"):
        SqliteFile(path, LOG, "FULL")


def test_statements_are_one_transaction(file):
    with pytest.raises(sqlite3.IntegrityError):
        file.write([(INSERT, (1, 1, b"a")), (INSERT, (2, None, b"b"))], 0)
    assert indices(file.connection) == []
    file.write([(INSERT, (1, 1, b"a")), (INSERT, (2, 1, b"b"))], 0)
    assert indices(file.connection) == [1, 2]


def test_a_reader_cannot_write(file, path):
    reader = open_reader(path)
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        reader.execute(INSERT, (1, 1, b"a"))
    reader.close()
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        open_reader(f"{path}-not-there")


def test_a_failed_write_is_not_a_refusal(file, path):
    file.write([(INSERT, (1, 1, b"a"))], 0)
    with file_size_limit(os.path.getsize(f"{path}-wal") + 100), pytest.raises(sqlite3.OperationalError) as caught:
        file.write([(INSERT, (2, 1, bytes(10_000)))], 0)
    assert caught.value.sqlite_errorname.startswith("SQLITE_IOERR")


def test_a_failed_checkpoint_of_the_write_ahead_log_is_reported(file, path):
    """SQLite's automatic checkpoint would not report it."""
    file.write([(INSERT, (1, 1, bytes(100_000)))], 0)
    with file_size_limit(os.path.getsize(path)), pytest.raises(sqlite3.OperationalError, match="I/O"):
        file.checkpoint_wal()


@pytest.mark.parametrize("extra", [0, 1])
def test_a_write_on_a_full_disk_is_refused_and_changes_nothing(file, extra):
    """A single statement, and a transaction of two."""
    file.connection.execute("PRAGMA max_page_count = 12")
    statements = [(INSERT, (1 + number, 1, bytes(100_000))) for number in range(1 + extra)]
    with pytest.raises(SaveRefused, match="full"):
        file.write(statements, 0)
    assert not file.connection.in_transaction
    assert indices(file.connection) == []
    file.connection.execute("PRAGMA max_page_count = 1000")
    file.write(statements, 0)
    assert indices(file.connection) == list(range(1, 2 + extra))


def shm_error():
    """Return the error for a -shm file that cannot grow. The commit is written already, and survives a kill."""
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMSIZE
    return error


def test_a_shm_file_that_cannot_grow_means_a_full_disk(file, path):
    file.write([(INSERT, (1, 1, b"a"))], 0)
    with pytest.raises(SaveRefused, match="I/O"), file.transaction():
        raise shm_error()
    assert os.path.getsize(f"{path}-wal") == 0, "the refused commit is still in the write-ahead log"


def test_a_shm_error_is_not_a_refusal_if_the_log_cannot_be_truncated(file, path):
    file.write([(INSERT, (1, 1, b"a"))], 0)
    file.connection.execute("PRAGMA busy_timeout = 0")
    reader = open_reader(path)
    reader.execute("BEGIN")
    assert indices(reader) == [1]
    with pytest.raises(sqlite3.OperationalError), file.transaction():
        raise shm_error()
    reader.close()


def test_the_write_ahead_log_is_limited_unless_a_reader_prevents_it(file, path):
    reader = open_reader(path)
    reader.execute("BEGIN")
    reader.execute("SELECT * FROM entries").fetchall()
    for number in range(40):
        file.write([(INSERT, (number % 5, 1, bytes(100_000)))], 100_000)
    assert os.path.getsize(f"{path}-wal") > 4_000_000, "a reader prevents truncation"
    reader.close()
    file.checkpoint_wal("TRUNCATE")
    assert os.path.getsize(f"{path}-wal") == 0
    for number in range(200):
        file.write([(INSERT, (number % 5, 1, bytes(100_000)))], 100_000)
    assert os.path.getsize(f"{path}-wal") < 2_000_000


def test_a_wal_checkpoint_on_a_full_disk_raises_no_error(file):
    class Full:
        def execute(self, sql):
            error = sqlite3.OperationalError(sql)
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error

    file.write([(INSERT, (1, 1, b"a"))], 0)
    connection, file.connection = file.connection, Full()
    file.checkpoint_wal()
    file.connection = connection
    assert indices(file.connection) == [1]


def test_bytes_used_counts_pages_in_use_and_the_log(file, path):
    """Scenario 55."""
    empty = file.bytes_used()
    file.write([(INSERT, (1, 1, bytes(400_000)))], 0)
    assert file.bytes_used() >= 400_000 + os.path.getsize(f"{path}-wal")
    file.write([("DELETE FROM entries", ())], 0)
    file.checkpoint_wal("TRUNCATE")
    assert os.path.getsize(path) > 400_000
    assert file.bytes_used() == empty


def test_a_damaged_write_ahead_log_is_refused_and_not_changed(tmp_path, file, path):
    for number in range(5):
        file.write([(INSERT, (number, 1, bytes(3000)))], 0)
    copy = tmp_path / "copy.sqlite3"
    wal = tmp_path / "copy.sqlite3-wal"
    with open(path, "rb") as main, open(f"{path}-wal", "rb") as log:
        copy.write_bytes(main.read())
        damaged = bytearray(log.read())
    damaged[32 + 24 + 500] ^= 4
    wal.write_bytes(damaged)
    with pytest.raises(Damaged, match="a commit follows it"):
        SqliteFile(str(copy), LOG, "FULL")
    assert wal.read_bytes() == damaged


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"this is no database" * 500, "not a database"),
        (empty_file(LOG)[:5000], "malformed"),
        (b"", r"is not a log\.sqlite3"),
    ],
)
def test_an_invalid_database_is_refused(path, content, message):
    with open(path, "wb") as file:
        file.write(content)
    with pytest.raises(StartRefused, match=message):
        SqliteFile(path, LOG, "FULL")


def test_invalid_text_is_damage_and_not_quoted():
    connection = sqlite3.connect(":memory:")
    with pytest.raises(Damaged, match="not UTF-8") as caught, reading("here"):
        connection.execute("SELECT CAST(x'53454352ff' AS TEXT)").fetchone()
    connection.close()
    assert "SECR" not in str(caught.value)


def test_a_closed_connection_is_not_reported_as_damage(file, path):
    """It is a bug, and the operator must not delete the directory for it."""
    file.close()
    with pytest.raises(sqlite3.ProgrammingError), reading(path):
        file.connection.execute("SELECT 1")


def test_a_file_system_that_reports_no_size_is_not_full(file, path, monkeypatch):
    """As some network file systems and sandboxes do."""
    monkeypatch.setattr(os, "statvfs", lambda path: os.statvfs_result([0] * 10))
    assert min(disk_bytes(path)) > 1 << 60
    file.check_room(1 << 30, 1 << 30)


def test_a_large_copy_leaves_room_on_the_disk(file, path, monkeypatch):
    block_bytes, free_blocks, blocks = 4096, 10_000, 40_000
    figures = os.statvfs_result([block_bytes, block_bytes, blocks, free_blocks, free_blocks, 0, 0, 0, 0, 255])
    monkeypatch.setattr(os, "statvfs", lambda path: figures)
    fits, too_large = block_bytes * (free_blocks - blocks // 20), block_bytes * free_blocks
    file.check_room(fits, fits)
    with pytest.raises(SaveRefused, match="no room"):
        file.check_room(too_large, too_large)


def test_a_small_copy_may_be_stored_on_a_nearly_full_disk(file, path, monkeypatch):
    """A server may need it to compact its log."""
    figures = os.statvfs_result([4096, 4096, 1 << 30, 100, 100, 0, 0, 0, 0, 255])
    monkeypatch.setattr(os, "statvfs", lambda path: figures)
    file.check_room(10_000, 10_000)
    with pytest.raises(SaveRefused):
        file.check_room(10_000, 1_000_000)
