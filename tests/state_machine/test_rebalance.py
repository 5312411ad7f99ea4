"""Rebalancing: even, with the fewest moves, and the same on all replicas."""

import itertools
import random
from collections import Counter
from collections.abc import Collection, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.controller.rebalance import rebalance


def moves(before: Sequence[int], after: Sequence[int]) -> int:
    return sum(old != new for old, new in zip(before, after, strict=True))


def spread(shards: Sequence[int], gids: Collection[int]) -> int:
    owned = Counter(shards)
    return max(owned[gid] for gid in gids) - min(owned[gid] for gid in gids)


def fewest_moves_by_trying_all(before: Sequence[int], gids: Sequence[int]) -> int:
    """Try every assignment."""
    return min(
        moves(before, after) for after in itertools.product(gids, repeat=len(before)) if spread(after, gids) <= 1
    )


def fewest_moves_by_formula(before: Sequence[int], gids: Sequence[int]) -> int:
    """Each group keeps its shards up to its share; as many as possible of those with more keep one more."""
    share, larger = divmod(len(before), len(gids))
    owned = Counter(before)
    above = sum(owned[gid] > share for gid in gids)
    return len(before) - sum(min(owned[gid], share) for gid in gids) - min(above, larger)


@pytest.mark.slow
@given(st.lists(st.integers(0, 4), min_size=1, max_size=6), st.sets(st.integers(1, 4), min_size=1))
@settings(max_examples=150, deadline=None)
def test_fewest_moves_in_all_small_clusters(before: list[int], gids: set[int]) -> None:
    """Also shows that the formula is right, which the next test uses for larger clusters."""
    fewest = fewest_moves_by_trying_all(before, sorted(gids))
    assert moves(before, rebalance(before, gids)) == fewest == fewest_moves_by_formula(before, sorted(gids))


@pytest.mark.quick
@given(st.lists(st.integers(0, 40), min_size=1, max_size=200), st.sets(st.integers(1, 45), min_size=1))
@settings(max_examples=200, deadline=None)
def test_balanced_with_the_fewest_moves(before: list[int], gids: set[int]) -> None:
    """From any assignment, also with more groups than shards."""
    after = rebalance(before, gids)
    assert set(after) <= gids and spread(after, gids) <= 1
    assert moves(before, after) == fewest_moves_by_formula(before, sorted(gids))
    share = -(-len(before) // len(gids))
    owned = Counter(before)
    for old, new in zip(before, after, strict=True):
        assert old == new or old not in gids or owned[old] >= share, (
            "moved from a group that had no more than its share"
        )
    assert rebalance(after, gids) == after, "a balanced assignment stays"


@pytest.mark.slow
@given(st.lists(st.integers(0, 9), min_size=1, max_size=40), st.sets(st.integers(1, 9), min_size=1), st.integers(0, 99))
@settings(max_examples=100, deadline=None)
def test_the_order_of_groups_does_not_matter(before: list[int], gids: set[int], seed: int) -> None:
    shuffled = sorted(gids)
    random.Random(seed).shuffle(shuffled)
    assert rebalance(before, gids) == rebalance(tuple(before), shuffled) == rebalance(before, dict.fromkeys(shuffled))


def test_the_results_of_rebalancing_never_change() -> None:
    """Replicas of two versions must agree, so the results must never change."""
    assert rebalance((0,) * 10, (3, 1, 2)) == (1, 1, 1, 1, 2, 2, 2, 3, 3, 3)
    assert rebalance((1, 1, 1, 1, 2, 2, 2, 3, 3, 3), (1, 2, 3, 4)) == (1, 1, 1, 4, 2, 2, 2, 3, 3, 4)
    assert rebalance((7, 7, 7, 7, 5, 5), (5, 7, 6)) == (7, 7, 6, 6, 5, 5)
    assert rebalance((2, 2, 0, 0, 0, 0), (1, 2)) == (2, 2, 1, 1, 1, 2)


@pytest.mark.parametrize("shards", [(0,) * 4, (1, 2, 1, 2)])
def test_without_groups_no_shard_has_an_owner(shards: tuple[int, ...]) -> None:
    assert rebalance(shards, ()) == (NO_GROUP,) * 4


def test_more_groups_than_shards() -> None:
    """Some groups own nothing, and the owners keep their shards."""
    assert rebalance((1, 2, 3), range(1, 9)) == (1, 2, 3)
    assert rebalance((5, 5, 5), range(1, 9)) == (5, 1, 2)


@given(st.integers(1, 300), st.integers(1, 40))
@settings(max_examples=60, deadline=None)
def test_after_a_join_shards_move_only_to_the_new_group(shards: int, groups: int) -> None:
    """At most ⌈shards / (groups + 1)⌉ of them."""
    before = rebalance((NO_GROUP,) * shards, range(1, groups + 1))
    after = rebalance(before, range(1, groups + 2))
    moved = [new for old, new in zip(before, after, strict=True) if old != new]
    assert set(moved) <= {groups + 1} and len(moved) <= -(-shards // (groups + 1))


@given(st.integers(1, 300), st.integers(2, 40), st.data())
@settings(max_examples=60, deadline=None)
def test_after_a_leave_only_the_shards_of_that_group_move(shards: int, groups: int, data: st.DataObject) -> None:
    before = rebalance((NO_GROUP,) * shards, range(1, groups + 1))
    leaver = data.draw(st.integers(1, groups))
    after = rebalance(before, [gid for gid in range(1, groups + 1) if gid != leaver])
    assert {old for old, new in zip(before, after, strict=True) if old != new} <= {leaver}
