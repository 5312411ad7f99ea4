"""A member sends its checkpoint in chunks to other members of its group, from one SQLite snapshot."""

import sqlite3
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, execute
from twisted.internet.task import Clock, deferLater

from tests.replica.replica_fakes import InlineDisk
from tests.support.row_helpers import write_rows
from twisted_kv.replica.log.snapshots import SNAPSHOT_SECONDS_MAX, SNAPSHOTS_MAX, Snapshots
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.rows import Row, RowKey
from twisted_kv.state_machine.runs import decode_run
from twisted_kv.storage.directory import open_directory
from twisted_kv.transport.peer_messages import ROWS_ANSWER, ROWS_REQUEST, RowsRequest

ROWS = [Row(0, 1, "key", f"k{number:03}", "v" * 100) for number in range(50)]


@pytest.fixture
def env(tmp_path):
    directory = open_directory(str(tmp_path / "d"), synchronous="OFF", ballast_bytes=0)
    write(directory, ROWS, 9)
    clock = Clock()
    snapshots = Snapshots(7, directory.data, InlineDisk(), clock)
    yield snapshots, directory, clock
    snapshots.stop()
    directory.close()
    assert clock.getDelayedCalls() == []


def write(directory, rows, index):
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, rows)
    checkpoint.commit(index, 2)


def request_rows(snapshots, number=0, after=None, gid=7):
    return with_rows(ensureDeferred(snapshots.page(RowsRequest(gid, number, after, 1000), after)).result)


def with_rows(page):
    return page._replace(chunk=tuple(row for batch in page.chunk for row in batch.rows()))


def test_all_chunks_are_of_one_index_despite_writes(env):
    """Hazard 31: also when a second checkpoint is written meanwhile."""
    snapshots, directory, _ = env
    answer = request_rows(snapshots)
    got = list(answer.chunk)
    write(directory, [Row(0, 1, "key", "k049", "changed"), Row(0, 1, "key", "new", "x")], 10)
    while answer.chunk:
        answer = request_rows(snapshots, answer.snapshot, got[-1].key)
        assert answer.position == (9, 2)
        got += answer.chunk
    assert got == ROWS


def test_runs_are_sent_as_they_are_stored(env):
    snapshots, directory, clock = env
    write(directory, [Row(0, 1, "key", "k049", "changed"), Row(0, 1, "key", "k000", None)], 10)
    number, runs = 0, []
    while True:
        request = RowsRequest(7, number, None, 1000, first_run=len(runs))
        answer = ROWS_ANSWER.decode(snapshots.handle_rows(ROWS_REQUEST.encode(request)).result)
        clock.advance(0)
        if answer.last:
            break
        assert answer.index == 10
        number = answer.snapshot
        runs += answer.runs
    assert [(run.generation, run.row_count) for run in runs] == [(1, 50), (2, 2)]
    assert decode_run(runs[1]).values == {"k000": None, "k049": "changed"}


def test_a_snapshot_expires_without_requests(env):
    """It stays open as long as a slow link takes to transmit all of it."""
    snapshots, _, clock = env
    answer = request_rows(snapshots)
    for _ in range(2):
        clock.advance(SNAPSHOT_SECONDS_MAX - 1)
        answer = request_rows(snapshots, answer.snapshot, answer.chunk[-1].key)
        assert answer.chunk
    clock.advance(SNAPSHOT_SECONDS_MAX + 1)
    assert request_rows(snapshots, answer.snapshot, answer.chunk[-1].key).snapshot == 0


def test_invalid_requests_get_no_rows(env):
    snapshots, _, _ = env
    assert request_rows(snapshots, gid=8).snapshot == 0
    assert ROWS_ANSWER.decode(snapshots.handle_rows(b"nonsense").result).snapshot == 0
    negative = ROWS_REQUEST.encode(RowsRequest(7, 0, None, 1000, first_run=-1))
    assert ROWS_ANSWER.decode(snapshots.handle_rows(negative).result).snapshot == 0
    beyond = RowKey((1 << 64) - 1, 0, "", "")  # valid in a message, but too large for SQLite
    assert request_rows(snapshots, after=beyond).snapshot == 0


def test_the_number_of_snapshots_is_limited(env):
    """The least recently used one is closed."""
    snapshots, _, _ = env
    first = request_rows(snapshots)
    for _ in range(SNAPSHOTS_MAX):
        request_rows(snapshots)
    assert request_rows(snapshots, first.snapshot, first.chunk[-1].key).snapshot == 0


def test_a_snapshot_in_use_stays_open_while_others_are_abandoned(env):
    """A member whose disk is full opens a new one every few seconds; the others must get all of their rows."""
    snapshots, _, _ = env
    answer = request_rows(snapshots)
    got = list(answer.chunk)
    for _ in range(SNAPSHOTS_MAX):
        request_rows(snapshots)
        answer = request_rows(snapshots, answer.snapshot, got[-1].key)
        assert answer.snapshot
        got += answer.chunk
    assert got == ROWS[: len(got)]


class SlowDisk:
    """An ``IDisk`` that runs all waiting jobs when ``work`` is called."""

    def __init__(self):
        self._waiting = []

    def run(self, work):
        done = Deferred()
        self._waiting.append((work, done))
        return done

    def work(self):
        while self._waiting:
            work, done = self._waiting.pop(0)
            execute(work).chainDeferred(done)


def test_a_snapshot_is_closed_after_its_last_read(tmp_path, logged_errors):
    """Found by simulation: the first copy of a duplicated request closed the snapshot, and the second one failed."""
    directory = open_directory(str(tmp_path / "d"), synchronous="OFF", ballast_bytes=0)
    write(directory, ROWS[:3], 9)
    disk = SlowDisk()
    snapshots = Snapshots(7, directory.data, disk, Clock())

    def answers(*requests):
        deferreds = [ensureDeferred(snapshots.page(RowsRequest(7, *request), request[1])) for request in requests]
        disk.work()
        return [with_rows(deferred.result) for deferred in deferreds]

    (first,) = answers((0, None, 1000))
    assert len(first.chunk) == 3
    last = (first.snapshot, first.chunk[-1].key, 1000)
    once, twice = answers(last, last)
    assert once.snapshot and once.chunk == twice.chunk == ()
    snapshots.stop()
    disk.work()
    directory.close()
    assert not logged_errors


def test_a_snapshot_that_is_opened_during_a_stop_is_closed(env, monkeypatch):
    """Otherwise its file and its timer would outlive the replica."""
    _, directory, clock = env
    disk, opened = SlowDisk(), directory.data.snapshot()
    monkeypatch.setattr(directory.data, "snapshot", lambda: opened)
    snapshots = Snapshots(7, directory.data, disk, clock)
    answer = snapshots.handle_rows(ROWS_REQUEST.encode(RowsRequest(7, 0, None, 1000)))
    snapshots.stop()
    disk.work()
    assert ROWS_ANSWER.decode(answer.result).snapshot == 0
    assert clock.getDelayedCalls() == []
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        opened.batches(None, 1000)


def test_the_next_chunk_is_read_while_the_previous_one_is_sent(env):
    """Each chunk is read once."""
    snapshots, _, clock = env
    answer = request_rows(snapshots)
    (opened,) = snapshots._open.values()
    read, reads = opened.snapshot.batches, []
    opened.snapshot.batches = lambda after, size: (reads.append(after), read(after, size))[1]
    got = list(answer.chunk)
    while answer.chunk:
        clock.advance(0)
        count = len(reads)
        answer = request_rows(snapshots, answer.snapshot, got[-1].key if got else None)
        assert len(reads) == count
        got += answer.chunk
    assert got == ROWS
    assert len(reads) == len(set(reads))


def test_a_chunk_that_was_read_ahead_is_discarded_if_another_is_requested(env):
    """An error while reading ahead is reported only if that chunk is requested."""
    snapshots, _, clock = env
    first = request_rows(snapshots)
    clock.advance(0)
    assert request_rows(snapshots, first.snapshot, first.chunk[0].key).chunk[0] == first.chunk[1]
    clock.advance(0)
    assert request_rows(snapshots, first.snapshot, None).chunk == first.chunk
    (opened,) = snapshots._open.values()
    opened.snapshot.batches = lambda after, size: 1 / 0
    clock.advance(0)
    snapshots.stop()


@pytest.mark.parametrize("serves", [False, True])
def test_a_chunk_waits_as_long_as_it_was_read_while_clients_are_served(env, serves):
    _, directory, clock = env
    disk, stats = SimpleNamespace(run=lambda work: deferLater(clock, 0.125, work)), Stats()
    snapshots = Snapshots(7, directory.data, disk, clock, stats=stats)
    stats.reads += serves
    answer = ensureDeferred(snapshots.page(RowsRequest(7, 0, None, 1000), None))
    while not answer.called:
        clock.advance(0.125)
    assert answer.result.chunk and clock.seconds() == 0.25 + 0.125 * serves
    snapshots.stop()
    clock.advance(1)
