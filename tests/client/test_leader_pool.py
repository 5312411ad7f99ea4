"""Requests of a server to other groups, whose leaders are remembered."""

import random

import pytest

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster
from twisted_kv.client.routing.leader_pool import CLIENTS_MAX, LeaderPool
from twisted_kv.errors import Unavailable
from twisted_kv.state_machine.commands import READS, Done, Read
from twisted_kv.transport.protocol import KV_READ

BODY = READS.encode(Read(("k",)))


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture
def send_request(cluster: FakeCluster):
    return LeaderPool(cluster.clock, random.Random(1), cluster.network)


def test_the_leader_is_found_and_remembered(cluster: FakeCluster, send_request: LeaderPool):
    cluster.groups[1].leader = 2
    for _ in range(3):
        assert cluster.result(send_request(cluster.groups[1].endpoints, KV_READ, BODY, 5.0)).outcomes == (Done(None),)
    assert [endpoint for endpoint, _ in cluster.network.calls[-2:]] == ["g1c", "g1c"]
    assert len(cluster.network.calls) <= 5


def test_a_request_can_time_out_and_be_cancelled(cluster: FakeCluster, send_request: LeaderPool):
    """It never fails with OutcomeUnknown."""
    cluster.nemesis = lambda: fake.silent
    with pytest.raises(Unavailable):
        cluster.result(send_request(("g1a",), KV_READ, BODY, 2.0))
    question = send_request(("g1a",), KV_READ, BODY, 5.0)
    question.addErrback(lambda _: None)
    cluster.run(0.1)
    question.cancel()
    assert cluster.clock.getDelayedCalls() == []


def test_without_endpoints_it_is_unavailable(cluster: FakeCluster, send_request: LeaderPool):
    """As for a shard's last owner whose endpoints are no longer known (Configuration.endpoints_of)."""
    with pytest.raises(Unavailable):
        cluster.result(send_request((), KV_READ, BODY, 2.0))


def test_the_least_recently_used_client_is_evicted(cluster: FakeCluster, send_request: LeaderPool):
    cluster.nemesis = lambda: fake.fine
    for number in range(CLIENTS_MAX + 5):
        cluster.result(send_request(("g1a",) * (number + 1), KV_READ, BODY, 5.0))
    assert len(send_request._clients) == CLIENTS_MAX
