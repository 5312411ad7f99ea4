"""The content of directories is compared with what was written, and every difference is detected."""

import pytest

from tests.simulation.core_harness import observed
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored
from twisted_kv.simulation.checkers.checkers import AS_WRITTEN, NOT_FORGOTTEN, ONE_WRITER
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.checkers.storage import StorageChecker
from twisted_kv.simulation.nemesis.observed_member import ObservedData, ObservedLog, ObservedMachine
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.sqlite_file import connect


class CheckedFiles:
    """The files of one member in a real directory, and the violations found."""

    def __init__(self, path, kind=RAFT):
        self.path = str(path)
        self.wrong = []
        self.checker = InvariantChecker(lambda name: kind)
        self.files = self.checker.storage = StorageChecker(
            lambda checker, text: self.wrong.append((checker, text)), lambda name: kind
        )

    def boot(self):
        """Open the directory and read the log."""
        self.directory = open_directory(self.path, ballast_bytes=0)
        self.log = ObservedLog(self.directory.log, observed(self.checker, "a"), self.directory.data.position)
        self.log.restore()
        return self

    def reboot(self):
        self.directory.close()
        return self.boot()

    def save(self, first, last, term, cut=None):
        entries = tuple(Entry(index, term, (b"x",)) for index in range(first, last + 1))
        self.log.save(Ready(hard_state=HardState(term, 0), cut=cut, entries=entries))

    def rows(self, index, term, fresh=False):
        checkpoint = self.directory.data.checkpoint(fresh)
        write_rows(checkpoint, [Row(0, 1, "key", "k", str(index))])
        checkpoint.commit(index, term)

    @property
    def found(self):
        return {checker for checker, _ in self.wrong}


@pytest.fixture
def checked(tmp_path):
    checked = CheckedFiles(tmp_path).boot()
    yield checked
    checked.directory.close()


def test_a_log_contains_what_was_saved_cut_and_truncated(checked: CheckedFiles):
    checked.save(1, 8, 1)
    checked.save(6, 7, 2, cut=6)
    checked.rows(5, 1)
    checked.log.trim(3, 1, 1)
    assert checked.reboot().found == set()
    checked.save(8, 9, 2)
    assert checked.reboot().found == set()


def test_a_restart_between_snapshot_and_log_reset_is_valid(checked: CheckedFiles):
    """The log then begins after the rows, whatever it contained."""
    checked.save(1, 8, 1)
    checked.rows(20, 2, fresh=True)
    checked.directory.log.save(Ready(hard_state=HardState(2, 0)))
    assert checked.reboot().found == set()
    checked.save(21, 22, 2)
    assert checked.reboot().found == set()


@pytest.fixture
def slots(tmp_path):
    """Files of a Paxos member: slots up to 2 are known to be chosen, 4 and 9 are accepted."""
    checked = CheckedFiles(tmp_path / "paxos", PAXOS).boot()
    checked.directory.log.bind({"consensus": "paxos"})
    checked.log.save(Ready(hard_state=HardState(2002, 2), entries=tuple(Entry(slot, 1001) for slot in (1, 2, 4, 9))))
    yield checked
    checked.directory.close()


@pytest.mark.parametrize(("index", "left"), [(2, (1, 2, 4, 9)), (4, (9,)), (7, (9,)), (9, ())])
def test_slots_after_a_snapshot_survive_a_restart(slots: CheckedFiles, index, left):
    """The log continues if it is known to be chosen up to the end of the snapshot; otherwise it begins after it."""
    slots.rows(index, 1001, fresh=True)
    assert slots.reboot().found == set()
    assert tuple(entry.index for entry in slots.directory.log.restore().entries) == left
    assert slots.reboot().found == set()


def test_slots_deleted_by_a_snapshot_are_detected(slots: CheckedFiles, monkeypatch):
    """Paxos Made Simple §2.5: an acceptor remembers what it has accepted."""
    slots.rows(7, 1001, fresh=True)
    slots.log.reset(7, 1001)
    assert slots.reboot().found == set()
    slots.rows(8, 1001, fresh=True)
    monkeypatch.setattr(LogStore, "_is_paxos", lambda self: False)
    slots.log.reset(8, 1001)
    assert slots.reboot().found == {AS_WRITTEN}


def test_entries_that_were_not_cut_are_detected(checked: CheckedFiles, monkeypatch):
    save = LogStore.save
    monkeypatch.setattr(
        LogStore, "save", lambda self, ready: save(self, Ready(ready.hard_state, entries=ready.entries))
    )
    checked.save(1, 8, 1)
    checked.save(6, 6, 2, cut=6)
    assert checked.reboot().found == {AS_WRITTEN}


def test_a_log_that_ends_too_early_is_detected(checked: CheckedFiles):
    checked.save(1, 8, 1)
    restored = checked.directory.log.restore()
    checked.files.on_restored("a", Restored(restored.hard_state, entries=restored.entries[:4]), Position())
    assert checked.found == {AS_WRITTEN}


def test_rows_after_the_end_of_the_log_are_detected(checked: CheckedFiles):
    checked.save(1, 8, 1)
    checked.files.on_restored("a", checked.directory.log.restore(), Position(20, 2))
    assert checked.found == {AS_WRITTEN}


def test_a_log_that_begins_after_the_rows_is_detected(checked: CheckedFiles):
    checked.files.on_restored("a", Restored(HardState(), Position(9, 1)), Position(8, 1))
    assert AS_WRITTEN in checked.found


def test_entries_deleted_by_a_snapshot_are_detected(checked: CheckedFiles):
    """The log already had the end of the snapshot, and later entries were acknowledged."""
    checked.save(1, 8, 1)
    checked.log.reset(8, 1)
    assert checked.found == set()
    checked.save(9, 12, 1)
    checked.log.reset(10, 1)
    assert checked.found == {NOT_FORGOTTEN}


def test_entries_that_contradict_a_snapshot_may_be_deleted(checked: CheckedFiles):
    checked.save(1, 8, 1)
    checked.log.save(Ready(hard_state=HardState(2, 0)))
    checked.rows(7, 2, fresh=True)
    checked.log.reset(7, 2)
    assert checked.reboot().found == set()


def test_a_wiped_directory_is_forgotten(checked: CheckedFiles):
    checked.save(1, 8, 1)
    checked.files.on_wiped("a")
    checked.files.on_restored("a", Restored(), Position())
    assert checked.found == set()


# ── rows ───────────────────────────────────────────────────────────────────────────────────────────


class Machine:
    """A state machine with a number as its state."""

    state = 0

    def clear(self):
        self.state = 0

    def take_changes(self):
        return []

    def digest(self):
        return self.state


def wrap(checked: CheckedFiles, machine, name="a"):
    member = observed(checked.checker, name, 7)
    checked.checker.on_restored(name, Restored(HardState(1, 0)))
    store = ObservedData(checked.directory.data, member)
    return ObservedMachine(machine, member, store.position), store


def load(machine, state):
    machine.clear()
    machine._machine.state = state
    machine.take_changes()


def commit(machine, store, index, state):
    machine._machine.state = state
    machine.take_changes()
    checkpoint = store.checkpoint()
    machine._machine.state += 1  # its state changes while rows are written
    checkpoint.commit(index, 1)


def test_rows_give_the_state_that_was_written(checked: CheckedFiles):
    machine, store = wrap(checked, Machine())
    commit(machine, store, 5, 50)
    load(machine, 50)
    assert checked.found == set()


def test_rows_that_give_another_state_are_detected(checked: CheckedFiles):
    machine, store = wrap(checked, Machine())
    commit(machine, store, 5, 50)
    load(machine, 49)
    assert checked.found == {AS_WRITTEN}


def test_a_snapshot_is_compared_with_the_state_of_its_sender(checked: CheckedFiles):
    machine, store = wrap(checked, Machine(), "giver")
    commit(machine, store, 5, 50)
    taker, _ = wrap(checked, Machine(), "taker")
    load(taker, 51)
    assert checked.found == {AS_WRITTEN}
    assert "taker" in checked.wrong[0][1]
    assert "giver" in checked.wrong[0][1]


def test_an_aborted_checkpoint_does_not_count(checked: CheckedFiles):
    machine, store = wrap(checked, Machine())
    machine._machine.state = 40
    machine.take_changes()
    store.checkpoint().abort()
    commit(machine, store, 5, 50)
    load(machine, 50)
    assert checked.found == set()


def test_a_reader_with_write_access_is_detected(checked: CheckedFiles, monkeypatch):
    _, store = wrap(checked, Machine())
    snapshot = store.snapshot()
    assert (checked.found, snapshot.index) == (set(), 0)
    assert snapshot.batches(None, 1000) == []
    snapshot.close()
    monkeypatch.setattr("twisted_kv.storage.data_store.open_reader", lambda path: connect(path, "rw"))
    store.snapshot().close()
    assert checked.found == {ONE_WRITER}
