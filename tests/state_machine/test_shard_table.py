"""The shard copies of a group: current and leaving ones, their numbers and their rows."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.state_machine.configuration import ShardOwner, shard_of
from twisted_kv.state_machine.rows import ChangedRows
from twisted_kv.state_machine.shards.migration import Absent, Handing, Leaving, Parked, Serving
from twisted_kv.state_machine.shards.shard_table import ShardTable

NEW_OWNER = ShardOwner(2, 2, 2)


def names(copies: ShardTable):
    return [(copy.shard, copy.num, copy.rows_num) for copy in copies]


def reloaded(copies: ShardTable):
    spaces = {}
    assert copies.take_changes(spaces) == []
    again = ShardTable()
    for row in ChangedRows(spaces).rows():
        again.load(row, row.value)
    return again


def test_a_shard_can_have_a_leaving_and_a_current_copy():
    """The shard moved away and returned before the first move was confirmed."""
    copies = ShardTable()
    copies.set_state(4, None, 1, Serving())
    old = copies.current(4)
    copies.set_state(4, old, 1, Leaving(NEW_OWNER))
    assert copies.current(4) is None
    assert copies.serving == {}
    copies.set_state(4, None, 3, Serving())
    assert copies.find(4, 1) is old
    assert copies.serving == {4: copies.current(4)} == {4: copies.find(4, 3)}
    copies.set_state(4, old, 1, Absent())
    assert copies.find(4, 1) is None
    assert names(copies) == [(4, 3, 3)]
    assert copies.take_changes({}) == [(4, 1)]
    assert copies.take_changes({}) == []


def test_only_serving_and_handing_copies_are_served():
    copies = ShardTable()
    copies.set_state(0, None, 1, Serving())
    copy = copies.serving[0]
    copies.set_state(0, copy, 1, Handing(NEW_OWNER))
    assert copies.serving == {0: copy}
    copies.set_state(0, copy, 1, Parked())
    assert copies.serving == {}
    assert reloaded(copies).serving == {}
    copies.set_state(0, copy, 1, Serving())
    assert 0 in reloaded(copies).serving


def test_a_copy_with_a_new_number_keeps_its_rows():
    """A group gets back a parked shard: only the row with number and state is written, under the old number."""
    copies = ShardTable()
    copies.set_state(7, None, 2, Parked())
    copy = copies.find(7, 2)
    copy.contents.load("key", "k", "2 2 1\nv")
    copies.take_changes({})
    copies.set_state(7, copy, 9, Serving())
    assert copies.find(7, 9) is copy and copies.find(7, 2) is None
    rows = {}
    copies.take_changes(rows)
    assert list(ChangedRows(rows)) == [(7, 2, "copy", "")]
    copies.set_state(7, copy, 9, Serving())
    assert names(reloaded(copies)) == [(7, 9, 2)]
    copies.set_state(7, copy, 9, Absent())
    assert copies.take_changes({}) == [(7, 2)]


def test_copies_have_the_same_order_on_all_replicas():
    """However they were added or loaded."""
    copies = ShardTable()
    for shard, num in ((5, 1), (2, 8), (9, 1)):
        copies.set_state(shard, None, num, Serving())
    copies.set_state(2, copies.find(2, 8), 8, Leaving(NEW_OWNER))
    copies.set_state(2, None, 3, Serving())
    assert names(copies) == [(2, 3, 3), (2, 8, 8), (5, 1, 1), (9, 1, 1)] == names(reloaded(copies))


KEYS = [f"k{number}" for number in range(12)]
SHARDS = 3
STEPS = st.sampled_from(["put", "drop", "serve", "leave", "load", "advance", "scan"])


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(st.tuples(STEPS, st.sampled_from(KEYS))))
def test_the_order_of_all_keys_follows_moving_shards(steps):
    """Whatever was sorted when a shard left, returned with other keys, or was loaded."""
    copies = ShardTable()
    for shard in range(SHARDS):
        copies.set_state(shard, None, 1, Serving())
    for key in KEYS[::2]:
        copies.serving[shard_of(key, SHARDS)].contents.keys.change(key, "v")
    copies.order_of((), SHARDS).advance()
    for num, (step, key) in enumerate(steps, 2):
        shard = shard_of(key, SHARDS)
        copy = copies.current(shard)
        if step == "serve" and copy is None:
            copies.set_state(shard, None, num, Serving())
        elif step == "leave" and copy is not None:
            copies.set_state(shard, copy, copy.num, Leaving(NEW_OWNER))
            copies.set_state(shard, copy, copy.num, Absent())
            copies.free_memory()
        elif step == "load" and copy is not None:
            copy.contents.keys.load(
                "key", {key: "2 2 1\nv", KEYS[0] if shard_of(KEYS[0], SHARDS) == shard else key: None}
            )
        elif step in ("put", "drop") and copy is not None:
            copy.contents.keys.change(key, "v" if step == "put" else None)
        elif step in ("advance", "scan"):
            order = copies.order_of((), SHARDS)
            while not order.advance() and step == "scan":
                pass
    served = [key for copy in copies.serving.values() for key in copy.contents.keys]
    assert [*copies.order_of((), SHARDS).range("", None)] == sorted(served)
    copies.clear()
    assert not [*copies.order_of((), SHARDS).range("", None)]


def test_many_small_shards_that_have_moved_away_are_freed_in_one_tick():
    """One tick for each would not keep up with repeated moves."""
    copies = ShardTable()
    for shard in range(128):
        copies.set_state(shard, None, 1, Serving())
        copy = copies.current(shard)
        copy.contents.keys.change("key", "v")
        copies.set_state(shard, copy, 1, Leaving(NEW_OWNER))
        assert copy.export.sort_some()
        copies.set_state(shard, copy, 1, Absent())
    assert not copies.free_memory()
