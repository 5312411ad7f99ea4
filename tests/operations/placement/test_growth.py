"""The number of groups under ``--groups``, on the model of a cluster."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.operations.placement.placement_model import ModelCluster
from twisted_kv.common.constants import MIB
from twisted_kv.operations.hosts.group_count import plan_groups, summarize_groups
from twisted_kv.operations.placement.layout import Action, Demand
from twisted_kv.operations.placement.occupancy import Occupancy

GIB = 1024 * MIB
SHARDS = 32


def cluster_of(hosts=3, places=15, shards=SHARDS, groups="auto"):
    cluster = ModelCluster(shards, places=places, groups=groups)
    cluster.settle()
    for _ in range(hosts - 1):
        cluster.add_host(places=places)
    assert cluster.settle() == []
    return cluster


def status_of(cluster):
    return summarize_groups(Occupancy(cluster.layout()))


def set_groups(cluster, groups):
    cluster.commit(header=cluster.machine.hosts.header.with_groups(groups))


def load(cluster, cores=None, idle=10.0, requests=None):
    """Let the cluster react to one measurement, in which all leaders are busy by default.

    Return the number of groups, and why it does not grow.
    """
    cores = cores or dict.fromkeys(cluster.configuration.groups, 0.9)
    requests = requests or [100.0] * len(cluster.configuration.shards)
    busy = {gid for gid, each in cores.items() if each > 0.7}
    cluster.demand, before = Demand(busy, cores, dict.fromkeys(cluster.rows, idle), requests), cluster.configuration
    while cluster.configuration.groups.keys() == before.groups.keys() and cluster.advance():
        pass
    held_back, cluster.demand = status_of(cluster).held_back, Demand()
    assert cluster.settle() == []
    return len(cluster.configuration.groups), held_back


def store(cluster, needs):
    """Give the shards these sizes, and let the cluster react. Return the number of groups."""
    cluster.needs = dict(enumerate(needs))
    while True:
        owners = cluster.configuration.shards
        cluster.sizes = {gid: sum(need for need, at in zip(needs, owners, strict=True) if at == gid) for gid in owners}
        if not cluster.advance():
            return len(cluster.configuration.groups)


@pytest.mark.parametrize(("hosts", "groups"), [(1, 1), (3, 1), (5, 1), (6, 2), (9, 3)])
def test_an_idle_cluster_uses_one_slot_of_each_host(hosts, groups):
    cluster = cluster_of(hosts)
    assert len(cluster.configuration.groups) == groups and max(cluster.counts().values()) == 1


def test_small_hosts_get_a_member_before_large_ones_get_a_second():
    cluster = cluster_of()
    for _ in range(3):
        cluster.add_host(places=2)
    cluster.settle()
    assert [*cluster.counts().values()] == [1] * 6


def test_busy_leaders_double_the_groups_until_all_slots_are_in_use():
    cluster = cluster_of(places=6)
    assert [load(cluster)[0] for _ in range(3)] == [2, 4, 6]
    assert load(cluster) == (6, "the leader of group 1 uses 90% of a core, but all slots are in use: add hosts")
    assert status_of(cluster).grew_because == "the leader of group 1 uses 90% of a core"


def test_growth_ends_at_the_number_of_shards():
    cluster = cluster_of(shards=3)
    assert [load(cluster)[0] for _ in range(3)] == [2, 3, 3]


def test_a_grown_cluster_stays_when_idle_and_grows_with_its_hosts():
    cluster = cluster_of()
    load(cluster)
    assert load(cluster, dict.fromkeys(cluster.configuration.groups, 0.0)) == (2, "")
    for _ in range(3):
        cluster.add_host(places=15)
    cluster.settle()
    assert len(cluster.configuration.groups) == 4 and {*cluster.counts().values()} == {2}


def test_a_hot_shard_causes_no_growth():
    groups, held_back = load(cluster_of(), requests=[10.0] * 5 + [1000.0] + [10.0] * (SHARDS - 6))
    assert groups == 1 and "due to shard 5" in held_back


def test_work_without_requests_causes_no_growth():
    groups, held_back = load(cluster_of(), requests=[0.0] * SHARDS)
    assert groups == 1 and "requests are not the cause" in held_back


def test_one_busy_leader_among_idle_ones_is_left_to_the_balancer():
    groups, held_back = load(cluster_of(9), {1: 0.9, 2: 0.1, 3: 0.1})
    assert groups == 3 and "other groups" in held_back


def test_growth_is_limited_by_the_idle_cores():
    cluster = cluster_of()
    groups, held_back = load(cluster, idle=0.3)
    assert groups == 1 and "too few idle cores" in held_back
    assert [load(cluster, idle=1.0)[0] for _ in range(3)] == [2, 3, 4]


@pytest.mark.parametrize("groups", [2, "max"])
def test_only_auto_reacts_to_load(groups):
    cluster = cluster_of(places=3, groups=groups)
    assert load(cluster) == (3 if groups == "max" else 2, "") and not cluster.machine.hosts.header.used_slots


@pytest.mark.parametrize(
    ("memory", "data", "groups"),
    [(64 * GIB, 0.9, 1), (64 * GIB, 1.1, 2), (64 * GIB, 5, 8), (4 * GIB, 0.6, 1), (4 * GIB, 0.7, 2), (GIB, 0.2, 1)],
)
def test_large_groups_are_split(memory, data, groups):
    cluster = cluster_of()
    cluster.memory = memory
    assert store(cluster, [int(data * GIB) // SHARDS] * SHARDS) == groups


def test_one_large_shard_causes_no_growth():
    cluster = cluster_of()
    assert store(cluster, [4 * GIB] + [MIB] * (SHARDS - 1)) == 1
    assert "due to shard 0" in status_of(cluster).held_back


def test_no_growth_without_the_memory_to_hold_the_moving_shards_twice():
    cluster = cluster_of()
    cluster.memory = 4 * GIB
    assert store(cluster, [1800 * MIB // SHARDS] * SHARDS) == 1 and cluster.taken[Action.FOUND] == 1
    assert "lacks the memory" in status_of(cluster).held_back


def test_spare_slots_take_the_members_of_a_lost_host():
    cluster = cluster_of(6)
    cluster.lose("h0002")
    cluster.settle()
    assert len(cluster.configuration.groups) == 2 and sorted(cluster.counts().values()) == [1, 1, 1, 1, 2]
    cluster.bring_back("h0002")
    cluster.settle()
    assert [*cluster.counts().values()] == [1] * 6 and not cluster.taken[Action.LEAVE]


def test_groups_leave_when_no_slots_are_left_for_them():
    cluster = cluster_of(6, places=1)
    assert not cluster.remove_host("h0006")
    cluster.settle()
    assert len(cluster.configuration.groups) == 1


def test_each_change_of_the_setting_does_what_its_plan_says():
    cluster = cluster_of(4, places=3)
    store(cluster, [MIB] * SHARDS)
    for setting, groups, warning in (
        (3, 3, ""),
        ("max", 4, ""),
        ("auto", 4, "auto removes no groups"),
        (2, 2, ""),
        (9, 4, "allow only 4 groups"),
        (1, 1, ""),
        ("auto", 1, ""),
    ):
        before, plan = cluster.configuration, plan_groups(cluster.layout(), setting)
        set_groups(cluster, setting)
        assert cluster.settle() == []
        assert (plan.before, plan.after, len(cluster.configuration.groups)) == (len(before.groups), groups, groups)
        moved = sum(old != new for old, new in zip(before.shards, cluster.configuration.shards, strict=True))
        assert (plan.shards, plan.bytes_about) == (moved, moved * MIB)
        assert len(plan.warnings) == bool(warning) and warning in "".join(plan.warnings)
        assert max(cluster.counts().values()) - min(cluster.counts().values()) <= 1


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from(["", "", "a", "b", "c"]), st.integers(0, 5)), min_size=2, max_size=6),
    st.lists(st.sampled_from(["auto", "max", 1, 3, "load", "load"]), min_size=1, max_size=4),
)
def test_unequal_hosts_come_to_rest_with_the_wanted_groups(hosts, changes):
    cluster = cluster_of(1, places=4, shards=8)
    for zone, places in hosts:
        cluster.add_host(zone, places)
    for change in changes:
        cluster.settle()
        load(cluster) if change == "load" else set_groups(cluster, change)
        assert cluster.settle() == []
        status = status_of(cluster)
        assert status.count == status.wanted <= status.allowed
        assert not isinstance(status.setting, int) or status.count == min(status.setting, status.allowed)


def test_a_lower_number_undoes_earlier_growth():
    cluster = cluster_of()
    load(cluster)
    set_groups(cluster, "auto")
    assert status_of(cluster).grew_because
    for setting in (1, "auto"):
        set_groups(cluster, setting)
        cluster.settle()
    assert len(cluster.configuration.groups) == 1 and not status_of(cluster).grew_because


def test_groups_are_not_merged_beyond_their_capacity():
    cluster = cluster_of(groups=2)
    cluster.capacities = {1: 100 * MIB, 2: 100 * MIB}
    store(cluster, [4 * MIB] * SHARDS)
    assert "group 1 would have 128 MiB" in plan_groups(cluster.layout(), 1).warnings[0]
    set_groups(cluster, 1)
    assert [step.text[:35] for step in cluster.settle()] == ["--groups is 1, but without group 2,"]


@pytest.mark.parametrize("groups", [4, "auto", "max"])
def test_no_merge_is_announced_while_a_lost_host_cannot_be_replaced(groups):
    cluster = cluster_of(places=4, groups=4)
    set_groups(cluster, groups)
    cluster.lose("h0002")
    assert {step.action for step in cluster.settle()} == {Action.BLOCKED}
    status = status_of(cluster)
    assert status.count == status.wanted == plan_groups(cluster.layout(), groups).after == 4
