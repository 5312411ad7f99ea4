"""Where leaders run, and which hosts may stop."""

from itertools import combinations
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.operations.placement.test_placement_rules import cluster_of, texts
from twisted_kv.operations.placement.layout import Action, Timing
from twisted_kv.operations.placement.leaders import CHOICE_FIRM_SECONDS, CHOICE_SECONDS
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.operations.placement.survival import failures_survived, find_stop_obstacle

A, B, C, D = "h0001", "h0002", "h0003", "h0004"
SLOW = Timing(0.2, 0.25, 0.2)


def leading(cluster):
    """Return the hosts that lead when the cluster is at rest."""
    cluster.settle()
    return {cluster.leader_host(gid) for gid in (0, *cluster.configuration.groups)}


def obstacle(cluster, name):
    layout = cluster.layout()
    return find_stop_obstacle(Occupancy(layout), next(host for host in layout.hosts if host.name == name))


@pytest.fixture
def cluster():
    """Three hosts that lead a group each; the first one also leads the controllers."""
    cluster = cluster_of(3, places=3, zones="abc")
    assert leading(cluster) == {A, B, C} and cluster.leader_host(0) == A
    return cluster


@pytest.mark.parametrize(("fault", "reason"), [("syncs", "has a slow disk"), ("distances", "is far from the other")])
def test_leaders_leave_a_slow_host_and_return_only_when_it_has_been_fast_for_a_while(cluster, fault, reason):
    timings = getattr(cluster, fault)
    timings[A] = SLOW
    assert all(f"because {A} {reason}" in step.text for step in cluster.steps()[1])
    assert leading(cluster) == {B, C} and cluster.taken == {Action.LEAD: 2}
    timings[A] = Timing(0.001, 0.002, SLOW.peak)
    assert leading(cluster) == {B, C}
    del timings[A]
    assert leading(cluster) == {A, B, C}


@pytest.mark.parametrize(
    "syncs",
    [
        {A: SLOW, B: SLOW, C: SLOW},
        {A: SLOW, B: Timing(0.01, 0.15, 0.1), C: Timing(0.01, 0.15, 0.1)},
        {A: Timing(0.001, 1.0, 0.001)},
        {A: Timing(0.015, 0.015, 0.015)},
        {A: SLOW, B: SLOW},
    ],
    ids=["all slow", "all unsteady", "slow for a moment", "a little slower", "every majority is slow"],
)
def test_no_leader_moves_without_a_clear_gain(cluster, syncs):
    cluster.syncs = syncs
    assert cluster.settle() == [] and not cluster.taken


def test_a_fast_disk_far_away_is_no_gain(cluster):
    cluster.syncs, cluster.distances = dict.fromkeys([A, B], Timing(0.03, 0.03, 0.03)), {C: SLOW}
    assert leading(cluster) == {A, B}


def test_a_host_without_leaders_leads_only_if_no_other_one_can(cluster):
    cluster.commit(replace(cluster.rows[A], no_leaders=True))
    cluster.late |= {B, C}
    assert A in leading(cluster)
    cluster.late.clear()
    assert leading(cluster) == {B, C}


def test_a_server_gets_the_lead_only_when_it_has_applied_its_log(cluster):
    cluster.applying.add(C)
    cluster.set(leader_zone="c")
    assert leading(cluster) == {A, B, C}
    cluster.applying.clear()
    assert leading(cluster) == {C}


def test_leaders_run_in_the_preferred_zone_also_if_it_is_far_but_not_on_a_slow_disk(cluster):
    cluster.set(leader_zone="c")
    cluster.distances[C] = SLOW
    assert leading(cluster) == {C}
    cluster.syncs[C] = Timing(1, 1, 1)
    assert leading(cluster) == {A, B}


def test_the_choice_of_an_administrator_holds_except_against_a_fault(cluster):
    gid = next(gid for gid in (1, 2, 3) if cluster.leader_host(gid) == A)
    cluster.chosen = dict.fromkeys((1, 2, 3), CHOICE_SECONDS - 1)
    cluster.leaders |= {each: cluster.node_on(each, A) for each in (1, 2, 3)}
    cluster.distances[A] = SLOW
    assert leading(cluster) >= {A} and [*map(cluster.leader_host, (1, 2, 3))] == [A] * 3
    cluster.chosen[gid] = CHOICE_FIRM_SECONDS - 1
    cluster.syncs[A] = Timing(1, 1, 1)
    cluster.settle()
    assert [each for each in (1, 2, 3) if cluster.leader_host(each) == A] == [gid]
    cluster.maintained.add(A)
    assert A not in leading(cluster)


def test_a_host_that_has_failed_to_lead_is_not_asked_again(cluster):
    cluster.failed_to_lead.add(C)
    cluster.leaders |= {gid: cluster.node_on(gid, A) for gid in (1, 2, 3)}
    assert leading(cluster) == {A, B}


def test_the_host_that_reaches_both_ends_of_a_broken_link_leads_and_must_not_fail(cluster):
    cluster.broken_links.add(frozenset([A, B]))
    assert leading(cluster) == {C} and cluster.settle() == []
    assert failures_survived(Occupancy(cluster.layout())) == (0, False)
    assert obstacle(cluster, C).endswith("because a link between the others is broken") and not obstacle(cluster, A)


def test_five_voters_survive_two_failures_despite_a_broken_link():
    cluster = cluster_of(5, replicas=5)
    cluster.broken_links.add(frozenset([A, B]))
    assert not leading(cluster) & {A, B} and failures_survived(Occupancy(cluster.layout())) == (2, None)


@pytest.mark.parametrize(
    ("state", "reason"),
    [("maintained", f"{B} is in maintenance"), ("late", f"on {B} catches up"), ("silent", f"on {B} does not answer")],
)
def test_a_host_may_not_stop_while_another_one_is_no_copy(cluster, state, reason):
    assert obstacle(cluster, A) == ""
    getattr(cluster, state).add(B)
    assert obstacle(cluster, A).endswith(reason) and obstacle(cluster, B) == ""


def test_no_host_of_two_may_stop():
    assert obstacle(cluster_of(2), A).endswith("would have no majority, because it has too few voters")


def test_a_maintenance_delays_the_replacement_of_no_other_host():
    cluster = cluster_of(4)
    cluster.maintained.add(D)
    assert texts(cluster.settle()) == [("note", f"the cluster is not rebalanced during the maintenance of {D}")]
    cluster.silent.add(D)
    cluster.lose(C)
    assert any(f"because {C} is silent" in step.text for step in cluster.steps()[1])


@pytest.mark.parametrize(
    ("replicas", "disturb"),
    [
        (3, lambda cluster: cluster.set(replicas=1)),
        (2, lambda cluster: cluster.set(replicas=3)),
        (2, lambda cluster: cluster.remove_host(A)),
        (3, lambda cluster: cluster.failing.add((1, cluster.node_on(1, A)))),
    ],
    ids=["fewer replicas", "the end of a pair", "a host is removed", "a server keeps ending"],
)
def test_a_step_waits_if_a_host_in_maintenance_could_not_stop_after_it(replicas, disturb):
    cluster = cluster_of(3, replicas=replicas)
    maintained = cluster.hosts_of(1)[-1]
    cluster.maintained.add(maintained)
    disturb(cluster)
    waiting = [step.text for step in cluster.settle() if step.action is Action.WAIT]
    assert waiting[0].startswith(f"after the maintenance of {maintained}: ") and not obstacle(cluster, maintained)
    cluster.maintained.clear()
    assert all(step.action is not Action.WAIT for step in cluster.settle())


@pytest.mark.long
@settings(max_examples=60)
@given(st.integers(0, 2**32))
def test_handovers_come_to_an_end_whatever_is_slow_or_wished(seed):
    random = Random(seed)
    cluster = cluster_of(random.randint(3, 6), places=2, zones="abc", replicas=random.choice([2, 3, 3, 5]))
    names = [*cluster.rows]

    def timing():
        low = random.choice([0.001, 0.01, 0.03, 0.1, 0.3])
        return Timing(low, low * random.choice([1, 2, 5]), low * random.choice([1, 1, 10]))

    for _ in range(4):
        cluster.syncs = {name: timing() for name in names if random.random() < 0.5}
        cluster.distances = {name: timing() for name in names if random.random() < 0.3}
        cluster.broken_links = {
            frozenset(random.choice([*combinations(names, 2)])) for _ in range(random.randint(0, 1))
        }
        cluster.maintained = {*random.sample(names, random.randint(0, 1))}
        cluster.commit(*[replace(row, no_leaders=random.random() < 0.2) for row in cluster.rows.values()])
        cluster.set(leader_zone=random.choice(["", "", "a"]))
        for _ in range(3 * len(cluster.members)):
            cluster.advance(random.choice)
        assert not cluster.advance() and {*cluster.taken} <= {Action.LEAD}
        for gid in cluster.members:
            leader = cluster.leader_host(gid)
            reached = [name for name in cluster.hosts_of(gid) if {name, leader} not in cluster.broken_links]
            allowed = [name for name in reached if name not in cluster.maintained]
            wished = [name for name in allowed if not cluster.rows[name].no_leaders]
            assert leader in (wished or allowed or reached)
