"""A Clerk finds the present servers after all that it knew were replaced."""

import pytest

from tests.client import fake_cluster as fake
from tests.client.fake_cluster import FakeCluster, FakeGroup, warm
from twisted_kv.client.routing.controller_list import QUERY_SECONDS_MAX
from twisted_kv.interfaces import NotSent
from twisted_kv.transport.protocol import CTL_QUERY


@pytest.fixture
def cluster():
    return FakeCluster()


def test_a_group_names_the_controllers_if_all_were_replaced():
    """The Clerk had no reason to ask them meanwhile. It may also know only one server of the group, which follows."""
    cluster = FakeCluster()
    clerk = warm(cluster)
    cluster.network.cut = dict.fromkeys((*fake.CONTROLLERS, "g1a", "g1b"), NotSent)
    cluster.new_controllers = ("c4", "c5", "c6")
    cluster.groups[1].leader = None
    cluster.groups[2] = FakeGroup(cluster, 2)
    cluster.configurations.append(cluster.assigned(2, (1, 2), 8))
    cluster.configure((2,) * 8)
    assert cluster.result(clerk.put("k", "v")) is None
    assert ("c4", CTL_QUERY) in cluster.network.calls


def test_a_clerk_follows_when_all_servers_are_replaced():
    """First the controllers, then the group, without a failed call before the last one."""
    cluster = FakeCluster()
    clerk = warm(cluster)
    cluster.network.cut = dict.fromkeys(fake.CONTROLLERS, NotSent)
    cluster.new_controllers = ("c4", "c5", "c6")
    cluster.run(QUERY_SECONDS_MAX)
    assert cluster.result(clerk.get("k")) == "warm"
    cluster.run(1)
    cluster.network.cut |= dict.fromkeys(cluster.newest.groups[1], NotSent)
    cluster.groups[2] = FakeGroup(cluster, 2)
    cluster.configurations.append(cluster.assigned(2, (1, 2), 8))
    cluster.configure((2,) * 8)
    assert cluster.result(clerk.put("k", "v")) is None


def test_a_clerk_asks_the_controllers_soon_after_a_change_of_servers(cluster: FakeCluster):
    """The other servers that it knows can be replaced within seconds."""
    cluster.servers_num = 1
    clerk = warm(cluster)

    def queries_during(calls: int) -> int:
        before = cluster.network.count(CTL_QUERY)
        for _ in range(calls):
            cluster.result(clerk.put("k", "v"))
            cluster.run(0.1)
        return cluster.network.count(CTL_QUERY) - before

    assert queries_during(12) == 0
    cluster.servers_num = 2
    assert queries_during(12) == 1
