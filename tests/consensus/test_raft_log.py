"""Raft's log in memory, compared with a plain list and a plain disk."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from twisted_kv.consensus.raft.log import Log
from twisted_kv.consensus.types import Entry, Position, entry_bytes


def entries(first, *terms):
    return [Entry(first + place, term, (b"x",)) for place, term in enumerate(terms)]


class LogAgainstList(RuleBasedStateMachine):
    """Compares the log with a list, and the returned changes with the contents of a disk."""

    def __init__(self):
        super().__init__()
        self.log = Log()
        self.expected: list[Entry] = []
        self.boundary = Position()
        self.term = 1
        self.disk: dict[int, Entry] = {}
        self.in_flight = None
        self.serial = 0

    @rule(count=st.integers(1, 4), newer=st.booleans())
    def append(self, count, newer):
        self.term += newer
        last = self.boundary.index + len(self.expected)
        self.serial += 1
        new = [Entry(last + 1 + place, self.term, (b"%d" % self.serial,)) for place in range(count)]
        self.log.append(new)
        self.expected += new

    @precondition(lambda self: self.expected)
    @rule(data=st.data())
    def cut(self, data):
        place = data.draw(st.integers(0, len(self.expected) - 1))
        self.log.truncate_from(self.expected[place].index)
        del self.expected[place:]
        self.term += 1

    @precondition(lambda self: self.in_flight is None)
    @rule()
    def take(self):
        self.in_flight = self.log.take_unsaved()

    @precondition(lambda self: self.in_flight is not None)
    @rule()
    def saved(self):
        cut, new = self.in_flight
        if cut is not None:
            self.disk = {index: entry for index, entry in self.disk.items() if index < cut}
        self.disk.update((entry.index, entry) for entry in new)
        self.in_flight = None
        self.log.mark_saved()

    @precondition(lambda self: self.log.saved > self.boundary.index)
    @rule(data=st.data())
    def compact(self, data):
        index = data.draw(st.integers(self.boundary.index + 1, self.log.saved))
        self.log.compact(index)
        count = index - self.boundary.index
        self.boundary = Position(index, self.expected[count - 1].term)
        del self.expected[:count]
        self.disk = {at: entry for at, entry in self.disk.items() if at > index}

    @precondition(lambda self: self.in_flight is None)
    @rule(beyond=st.integers(1, 5))
    def reset(self, beyond):
        self.boundary = Position(self.log.last + beyond, self.term)
        self.log.reset(self.boundary)
        self.expected, self.disk = [], {}

    @invariant()
    def equals_the_list(self):
        log = self.log
        assert (log.boundary, log.last) == (self.boundary, self.boundary.index + len(self.expected))
        assert log.last_term == (self.expected[-1].term if self.expected else self.boundary.term)
        assert [log.entry_at(entry.index) for entry in self.expected] == self.expected
        assert log.term_at(log.first - 1) == self.boundary.term
        assert log.term_at(log.first - 2) is None and log.term_at(log.last + 1) is None
        if self.expected:
            assert log.get_entries(log.first, log.last, 1 << 20) == (
                tuple(self.expected),
                sum(map(entry_bytes, self.expected)),
            )

    @invariant()
    def what_counts_as_saved_is_on_disk(self):
        """A truncation during a save must lower ``saved``."""
        for entry in self.expected:
            if entry.index <= self.log.saved:
                assert self.disk[entry.index] == entry

    @invariant()
    def a_last_save_makes_the_disk_equal(self):
        if self.in_flight is None:
            cut = self.log._cut
            disk = {index: entry for index, entry in self.disk.items() if cut is None or index < cut}
            disk.update((entry.index, entry) for entry in self.expected if entry.index > self.log._taken)
            assert [disk[index] for index in sorted(disk)] == self.expected

    @invariant()
    def last_at_most_finds_what_a_walk_finds(self):
        log = self.log
        for term in range(self.boundary.term, self.term + 1):
            for index in (log.last + 1, log.last, (log.first + log.last) // 2):
                walk = min(index, log.last)
                while walk > self.boundary.index and log.term_at(walk) > term:
                    walk -= 1
                assert log.last_possible_match(index, term) == walk


TestLogAgainstList = pytest.mark.slow(LogAgainstList.TestCase)
TestLogAgainstList.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def test_only_entries_that_may_be_on_disk_are_deleted_there():
    """``Ready.truncate_from`` is None if no entry that was taken for saving is replaced."""
    log = Log()
    log.append(entries(1, 1, 1, 1))
    log.truncate_from(2)
    assert log.take_unsaved() == (None, tuple(entries(1, 1)))
    log.append(entries(2, 1))
    log.truncate_from(1)
    log.append(entries(1, 3, 3))
    log.truncate_from(1)
    log.append(entries(1, 2, 2))
    assert log.take_unsaved() == (1, tuple(entries(1, 2, 2)))


def test_a_truncation_during_a_save_lowers_the_saved_index():
    log = Log()
    log.append(entries(1, 1, 1, 1))
    log.take_unsaved()
    log.truncate_from(2)
    log.append(entries(2, 2, 2))
    log.mark_saved()
    assert log.saved == 1
    assert log.take_unsaved() == (2, tuple(entries(2, 2, 2)))
    log.mark_saved()
    assert log.saved == 3


def test_a_span_is_bounded_in_bytes_but_has_at_least_one_entry():
    log = Log()
    log.append(Entry(index, 1, (b"x" * 1000,)) for index in range(1, 6))
    assert [entry.index for entry in log.get_entries(2, 5, 2500)[0]] == [2, 3]
    assert [entry.index for entry in log.get_entries(2, 5, 1)[0]] == [2]
    assert log.get_entries(6, 5, 100) == ((), 0)


def test_the_search_for_a_match_skips_whole_terms():
    """§5.3: one step, however many entries a term has."""
    log = Log(Position(10, 2), entries(11, *[2] * 50, *[4] * 50))
    assert log.last_possible_match(200, 3) == 60
    assert log.last_possible_match(60, 2) == 60
    assert log.last_possible_match(200, 1) == 9, "below the boundary: no entry matches"


def test_a_gap_fails_an_assertion():
    with pytest.raises(AssertionError):
        Log(Position(), entries(2, 1))
