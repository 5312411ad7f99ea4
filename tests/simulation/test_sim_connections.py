"""A Clerk that uses many groups needs about one connection for each, and still fails over quickly."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.replica.handlers.group_reports import GroupReports
from twisted_kv.simulation.world.tcp_reactor import TcpConnections
from twisted_kv.state_machine.key_shards import shard_of

GROUPS, SHARDS = 5, 10
pytestmark = pytest.mark.slow


class Cluster(InspectedCluster):
    """A cluster on simulated TCP that records the connections that were opened, as (client, server)."""

    opened: list[tuple[str, str]]

    def connections_of(self, clerk: Any) -> Counter[int]:
        gids = {name: gid for gid, names in self.groups.items() for name in names}
        return Counter([gids[server] for client, server in self.opened if client == clerk.name and server in gids])

    def key_of(self, gid: int) -> str:
        owners = self.newest_configuration().shards
        return next(key for key in map(str, range(1000)) if owners[shard_of(key, SHARDS)] == gid)

    def write_for(self, clerk: Any, seconds: int) -> None:
        for _ in range(seconds):
            self.run(clerk.put_many({self.key_of(gid): "" for gid in self.groups}))
            self.pass_time(1)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    cluster = Cluster(groups=GROUPS, controllers=1, shards=SHARDS, options={"wire": True})
    record = TcpConnections.opened
    cluster.opened = []

    def opened(streams: TcpConnections, end: Any) -> None:
        if end.is_client:
            cluster.opened.append((end.host.name, end.peer_name))
        record(streams, end)

    monkeypatch.setattr(TcpConnections, "opened", opened)
    with cluster:
        cluster.pass_time(3)
        yield cluster


def test_only_a_group_with_a_lease_gets_standby_connections(cluster: Cluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put(cluster.key_of(100), "", lease=cluster.run(clerk.lease(10))))
    cluster.run(clerk.count())
    cluster.write_for(clerk, 18)
    assert cluster.connections_of(clerk) == dict.fromkeys(cluster.groups, 1) | {100: 3}


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_failover_without_standby_connections_takes_two_handshakes(cluster: Cluster, fault: str) -> None:
    clerks, key = [cluster.clerk() for _ in range(10)], cluster.key_of(101)
    for clerk in clerks:
        cluster.run(clerk.count())
    cluster.opened.clear()
    getattr(cluster, fault)(cluster.leader(101))
    began, calls = cluster.now, [cluster.start(clerk.increment(key)) for clerk in clerks]
    assert sorted(map(cluster.run, calls)) == [*range(1, 11)] and cluster.now - began < 1.5
    assert max([cluster.connections_of(clerk).total() for clerk in clerks]) <= 2


@pytest.mark.parametrize("fault", ["kill", "pause", "partition"])
def test_a_hint_at_a_failed_leader_costs_little_time(cluster: Cluster, fault: str) -> None:
    clerk, leader = cluster.clerk(), cluster.leader(101)
    cluster.run(clerk.configuration())
    if fault == "partition":
        cluster.partition([leader], [clerk.name, *[name for name in cluster.servers if name != leader]])
    else:
        getattr(cluster, fault)(leader)
    cluster.pass_time(2)
    began = cluster.now
    cluster.run(clerk.put(cluster.key_of(101), ""))
    assert cluster.now - began < 1 and (fault != "pause" or (clerk.name, leader) in cluster.opened)


def test_hints_follow_elections_and_are_optional(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.configuration())
    for gid in cluster.groups:
        cluster.kill(cluster.leader(gid))
    cluster.pass_time(2)
    cluster.heal()
    cluster.pass_time(3)
    cluster.run(clerk.configuration())
    cluster.run(clerk.count())
    assert cluster.connections_of(clerk) == dict.fromkeys(cluster.groups, 1)
    for hints in [(), ((100, 7), (101, -1), (999, 0))]:
        monkeypatch.setattr(GroupReports, "leaders", lambda *_, hints=hints: hints)
        assert cluster.run(cluster.clerk().count()) == 0
