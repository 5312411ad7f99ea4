"""How the port of a host answers the vote and the probes of a client."""

from types import SimpleNamespace

import pytest

from tests.client.fake_cluster import CONTROLLERS, FakeCluster
from twisted_kv.common.constants import NO_CLUSTER
from twisted_kv.operations.hosts.gateway import HostGateway
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, QueryConfiguration
from twisted_kv.transport import protocol
from twisted_kv.transport.protocol import ANSWERS, FIND_LEADER, FIND_LEADERS, FindLeader, ReachableLeader

QUESTION = FIND_LEADERS.encode(FindLeader(5.0))


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture
def ask(cluster):
    """Calls a host that runs the controller c2."""
    row = SimpleNamespace(address=SimpleNamespace(endpoint=lambda slot: "c2"), needed_servers=[SimpleNamespace(slot=1)])
    record = SimpleNamespace(row=row, assignment=SimpleNamespace(cluster="ours", gateways=("h1",), neighbours={}))
    gateway = HostGateway(SimpleNamespace(controllers=CONTROLLERS, record=record), cluster.network, None, None)
    return lambda verb, body: gateway.handlers[verb](body).addCallback(ANSWERS.decode)


def test_a_vote_needs_no_controller_and_names_the_other_hosts(cluster, ask):
    vote = ask(protocol.CTL_QUERY, CONFIGURATION_QUERIES.encode(QueryConfiguration(0, cluster=NO_CLUSTER)))
    answer = cluster.result(vote, seconds=0)
    assert (answer.cluster, answer.endpoints) == ("ours", (*CONTROLLERS, "h1"))


def test_a_single_host_counts_as_one_server(cluster):
    record = SimpleNamespace(assignment=SimpleNamespace(cluster="ours", gateways=("h1",), neighbours={}))
    gateway = HostGateway(SimpleNamespace(controllers=["c1"], record=record), cluster.network, None, None)
    vote = gateway.handlers[protocol.CTL_QUERY](CONFIGURATION_QUERIES.encode(QueryConfiguration(0, cluster=NO_CLUSTER)))
    assert ANSWERS.decode(cluster.result(vote, seconds=0)).endpoints == ("h1",)


def test_its_own_controller_holds_a_probe_until_there_is_a_leader(cluster, ask):
    cluster.network.cut["c1"] = None
    probe = ask(FIND_LEADER, QUESTION)
    cluster.run(2)
    cluster.leading_controller = 2
    assert cluster.result(probe, seconds=0.1) == ReachableLeader(3, 3)
    assert {*cluster.network.probes} == {"c2"}


def test_a_frozen_controller_holds_no_probe(cluster, ask):
    cluster.network.cut["c2"] = None
    assert isinstance(cluster.result(ask(FIND_LEADER, QUESTION), seconds=1.1), protocol.Unsettled)
    assert cluster.result(ask(FIND_LEADER, QUESTION), seconds=0.1) == ReachableLeader(1, 1)
