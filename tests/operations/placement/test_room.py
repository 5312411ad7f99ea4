"""Hosts keep the shards of each group within its memory."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.operations.placement.placement_model import ModelCluster
from twisted_kv.common.constants import MIB
from twisted_kv.operations.placement.layout import Action
from twisted_kv.operations.placement.room import RECEIVING_SHARE

SHARDS = 8


def cluster_with(needs_mib, capacities_mib=(100, 100), **settings):
    """Return one host with a group for each capacity. ``needs_mib``: of the shards of group 1, then of group 2 …"""
    cluster = ModelCluster(shards=SHARDS, places=len(capacities_mib), **settings)
    assert cluster.settle() == []
    shards = sorted(range(SHARDS), key=cluster.configuration.shards.__getitem__)
    cluster.needs = {shard: need * MIB for shard, need in zip(shards, needs_mib, strict=True)}
    cluster.capacities = {gid: capacity * MIB for gid, capacity in enumerate(capacities_mib, 1)}
    cluster.taken.clear()
    return cluster


def used_mib(cluster):
    return [sum(cluster.observe(gid).room.needs.values()) // MIB for gid in cluster.capacities]


def test_a_group_that_is_filling_gives_a_shard_to_one_with_room():
    cluster = cluster_with([30, 20, 20, 15, 1, 1, 1, 1])
    assert cluster.settle() == []
    assert used_mib(cluster) == [56, 33] and cluster.taken == {Action.EXCHANGE: 1}
    assert cluster.configuration.shards.count(1) == SHARDS // 2


def test_a_larger_group_gets_more_shards():
    cluster = cluster_with([22] * SHARDS, (100, 400))
    assert cluster.settle() == []
    assert used_mib(cluster) == [66, 110]


def test_if_no_group_has_room_the_administrator_is_told():
    cluster = cluster_with([22] * 4 + [15] * 4)
    [note] = cluster.settle()
    assert "group 1 has used 88%" in note.text and "add hosts or memory" in note.text and not cluster.taken


def test_nothing_moves_if_balancing_is_off():
    cluster = cluster_with([22] * 4 + [1] * 4, balance_seconds=-1)
    [note] = cluster.settle()
    assert "without --balance-after -1" in note.text and not cluster.taken


def test_no_group_leaves_if_the_others_cannot_hold_its_shards():
    cluster = cluster_with([15] * SHARDS)
    [row] = cluster.rows.values()
    cluster.commit(replace(row, places=1))
    [note] = cluster.settle()
    assert "would have 120 MiB of data, and its disks and its memory can hold 100 MiB" in note.text
    cluster.needs = dict.fromkeys(cluster.needs, MIB)
    assert cluster.settle() == [] and len(cluster.configuration.groups) == 1


@pytest.mark.slow
@given(
    st.lists(st.integers(0, 60), min_size=SHARDS, max_size=SHARDS),
    st.lists(st.integers(20, 300), min_size=2, max_size=4),
)
@example([0, 0, 0, 16, 0, 0, 0, 47], [20, 90])
def test_relief_comes_to_an_end_and_fills_no_other_group(needs, capacities):
    cluster = cluster_with(needs, capacities)
    before = used_mib(cluster)
    cluster.settle()
    assert cluster.taken.total() <= 2 * SHARDS
    for earlier, now, capacity in zip(before, used_mib(cluster), capacities, strict=True):
        assert now <= earlier or now / capacity <= RECEIVING_SHARE
