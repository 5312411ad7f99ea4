"""Format 2 of a data file: each checkpoint appends runs, which are merged later."""

import os
import sqlite3
from contextlib import closing
from random import Random

import pytest

from tests.support.row_helpers import key_counts, key_row, read_rows, write_checkpoint, write_rows
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.rows import BATCH_ROWS, RowKey, batches_of
from twisted_kv.storage import data_store, run_table, sqlite_file
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.run_table import GENERATIONS_MAX, GENERATIONS_MIN, RunHead, RunMerger
from twisted_kv.storage.schema import DATA, empty_file
from twisted_kv.storage.sqlite_file import page_bytes_of

REST = "space, kind, first, last, row_count, crc, rows"


def merge(data):
    """Merge until nothing is left to do; return the number of steps."""
    steps = 0
    while (work := data.maintenance(key_counts(data))) is not None:
        while work.step():
            steps += 1
    return steps


def stored(data):
    """The number of stored rows, outdated ones included."""
    return data.file.connection.execute("SELECT coalesce(sum(row_count), 0) FROM runs").fetchone()[0]


@pytest.mark.slow
def test_a_checkpoint_writes_only_changed_rows(data):
    """For 10 of 100,000 keys one run, its entry in the index, and the position."""
    write_checkpoint(data, [key_row(f"user:{number:06}", "v" * 20) for number in range(100_000)])
    before = data.file.connection.total_changes
    write_checkpoint(data, [key_row(f"user:{number * 7000:06}", "changed") for number in range(10)])
    assert data.file.connection.total_changes - before == 2
    rows = read_rows(data)
    assert len(rows) == 100_000 and sum(row.value == "changed" for row in rows) == 10


def test_runs_are_merged_when_half_of_the_rows_are_outdated(data):
    names = [f"{number:04}" for number in range(1000)]
    write_checkpoint(data, [key_row(name, "old") for name in names])
    write_checkpoint(data, [key_row(name, "new") for name in names[:600]])
    assert merge(data) == 0 and stored(data) == 1600
    write_checkpoint(data, [key_row(name, None) for name in names[:400]])
    assert merge(data) > 0
    assert [(row.name, row.value) for row in read_rows(data)] == [
        (name, "new" if name < "0600" else "old") for name in names[400:]
    ]
    assert stored(data) == 600, "outdated and deleted rows are gone"
    assert merge(data) == 0


@pytest.mark.parametrize(("free_bytes", "chosen"), [(10 * MIB, [(0, 1, "key")]), (0, [])])
def test_stored_keys_are_replaced_when_half_of_them_are_outdated(data, monkeypatch, free_bytes, chosen):
    """If there is room for a second copy: a full disk must still have room for the changes."""
    names = [f"{number:04}" for number in range(1000)]
    write_checkpoint(data, [key_row(name, "old") for name in names])
    assert data.checkpoint(key_counts={(0, 1, "key"): 400}).replaced == [], "one generation has no outdated rows"
    data._last.abort()
    write_checkpoint(data, [key_row(name, "old") for name in names[:10]])
    monkeypatch.setattr(sqlite_file, "disk_bytes", lambda path: (free_bytes, 10 * MIB))
    checkpoint = data.checkpoint(key_counts={(0, 1, "key"): 400})
    assert checkpoint.replaced == chosen
    if chosen:
        checkpoint.write(list(batches_of(key_row(name, "old") for name in names[600:])), unchanged=True)
    write_rows(checkpoint, [key_row(name, "new") for name in names[:601]])
    checkpoint.commit(9, 1)
    assert [row.value for row in read_rows(data)] == ["new"] * 601 + ["old"] * 399
    assert stored(data) == (1001 if chosen else 1611)


def test_the_write_ahead_log_stays_small_during_a_checkpoint(path):
    """A single large sync would delay the fsyncs of the log."""
    store = DataStore(path, "FULL")
    checkpoint = store.checkpoint()
    sizes = []
    for start in range(0, 10_000, 500):
        write_rows(checkpoint, [key_row(f"{number:06}", "v" * 1000) for number in range(start, start + 500)])
        sizes.append(os.path.getsize(f"{path}-wal"))
    assert max(sizes) < 3_000_000
    assert read_rows(store) == [], "nothing counts before the commit"
    checkpoint.commit(1, 1)
    assert len(read_rows(store)) == 10_000
    store.close()


def test_an_interrupted_checkpoint_is_deleted_by_the_next(path):
    store = DataStore(path, "OFF")
    write_checkpoint(store, [key_row("a", "1")])
    write_rows(store.checkpoint(), [key_row("b", "2"), key_row("a", None)])
    store.close()
    store = DataStore(path, "OFF")
    assert [row.name for row in read_rows(store)] == ["a"] and len(list(store.batches())) == 1
    assert stored(store) == 3
    write_checkpoint(store, [key_row("c", "3")])
    assert [row.name for row in read_rows(store)] == ["a", "c"] and stored(store) == 2
    store.close()


def test_a_snapshot_that_does_not_fit_on_the_disk_leaves_room_for_the_log(data, path, monkeypatch):
    """The file does not become smaller again when its rows are deleted."""
    rows = [key_row(f"{number:04}", "v" * 10_000) for number in range(1000)]
    write_checkpoint(data, rows)
    disk_bytes = os.path.getsize(path) + 5 * MIB
    monkeypatch.setattr(sqlite_file, "disk_bytes", lambda path: (disk_bytes - os.path.getsize(path), disk_bytes))
    for _ in range(3):
        checkpoint = data.checkpoint(fresh=True)
        with pytest.raises(SaveRefused):
            for start in range(0, 1000, 50):
                write_rows(checkpoint, rows[start : start + 50])
        assert disk_bytes - os.path.getsize(path) > disk_bytes / 40
    write_checkpoint(data, rows[:500])
    assert read_rows(data) == rows


def test_new_keys_are_not_merged(data):
    """Nothing is outdated, however much is added."""
    for number in range(10):
        write_checkpoint(data, [key_row(f"{number}/{name}", "v") for name in range(100 * number, 300 * number + 1)])
        assert merge(data) == 0


@pytest.mark.slow
def test_many_small_generations_are_merged(data):
    """Otherwise a key that changes all the time would leave a run in every checkpoint."""
    write_checkpoint(data, [key_row(f"{number:04}", "v") for number in range(1000)])
    for number in range(GENERATIONS_MAX):
        assert merge(data) == 0
        write_checkpoint(data, [key_row("0005", str(number))])
    assert merge(data) > 0 and stored(data) == 1000


def test_shards_that_change_alike_are_written_again_by_different_checkpoints(data):
    names, counts = [f"{number:03}" for number in range(100)], []
    left = {(shard, 1, "key"): len(names) for shard in range(20)}
    write_checkpoint(data, [key_row(name, "old", shard) for name in names for shard in range(20)])
    for _ in range(15):
        write_checkpoint(data, [key_row(name, "new", shard) for name in names[:10] for shard in range(20)])
        outdated = left.keys() & run_table.find_outdated_places(data.file.connection, left)
        counts.append(len(outdated))
        left = {place: count for place, count in left.items() if place not in outdated}
    assert sum(counts) == 20 and max(counts) <= 6


@pytest.mark.knobs(merged_bytes=20_000, merged_rows=100)
@pytest.mark.slow
def test_a_large_place_is_merged_in_several_transactions(data):
    """After each of them all rows are right, and an interrupted merge is continued later."""
    random, expected = Random(1), {}
    for number in range(GENERATIONS_MIN + 1):
        chosen = random.sample(range(6000), 4000)
        values = [None if random.random() < 0.2 else f"{number}" * random.randrange(60) for _ in chosen]
        rows = dict(zip([f"{each:05}" for each in chosen], values, strict=True))
        expected |= rows
        write_checkpoint(data, [key_row(name, value) for name, value in rows.items()])
    expected = sorted((name, value) for name, value in expected.items() if value is not None)
    sizes = []
    while (work := data.maintenance(key_counts(data))) is not None:
        if all(work.step() for _ in range(15)):
            work.abort()
        assert [(row.name, row.value) for row in read_rows(data)] == expected
        loaded = {name: value for batch in data.batches() for name, value in batch.values.items()}
        assert sorted((name, value) for name, value in loaded.items() if value is not None) == expected
        sizes.append(stored(data))
    assert len(sizes) > 2 and sizes == sorted(sizes, reverse=True) and sizes[-1] < 2 * len(expected)


@pytest.mark.knobs(merged_bytes=3000, merged_rows=20)
@pytest.mark.slow
def test_a_merge_continues_between_checkpoints(data, new_seed):
    """Their runs have names before and after the one at which it continues."""
    random, expected, sizes = Random(new_seed), {}, []
    for number in range(60):
        names = [f"{each:03}" for each in random.sample(range(600), 600 if number < GENERATIONS_MIN else 20)]
        rows = {name: random.choice([None, f"{number:20}", b"%20d" % number]) for name in names}
        expected |= rows
        write_checkpoint(data, [key_row(name, value) for name, value in rows.items()])
        if (work := data.maintenance(key_counts(data))) is not None:
            work.end_soon()
            while work.step():
                pass
        present = {name: value for name, value in expected.items() if value is not None}
        assert {row.name: row.value for row in read_rows(data)} == present, new_seed
        sizes.append(stored(data))
    assert sizes[GENERATIONS_MIN - 1] > 1000 > min(sizes[GENERATIONS_MIN:]) and max(sizes[20:]) < 1000, new_seed


@pytest.mark.slow
def test_a_merge_is_written_in_small_steps(data):
    """Otherwise it would block the reactor."""
    for number in range(GENERATIONS_MIN):
        write_checkpoint(data, [key_row(f"{each:06}", f"{number}" * 50) for each in range(20_000)])
    assert merge(data) >= 20_000 / BATCH_ROWS / 2


@pytest.mark.slow
def test_large_values_are_merged_in_transactions_of_limited_size(data, path):
    """Their number alone says nothing about the memory and the room on the disk that a merge needs."""
    for number in range(GENERATIONS_MIN):
        write_checkpoint(data, [key_row(f"{each:03}", f"{number}" * 100_000) for each in range(120)])
    work, sizes = data.maintenance(key_counts(data)), []
    while work.step():
        sizes.append(os.path.getsize(f"{path}-wal"))
    assert max(sizes) < 2 * data.file.settings.merged_bytes
    assert stored(data) == 120 and {row.value for row in read_rows(data)} == {f"{GENERATIONS_MIN - 1}" * 100_000}


def hold_two_copies(data, path, is_installed=True):
    """Write 1 MB of rows and then a snapshot of them. Return the rows, and the size of the file with one copy."""
    rows = [key_row(f"{each:02}", "x" * 50_000) for each in range(20)]
    write_checkpoint(data, rows)
    size = os.path.getsize(path)
    installation = data.checkpoint(fresh=True)
    installation.write([*data.batches()])
    if is_installed:
        installation.commit(*data.position())
    else:
        installation.abort()
    data.file.checkpoint_wal("TRUNCATE")
    assert os.path.getsize(path) > 1.8 * size
    return rows, size


@pytest.mark.knobs(shrunk_bytes=64 * KIB)
@pytest.mark.parametrize("is_installed", [True, False])
def test_the_file_shrinks_after_a_snapshot_by_a_limited_amount_per_checkpoint(data, path, is_installed):
    rows, size = hold_two_copies(data, path, is_installed)
    largest = os.path.getsize(path)
    work = data.maintenance(key_counts(data))
    while work.step():
        pass
    assert largest - os.path.getsize(path) == pytest.approx(data_store.SHRINKS_MAX * 64 * KIB, rel=0.1)
    merge(data)
    assert os.path.getsize(path) < 1.1 * size
    assert [*read_rows(data)] == rows


@pytest.mark.knobs(shrunk_bytes=64 * KIB)
def test_the_file_shrinks_only_while_the_disk_has_room_for_the_pages_that_a_reader_keeps(data, path, monkeypatch):
    _, size = hold_two_copies(data, path)
    monkeypatch.setattr(data_store, "disk_bytes", lambda _: (2 * size, 1000 * MIB))
    with closing(data.snapshot()):
        merge(data)
        assert page_bytes_of(data.file.connection)[1] > 0.3 * size
    data.file.checkpoint_wal("TRUNCATE")
    merge(data)
    assert os.path.getsize(path) < 1.1 * size


def merged(*runs):
    """Merge runs given as generation and rows."""
    heads = sorted(
        [RunHead(at, number, min(rows), max(rows)) for at, (number, rows) in enumerate(runs)], key=first_name
    )
    return list(RunMerger(heads, lambda run_id: runs[run_id][1]))


def first_name(head):
    return head.first


def test_the_value_of_the_newest_generation_counts():
    older, newer = {"a": "1", "b": "1", "c": "1", "e": "1"}, {"b": "2", "c": None, "d": "2"}
    expected = {"a": "1", "b": "2", "d": "2", "e": "1"}
    for runs in ([(1, older), (2, newer)], [(2, newer), (1, older)]):
        assert {name: value for some in merged(*runs) for name, value in some.items()} == expected


def test_merged_rows_are_yielded_in_small_parts():
    runs = [(number, {f"{name:05}": "v" for name in range(number, 64_000, 64)}) for number in range(64)]
    parts = merged(*runs)
    names = [name for part in parts for name in part]
    assert names == sorted(names) and len(names) == 64_000
    assert max(map(len, parts)) < 2 * BATCH_ROWS


def test_deleted_rows_do_not_return_when_a_merge_skips_runs(data):
    """Text and bytes of one checkpoint are two runs, whose names are mixed."""
    write_checkpoint(data, [key_row(name, name if name in "az" else b"old") for name in "abcz"])
    write_checkpoint(data, [key_row("c", None), key_row("z", None)])
    write_checkpoint(data, [key_row("c", None), key_row("y", "new"), key_row("z", None)])
    assert merge(data) > 0
    assert [(row.name, row.value) for row in read_rows(data)] == [("a", "a"), ("b", b"old"), ("y", "new")]


def test_rows_after_a_key(data):
    for number in range(2):
        write_checkpoint(
            data, [key_row(f"{each:02}", f"{number}", shard) for shard in (1, 2) for each in range(number, 50, 2)]
        )
    with closing(data.snapshot()) as snapshot:
        assert [name for batch in snapshot.batches(RowKey(1, 1, "key", "47"), 200) for name in batch.values] == [
            "48",
            "49",
        ]
        assert snapshot.batches(RowKey(2, 1, "key", "49"), 200) == []


def test_runs_are_read_as_they_are_stored(data, tmp_path):
    """Another store that appends them has the same rows."""
    for number in range(3):
        write_checkpoint(data, [key_row(f"{each:04}", f"{number}", each % 3) for each in range(number, 3000, 2)])
    (tmp_path / "copy").write_bytes(empty_file(DATA))
    copy = DataStore(str(tmp_path / "copy"), "OFF")
    checkpoint = copy.checkpoint(fresh=True)
    with closing(data.snapshot()) as snapshot:
        at = 0
        while runs := snapshot.runs(at, 10_000):
            checkpoint.append(runs)
            at += len(runs)
    checkpoint.commit(*data.position())
    assert at > 3 and read_rows(copy) == read_rows(data)
    copy.close()


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("UPDATE runs SET rows = CAST(replace(CAST(rows AS TEXT), 'value', 'other') AS BLOB) WHERE id = 2", "a run of"),
        ("UPDATE runs SET shard = 3 WHERE id = 2", "a run of"),
        ("UPDATE runs SET generation = 9 WHERE id = 2", "a run of"),
        ("UPDATE runs SET kind = 'bytes' WHERE id = 2", "a run of"),
        ("DELETE FROM runs WHERE id = 2", "it has 18 rows, of other content than the 27 written"),
        (f"INSERT INTO runs SELECT 0, generation, 5, num, {REST} FROM runs WHERE id = 1", "36 rows"),
    ],
)
def test_changed_runs_are_detected(path, sql, message):
    store = DataStore(path, "OFF")
    for shard in range(3):
        write_checkpoint(store, [key_row(f"k{number}", f"value {number}", shard) for number in range(9)])
    store.close()
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(sql)
        connection.commit()
    store = DataStore(path, "OFF")
    for source in (lambda store: list(store.batches()), read_rows):
        with pytest.raises(Damaged, match=message):
            source(store)
    store.close()
