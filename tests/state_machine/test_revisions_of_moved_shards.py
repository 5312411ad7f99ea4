"""Revisions move with their shard, and never go back, whatever feature levels the groups have."""

from tests.state_machine.group_examples import K0, serving_both
from tests.state_machine.scripted_groups import Group, put, settle
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import Done, KeepHistory, Read
from twisted_kv.state_machine.revisions import RaiseRevisions


def entry(group: Group, key: str = K0) -> Entry:
    (found,) = group.machine.query(Read((key,), entries=True))
    assert isinstance(found, Done) and isinstance(found.value, Entry)
    return found.value


def test_entries_are_the_same_after_a_move() -> None:
    history, groups = serving_both()
    groups[1].write(put(K0, "w", 2))
    before = entry(groups[1])
    assert (before.revision, before.created, before.version) == (3, 2, 2)
    history.assign(2, 1)
    settle(groups, history)
    assert entry(groups[2]) == before
    groups[2].checkpoint()
    groups[2].restart()
    groups[2].write(put(K0, "x", 3))
    assert entry(groups[2]) == Entry(K0, "x", 4, 2, 3)


def test_revisions_that_were_raised_by_a_restore_are_kept_and_move() -> None:
    """They continue from the number of a lost cluster, whose clients may have got it as the token of a lock."""
    history, groups = serving_both()
    groups[1].apply(KeepHistory((0,)))
    assert groups[1].apply(RaiseRevisions(1000)) == groups[1].apply(RaiseRevisions(5)) == Done([0, 1])
    assert groups[1].machine.changed_keys(0, 3) is None, "a watch of a lower revision must not go on"
    groups[1].checkpoint()
    groups[1].restart()
    assert groups[1].machine.revisions([0]) == (1000,)
    history.assign(2, 1)
    groups[1].configure(history.configurations[-1])
    groups[1].apply(RaiseRevisions(2000))
    settle(groups, history)
    groups[2].write(put(K0, "x", 2))
    assert entry(groups[2]).revision == 2001
