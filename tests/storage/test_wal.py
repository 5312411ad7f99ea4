"""Detection of damage in write-ahead logs written by SQLite."""

import os
import shutil
import sqlite3
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.storage.wal import accepted_frames, find_damage

HEADER, FRAME = 32, 24 + 4096


def connect(path):
    connection = sqlite3.connect(path, isolation_level=None)
    for pragma in ("journal_mode = WAL", "synchronous = OFF", "wal_autocheckpoint = 0", "secure_delete = OFF"):
        connection.execute(f"PRAGMA {pragma}")
    return connection


def connect_with_ten_rows(path):
    connection = connect(path)
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
    for number in range(10):
        connection.execute("INSERT INTO t VALUES (?, ?)", (number, bytes(3000)))
    return connection


def crash(path, copy):
    """Copy the files, as a killed process would leave them."""
    for suffix in ("", "-wal"):
        shutil.copyfile(path + suffix, copy + suffix)
    return copy


def frames(wal):
    return (len(wal) - HEADER) // FRAME


def commits(wal):
    """Return the numbers of the frames that end a transaction."""
    sizes = [struct.unpack_from(">I", wal, HEADER + number * FRAME + 4)[0] for number in range(frames(wal))]
    return [number for number, size in enumerate(sizes) if size]


def flipped(wal, position, bit=1):
    changed = bytearray(wal)
    changed[position] ^= bit
    return bytes(changed)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """Return a log of five transactions; the last one has several frames."""
    path = str(tmp_path_factory.mktemp("wal") / "a.sqlite3")
    connection = connect(path)
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
    for number in range(3):
        connection.execute("INSERT INTO t VALUES (?, ?)", (number, bytes([number]) * 3000))
    connection.execute("INSERT INTO t VALUES (3, ?)", (os.urandom(12_000),))
    with open(f"{path}-wal", "rb") as file:
        yield file.read()
    connection.close()


def test_an_intact_log(written):
    assert len(commits(written)) == 5 and commits(written)[-1] - commits(written)[-2] > 2
    assert find_damage(written) is None
    assert find_damage(b"") is None
    assert find_damage(written[:HEADER]) is None


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(data=st.data())
def test_the_check_may_start_at_a_later_frame(written, data):
    """The result is the same from any frame before the damage."""
    position = data.draw(st.integers(HEADER, len(written) - 1))
    changed = flipped(written, position, 1 << data.draw(st.integers(0, 7)))
    start = data.draw(st.integers(0, (position - HEADER) // FRAME))
    assert find_damage(changed, start) == find_damage(changed)
    assert find_damage(written, start) is None


def test_the_number_of_accepted_frames_in_the_shm_file(tmp_path):
    connection = connect(str(tmp_path / "a.sqlite3"))
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
    index = (tmp_path / "a.sqlite3-shm").read_bytes()
    assert accepted_frames(index) == frames((tmp_path / "a.sqlite3-wal").read_bytes()) > 0
    assert accepted_frames(index[:95]) == accepted_frames(flipped(index, 50)) == accepted_frames(bytes(96)) == 0
    connection.close()


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(data=st.data())
def test_a_flipped_bit_before_the_last_commit_is_detected(written, data):
    last_transaction = HEADER + (commits(written)[-2] + 1) * FRAME
    position = data.draw(st.integers(0, last_transaction - 1))
    changed = flipped(written, position, 1 << data.draw(st.integers(0, 7)))
    # The commit marker of the frame before the last transaction has no checksum after it.
    commit_marker = range(last_transaction - FRAME + 4, last_transaction - FRAME + 8)
    assert find_damage(changed) is not None or position in commit_marker


def test_a_changed_checksum_is_detected(written):
    for number in commits(written)[:-1]:
        assert find_damage(flipped(written, HEADER + number * FRAME + 16)) is not None


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_an_incomplete_last_transaction_is_no_damage(written, data):
    """After a power failure, parts of the last transaction may be missing."""
    start = HEADER + (commits(written)[-2] + 1) * FRAME
    if data.draw(st.booleans()):
        assert find_damage(written[: data.draw(st.integers(start, len(written)))]) is None
    sector = data.draw(st.integers(start // 512 + 1, len(written) // 512 - 1)) * 512
    assert find_damage(written[:sector] + bytes(512) + written[sector + 512 :]) is None


def test_frames_of_a_rolled_back_transaction_are_no_damage(tmp_path):
    path = str(tmp_path / "a.sqlite3")
    connection = connect(path)
    connection.execute("PRAGMA cache_size = 10")
    connection.execute("CREATE TABLE t (n INTEGER PRIMARY KEY, b BLOB)")
    connection.execute("BEGIN")
    connection.executemany("INSERT INTO t VALUES (?, ?)", [(number, os.urandom(4000)) for number in range(100)])
    connection.execute("ROLLBACK")
    connection.execute("INSERT INTO t VALUES (1, 'kept')")
    with open(f"{path}-wal", "rb") as file:
        wal = file.read()
    connection.close()
    assert frames(wal) > 50 > len(commits(wal)), "the transaction was spilled"
    assert find_damage(wal) is None
    # An incomplete last commit before such frames is no damage either.
    assert find_damage(flipped(wal, HEADER + commits(wal)[-1] * FRAME + 100)) is None


def test_old_frames_after_the_end_are_no_damage(tmp_path):
    path = str(tmp_path / "a.sqlite3")
    connection = connect_with_ten_rows(path)
    connection.execute("PRAGMA wal_checkpoint(PASSIVE)")
    for number in range(3):
        connection.execute("DELETE FROM t WHERE n = ?", (number,))
    with open(f"{path}-wal", "rb") as file:
        wal = file.read()
    connection.close()
    (salt,) = struct.unpack_from(">I", wal, 16)
    (last_salt,) = struct.unpack_from(">I", wal, HEADER + (frames(wal) - 1) * FRAME + 8)
    assert salt != last_salt, "the log was restarted over an earlier one"
    assert find_damage(wal) is None
    assert find_damage(flipped(wal, HEADER + 200)) is not None


def test_a_new_header_before_old_frames_is_no_damage(written):
    """SQLite writes the header first; after a power failure, the frames after it are still the old ones."""
    torn = bytearray(written)
    torn[16:32] = bytes(range(16))
    assert find_damage(bytes(torn)) is None


def test_sqlite_silently_drops_the_commits_after_a_damaged_frame(tmp_path):
    """SQLite ignores the frames from the damage on, and reports no error."""
    path = str(tmp_path / "a.sqlite3")
    connection = connect_with_ten_rows(path)
    copy = crash(path, str(tmp_path / "b.sqlite3"))
    connection.close()
    with open(f"{copy}-wal", "rb+") as file:
        written = file.read()
        wal = flipped(written, HEADER + commits(written)[4] * FRAME + 1000)
        file.seek(0)
        file.write(wal)
    reopened = sqlite3.connect(copy)
    (count,) = reopened.execute("SELECT count(*) FROM t").fetchone()
    (integrity,) = reopened.execute("PRAGMA integrity_check").fetchone()
    reopened.close()
    assert count < 10 and integrity == "ok"
    assert find_damage(wal) is not None
