"""Accepted entries of a Paxos node, with gaps."""

import pytest

from twisted_kv.consensus.paxos.slots import Slots
from twisted_kv.consensus.types import Entry, Position


def entry(index, ballot=1001, size=1):
    return Entry(index, ballot, (b"x" * size,))


def test_slots_are_independent():
    """Paxos Made Simple §3: a slot can be filled although earlier ones are empty."""
    slots = Slots()
    slots.put(entry(5))
    slots.put(entry(2))
    assert slots.last == 5 and slots.get(3) is None
    assert [held.index for held in slots.entries_from(1)] == [2, 5] and [
        held.index for held in slots.entries_from(3)
    ] == [5]


def test_a_slot_has_the_entry_that_was_accepted_last():
    slots = Slots(entries=[entry(1)])
    slots.put(entry(1, 2002, 9))
    assert slots.get(1) == entry(1, 2002, 9) and slots.size_of(1) > 9


def test_each_entry_is_returned_for_saving_once_in_its_latest_version():
    slots = Slots(entries=[entry(1)])
    for new in (entry(3), entry(2), entry(3, 2002)):
        slots.put(new)
    assert slots.take_unsaved() == (entry(2), entry(3, 2002))
    assert slots.take_unsaved() == ()


def test_compaction_keeps_later_entries():
    """They may be the last copy of an acknowledged value, saved or not."""
    slots = Slots(entries=[entry(1), entry(2)])
    slots.put(entry(4))
    slots.put(entry(6))
    slots.compact(Position(5, 3003))
    assert slots.boundary == Position(5, 3003) and [held.index for held in slots.entries_from(1)] == [6]
    assert slots.take_unsaved() == (entry(6),)


def test_compaction_may_go_beyond_the_last_entry():
    slots = Slots(entries=[entry(1)])
    slots.compact(Position(9, 3003))
    assert slots.last == 9 and list(slots.entries_from(1)) == []


def test_compacted_slots_are_not_written_again():
    """They are chosen; a no-op would be another value."""
    with pytest.raises(AssertionError):
        Slots(Position(5, 1001)).put(entry(5))


def test_a_span_ends_at_a_gap_or_at_its_size_but_has_at_least_one_entry():
    slots = Slots(entries=[entry(1, size=50), entry(2, size=50), entry(3, size=50), entry(5)])
    assert [held.index for held in slots.get_entries(1, 9, 10_000)] == [1, 2, 3]
    assert [held.index for held in slots.get_entries(1, 9, 200)] == [1, 2]
    assert [held.index for held in slots.get_entries(1, 9, 1)] == [1]
    assert [held.index for held in slots.get_entries(1, 2, 10_000)] == [1, 2]
    assert slots.get_entries(4, 9, 10_000) == ()
