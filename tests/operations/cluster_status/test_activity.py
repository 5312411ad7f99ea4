"""Hot keys, busy users and slow calls, from the members to the reader."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, fail, succeed

from tests.support.inspected_cluster import InspectedCluster
from tests.web.example_reports import healthy, member
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.activity import collect_activity
from twisted_kv.operations.cluster_status.member_status import group_activity
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.key_shards import shard_of


def test_rates_are_summed_and_a_silent_leader_is_named() -> None:
    rates = {"reads_per_second": 1.0, "writes_per_second": 2.0}
    slow = {"at": 1.0, "waited_for": "lock", "waited_for_gid": 200}
    keys = [{"key": key, "shard": 0, **rates} for key in ("warm", "hot")]
    answers = {
        "tcp:g100:1": succeed({"users": [{"user": "user:ann", **rates}], "hot_keys": keys, "slow": [slow]}),
        "tcp:g200:1": succeed({"users": [{"user": "user:ann", **rates}], "hot_keys": keys[1:], "slow": []}),
        "tcp:g400:1": fail(BadRequest("no such name")),
    }
    groups = {gid: [member(gid, 1)] for gid in (100, 200, 400)}
    network: Any = SimpleNamespace(ask=lambda endpoint, name, timeout: answers[endpoint])
    report = from_plain(ClusterReport, healthy() | {"groups": groups})
    found: Any = ensureDeferred(collect_activity(network, report)).result
    assert found["users"] == [{"user": "user:ann", "reads_per_second": 2.0, "writes_per_second": 4.0}]
    assert [(row["key"], row["gid"], row["writes_per_second"]) for row in found["hot_keys"]] == [
        ("hot", 100, 4),
        ("warm", 100, 2),
    ]
    assert [(call["gid"], call["cause"]) for call in found["slow"]] == [(100, "a locked key in group 200")]
    assert found["unmeasured"] == [400]


@pytest.mark.slow
def test_purchases_on_a_slow_network_are_reported_whole() -> None:
    with InspectedCluster(seed=3, groups=2, shards=16) as cluster:
        clerk = cluster.clerk()
        cluster.run(clerk.put_many({f"warm/{number}": "" for number in range(200)}))
        owners = cluster.run(clerk.configuration()).shards
        orders = [f"canary/{number}" for number in range(40)]
        orders = [key for key in orders if owners[shard_of(key, 16)] != owners[shard_of("canary/sold", 16)]][:4]
        cluster.network(delay=(0.04, 0.04))
        took = []
        for order in orders:

            async def buy(tx: Any, order: str = order) -> None:
                tx.put(order, "ticket")
                tx.increment("canary/sold")

            began = cluster.now
            cluster.run(clerk.transaction(buy))
            took.append(1000 * (cluster.now - began - 0.08))
            cluster.pass_time(1)
        leaders: list[Any] = [cluster.member(cluster.leader(gid) or "").server for gid in cluster.groups]
        found = [group_activity(leader, float) for leader in leaders]
        slow = [call for each in found for call in each["slow"] if call["transaction"]]
        assert sorted(call["ms"] for call in slow) == pytest.approx(sorted(took), abs=20)
        assert all(call["key"].startswith("canary/") and call["waited_for_gid"] in cluster.groups for call in slow)
        assert [row["key"] for each in found for row in each["hot_keys"]] == ["canary/sold"]


@pytest.mark.slow
def test_a_busy_queue_is_one_hot_key() -> None:
    with InspectedCluster(groups=1, members=1, controllers=1, shards=4) as cluster:
        queue = cluster.clerk().queue("mail/eu")

        async def work() -> None:
            for _ in range(5):
                await queue.next(wait=0.1)
                await queue.put("job")
                await queue.counts()
                async with await queue.next():
                    pass

        cluster.run(work())
        leader: Any = cluster.member(cluster.leader(100) or "").server
        assert [row["key"] for row in group_activity(leader, float)["hot_keys"]] == ["queue/{mail/eu}/"]
