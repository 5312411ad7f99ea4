"""Installing a snapshot from a peer: it replaces data and log, in this order, or changes nothing."""

import tracemalloc

import pytest
from msgspec.structs import replace
from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock
from twisted.logger import globalLogPublisher

from tests.replica.fake_parts import some_parts
from tests.replica.replica_fakes import InlineDisk, ManualDisk
from tests.support.row_helpers import read_rows, runs_of, write_rows
from twisted_kv.consensus.types import (
    Entry,
    HardState,
    Position,
    Ready,
    Role,
    SnapshotFailed,
    SnapshotInstalled,
    SnapshotSource,
    SoftState,
)
from twisted_kv.interfaces import LostAnswer, SaveRefused
from twisted_kv.replica.log.checkpoints import NEVER, Checkpoints
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.log.snapshot_installation import CHUNK_SIZES
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory
from twisted_kv.transport.peer_messages import ROWS_ANSWER, ROWS_REQUEST, RowsAnswer


class FakeReplica:
    identity = ""

    """Adds the calls of an installation to ``events``."""

    has_epoch_ended = False

    def __init__(self, events, applied, term):
        self.applied = applied
        self.soft_state = SoftState(Role.FOLLOWER, term, 2)
        self.events = events

    def begin_replacing(self):
        self.events.append("paused")
        return succeed(None)

    def end_replacing(self, applied):
        self.events.append(("resumed", applied))

    def step(self, message):
        self.events.append(message)

    def learn_members(self, endpoint):
        return succeed(True)

    def wait_for_members(self):
        return succeed(None)


class Memory:
    def __init__(self):
        self.rows = {"stale": "of this replica"}
        self.garbage = 0

    def clear(self):
        self.rows.clear()
        self.garbage = 3

    def load(self, batches):
        assert self.garbage <= 0, "the former state is freed first"
        for batch in batches:
            self.rows.update(batch.values)

    def free_memory(self):
        self.garbage -= 1
        return self.garbage > 0

    def take_changes(self):
        return None


class Peer:
    """Sends one chunk of rows, then an empty last one."""

    def __init__(self, index, term, sender_term=0):
        self.answers = [
            RowsAnswer(1, index, term, False, runs_of([Row(0, 1, "key", "fresh", "of the peer")]), sender_term),
            RowsAnswer(1, index, term, True, (), sender_term),
        ]

    def call(self, *_):
        return succeed(ROWS_ANSWER.encode(self.answers.pop(0)))


class Env:
    """A replica in term 2 that has applied index 3 and has log entries up to 4."""

    def __init__(self, path):
        self.directory = open_directory(str(path), synchronous="OFF", ballast_bytes=0)
        self.log, self.data = self.directory.log, self.directory.data
        entries = tuple(Entry(index, 1, (b"c",)) for index in range(1, 5))
        self.log.save(Ready(hard_state=HardState(2, 3), entries=entries))
        checkpoint = self.data.checkpoint()
        write_rows(checkpoint, [Row(0, 1, "key", "stale", "of this replica")])
        checkpoint.commit(3, 1)
        self.clock = Clock()
        self.events = []
        self.counts = Stats()
        self.memory = Memory()

    def install_snapshot(self, index, term, peer=None, disk=None, failed=None):
        disk, clock = disk or InlineDisk(), self.clock
        replica = FakeReplica(self.events, 3, 2)
        for number, store in (("log", self.log), ("data", self.data)):
            self._record(number, store)
        peer = peer or Peer(index, term)
        disks = {"log_disk": InlineDisk(), "data_disk": disk, "log_bytes_max": NEVER}
        parts = some_parts(
            self.log, self.data, machine=self.memory, network=peer, clock=clock, stats=self.counts, **disks
        )
        checkpoints = Checkpoints(parts, replica, LogRetention(parts, tuple), None, failed)
        checkpoints.install_snapshot(SnapshotSource(2, index, term), "tcp:peer")
        for _ in range(20):
            clock.advance(0)
        return checkpoints

    def _record(self, number, store):
        if number == "log":
            reset = store.reset
            store.reset = lambda *where: (self.events.append("log reset"), reset(*where))
            return
        begin = store.checkpoint

        def checkpoint(*fresh):
            made = begin(*fresh)
            commit = made.commit
            made.commit = lambda *where: (commit(*where), self.events.append("rows durable"))[0]
            return made

        store.checkpoint = checkpoint

    def on_disk(self):
        return {row.name for row in read_rows(self.data)}


@pytest.fixture
def env(tmp_path):
    made = Env(tmp_path / "d")
    yield made
    made.directory.close()


def test_rows_are_durable_before_the_log_is_reset(env):
    env.install_snapshot(9, 2)
    assert env.events == ["paused", "rows durable", "log reset", ("resumed", 9), SnapshotInstalled(9, 2)]
    assert (env.counts.snapshots_installed, env.counts.snapshots_failed) == (1, 0)


def test_the_old_state_is_replaced_as_a_whole(env):
    """In memory, on disk and in the log. Term and vote stay (hazard 2)."""
    env.install_snapshot(9, 2)
    assert env.memory.rows == {"fresh": "of the peer"}
    assert env.on_disk() == {"fresh"}
    restored = env.log.restore()
    assert (restored.hard_state, restored.boundary, restored.entries) == (HardState(2, 3), Position(9, 2), ())


@pytest.mark.parametrize(("term", "sender_term"), [(3, 0), (3, 3), (1, 3)])
def test_snapshots_of_a_newer_term_are_refused(env, term, sender_term):
    """The term must be saved first: the log would end in a later term than the saved one."""
    env.install_snapshot(9, term, Peer(9, term, sender_term))
    assert env.events == [SnapshotFailed()]
    assert env.on_disk() == {"stale"} == set(env.memory.rows)
    assert env.log.restore().entries[-1].index == 4


def test_a_snapshot_that_is_not_newer_is_refused(env):
    env.install_snapshot(3, 1)
    assert env.events == ["paused", ("resumed", 3), SnapshotFailed()]
    assert env.data.position() == (3, 1)


class Stream(Peer):
    """Sends one row per chunk, and counts the requests."""

    def __init__(self, index, term, count):
        self.requests = 0
        rows = [(Row(0, 1, "key", f"k{number}", "of the peer"),) for number in range(count)]
        self.answers = [RowsAnswer(1, index, term, False, runs_of(row)) for row in rows]
        self.answers.append(RowsAnswer(1, index, term, True, ()))

    def call(self, *_):
        self.requests += 1
        return super().call() if self.answers else fail(LostAnswer("connection lost"))


def test_a_chunk_is_requested_while_the_previous_one_is_written(env):
    """Disk and network work at the same time: one chunk is being written, one waits, and the next one is requested."""
    disk, peer = ManualDisk(), Stream(9, 2, 4)
    checkpoints = env.install_snapshot(9, 2, peer, disk)
    disk.finish()  # the transaction is open
    seen = []
    while peer.requests < 5:
        seen.append((peer.requests, len(disk.waiting), checkpoints.status().fetched_bytes > 0))
        disk.finish()
    assert seen == [(3, 1, True), (4, 1, True)]
    assert env.events == []


def test_a_failed_write_of_a_chunk_stops_the_replica(env):
    """Also when the peer has disconnected: it is unknown what was written."""
    disk, peer, failures = ManualDisk(), Stream(9, 2, 3), []
    del peer.answers[1:]
    env.install_snapshot(9, 2, peer, disk, failures.append)
    disk.finish()
    disk.finish(OSError(5, "EIO"))
    assert [failure.type for failure in failures] == [OSError]


def test_a_snapshot_waits_for_room_on_a_full_disk(env):
    """The server keeps its old state, and goes on."""
    disk, failures = ManualDisk(), []
    env.install_snapshot(9, 2, Stream(9, 2, 4), disk, failures.append)
    disk.finish()  # the transaction is open
    disk.finish(SaveRefused("the disk is full"))
    while disk.waiting:
        disk.finish()
    assert failures == [] and env.events == [("resumed", 3)]
    assert env.on_disk() == {"stale"}


@pytest.mark.parametrize(("end", "reason"), [("free_disk_space", "a save needs"), ("cancel_snapshot", "the voters")])
def test_the_log_says_why_a_snapshot_was_abandoned(env, end, reason):
    disk, errors = ManualDisk(), []
    checkpoints = env.install_snapshot(9, 2, Stream(9, 2, 4), disk)
    disk.finish()
    globalLogPublisher.addObserver(errors.append)
    getattr(checkpoints, end)()
    globalLogPublisher.removeObserver(errors.append)
    while disk.waiting:
        disk.finish()
    assert [event["error"][: len(reason)] for event in errors if event.get("event") == "snapshot_failed"] == [reason]


@pytest.mark.parametrize("end", ["free_disk_space", "cancel_snapshot"])
@pytest.mark.parametrize("has_position", [False, True])
def test_a_snapshot_that_waits_for_room_can_be_abandoned(env, end, has_position):
    """A save needs the space too, or the voters change."""
    disk, failures = ManualDisk(), []
    checkpoints = env.install_snapshot(9, 2, Stream(9, 2, 4), disk, failures.append)
    disk.finish()  # the transaction is open
    disk.finish(SaveRefused("the disk is full"))
    while has_position and disk.waiting:
        disk.finish()
    getattr(checkpoints, end)()
    while disk.waiting:
        disk.finish()
    assert failures == [] and not checkpoints.busy
    assert env.events[-1] == SnapshotFailed()


def test_received_rows_do_not_wait_in_memory(env):
    """The former state is still there, and may have to stay."""
    value, sizes = "v" * 100_000, []

    class Large(Stream):
        def call(self, *_):
            sizes.append(tracemalloc.get_traced_memory()[0])
            runs = runs_of([Row(0, 1, "key", f"k{len(sizes)}", value)] if len(sizes) <= 30 else [])
            return succeed(ROWS_ANSWER.encode(RowsAnswer(1, 9, 2, not runs, runs)))

    tracemalloc.start()
    try:
        env.install_snapshot(9, 2, Large(9, 2, 0))
    finally:
        tracemalloc.stop()
    assert len(env.memory.rows) == 30 and max(sizes) < 10 * len(value)


def test_a_damaged_run_is_refused_before_the_state_is_replaced(env):
    peer = Peer(9, 2)
    peer.answers[0] = replace(peer.answers[0], runs=(replace(peer.answers[0].runs[0], rows=b"{}"),))
    env.install_snapshot(9, 2, peer)
    assert env.events == [SnapshotFailed()] and env.on_disk() == {"stale"}


@pytest.mark.parametrize("steps", range(4), ids=["opening", "receiving", "writing", "writing more"])
def test_an_installation_is_abandoned_when_a_save_needs_disk_space(env, steps):
    """At every step its transaction is closed, so that the next one can begin."""
    disk, failures = ManualDisk(), []
    checkpoints = env.install_snapshot(9, 2, Stream(9, 2, 5), disk, failures.append)
    for _ in range(steps):
        disk.finish()
    checkpoints.free_disk_space()
    while disk.waiting:
        disk.finish()
    assert env.events == [SnapshotFailed()]
    assert failures == [] and not checkpoints.busy
    env.data.checkpoint().abort()
    assert env.on_disk() == {"stale"}


@pytest.mark.parametrize(("seconds", "size"), [(0.0, CHUNK_SIZES[-1]), (2.0, CHUNK_SIZES[0])])
def test_chunks_are_small_on_a_slow_link(env, seconds, size):
    """The peer closes a snapshot whose next chunk is not requested in time."""
    sizes = []

    class SlowPeer(Peer):
        def call(self, endpoint, verb, body, timeout):
            sizes.append(ROWS_REQUEST.decode(body).bytes_max)
            env.clock.advance(seconds)
            return super().call()

    env.install_snapshot(9, 2, SlowPeer(9, 2))
    assert sizes == [CHUNK_SIZES[0], size] and env.on_disk() == {"fresh"}
