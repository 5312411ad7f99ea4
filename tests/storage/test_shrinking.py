"""Both files give their free space back, and outdated rows need no memory when a file is loaded."""

import os
import sqlite3
import tracemalloc
from contextlib import closing

import pytest

from tests.support.row_helpers import key_row, read_rows, write_checkpoint
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.state_machine.rows import KEY_SPACE, Batch
from twisted_kv.storage import sqlite_file
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.migrations import conversion
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.storage.settings import StorageSettings

NAMES = [f"k{number:03}" for number in range(200)]
VALUE = "v" * 20 * KIB


def opened(path, **options):
    return closing(open_directory(str(path), synchronous="OFF", ballast_bytes=0, **options))


def fill(directory):
    directory.log.save(Ready(hard_state=HardState(1, 1)))
    write_checkpoint(directory.data, [key_row(name, VALUE) for name in NAMES])


def compact(data, copies=((0, 1),)):
    """Return the size of the file after each step."""
    work, sizes = data.compaction(copies), []
    while work.step():
        sizes.append(os.path.getsize(data.file.path))
    return sizes


@pytest.fixture
def old_directory(tmp_path):
    """A directory with 4 MB of keys, whose data file has no incremental vacuum."""
    with opened(tmp_path) as directory:
        fill(directory)
    with closing(sqlite3.connect(tmp_path / DATA.file, isolation_level=None)) as connection:
        connection.executescript("PRAGMA auto_vacuum = NONE; VACUUM")
        assert connection.execute("PRAGMA auto_vacuum").fetchone() == (0,)
    return tmp_path


def test_deleted_and_overwritten_rows_are_not_loaded(data):
    write_checkpoint(data, [key_row(name, "old") for name in "abc"])
    write_checkpoint(data, [key_row("a", None), key_row("b", "new")])
    assert [row for batch in data.batches() for row in batch.rows()] == [key_row("b", "new"), key_row("c", "old")]


def test_the_former_values_of_a_large_key_are_not_in_memory_together(data):
    for number in range(12):
        write_checkpoint(data, [key_row("large", bytes([number]) * MIB)])
    tracemalloc.start()
    [batch] = data.batches()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert batch.values == {"large": bytes([11]) * MIB} and peak < 4 * MIB


@pytest.mark.parametrize("first", ["1", "x'61'"], ids=["before all texts", "after all texts"])
def test_a_run_is_not_skipped_if_its_first_name_is_damaged(path, first):
    with closing(DataStore(path, "OFF")) as data:
        for name in "ab":
            write_checkpoint(data, [key_row(name, "v")])
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        [(schema,)] = connection.execute("SELECT sql FROM sqlite_schema WHERE name = 'runs'")
        replace = "UPDATE sqlite_schema SET sql = ? WHERE name = 'runs'"
        connection.execute("PRAGMA writable_schema = ON")
        connection.execute(replace, (schema.replace("first TEXT", "first ANY"),))
        connection.execute("PRAGMA writable_schema = RESET")
        connection.execute(f"UPDATE runs SET first = {first} WHERE first = 'b'")
    with closing(DataStore(path, "OFF")) as data, pytest.raises(Damaged):
        list(data.batches())


def test_prepared_statements_keep_no_copies_of_many_large_rows():
    """There is one for each number of rows, and it keeps its last parameters."""
    rows = [(number, bytes(size)) for number, size in enumerate([10, 10, 10, 10, MIB, MIB, 10, 10])]
    statements = sqlite_file.insertions("INSERT INTO t VALUES", rows, 3)
    assert [parameters[::2] for _, parameters in statements] == [[0, 1, 2], [3], [4], [5], [6, 7]]
    assert statements[-1][0] == "INSERT INTO t VALUES (?, ?), (?, ?)"


@pytest.mark.knobs(shrunk_bytes=256 * KIB)
def test_a_data_file_shrinks_in_slices(data, path):
    write_checkpoint(data, [key_row(name, VALUE) for name in NAMES])
    write_checkpoint(data, [key_row(name, None) for name in NAMES[:180]])
    sizes = sorted(set(compact(data)))
    assert len(sizes) > 10 and sizes[0] < 600 * KIB and sizes[-1] < 5 * MIB
    assert read_rows(data) == [key_row(name, VALUE) for name in NAMES[180:]]


def test_only_the_named_copies_are_written_again_and_lose_their_deletions(data):
    """A key that is created and deleted between two checkpoints leaves a row."""
    write_checkpoint(data, [key_row("a", None, shard) for shard in (0, 1)])
    compact(data)
    assert data.file.connection.execute("SELECT shard FROM runs").fetchall() == [(1,)]


def test_a_log_file_shrinks_when_it_is_nearly_empty(tmp_path):
    with opened(tmp_path) as directory:
        entries = tuple(Entry(index, 1, (bytes(20 * KIB),)) for index in range(1, 201))
        directory.log.save(Ready(entries=entries))
        for index, is_small in ((50, False), (198, True)):
            while not directory.log.trim(index, 1, 500):
                pass
            directory.log.shrink()
            assert (os.path.getsize(tmp_path / LOG.file) < 100 * KIB) is is_small
        assert directory.log.restore().entries == entries[198:]


def test_the_data_file_of_an_older_release_shrinks(old_directory):
    with opened(old_directory, settings=StorageSettings(shrunk_bytes=256 * KIB)) as directory:
        write_checkpoint(directory.data, [key_row(name, None) for name in NAMES[:100]])
        assert compact(directory.data)[-1] < 2.3 * MIB
        assert read_rows(directory.data) == [key_row(name, VALUE) for name in NAMES[100:]]
    assert os.stat(old_directory / DATA.file).st_mode & 0o777 == 0o600


@pytest.mark.parametrize("obstacle", ["full disk", "reader"])
def test_an_old_file_that_cannot_be_replaced_is_served_and_shrinks_when_it_is_nearly_empty(
    old_directory, monkeypatch, obstacle
):
    file = old_directory / DATA.file
    inode = os.stat(file).st_ino
    with closing(sqlite3.connect(file)) as reader:
        if obstacle == "reader":
            reader.execute("SELECT * FROM position").fetchall()
        else:
            monkeypatch.setattr(conversion, "disk_bytes", lambda path: (MIB, 100 * MIB))
        with opened(old_directory) as directory:
            assert os.stat(file).st_ino == inode and not list(old_directory.glob("*.new"))
            write_checkpoint(directory.data, [key_row(name, None) for name in NAMES[1:]])
            assert compact(directory.data)[-1] < 300 * KIB
            assert read_rows(directory.data) == [key_row(NAMES[0], VALUE)]


@pytest.mark.parametrize("shard", [0, 7], ids=["of the compacted shard", "of another shard"])
def test_a_compaction_ignores_the_runs_of_an_interrupted_checkpoint(path, shard):
    """After a crash, a compaction can come before the next checkpoint."""
    with closing(DataStore(path, "OFF")) as data:
        write_checkpoint(data, [key_row("a", "committed")])
        data.checkpoint().write([Batch(shard, 1, KEY_SPACE, {"a": "interrupted", "b": "interrupted"})])
    with closing(DataStore(path, "OFF")) as data:
        compact(data)
        assert [row for batch in data.batches() for row in batch.rows()] == [key_row("a", "committed")]
