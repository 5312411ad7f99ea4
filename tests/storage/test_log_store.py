import shutil
import sqlite3
import tempfile
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from twisted_kv.consensus.types import Entry, HardState, Position, Ready, Restored
from twisted_kv.interfaces import SaveRefused
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.schema import LOG, empty_file


@pytest.fixture
def path(tmp_path):
    (tmp_path / LOG.file).write_bytes(empty_file(LOG))
    return str(tmp_path / LOG.file)


@pytest.fixture
def log(path):
    store = LogStore(path, "FULL")
    yield store
    store.close()


def entries(*indices, term=1, commands=(b"x",)):
    return tuple(Entry(index, term, commands) for index in indices)


def open_after_crash(path, directory):
    """Open a copy of the files, as a killed process would leave them."""
    copy = str(Path(directory) / "copy.sqlite3")
    for suffix in ("", "-wal"):
        if Path(path + suffix).exists():
            shutil.copyfile(path + suffix, copy + suffix)
    return LogStore(copy, "FULL")


def statements_of(log, work):
    statements = []
    log.file.connection.set_trace_callback(statements.append)
    work()
    log.file.connection.set_trace_callback(None)
    return statements


def test_an_empty_log(log):
    assert log.restore() == Restored()
    assert log.identity() == {}
    assert log.entry_bytes() == 0


def test_term_and_vote_survive_a_crash(log, path, tmp_path):
    log.save(Ready(hard_state=HardState(7, -3), entries=entries(1, 2)))
    log.reset(9, 6)
    log.trim(10, 6, 100)
    reopened = open_after_crash(path, tmp_path)
    assert reopened.restore() == Restored(HardState(7, -3), Position(10, 6))
    reopened.close()


def test_entries_are_truncated_before_new_ones_are_saved(log):
    log.save(Ready(entries=entries(1, 2, 3, 4, 5)))
    log.save(Ready(cut=3, entries=entries(3, term=2, commands=())))
    assert log.restore().entries == (*entries(1, 2), Entry(3, 2))
    log.save(Ready(cut=2))
    assert log.restore().entries == entries(1)


def test_entries_may_have_gaps_and_any_order(log):
    """Paxos fills slots out of order."""
    log.save(Ready(entries=entries(9, 4)))
    log.save(Ready(entries=entries(6, 4, term=3)))
    assert log.restore().entries == (Entry(4, 3, (b"x",)), Entry(6, 3, (b"x",)), Entry(9, 1, (b"x",)))


def test_commands_are_stored_exactly(log):
    commands = (b"", bytes(range(256)), bytes(2_000_000))
    log.save(Ready(entries=(Entry(1, 1, commands),)))
    assert log.restore().entries[0].commands == commands


def test_a_small_save_is_one_statement(log):
    assert len(statements_of(log, lambda: log.save(Ready(entries=entries(*range(1, 65)))))) == 1
    assert len(statements_of(log, lambda: log.save(Ready(hard_state=HardState(1, 1))))) == 1


def test_many_entries_are_saved_in_one_transaction(log, path, tmp_path):
    statements = statements_of(log, lambda: log.save(Ready(entries=entries(*range(1, 201)))))
    assert (statements[0], statements[-1], len(statements)) == ("BEGIN IMMEDIATE", "COMMIT", 6)
    assert len(log.restore().entries) == 200


def test_a_ready_without_anything_to_save_causes_no_statement(log):
    assert statements_of(log, lambda: log.save(Ready(committed=entries(1)))) == []


def test_a_refused_save_changes_nothing_and_succeeds_after_a_trim(log):
    """A vote can still be saved where an entry cannot."""
    log.save(Ready(entries=entries(*range(1, 21), commands=(bytes(3000),))))
    (pages,) = log.file.connection.execute("PRAGMA page_count").fetchone()
    log.file.connection.execute(f"PRAGMA max_page_count = {pages}")
    before = log.restore()
    more = Ready(hard_state=HardState(2, 1), cut=20, entries=entries(20, 21, 22, term=2, commands=(bytes(3000),)))
    with pytest.raises(SaveRefused):
        log.save(more)
    assert log.restore() == before
    log.save(Ready(hard_state=HardState(3, 2)))
    assert log.trim(10, 1, 100)
    log.save(more)
    assert [entry.index for entry in log.restore().entries] == list(range(11, 23))


def test_a_trim_in_slices_survives_a_crash(log, path, tmp_path):
    log.save(Ready(entries=entries(*range(1, 31))))
    assert not log.trim(20, 1, 8)
    crashed = open_after_crash(path, tmp_path)
    assert crashed.restore() == Restored(HardState(), Position(20, 1), entries(*range(21, 31)))
    assert crashed.entry_bytes() == log.entry_bytes() < 10 * 20
    assert not crashed.trim(20, 1, 8)
    assert crashed.trim(20, 1, 8)
    assert crashed.trim(20, 1, 8)
    crashed.close()


def test_the_bytes_trimmed_at_once_are_limited(log):
    log.save(Ready(entries=entries(*range(1, 8), commands=(bytes(200_000),))))
    calls = 1
    while not log.trim(7, 1, 1000):
        calls += 1
    assert calls == 4


def test_a_late_trim_does_not_lower_the_boundary(log):
    log.reset(10, 3)
    assert log.trim(5, 1, 100)
    assert log.restore().boundary == Position(10, 3)


def test_after_a_reset_the_log_begins_after_the_snapshot(log):
    log.save(Ready(hard_state=HardState(4, 2), entries=entries(*range(1, 10))))
    log.reset(30, 4)
    assert log.restore() == Restored(HardState(4, 2), Position(30, 4))
    log.save(Ready(entries=entries(31, term=4)))
    assert log.restore().entries == entries(31, term=4)


def test_the_entries_before_a_reset_are_deleted_in_slices(log):
    """All at once would block the reactor."""
    log.save(Ready(entries=entries(*range(1, 30))))
    log.reset(20, 4)
    assert log.restore() == Restored(HardState(), Position(20, 4)), "not even those after it, of another history"
    log.save(Ready(entries=entries(21, term=4)))
    assert [log.trim(20, 4, 8) for _ in range(3)] == [False, False, True]
    assert log.restore().entries == entries(21, term=4)


def test_paxos_slots_after_a_snapshot_are_kept(log, path, tmp_path):
    """An acceptor must not forget accepted values (Paxos Made Simple, section 2.5)."""
    log.bind({"consensus": "paxos"})
    log.save(Ready(hard_state=HardState(4002, 3), entries=entries(2, 5, 8, 9, term=3001)))
    log.reset(5, 4002)
    assert log.restore() == Restored(HardState(4002, 3), Position(5, 4002), entries(8, 9, term=3001))
    crashed = open_after_crash(path, tmp_path)
    assert crashed.restore() == log.restore()
    crashed.close()


def test_holds_compares_index_and_term(log):
    log.save(Ready(entries=entries(1, 2, term=2)))
    assert log.holds(Position(0, 0)) and log.holds(Position(2, 2))
    assert not log.holds(Position(2, 1)) and not log.holds(Position(3, 2)) and not log.holds(Position(0, 1))


def test_the_identity_is_updated(log, path, tmp_path):
    log.bind({})
    log.bind({"node": "1", "cluster": "é\0x"})
    log.bind({"node": "2", "kind": "group"})
    reopened = open_after_crash(path, tmp_path)
    assert reopened.identity() == {"node": "2", "cluster": "é\0x", "kind": "group"}
    reopened.close()


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("UPDATE hard_state SET term = 6", "hard state"),
        ("DELETE FROM hard_state", "hard state"),
        ("UPDATE boundary SET idx = 1", "boundary"),
        ("UPDATE entries SET term = 9 WHERE idx = 2", "entry 2"),
        ("UPDATE entries SET idx = 7 WHERE idx = 2", "entry 7"),
        ("UPDATE entries SET entry = x'00' WHERE idx = 3", "entry 3"),
    ],
)
def test_changed_rows_are_detected(path, sql, message):
    store = LogStore(path, "FULL")
    store.save(Ready(hard_state=HardState(5, 1), entries=entries(1, 2, 3)))
    store.close()
    connection = sqlite3.connect(path)
    connection.execute(sql)
    connection.commit()
    connection.close()
    store = LogStore(path, "FULL")
    with pytest.raises(Damaged, match=message):
        store.restore()
    assert len(store.file.connection.execute("SELECT idx FROM entries").fetchall()) == 3, "entries were deleted"
    store.close()


def test_a_changed_identity_is_detected(log):
    log.bind({"node": "1"})
    log.file.connection.execute("UPDATE identity SET value = '2'")
    with pytest.raises(Damaged, match="node"):
        log.identity()


def test_a_flipped_bit_in_a_page_is_detected(path):
    store = LogStore(path, "FULL")
    store.save(Ready(entries=entries(1, commands=(b"needle" * 40,))))
    store.close()
    content = bytearray(Path(path).read_bytes())
    content[content.index(b"needle") + 100] ^= 1
    Path(path).write_bytes(content)
    store = LogStore(path, "FULL")
    with pytest.raises(Damaged, match="checksum"):
        store.restore()
    store.close()


class LogStoreComparison(RuleBasedStateMachine):
    """Compares a store with a dict, with crashes, restarts and full disks between any two steps."""

    indices = st.integers(1, 30)

    @initialize(consensus=st.sampled_from(["raft", "paxos"]))
    def begin(self, consensus):
        self.directory = tempfile.TemporaryDirectory()
        self.path = str(Path(self.directory.name) / "0.sqlite3")
        Path(self.path).write_bytes(empty_file(LOG))
        self.log = LogStore(self.path, "OFF")
        self.log.bind({"consensus": consensus})
        self.keeps_later_slots = consensus == "paxos"
        self.hard_state, self.boundary, self.entries = HardState(), Position(), {}
        self.crashes = 0

    def teardown(self):
        self.log.close()
        self.directory.cleanup()

    @rule(
        hard_state=st.none() | st.builds(HardState, st.integers(0, 9), st.integers(-3, 3)),
        cut=st.none() | indices,
        saved=st.dictionaries(indices, st.tuples(st.integers(1, 9), st.lists(st.binary(max_size=50), max_size=3))),
        full=st.booleans(),
    )
    def save(self, hard_state, cut, saved, full):
        made = tuple(Entry(index, term, tuple(commands)) for index, (term, commands) in saved.items())
        if full:
            (pages,) = self.log.file.connection.execute("PRAGMA page_count").fetchone()
            self.log.file.connection.execute(f"PRAGMA max_page_count = {pages}")
            made += (Entry(31, 1, (bytes(100_000),)),)
        try:
            self.log.save(Ready(hard_state=hard_state, cut=cut, entries=made))
        except SaveRefused:
            assert full
            return
        finally:
            self.log.file.connection.execute("PRAGMA max_page_count = 1000000")
        assert not full or len(self.entries) > 0
        self.hard_state = hard_state or self.hard_state
        if cut is not None:
            self.entries = {index: entry for index, entry in self.entries.items() if index < cut}
        self.entries |= {entry.index: entry for entry in made}

    @rule(index=indices, term=st.integers(1, 9), rows_max=st.integers(1, 5), slices=st.integers(1, 4))
    def trim(self, index, term, rows_max, slices):
        if index > self.boundary.index:
            self.boundary = Position(index, term)
        for _ in range(slices):
            self.log.trim(index, term, rows_max)

    @rule(index=indices, term=st.integers(1, 9))
    def reset(self, index, term):
        if self.keeps_later_slots:
            index = max(index, self.boundary.index)  # snapshots are installed only after the applied index
        self.log.reset(index, term)
        self.boundary = Position(index, term)
        self.entries = {slot: entry for slot, entry in self.entries.items() if self.keeps_later_slots and slot > index}

    @rule()
    def crash(self):
        self.crashes += 1
        crashed = str(Path(self.directory.name) / f"{self.crashes}.sqlite3")
        for suffix in ("", "-wal"):
            if Path(self.path + suffix).exists():
                shutil.copyfile(self.path + suffix, crashed + suffix)
        self.log.close()
        self.path = crashed
        self.log = LogStore(self.path, "OFF")

    @rule()
    def restart(self):
        self.log.close()
        self.log = LogStore(self.path, "OFF")

    @invariant()
    def the_log_equals_the_dict(self):
        above = tuple(entry for index, entry in sorted(self.entries.items()) if index > self.boundary.index)
        assert self.log.restore() == Restored(self.hard_state, self.boundary, above)


@pytest.mark.slow
def test_a_log_equals_a_dict_after_any_crash():
    run_state_machine_as_test(
        LogStoreComparison, settings=settings(max_examples=40, stateful_step_count=20, deadline=None)
    )
