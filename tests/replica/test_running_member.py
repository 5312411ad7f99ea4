"""What a running member tells the parts around it, and other servers."""

from unittest.mock import ANY

import pytest
from twisted.python.failure import Failure

from tests.replica.member_group import GID
from tests.replica.test_recovery import confirm, recover_from
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, QueryConfiguration
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.peer_messages import HELLO, Hello
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, PEER_HELLO, WrongCluster


def test_the_consistency_check_follows_its_member(make_group):
    group = make_group()
    leader = group.leader()
    follower = 1 if leader != 1 else 2
    for node in (leader, follower):
        assert group.tasks[node].calls[0] == "start"
    assert group.tasks[leader].calls[-1] == "leads"
    assert group.tasks[follower].calls[-1] == "follows"
    group.members[follower].on_failed(Failure(StartRefused("it differs")))
    group.advance(1)
    assert group.members[follower].status().role == "stopped"
    assert [failure.value.text for failure in group.failures] == ["it differs"]
    assert "stop" in group.tasks[follower].calls
    assert "stop" not in group.tasks[leader].calls


def test_a_running_member_names_the_last_entry_that_it_has_applied(make_group):
    """A server that starts while the controllers are away checks its directory by it."""
    group = make_group()
    group.initialize(1)
    group.advance(1)
    follower = group.members[next(node for node in group.members if node != group.leader())]
    hello = HELLO.encode(Hello("group", GID, 2, "x", "raft", "member"))
    reported = HELLO.decode(follower.handlers[PEER_HELLO](hello).result).reported
    assert reported == (follower.replica.applied, follower.replica.soft_state.term) > (1, 1)


def test_a_recovered_group_does_not_name_its_members_before_it_has_its_claim(make_group):
    """The servers of the former group would stop for good. But no group may take its servers for new ones."""
    group = make_group()
    group.initialize(1)
    for node in (1, 2, 3):
        group.stop(node)
    recover_from(group, 3)
    group.start(3)
    group.leader()

    def answer():
        hello = HELLO.encode(Hello("group", GID, 2, "x", "raft", "member"))
        return HELLO.decode(group.members[3].handlers[PEER_HELLO](hello).result)

    assert (answer().phase, answer().membership) == ("member", None)
    confirm(group)
    assert answer().membership == group.members[3].record.membership


@pytest.mark.slow
def test_the_status_of_a_leader_says_that_it_reaches_no_controller():
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        inner = cluster._cluster

        def cut_off_after(seconds):
            cluster.pass_time(seconds)
            return [name for name in inner.groups[100] if inner.running(name).member.status().cut_off]

        assert cut_off_after(30) == []
        cluster.kill("ctl-1")
        assert cut_off_after(5) == []
        assert cut_off_after(10) == [inner.leader(100)]
        cluster.restart("ctl-1")
        assert cut_off_after(5) == []


@pytest.mark.slow
def test_without_the_controllers_a_group_survives_restarts_one_by_one_but_not_of_all_at_once():
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        inner, clerk = cluster._cluster, cluster.clerk()
        cluster.run(clerk.put("key", "value"))
        cluster.kill("ctl-1")
        for name in inner.groups[100] * 2:
            cluster.kill(name)
            cluster.pass_time(2)
            cluster.restart(name)
            cluster.pass_time(15)
            assert cluster.run(clerk.get("key")) == "value"
        cluster.kill(*inner.groups[100])
        cluster.restart(*inner.groups[100])
        with pytest.raises(Unavailable):
            cluster.run(clerk.get("key", timeout=30))
        assert all(inner.running(name).member.status().unchecked for name in inner.groups[100])
        cluster.restart("ctl-1")
        assert cluster.run(clerk.get("key")) == "value"


def test_a_restarted_server_knows_its_cluster_before_it_applies_its_log():
    """Otherwise it would take the report of any controller."""
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        inner = cluster._cluster
        cluster.run(cluster.clerk().put("key", "value"))
        cluster.pass_time(1)
        cluster.kill("ctl-1", *inner.groups[100])
        cluster.restart(name := inner.groups[100][0])
        cluster.pass_time(5)
        member = inner.running(name).member
        assert member.replica is None and member.cluster


@pytest.mark.slow
def test_a_restarted_controller_names_its_cluster_without_a_leader():
    """After a power failure, new clients would otherwise hear only an old kv-node that has started by mistake."""
    with SimulatedCluster(groups=1) as cluster:
        inner = cluster._cluster
        own = inner.report_of(100).cluster
        cluster.pass_time(1)
        cluster.kill(*inner.groups[0])
        cluster.restart("ctl-1")
        cluster.pass_time(5)
        query = CONFIGURATION_QUERIES.encode(QueryConfiguration(0, cluster="?"))
        answer = inner.running("ctl-1").member.handlers[CTL_QUERY](query).result
        assert inner.report_of(100).cluster == "" and ANSWERS.decode(answer) == WrongCluster(1, own, "?", endpoints=ANY)
