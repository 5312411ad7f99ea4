"""A selective history records only the watched ranges, and never passes for more than it has recorded."""

from itertools import product
from random import Random

import pytest

from tests.support.settings import machine_settings
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.history import BEGINNING_ROW, History
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.recorded_ranges import (
    EXACT_RANGES_MAX,
    RecordedRanges,
    range_to_record,
    ranges_by_shard,
)
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import finish

RANGES = [("a", "b"), ("b", "d"), ("c", "e"), ("", None)]


def changes_of(history, bounds, revision):
    """Return what a watch from this revision gets, or None if it must resync."""
    dropped = history.dropped_keys(revision) if history.covers(bounds, None, revision) else None
    if dropped is None or any(is_in(key, bounds) for key in dropped):
        return None
    return [(at, each.key) for at, each in history.after_in_range(revision, "", *bounds) if is_in(each.key, bounds)]


def is_in(key, bounds):
    return bounds[0] <= key and (bounds[1] is None or key < bounds[1])


def copy_of(history, names=None, settings=MACHINE_SETTINGS):
    copy = History(settings)
    copy.install({name: history.row_value(name) for name in (history.names() if names is None else names)})
    return copy


def test_a_watch_gets_all_its_changes_or_resyncs(new_seed):
    """Also from a history that was restarted from its checkpoints, or has moved."""
    settings = machine_settings(history_bytes=2500)
    random, keys, made, rows, answered = Random(new_seed), KeyTable(settings), [], {}, 0
    for _ in range(600):
        history, action = keys.history, random.random()
        if action < 0.06:
            keys.start_history([random.choice(RANGES[: 3 + (random.random() < 0.2)])])
        elif action < 0.08:
            history.restrict([random.choice(RANGES[:3])], keys.revision)
        elif action < 0.085:
            finish(history.stop())
        elif action < 0.15:
            finish(history.reduce_to(random.choice([0, 1000, 5000])))
        else:
            keys.change(key := random.choice("abcdefg"), "x")
            made.append((keys.revision, key))
        rows |= history.take_changes()
        restarted = History(settings)
        restarted.load({name: value for name, value in sorted(rows.items()) if value is not None})
        bounds, revision = random.choice(RANGES), max(1, keys.revision - random.randrange(12))
        expected = [(at, key) for at, key in made if at >= revision and is_in(key, bounds)]
        for each in (history, restarted, copy_of(history, settings=settings)):
            assert each.digest() == history.digest(), new_seed
            found = changes_of(each, bounds, revision)
            assert found in (None, expected), new_seed
            answered += found is not None
    assert answered > 50, new_seed


def watched_table():
    keys = KeyTable()
    keys.start_history([("a", "b")])
    for key in "zazza":
        keys.change(key, "x" * 256)
    return keys


def test_other_keys_cost_nothing():
    keys = watched_table()
    before = keys.history.bytes, keys.history.names()
    keys.change("z", "")
    finish(keys.store_all({"y": None, "z": None}, {}))
    assert (keys.history.bytes, keys.history.names()) == before
    assert changes_of(keys.history, ("a", "b"), 2) == [(3, "a"), (6, "a")]


def test_a_range_is_not_covered_before_it_was_added():
    keys = watched_table()
    assert changes_of(keys.history, ("z", None), 2) is None
    keys.start_history([("z", None)])
    keys.change("z", "")
    assert changes_of(keys.history, ("z", None), 5) is None
    assert changes_of(keys.history, ("z", None), 7) == [(8, "z")]
    assert changes_of(keys.history, ("a", "b"), 2) == [(3, "a"), (6, "a")]


@pytest.mark.parametrize("missing", [1, 2, 3])
def test_a_row_that_has_not_arrived_is_noticed(missing):
    history = watched_table().history
    names = history.names()
    assert names.pop(missing) != BEGINNING_ROW
    assert changes_of(copy_of(history, names), ("a", "b"), 1) is None


def test_a_digest_during_a_move_changes_nothing():
    keys = watched_table()
    for key in "zaza":
        keys.change(key, "x")
    source = keys.history
    *first, last = source.names()
    copy = copy_of(source, first)
    copy.digest()
    copy.install({last: source.row_value(last)})
    assert changes_of(copy, ("a", "b"), 2) == [(3, "a"), (6, "a"), (8, "a"), (10, "a")]


def test_rows_without_their_header_are_discarded():
    keys = KeyTable()
    keys.revision, source = 6, watched_table().history
    keys.history.install({name: source.row_value(name) for name in source.names()[1:]})
    keys.start_history()
    keys.change("a", "")
    assert changes_of(keys.history, ("a", "b"), 7) == [(8, "a")]


def test_a_restriction_makes_waiting_watches_check_their_ranges():
    keys = watched_table()
    keys.history.restrict([("a", "aa")], keys.revision)
    assert keys.history.keys_after(keys.revision) is None
    keys.change("a", "")
    assert [*keys.history.keys_after(keys.revision)] == []


def test_many_ranges_are_widened_to_their_prefix_and_finally_to_all_keys():
    ranges = RecordedRanges(()).extended([(f"user/{n}", f"user/{n}\0") for n in range(1000)], 1)
    assert len(ranges.entries) == EXACT_RANGES_MAX + 1 and "user/x" in ranges and "other" not in ranges
    ranges = ranges.extended([(f"{n}/a", f"{n}/b") for n in range(1000)], 2)
    assert len(ranges.entries) == 2 * EXACT_RANGES_MAX + 1 and "other" in ranges


@pytest.mark.parametrize(
    "bounds",
    [("{a}/x", "{a}/y"), ("{a", "{b"), ("x" * 500, "x" * 500 + "\0"), ("a" * 500, None), ("a", "b" * 500), ("b", "a")],
)
def test_the_recorded_range_is_short_and_contains_the_watched_one(bounds):
    start, end = range_to_record(bounds)
    assert RecordedRanges(()).extended([(start, end)], 1).covers([bounds]) and len(start) + len(end or "") <= 400


def test_a_shard_skips_only_ranges_without_any_of_its_keys(new_seed):
    """It also records every range that it needs to answer a watch, although recorded ranges are wider."""
    random, skipped = Random(new_seed), 0
    keys = sorted("".join(each) for length in range(1, 6) for each in product("ad{}~", repeat=length))
    for _ in range(2000):
        first = random.randrange(len(keys) - 40)
        *inside, end = keys[first : first + random.choice([2, 3, 8, 40])]
        watched = ranges_by_shard([(inside[0], end)], range(4), 4)
        recorded = ranges_by_shard([range_to_record((inside[0], end))], range(4), 4)
        assert all(watched[shard_of(key, 4)] for key in inside), new_seed
        assert all(RecordedRanges(()).extended(recorded[each], 1).covers(watched[each]) for each in watched), new_seed
        skipped += not all(watched.values())
    assert skipped > 20, new_seed
