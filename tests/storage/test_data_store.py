import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from sqlite_utils.cli import cli

from tests.support.row_helpers import key_row, page_of, write_checkpoint, write_rows
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row, RowKey
from twisted_kv.storage import sqlite_file
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.schema import DATA, empty_file


def read(store, bytes_max=1 << 20):
    """Return all rows, read in pages."""
    with closing(store.snapshot()) as snapshot:
        return read_pages(snapshot, bytes_max)


def read_pages(snapshot, bytes_max=1 << 20):
    rows, after = [], None
    while page := page_of(snapshot, after, bytes_max):
        rows += page
        after = page[-1].key
    return rows


def open_after_crash(path, directory, name="copy.sqlite3"):
    copy = str(Path(directory) / name)
    for suffix in ("", "-wal"):
        if Path(path + suffix).exists():
            shutil.copyfile(path + suffix, copy + suffix)
    return DataStore(copy, "OFF")


def test_an_empty_store_is_at_position_zero(data):
    assert data.position() == (0, 0)
    assert read(data) == list(data.batches()) == []


def test_keys_and_values_are_stored_exactly(data):
    values = ["", "text", "nul\0inside", "é\U0001f600\uffff", b"", b"\0\xff", "1", b"1", "x" * 3_000_000]
    rows = [key_row(f"{number}\0{value[:9]!r}\U00010000", value) for number, value in enumerate(values)]
    write_checkpoint(data, [*rows, Row(MACHINE_SHARD, 0, "machine", "", "m")])
    assert read(data) == [Row(MACHINE_SHARD, 0, "machine", "", "m"), *rows]


def test_rows_are_read_in_order_of_their_keys(data):
    rows = [
        Row(shard, num, space, name, "v")
        for shard in (-1, 2, 10)
        for num in (1, 3)
        for space in ("key", "session")
        for name in ("", "\0", "Z", "a", "é", "\uffff", "\U00010000")
    ]
    write_checkpoint(data, rows[::-1])
    assert [row.key for row in read(data, 1)] == sorted(row.key for row in rows)
    with closing(data.snapshot()) as snapshot:
        assert page_of(snapshot, RowKey(2, 3, "key", "b"), 1)[0].key == RowKey(2, 3, "key", "é")
        assert page_of(snapshot, RowKey(2, 3, "zzz", ""), 1)[0].key == RowKey(10, 1, "key", "")


def test_the_size_of_a_page_of_rows(data):
    write_checkpoint(
        data, [key_row(f"k{number:02}", bytes(1000)) for number in range(30)] + [key_row("k99", bytes(50_000))]
    )
    sizes, after = [], None
    with closing(data.snapshot()) as snapshot:
        while page := page_of(snapshot, after, 10_000):
            sizes.append(sum(row.size for row in page))
            after = page[-1].key
    assert sizes[-1] > 50_000
    assert all(8_000 < size <= 10_000 for size in sizes[:-2])


def test_rows_and_position_are_committed_together(data, path, tmp_path):
    rows = [key_row("a", "1"), Row(0, 1, "session", "7", b"result"), Row(-1, 0, "machine", "configuration", b"3")]
    checkpoint = data.checkpoint()
    write_rows(checkpoint, rows[:1])
    for count in (1, 2):
        crashed = open_after_crash(path, tmp_path, f"{count}.sqlite3")
        assert (crashed.position(), read(crashed)) == ((0, 0), [])
        crashed.close()
        write_rows(checkpoint, rows[count:])
    checkpoint.commit(12, 3)
    after = open_after_crash(path, tmp_path, "3.sqlite3")
    assert (after.position(), read(after)) == ((12, 3), sorted(rows, key=lambda row: row.key))
    after.close()


def test_the_file_is_read_ahead_before_sqlite_opens_it(path, monkeypatch):
    """Reading single pages from a cold disk is slow. Closing another descriptor later would release SQLite's locks."""
    done = []
    connect = sqlite_file.connect
    monkeypatch.setattr(os, "posix_fadvise", lambda file, *what: done.append(what), raising=False)
    monkeypatch.setattr(sqlite_file, "connect", lambda *where: (done.append("opened"), connect(*where))[1])
    DataStore(path, "OFF").close()
    assert done[0][0] == 0 and done[-2][0] + done[-2][1] >= os.path.getsize(path)
    assert done[-1] == "opened"


def temporary_files():
    """Return the temporary files of SQLite, which are unlinked but open."""
    opened = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd"))
    return [os.readlink(link) for link in opened if os.path.islink(link) and "etilqs_" in os.readlink(link)]


@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="no list of open files")
def test_a_checkpoint_writes_no_temporary_files(data):
    """The directory for them may be full or read-only."""
    names = [f"{number:05}" for number in range(5000)]
    write_checkpoint(data, [key_row(name, "v" * 200) for name in names])
    checkpoint = data.checkpoint()
    write_rows(checkpoint, [key_row(name, "w" * 200) for name in names[::20]])
    assert temporary_files() == []
    checkpoint.commit(2, 1)


def test_an_aborted_checkpoint_changes_nothing(data):
    write_checkpoint(data, [key_row("a", "1")])
    checkpoint = data.checkpoint()
    write_rows(checkpoint, [key_row("a", None), key_row("b", "2")])
    checkpoint.abort()
    checkpoint.abort()
    assert read(data) == [key_row("a", "1")]
    with pytest.raises(AssertionError):
        write_rows(checkpoint, [])
    write_checkpoint(data, [key_row("b", "2")], index=2)
    assert len(read(data)) == 2


def test_checkpoints_neither_overlap_nor_go_back(data):
    write_checkpoint(data, [], index=5)
    checkpoint = data.checkpoint()
    with pytest.raises(AssertionError):
        data.checkpoint()
    with pytest.raises(AssertionError, match="never goes back"):
        checkpoint.commit(4, 9)


def test_a_fresh_checkpoint_replaces_all_rows_atomically(data, path, tmp_path):
    write_checkpoint(data, [key_row("old", "1"), key_row("both", "1")])
    checkpoint = data.checkpoint(fresh=True)
    write_rows(checkpoint, [key_row("both", "2")])
    crashed = open_after_crash(path, tmp_path)
    assert (crashed.position(), len(read(crashed))) == ((1, 1), 2)
    crashed.close()
    checkpoint.commit(50, 4)
    assert (data.position(), read(data)) == ((50, 4), [key_row("both", "2")])


def test_a_snapshot_does_not_change_during_writes(data):
    write_checkpoint(data, [key_row("a", "1"), key_row("b", "1")])
    snapshot = data.snapshot()
    first = page_of(snapshot, None, 1)
    write_checkpoint(data, [key_row("b", "2"), key_row("c", "2")], index=2)
    assert (snapshot.index, snapshot.term) == (1, 1)
    assert [*first, *page_of(snapshot, first[-1].key, 1 << 20)] == [key_row("a", "1"), key_row("b", "1")]
    assert page_of(snapshot, RowKey(0, 1, "key", "b"), 1) == []
    assert read_pages(snapshot) == [key_row("a", "1"), key_row("b", "1")], "a snapshot can be read twice"
    snapshot.close()
    assert len(read(data)) == 3


def test_a_snapshot_does_not_contain_an_open_checkpoint(data):
    write_checkpoint(data, [key_row("a", "1")])
    checkpoint = data.checkpoint()
    write_rows(checkpoint, [key_row("a", "2")])
    snapshot = data.snapshot()
    assert read_pages(snapshot) == [key_row("a", "1")]
    checkpoint.commit(2, 1)
    assert read_pages(snapshot) == [key_row("a", "1")]
    snapshot.close()


def test_a_refused_checkpoint_is_rolled_back(data):
    write_checkpoint(data, [key_row("a", "1")])
    (pages,) = data.file.connection.execute("PRAGMA page_count").fetchone()
    data.file.connection.execute(f"PRAGMA max_page_count = {pages + 5}")
    checkpoint = data.checkpoint()
    write_rows(checkpoint, [key_row("a", "2"), key_row("b", "2")])
    with pytest.raises(SaveRefused):
        write_rows(checkpoint, [key_row("c", bytes(100_000))])
    checkpoint.abort()
    assert (data.position(), read(data)) == ((1, 1), [key_row("a", "1")])
    data.file.connection.execute("PRAGMA max_page_count = 100000")
    write_checkpoint(data, [key_row("c", bytes(100_000))], index=2)
    assert len(read(data)) == 2


@pytest.mark.long
def test_every_flipped_bit_is_detected_or_harmless(path):
    store = DataStore(path, "OFF")
    write_checkpoint(store, [key_row(f"k{number}", "v" * 60) for number in range(60)])
    expected = read(store)
    store.close()
    intact = Path(path).read_bytes()
    detected = 0
    for position in range(0, len(intact), 61):
        changed = bytearray(intact)
        changed[position] ^= 1 << position % 8
        Path(path).write_bytes(changed)
        store = None
        try:
            store = DataStore(path, "OFF")
            assert store.position() == (1, 1) and read(store) == expected, f"undetected damage in byte {position}"
        except AssertionError:
            raise
        except Exception as error:
            assert type(error).__name__ in ("Damaged", "StartRefused"), repr(error)
            detected += 1
        finally:
            if store is not None:
                store.close()
    assert detected > 50


@pytest.mark.parametrize("source", [DataStore.batches, lambda data: data.snapshot()])
def test_a_missing_row_is_detected(path, source):
    """When rows are loaded at start, and when they are sent to a peer."""
    data = DataStore(path, "OFF")
    write_checkpoint(data, [key_row(f"k{number}", "v", number) for number in range(9)])
    data.close()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("DELETE FROM runs WHERE shard = 5")
        connection.commit()
    data = DataStore(path, "OFF")
    with pytest.raises(Damaged, match="8 rows"):
        found = source(data)
        read_pages(found) if hasattr(found, "rows") else list(found)
    data.close()


@pytest.mark.parametrize("sql", ["UPDATE position SET idx = 2", "DELETE FROM position"])
def test_a_changed_position_is_detected(path, sql):
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(sql)
        connection.commit()
    data = DataStore(path, "OFF")
    with pytest.raises(Damaged, match="position"):
        data.position()
    data.close()


def test_a_vacuum_by_sqlite_utils_is_harmless(data, path):
    write_checkpoint(data, [key_row("a", "1")])
    data.close()
    assert CliRunner().invoke(cli, ["vacuum", path]).exit_code == 0
    reopened = DataStore(path, "OFF")
    assert read(reopened) == [key_row("a", "1")]
    reopened.close()


def test_bytes_used_decreases_when_rows_are_deleted(data, path):
    write_checkpoint(data, [key_row(f"k{number}", bytes(500)) for number in range(2000)])
    full = data.bytes_used()
    write_checkpoint(data, [], index=2, fresh=True)
    assert os.path.getsize(path) > 1_000_000
    assert data.bytes_used() < full - 1_000_000


class DataStoreComparison(RuleBasedStateMachine):
    """Compares a store with a dict, with crashes before, during and after checkpoints."""

    names = st.text(st.characters(exclude_categories=["Cs"]), max_size=3) | st.sampled_from(["\0", "a\0b", "a", "b"])
    keys = st.tuples(st.integers(-1, 2), st.integers(0, 2), st.sampled_from(["key", "session"]), names)
    values = st.none() | st.text(st.characters(exclude_categories=["Cs"]), max_size=20) | st.binary(max_size=20)

    @initialize()
    def begin(self):
        self.directory = tempfile.TemporaryDirectory()
        self.path = str(Path(self.directory.name) / "0.sqlite3")
        Path(self.path).write_bytes(empty_file(DATA))
        self.data = DataStore(self.path, "OFF")
        self.committed, self.index, self.crashes = {}, 0, 0
        self.checkpoint, self.pending = None, {}

    def teardown(self):
        self.data.close()
        self.directory.cleanup()

    @precondition(lambda self: self.checkpoint is None)
    @rule(fresh=st.booleans())
    def open(self, fresh):
        self.checkpoint = self.data.checkpoint(fresh)
        self.pending = {} if fresh else dict(self.committed)
        self.written = set()

    @precondition(lambda self: self.checkpoint is not None)
    @rule(rows=st.dictionaries(keys, values, max_size=8))
    def write_checkpoint(self, rows):
        rows = {key: value for key, value in rows.items() if key not in self.written}
        self.written |= rows.keys()
        write_rows(self.checkpoint, [Row(*key, value) for key, value in rows.items()])
        self.pending |= rows
        self.pending = {key: value for key, value in self.pending.items() if value is not None}

    @precondition(lambda self: self.checkpoint is not None)
    @rule(shard=st.integers(-1, 2), num=st.integers(0, 2))
    def drop(self, shard, num):
        if any(key[:2] == (shard, num) for key in self.written):
            return  # the rows of a copy are deleted before new ones are written
        self.checkpoint.drop(shard, num)
        self.pending = {key: value for key, value in self.pending.items() if key[:2] != (shard, num)}

    @precondition(lambda self: self.checkpoint is not None)
    @rule()
    def commit(self):
        self.index += 1
        self.checkpoint.commit(self.index, 1)
        self.committed, self.checkpoint = self.pending, None

    @precondition(lambda self: self.checkpoint is not None)
    @rule()
    def abort(self):
        self.checkpoint.abort()
        self.checkpoint = None

    @precondition(lambda self: self.checkpoint is None)
    @rule(steps=st.integers(1, 9))
    def maintain(self, steps):
        """Merge runs, and stop after some steps."""
        work = self.data.maintenance({})
        if work is not None and all(work.step() for _ in range(steps)):
            work.abort()

    @rule()
    def crash(self):
        self.crashes += 1
        crashed = open_after_crash(self.path, self.directory.name, f"{self.crashes}.sqlite3")
        self.data.close()
        self.path = str(Path(self.directory.name) / f"{self.crashes}.sqlite3")
        self.data, self.checkpoint = crashed, None

    @invariant()
    def a_snapshot_equals_the_dict(self):
        snapshot = self.data.snapshot()
        got = {(row.shard, row.num, row.space, row.name): row.value for row in read_pages(snapshot, 100)}
        assert (snapshot.index, got) == (self.index, self.committed)
        assert all(type(got[key]) is type(value) for key, value in self.committed.items())
        snapshot.close()


@pytest.mark.long
def test_a_store_equals_a_dict_after_any_crash():
    run_state_machine_as_test(
        DataStoreComparison, settings=settings(max_examples=40, stateful_step_count=20, deadline=None)
    )
