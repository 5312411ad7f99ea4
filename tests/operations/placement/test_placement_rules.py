"""The rules of placement, one by one, and from random states."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.operations.placement.placement_model import ModelCluster
from twisted_kv.operations.placement import rules
from twisted_kv.operations.placement.balance import ShardLoad
from twisted_kv.operations.placement.layout import Action, HostProgram, Timing
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.operations.placement.survival import failures_survived
from twisted_kv.state_machine.controller_commands import Join, Leave, Readdress
from twisted_kv.state_machine.members import GroupMember, formed_members

GB = 10**9


def cluster_of(count, places=1, zones="", **options):
    cluster = ModelCluster(zone=zones[:1], places=places, **options)
    for place in range(1, count):
        cluster.add_host(zones[place % len(zones)] if zones else "", places)
    assert cluster.settle() == []
    cluster.taken.clear()
    return cluster


def texts(steps):
    return [(step.action.value, step.text) for step in steps]


def test_a_cluster_grows_from_one_host_to_three():
    cluster = cluster_of(1, places=2)
    assert [cluster.hosts_of(gid) for gid in (0, 1, 2)] == [["h0001"]] * 3
    assert [*cluster.configuration.groups] == [1, 2]
    for hosts in (["h0001", "h0002"], ["h0001", "h0002", "h0003"]):
        cluster.add_host(places=2)
        assert cluster.settle() == []
        assert [cluster.hosts_of(gid) for gid in (0, 1, 2)] == [hosts] * 3


def test_a_fourth_host_gets_its_share_by_the_fewest_moves():
    cluster = cluster_of(3, places=3)
    cluster.add_host(places=3)
    assert cluster.settle() == []
    assert [*cluster.counts().values()] == [3] * 4 and len(cluster.configuration.groups) == 4
    assert cluster.taken[Action.REMOVE] == 2 and cluster.taken[Action.JOIN] == 1
    leaders = {cluster.members[gid].find(cluster.leaders[gid]).endpoint.split(":")[1] for gid in (1, 2, 3, 4)}
    assert len(leaders) == 4


def test_three_new_hosts_need_no_move_of_a_server():
    cluster = cluster_of(3, places=2)
    for _ in range(3):
        cluster.add_host(places=2)
    assert cluster.settle() == [] and cluster.taken[Action.REMOVE] == 0 and len(cluster.configuration.groups) == 4


def test_a_server_moves_in_this_order():
    cluster, actions = cluster_of(4), []
    assert cluster.remove_host(cluster.hosts_of(1)[0]) == ""
    while cluster.advance(lambda steps: actions.append(steps[0]) or steps[0]):
        pass
    of_group = " ".join(step.action.value for step in actions if step.gid == 1)
    assert of_group == "assign add readdress promote remove readdress delete"
    assert actions[-1].action is Action.RETIRE


def test_a_full_cluster_heals_beyond_its_places_and_then_merges_groups():
    cluster = cluster_of(4, places=3)
    cluster.silent.add("h0002")
    assert {step.action for step in cluster.settle()} == {Action.WAIT} and not cluster.taken
    cluster.lose("h0002")
    assert cluster.settle() == []
    assert [*cluster.counts().values()] == [3] * 3 and len(cluster.configuration.groups) == 3
    cluster.bring_back("h0002")
    assert cluster.settle() == [] and [*cluster.counts().values()] == [3] * 4


def test_a_group_that_has_left_stays_until_the_others_have_its_shards():
    cluster = cluster_of(3, places=2)
    cluster.commit(*[replace(row, places=1) for row in cluster.rows.values()])
    assert cluster.advance() and cluster.taken == {Action.LEAVE: 1}
    assert texts(cluster.steps()[1]) == [("wait", "shards move, to reach configuration 2")]
    assert cluster.settle() == [] and [*cluster.counts().values()] == [1, 1, 1]


def test_the_former_address_of_a_server_that_was_taken_over_is_dropped():
    cluster = cluster_of(1)
    cluster.members[1] = cluster.members[1].with_learner(GroupMember(9, "x", "tcp:manual:1")).with_voter(9)
    for listed, wanted in ((("tcp:old:1", "tcp:manual:1"), ("tcp:manual:1",)), (("tcp:proxy:1",), ("tcp:proxy:1",))):
        cluster.commit(change=Readdress(1, listed))
        assert cluster.settle() == [] and cluster.configuration.groups[1] == (*wanted, "tcp:h0001:7002")


@pytest.mark.parametrize(("replicas", "exchanged"), [(3, 1), (3, 3), (1, 1)])
def test_hosts_of_two_groups_exchange_their_addresses(replicas, exchanged):
    """The controllers refuse to list an address for one group while it is listed for another."""
    cluster = cluster_of(2 * replicas, replicas=replicas)
    for names in [*zip(cluster.hosts_of(1), cluster.hosts_of(2), strict=True)][:exchanged]:
        first, second = (cluster.rows[name] for name in names)
        cluster.commit(replace(first, address=second.address), replace(second, address=first.address))
    assert cluster.settle() == []
    for gid, listed in cluster.configuration.groups.items():
        rows = [row for row in cluster.rows.values() if any(server.gid == gid for server in row.servers)]
        assert {*listed} == {row.address.endpoint(2) for row in rows}


def test_a_dead_voter_is_removed_before_its_successor_votes():
    cluster, actions = cluster_of(4), []
    cluster.lose(cluster.hosts_of(1)[1])
    while cluster.advance(lambda steps: actions.append(steps[0]) or steps[0]):
        pass
    assert [step.action.value for step in actions if step.gid == 1 and step.node] == [
        "add",
        "remove",
        "delete",
        "promote",
    ]


def test_a_dead_host_of_three_keeps_its_servers_and_is_reported():
    cluster = cluster_of(3)
    cluster.lose("h0003")
    blocked = "group 1 needs another server, because h0003 is silent; every other host that answers has one already"
    assert texts(cluster.settle())[1] == ("blocked", f"{blocked}: add a host")
    assert not cluster.taken


def test_nothing_changes_while_half_of_the_hosts_are_silent():
    cluster = cluster_of(6)
    for name in ("h0001", "h0004", "h0005"):
        cluster.lose(name)
    [step] = cluster.settle()
    assert "half of the hosts are unresponsive (h0001, h0004, h0005)" in step.text and not cluster.taken


def test_a_silent_host_without_servers_counts_too():
    cluster = cluster_of(4)
    [spare] = cluster.rows.keys() - cluster.hosts_of(1)
    for name in (spare, cluster.hosts_of(1)[1]):
        cluster.lose(name)
    assert "at least half of the hosts" in cluster.settle()[0].text


def test_hosts_that_were_replaced_do_not_count_as_silent():
    cluster = cluster_of(6, places=3)
    for name in ("h0001", "h0002", "h0003"):
        cluster.lose(name)
        assert cluster.settle() == []
    assert cluster.hosts_of(0) == ["h0004", "h0005", "h0006"]


def test_a_server_that_fails_on_a_sound_host_is_started_anew():
    cluster = cluster_of(3)
    cluster.failed.add((1, 2))
    assert cluster.settle() == [] and [*cluster.members[1].incarnations] == [1, 3, 4]


def test_a_group_whose_founder_dies_is_never_founded_again():
    cluster = cluster_of(5)
    cluster.add_host()
    while not cluster.taken[Action.FOUND]:
        cluster.advance()
    [founder] = [row.id for row in cluster.rows.values() if any(server.gid == 2 for server in row.servers)]
    cluster.lose(founder)
    cluster.add_host()
    assert cluster.settle() == [] and [*cluster.configuration.groups] == [1, 3]


def test_a_founder_stops_being_one_with_the_next_change():
    cluster = cluster_of(3)
    assert {server.stage for row in cluster.rows.values() for server in row.servers} == {"runs"}


def test_a_copy_goes_only_to_a_host_with_room():
    cluster = cluster_of(4)
    [spare] = cluster.rows.keys() - cluster.hosts_of(1)
    cluster.sizes[1], cluster.room[spare] = 2 * GB, GB
    shortage = f"it needs 2,105 MB of memory and 4,105 MB of disk space, and {spare} has 1,000 and 1,000,000 MB free"
    assert shortage in cluster.remove_host(cluster.hosts_of(1)[0])
    cluster.lose(cluster.hosts_of(1)[0])
    [(action, text)] = texts(cluster.settle())
    assert action == "blocked" and shortage in text


def test_a_host_receives_one_group_at_a_time():
    cluster = cluster_of(3, places=3)
    cluster.lose("h0003")
    cluster.add_host(places=3)
    while cluster.advance():
        new = [s for s in cluster.rows["h0004"].servers if s.gid and s.node not in cluster.members[s.gid].incarnations]
        assert len(new) <= 1
    assert cluster.counts()["h0004"] == 3


def test_a_host_whose_data_would_have_no_place_is_not_removed():
    cluster = cluster_of(3)
    assert "add a host first, or accept fewer copies with twisted-kv host set --replicas 2" in cluster.remove_host(
        "h0001"
    )
    cluster.set(replicas=2)
    assert cluster.remove_host("h0001") == "" and cluster.settle() == []
    assert cluster.hosts_of(1) == cluster.hosts_of(0) == ["h0002", "h0003"] and cluster.members[1].replicas == 2
    assert cluster_of(1).remove_host("h0001") == "it is the last host"


def test_a_leaving_host_is_removed_only_after_it_has_handed_over_its_servers():
    cluster = cluster_of(4)
    name = cluster.hosts_of(1)[0]
    assert cluster.remove_host(name) == ""
    while cluster.rows[name].state != "removed":
        assert cluster.advance()
    assert not cluster.rows[name].needed_servers


def test_a_group_of_two_with_a_silent_voter_keeps_serving_when_it_is_to_get_a_third():
    cluster = cluster_of(5, replicas=2)
    gid = next(iter(cluster.configuration.groups))
    cluster.silent.add(cluster.hosts_of(gid)[0])
    cluster.set(replicas=3)
    while cluster.advance():
        assert gid in cluster.layout().groups


def test_two_hosts_cannot_leave_for_the_same_free_host():
    cluster = cluster_of(4)
    first, second, _ = cluster.hosts_of(1)
    assert cluster.remove_host(first) == "" and "add a host first" in cluster.remove_host(second)


def test_hosts_without_places_keep_their_copies_until_another_host_has_a_place():
    cluster = cluster_of(3)
    cluster.commit(*[replace(cluster.rows[name], places=0) for name in ("h0002", "h0003")])
    [(action, text)] = texts(cluster.settle())
    assert action == "blocked" and "give one more --servers" in text and len(cluster.hosts_of(1)) == 3
    cluster.set(replicas=1)
    assert cluster.settle() == [] and cluster.hosts_of(1) == ["h0001"]


def test_the_successor_of_a_leaving_host_cannot_leave_with_it_or_after_it():
    cluster = cluster_of(4)
    [spare], member = cluster.rows.keys() - cluster.hosts_of(1), cluster.hosts_of(1)[0]
    assert "add a host first" in cluster.remove_host(member, spare)
    assert cluster.remove_host(member) == ""
    while cluster.rows[member].state != "removed":
        assert "add a host first" in cluster.remove_host(spare)
        cluster.advance()


def test_a_learner_that_is_added_after_its_deletion_is_removed():
    cluster = cluster_of(4)
    [spare] = cluster.rows.keys() - cluster.hosts_of(1)
    cluster.members[1] = cluster.members[1].with_learner(GroupMember(4, "x", f"tcp:{spare}:7002"))
    cluster.failed.add((1, 4))
    assert cluster.settle() == [] and not cluster.members[1].learners


def test_a_group_whose_hosts_are_lost_needs_an_administrator():
    cluster = cluster_of(3, replicas=1)
    [name] = cluster.hosts_of(1)
    cluster.lose(name)
    advice = "start these hosts, or restore a backup. If it was new, twisted-kv leave 1 cancels the moves to it"
    assert ("blocked", f"group 1 has no majority without {name}: {advice}") in texts(cluster.settle())


def test_the_advice_comes_at_once_if_all_hosts_of_a_group_are_silent_and_removed():
    cluster = cluster_of(3, replicas=1)
    [name] = cluster.hosts_of(1)
    cluster.silent.add(name)
    assert "blocked" not in dict(texts(cluster.settle()))
    cluster.remove_host(name)
    assert "twisted-kv leave 1 cancels" in dict(texts(cluster.settle()))["blocked"]
    cluster.commit(change=Leave((1,)))
    assert not [text for _, text in texts(cluster.steps()[1]) if "twisted-kv leave" in text]


def test_voters_move_into_a_new_zone():
    cluster = cluster_of(4, places=3, zones="ab")
    for _ in range(2):
        cluster.add_host("c", 3)
    assert cluster.settle() == [] and len(cluster.configuration.groups) == 6
    for gid in (0, *cluster.configuration.groups):
        assert sorted(cluster.rows[name].zone for name in cluster.hosts_of(gid)) == ["a", "b", "c"]


def test_groups_and_members_on_no_host_are_left_alone():
    cluster = cluster_of(4)
    cluster.members[1] = cluster.members[1].with_learner(GroupMember(9, "x", "tcp:elsewhere:1")).with_voter(9)
    cluster.members[50] = formed_members({1: "x"}, {1: "tcp:other:1"}, "manual")
    cluster.commit(change=Join(((50, ("tcp:other:1",)),)))
    before = dict(cluster.members)
    assert "has members that run on no host" in cluster.remove_host(cluster.hosts_of(1)[1])
    cluster.lose(cluster.hosts_of(1)[1])
    cluster.settle()
    assert [cluster.members[gid] for gid in (1, 50)] == [before[1], before[50]]
    assert [*cluster.configuration.groups] == [1, 50]


def test_no_group_is_founded_with_fewer_copies_than_a_cluster_that_is_taken_over():
    cluster = cluster_of(1)
    cluster.members[50] = formed_members({1: "x"}, {1: "tcp:other:1"}, "manual")
    cluster.commit(replace(cluster.rows["h0001"], places=5), change=Join(((50, ("tcp:other:1",)),)))
    assert cluster.settle() == [] and not cluster.taken


def test_nothing_changes_if_the_controllers_have_lost_configurations():
    cluster = cluster_of(3)
    cluster.add_host(places=3)
    cluster.applied[1] += 1
    [step] = cluster.steps()[1]
    assert step.action is Action.BLOCKED and "which the controllers have lost" in step.text


def test_there_are_no_more_groups_than_shards():
    assert len(cluster_of(3, places=9, shards=4).configuration.groups) == 4


def test_load_on_four_shards_is_spread_but_a_pinned_shard_stays():
    cluster = cluster_of(4, places=3)
    hot = [shard for shard, gid in enumerate(cluster.configuration.shards) if gid == 2][:4]
    cluster.loads = [ShardLoad(0, 1000 if shard in hot else 1) for shard in range(32)]
    cluster.pinned = {hot[0]}
    assert cluster.settle() == [] and cluster.taken == {Action.EXCHANGE: 3}
    owners = cluster.configuration.shards
    assert sorted(owners[shard] for shard in hot) == [1, 2, 3, 4] and owners[hot[0]] == 2
    assert {*Counter(owners).values()} == {8}


def test_one_hot_shard_is_reported_and_not_chased():
    cluster = cluster_of(3, places=2)
    cluster.loads = [ShardLoad(0, 1000 if shard == 5 else shard % 3) for shard in range(32)]
    [(action, text)] = texts(cluster.settle())
    assert action == "note" and "most of them in shard 5" in text and not cluster.taken


def test_a_voter_that_catches_up_is_no_copy():
    cluster = cluster_of(3)
    cluster.late.add("h0003")
    assert failures_survived(Occupancy(cluster.layout())) == (0, None)
    assert texts(cluster.settle())[-1] == ("wait", "group-1-3 on h0003 catches up")


@pytest.mark.parametrize("late", ["h0003", "h0004"], ids=["another voter", "the successor"])
def test_a_host_leaves_only_when_those_that_stay_have_caught_up(late):
    cluster = cluster_of(3)
    cluster.add_host()
    cluster.late |= {late, "h0002"}
    assert cluster.remove_host("h0002") == ""
    assert all(f"on {late} catches up" in step.text for step in cluster.settle())
    assert "h0002" in cluster.hosts_of(1) and cluster.rows["h0002"].state == "leaving"
    cluster.late.remove(late)
    assert cluster.settle() == [] and cluster.rows["h0002"].state == "removed"


def disturb(cluster, random, zones, places):
    """Do one thing that operators and machines do, unless the cluster could not survive it."""
    names = [row.id for row in cluster.rows.values() if row.state == "active"]
    kinds = ["add", "add", "remove", "lose", "silence", "return", "replicas", "places", "late", "slow", "maintain"]
    name, kind = random.choice(names), random.choice(kinds)
    if kind == "add":
        cluster.add_host(random.choice(zones), places())
    elif kind == "remove":
        cluster.remove_host(*{name, *random.sample(names, random.randint(0, 1))})
    elif kind == "places":
        cluster.commit(replace(cluster.rows[name], places=random.choice([0, places()])))
    elif kind == "late":
        cluster.late ^= {name}
    elif kind == "slow":
        cluster.syncs = {name: Timing(0.2, 0.2, 0.2)}
    elif kind == "maintain":
        cluster.maintained = {name} - cluster.maintained - cluster.lost
    elif kind == "return":
        cluster.bring_back(name)
    elif kind == "replicas":
        cluster.set(replicas=random.choice([1, 2, 3, 3, 5]))
    elif name not in cluster.silent | cluster.maintained:
        before = cluster.layout().groups.keys()
        cluster.lose(name) if kind == "lose" else cluster.silent.add(name)
        layout = cluster.layout()
        if before - layout.groups.keys() or rules.is_majority_silent(layout.hosts):
            cluster.bring_back(name)


@pytest.mark.long
@settings(max_examples=120)
@given(st.integers(0, 2**32))
def test_from_any_state_the_steps_end_with_all_rules_met(seed):
    """The model checks that no step lowers the copies or the failures that a group survives, or deletes a member."""
    random = Random(seed)
    zones, is_uniform = random.choice([[""], [""], ["a", "b"], ["a", "b", "c"], ["", "a", "b"]]), random.random() < 0.6
    usual = random.randint(1, 3)

    def places():
        return usual if is_uniform else random.randint(0, 4)

    cluster = ModelCluster(zone=zones[0], places=usual)
    for _ in range(random.randint(1, 25)):
        disturb(cluster, random, zones, places)
        for _ in range(random.choice([0, 1, 3, 10, 30])):
            cluster.advance(random.choice)
    for name in sorted(cluster.silent - cluster.lost):
        cluster.bring_back(name)
    cluster.late.clear()
    cluster.maintained.clear()
    replicas = cluster.machine.hosts.header.settings.replicas
    while sum(cluster.rows[name].places > 0 for name in cluster.counts()) < max(3, replicas | 1):
        cluster.add_host(random.choice(zones), usual)
    servers = sum(row.places + len(row.servers) + 1 for row in cluster.rows.values())
    assert cluster.settle(steps_max=20 * servers) == []

    counts, gids = cluster.counts(), [*cluster.configuration.groups]
    assert all(row.state != "leaving" and (row.id in counts or not row.needed_servers) for row in cluster.rows.values())
    assert {server.gid for row in cluster.rows.values() for server in row.needed_servers} == {0, *gids} and gids
    for gid in (0, *gids):
        hosts = cluster.hosts_of(gid)
        assert len({*hosts} & counts.keys()) == len(hosts) == (replicas if gid else max(3, replicas | 1))
        assert not gid or {*cluster.configuration.groups[gid]} == {*cluster.members[gid].endpoints.values()}
        used = Counter(cluster.rows[name].zone or name for name in hosts)
        free = [name for name in counts.keys() - hosts if cluster.rows[name].places or not gid]
        assert all(used[cluster.rows[name].zone or name] >= max(used.values()) - 1 for name in free)
    assert len(gids) == 1 or len(gids) * replicas <= sum(cluster.rows[name].places for name in counts)
    if {cluster.rows[name].places for name in counts} == {usual} and zones == [""]:
        assert len(gids) == min(32, usual * len(counts) // replicas)
        assert max(counts.values()) - min(counts.values()) <= 1


@pytest.mark.long
def test_a_thousand_hosts_come_to_rest():
    cluster = ModelCluster(shards=1024, zone="z0")
    for place in range(1, 1000):
        cluster.add_host(f"z{place % 5}")
    assert cluster.settle(steps_max=5000) == []
    assert len(cluster.configuration.groups) == 333 and max(cluster.counts().values()) == 1
    for name in ("h0001", "h0500"):
        cluster.lose(name)
        assert cluster.settle() == []
    steps = sum(cluster.taken.values())
    print(f"{steps} steps, {1000 * cluster.seconds_in_rules / steps:.1f} ms of the rules for each")  # noqa: T201


def with_old_reserve():
    cluster = cluster_of(3)
    cluster.level, cluster.programs = 3, dict.fromkeys(cluster.rows, HostProgram("0.3.0", 3))
    cluster.programs[cluster.add_host()] = HostProgram("0.2.0", 2)
    return cluster


def test_a_host_whose_version_is_too_old_gets_no_server_until_it_is_upgraded():
    cluster = with_old_reserve()
    assert "because the version of h0004 is too old: upgrade it first" in cluster.remove_host("h0001")
    cluster.lose("h0001")
    blocked = [step.text for step in cluster.settle() if step.action is Action.BLOCKED]
    assert len(blocked) == 2 and all("the version of h0004 is too old: upgrade it" in text for text in blocked)
    assert not cluster.taken
    cluster.programs["h0004"] = HostProgram("0.3.0", 3)
    assert cluster.settle() == [] and cluster.hosts_of(1) == ["h0002", "h0003", "h0004"]


def test_no_group_is_founded_that_would_need_a_host_of_an_older_version():
    """Its first member would raise the level at once."""
    cluster = with_old_reserve()
    cluster.level, cluster.programs["h0003"] = 2, HostProgram("0.2.0", 2)
    for _ in range(2):
        cluster.programs[cluster.add_host()] = HostProgram("0.2.0", 2)
    [note] = cluster.settle()
    assert note.action is Action.NOTE and "is too old" in note.text and not cluster.taken[Action.FOUND]


@pytest.mark.parametrize("gid", [0, 1])
@pytest.mark.parametrize(("hosts", "successor"), [(3, "h0002"), (4, "h0004")])
def test_a_server_that_keeps_ending_is_replaced(hosts, successor, gid):
    cluster = cluster_of(3)
    if hosts == 4:
        cluster.add_host()
    cluster.failing = {(gid, cluster.node_on(gid, "h0002"))}
    assert cluster.settle() == []
    assert cluster.hosts_of(gid) == sorted(["h0001", "h0003", successor]) and cluster.node_on(gid, successor) == 4


@pytest.mark.parametrize("hosts", [3, 4])
def test_a_host_on_which_every_server_keeps_ending_costs_no_other_copy(hosts):
    """With a spare host the cluster comes to rest. Without one it tries the faulty host again and again."""
    cluster = cluster_of(hosts)
    cluster.faulty = {"h0002"}
    for _ in range(60):
        cluster.advance()
        assert all(len({*cluster.hosts_of(gid)} - {"h0002"}) >= 2 for gid in (0, *cluster.configuration.groups))
    assert cluster.taken[Action.REMOVE] and cluster.advance() == (hosts == 3)


@pytest.mark.parametrize("other", ["fails too", "is silent", "is late", "is the only copy"])
def test_a_server_that_keeps_ending_stays_while_the_group_depends_on_it(other):
    cluster = cluster_of(2, replicas=2) if other == "is the only copy" else cluster_of(3)
    cluster.failing, cluster.leaders[1] = {(1, 2)}, 1
    if other == "fails too":
        cluster.failing.add((1, 3))
    cluster.silent = {"h0003"} if other == "is silent" else set()
    cluster.late = {"h0003"} if other == "is late" else set()
    cluster.settle()
    assert cluster.members[1].find(2)
