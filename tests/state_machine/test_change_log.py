"""The change log numbers changes, keeps only the last one of each row, and survives a restart."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.state_machine.shards.change_log import ChangeLog

NAMES = st.lists(st.sampled_from("abcdefg"), max_size=60)


def recorded(names, change_log: ChangeLog | None = None) -> ChangeLog:
    change_log = ChangeLog() if change_log is None else change_log
    for name in names:
        change_log.record("key", name)
    return change_log


def restarted(change_log: ChangeLog) -> ChangeLog:
    again = ChangeLog()
    for name, value in sorted(change_log.take_changes().items()):
        again.load(name, value)
    return again


@pytest.mark.slow
@settings(max_examples=100)
@given(NAMES, NAMES, st.integers(0, 130))
def test_changes_after_a_number_are_returned_once_in_order(before, after, number):
    """Compared with a list of all changes, also after a restart in between."""
    changes = [*before, *after]
    last = {name: position for position, name in enumerate(changes, 1)}
    expected = [
        (position, "key", name)
        for name, position in sorted(last.items(), key=lambda item: item[1])
        if position > number
    ]
    change_log = recorded(before)
    again = recorded(after, restarted(change_log))
    recorded(after, change_log)
    for either in (change_log, again):
        assert either.count == len(changes)
        assert list(either.changes_after(number)) == expected


def test_rows_are_identified_by_space_and_name():
    change_log = ChangeLog()
    change_log.record("key", "a/b")
    change_log.record("session", "a/b")
    assert list(restarted(change_log).changes_after(0)) == [(1, "key", "a/b"), (2, "session", "a/b")]


def test_a_checkpoint_writes_only_changed_rows():
    change_log = recorded("aab")
    assert change_log.take_changes() == {"key/a": "2", "key/b": "3"}
    assert change_log.take_changes() == {}
    recorded("b", change_log)
    assert change_log.take_changes() == {"key/b": "4"}


def test_repeated_changes_of_a_row_use_no_more_memory():
    change_log = recorded("a" * 10_000)
    assert [number for number, _, _ in change_log.changes_after(0)] == [10_000]
    assert [*map(len, change_log._pages.values())] == [change_log.row_count] == [1]
