"""A checkpoint writes the changed rows of one log index, in slices; after a full disk, the next one has them."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from tests.replica.fake_parts import some_parts
from tests.replica.replica_fakes import InlineDisk, RecordingListener, one_iteration
from tests.support.row_helpers import read_rows
from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.log.checkpoints import Checkpoints, merge, slices
from twisted_kv.replica.log.retention import LogRetention
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.large_dict import LargeDict
from twisted_kv.state_machine.rows import BATCH_ROWS, ChangedRows, Changes, EncodedRows
from twisted_kv.storage.directory import open_directory


class DictMachine:
    """A state machine that is a dict."""

    unchanged_keys = dict

    def __init__(self):
        self.rows = {}
        self.changed = {}

    def put(self, name, value):
        self.changed[0, 1, "key", name] = value

    def take_changes(self):
        changed, self.changed = self.changed, {}
        return Changes([], ChangedRows.from_rows(changed))


class Env:
    def __init__(self, path):
        self.directory = open_directory(str(path), synchronous="OFF", ballast_bytes=0)
        self.clock = Clock()
        self.machine = DictMachine()
        self.compacted = []
        self.failures = []
        self.counts = Stats()
        self.data = self.directory.data
        self.checkpoints = self.make()

    def make(self, log_bytes_max=1):
        disks = {"log_disk": InlineDisk(), "data_disk": InlineDisk()}
        others = {"machine": self.machine, "clock": self.clock, "stats": self.counts, "log_bytes_max": log_bytes_max}
        parts = some_parts(self.directory.log, self.data, **disks, **others)
        return Checkpoints(
            parts, RecordingListener([]), LogRetention(parts, tuple), self.compacted.append, self.failures.append
        )

    def apply(self, index, size=1, **rows):
        for name, value in rows.items():
            self.machine.put(name, value)
        entry = Entry(index, 1, (b"c" * size,))
        self.directory.log.save(Ready(hard_state=HardState(1, 1), entries=(entry,)))
        self.checkpoints.on_applied((entry,))

    def turns(self, count=50):
        for _ in range(count):
            self.clock.advance(0)

    def on_disk(self):
        return {row.name: row.value for row in read_rows(self.data)}


@pytest.fixture
def env(tmp_path):
    made = Env(tmp_path / "d")
    yield made
    made.directory.close()


def test_later_changes_are_not_part_of_a_checkpoint(env):
    """It contains the rows of one index, although writing takes several turns."""
    env.apply(1, a="1", **{f"k{number}": "x" for number in range(3 * BATCH_ROWS)})
    env.machine.put("a", "2")
    env.turns()
    assert env.data.position() == (1, 1)
    assert env.on_disk()["a"] == "1"


def test_each_slice_is_written_in_its_own_turn(env):
    """A large checkpoint must not block the reactor."""
    env.apply(1, **{f"k{number}": "x" for number in range(4 * BATCH_ROWS)})
    assert env.checkpoints.busy
    assert len(env.clock.getDelayedCalls()) == 1
    assert env.data.position() == (0, 0)
    env.turns()
    assert env.data.position() == (1, 1)


def test_a_checkpoint_hurries_when_the_log_grows_meanwhile(env):
    """The log is in memory. With slices of one size, it could grow by as much as is written."""
    env.checkpoints = env.make(log_bytes_max=MIB)
    env.apply(1, MIB, **{f"k{number}": "x" for number in range(60 * BATCH_ROWS)})
    index = 1
    while env.data.position() == (0, 0):
        index += 1
        env.apply(index, MIB // 4)
        one_iteration(env.clock)
    env.turns()
    assert index < 20


def test_a_long_merge_does_not_hold_up_the_next_checkpoint(env, monkeypatch):
    ends = []
    merging = SimpleNamespace(step=lambda: not ends, end_soon=lambda: ends.append(None))
    monkeypatch.setattr(env.data, "maintenance", lambda key_counts: merging)
    env.checkpoints = env.make(log_bytes_max=1000)
    for index, size in enumerate((1000, 500, 600), 1):
        assert not ends
        env.apply(index, size, a="x")
        for _ in range(20):
            one_iteration(env.clock)
    assert env.data.position() == (3, 1) and not env.checkpoints.busy


def test_rows_of_a_refused_checkpoint_are_combined_with_later_ones_of_any_kind():
    older = {(0, 1, "key"): LargeDict({"a": "1", "b": "1"}, 10), (0, 1, "expiry"): EncodedRows({"a": 1, "b": 1}, str)}
    newer = {(0, 1, "key"): {"b": None}, (0, 1, "expiry"): EncodedRows({"b": 2}, str)}
    merged = merge(Changes([], ChangedRows(older)), Changes([], ChangedRows(newer)))
    assert [*merged.rows.values()] == ["1", "2", "1", None]


def test_rows_are_encoded_a_batch_at_a_time():
    encoded = []
    rows = EncodedRows(dict.fromkeys("abcdefgh", MIB), lambda size: encoded.append(size) or bytes(size))
    assert [len(encoded) for _ in ChangedRows({(0, 1, "history"): rows}).batches()] == [*range(1, 9)]


def test_the_log_is_compacted_up_to_the_previous_checkpoint(env):
    env.checkpoints = env.make(log_bytes_max=20)
    for index in range(1, 6):
        env.apply(index, a=str(index))
        env.turns()
    assert env.data.position() == (5, 1)
    assert env.compacted == [1, 2, 3, 4]
    assert [entry.index for entry in env.directory.log.restore().entries] == [5]


def test_large_entries_are_compacted_at_once(env):
    """The log of an idle group stays within ``log_bytes_max``."""
    env.checkpoints = env.make(log_bytes_max=100)
    for index, size in ((1, 200), (2, 1600), (3, 40)):
        env.apply(index, size=size, a="x")
        env.turns()
    assert env.data.position() == (2, 1)
    assert [entry.index for entry in env.directory.log.restore().entries] == [3]


def test_a_negative_log_bytes_max_disables_checkpoints(env):
    env.checkpoints = env.make(log_bytes_max=-1)
    env.apply(1, a="1")
    env.turns()
    assert env.data.position() == (0, 0)


class Full:
    """A data store on a full disk."""

    def __init__(self, store):
        self.store = store
        self.full = True

    def __getattr__(self, name):
        return getattr(self.store, name)

    def checkpoint(self, fresh=False, key_counts=()):
        opened = self.store.checkpoint(fresh, key_counts)
        if self.full:
            opened.abort()
            raise SaveRefused
        return opened


def test_rows_of_a_refused_checkpoint_are_written_by_the_next(env, logged_errors):
    """The replica continues meanwhile."""
    env.data = Full(env.directory.data)
    env.checkpoints = env.make()
    env.apply(1, a="1", b="1")
    env.turns()
    assert env.failures == []
    env.data.full = False
    env.apply(2, b="2")
    env.turns()
    assert env.on_disk() == {"a": "1", "b": "2"}
    assert env.data.position() == (2, 1)


def test_a_full_disk_is_logged_once(env):
    """Checkpoints are retried twice a second, and log files are often on the same disk."""
    env.data = Full(env.directory.data)
    env.checkpoints = env.make()
    logged_at = []
    for index, full in enumerate([True, True, True, False, True, True], 1):
        env.data.full = full
        with capturedLogs() as logged:
            env.apply(index, a=str(index))
            env.turns()
        logged_at += [index for event in logged if event.get("event") == "checkpoint_waits"]
    assert logged_at == [1, 5]


def test_a_failed_checkpoint_stops_the_replica(env):
    class Broken(Full):
        def checkpoint(self, fresh=False, key_counts=()):
            raise OSError(5, "EIO")

    env.data = Broken(env.directory.data)
    env.checkpoints = env.make()
    env.apply(1, a="1")
    env.turns()
    assert isinstance(env.failures[0].value, OSError)


def test_free_disk_space_compacts_the_whole_log(env):
    env.checkpoints = env.make(log_bytes_max=1 << 20)
    for index in range(1, 6):
        env.apply(index, a=str(index))
    done = env.checkpoints.free_disk_space()
    env.turns()
    assert done.called
    assert env.directory.log.restore().entries == ()


def test_a_full_disk_ends_the_maintenance_of_the_file(env, monkeypatch):
    """It needs space itself, and the checkpoint that frees some would wait for it. A later checkpoint tries again."""
    begun, aborted = [], []

    class Endless:
        def step(self):
            return True

        def end_soon(self):
            pass

        def abort(self):
            aborted.append(self)

    def maintenance(key_counts):
        begun.append(Endless())
        return begun[-1] if len(begun) == 1 else None

    monkeypatch.setattr(env.data, "maintenance", maintenance)
    env.apply(1, a="1")
    for _ in range(20):
        one_iteration(env.clock)
    assert env.checkpoints.busy and begun and aborted == []
    env.apply(2, a="2")
    done = env.checkpoints.free_disk_space()
    env.turns()
    assert done.called and not env.checkpoints.busy
    assert aborted == begun[:1] and env.data.position() == (2, 1)
    assert env.failures == []


def test_the_entries_that_a_snapshot_replaces_are_deleted(env, monkeypatch):
    """Without a later checkpoint: the group may be idle."""
    trimmed = []

    async def install(source, endpoint):
        return 9, 2

    monkeypatch.setattr(env.checkpoints._installer, "install", install)
    monkeypatch.setattr(env.checkpoints._log_store, "trim", lambda *call: trimmed.append(call[:2]) or len(trimmed) == 2)
    env.checkpoints.install_snapshot("source", "endpoint")
    for _ in range(5):
        one_iteration(env.clock)
    assert trimmed == [(9, 2)] * 2 and not env.checkpoints.busy


def test_a_full_disk_does_not_wait_for_a_snapshot_that_waits_for_the_maintenance(env, monkeypatch):
    """The installation would wait for the save, and the save for disk space."""
    begun = []

    async def install(source, endpoint):
        begun.append((source, endpoint))
        await Deferred()

    class Endless:
        def step(self):
            return True

        def abort(self):
            """It has no transaction."""

    monkeypatch.setattr(env.checkpoints._installer, "install", install)
    monkeypatch.setattr(env.data, "maintenance", lambda key_counts: Endless())
    env.apply(1, a="1")
    for _ in range(20):
        one_iteration(env.clock)
    env.checkpoints.install_snapshot("source", "endpoint")
    monkeypatch.setattr(env.data, "maintenance", lambda key_counts: None)
    done = env.checkpoints.free_disk_space()
    env.turns()
    assert done.called and begun == [("source", "endpoint")]


def test_merge_keeps_newer_rows_and_removes_those_of_dropped_copies():
    old = {(1, 1, "key", "a"): "old", (1, 1, "key", "b"): "old", (2, 1, "key", "c"): "old", (3, 1, "key", "d"): "old"}
    older = Changes([], ChangedRows.from_rows(old))
    newer = Changes([(2, 1)], ChangedRows.from_rows({(1, 1, "key", "a"): "new"}))
    both = merge(older, newer)
    assert both.dropped == [(2, 1)]
    assert both.rows == {(1, 1, "key", "a"): "new", (1, 1, "key", "b"): "old", (3, 1, "key", "d"): "old"}


def test_slices_contain_every_row_once():
    names = [(number % 3, 1, "key", str(number)) for number in range(2 * BATCH_ROWS)]
    chunks = list(slices(ChangedRows.from_rows(dict.fromkeys(names, "x" * 300)).batches()))
    found = [(row.shard, row.num, row.space, row.name) for some in chunks for batch in some for row in batch.rows()]
    assert found == sorted(names)
    assert max(sum(len(batch.values) for batch in some) for some in chunks) < 2 * BATCH_ROWS


def test_status_of_the_last_checkpoint(env):
    """Only changed rows are counted."""
    env.apply(1, **{f"k{number}": "x" for number in range(3 * BATCH_ROWS)})
    env.turns()
    assert env.checkpoints.status().checkpoint_rows == 3 * BATCH_ROWS
    env.apply(2, k1="y", k2="y")
    env.turns()
    assert env.checkpoints.status() == ReplicaStatus(checkpoints=2, checkpoint_rows=2)
    assert sum(env.counts.checkpoints.counts) == 2
    assert env.counts.checkpoint_rows == 3 * BATCH_ROWS + 2


def write_up_to(env, index):
    """Return a list which contains the result or failure once ``write_up_to`` has ended."""
    ended = []
    ensureDeferred(env.checkpoints.write_up_to(index)).addBoth(ended.append)
    return ended


@pytest.mark.parametrize("log_bytes_max", [1 << 30, -1])
def test_a_checkpoint_can_be_requested(env, log_bytes_max):
    """Also when none is due; with −1, the log is still not compacted."""
    env.checkpoints = env.make(log_bytes_max)
    for index in range(1, 4):
        env.apply(index, a=str(index))
        ended = write_up_to(env, index)
        assert not ended
        env.turns()
        assert ended == [None]
        assert env.data.position() == (index, 1)
    assert write_up_to(env, 2) == [None]
    assert env.compacted == ([] if log_bytes_max < 0 else [1, 2])


def test_a_request_during_a_checkpoint_starts_another_one(env):
    env.apply(1, a="1")
    assert env.checkpoints.busy
    env.checkpoints._configured_bytes_max = 1 << 30
    env.apply(2, a="2")
    ended = write_up_to(env, 2)
    env.turns()
    assert ended == [None]
    assert env.data.position() == (2, 1)


def test_a_requested_checkpoint_fails_on_a_full_disk(env):
    env.checkpoints = env.make(1 << 30)
    env.checkpoints._data_store = Full(env.data)
    env.apply(1, a="1")
    ended = write_up_to(env, 1)
    env.turns()
    assert ended[0].check(SaveRefused)


def test_a_requested_checkpoint_fails_when_the_replica_stops(env):
    env.checkpoints = env.make(1 << 30)
    env.apply(1, **{f"k{number}": "x" for number in range(3 * BATCH_ROWS)})
    ended = write_up_to(env, 1)
    env.checkpoints.stop()
    env.turns()
    assert ended[0].check(Overloaded)
