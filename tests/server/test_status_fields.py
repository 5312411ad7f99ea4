"""The status that a server sends keeps the form of version 0.5.0, which scripts and other versions read."""

import pytest

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.member_status import controller_status, server_status, to_wire
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.replica.status import LearnerStatus, OldestLock
from twisted_kv.state_machine.status import ArrivingShard, PendingShard
from twisted_kv.testing import SimulatedCluster
from twisted_kv.transport.protocol import QuotaFigures

OF_ALL = {"node", "gid", "kind", "voter", "role", "term", "leader", "applied", "commit", "behind", "voters", "peers"}
OF_ALL |= {"checkpoints", "checkpoint_rows", "checkpoint_ms", "fetched_bytes", "cluster", "users", "level", "sessions"}
OF_ALL |= {"keys", "bytes", "shards", "migrations", "version", "compiled", "stall_ms", "stall_longest_ms"}
OF_CONTROLLERS = {"configurations", "config", "former", "keepers", "waiting"}
OF_GROUPS = {"configuration", "copies", "arriving", "pending", "pending_untold", "expiring", "leases", "locks"}
OF_GROUPS |= {"open_transactions", "history_bytes", "writes", "reads", "transactions", "lease_changes"}
OF_GROUPS |= {"two_phase_commits", "aborts"}


@pytest.mark.slow
def test_healthy_members_send_the_same_fields_even_if_they_are_0():
    with SimulatedCluster(groups=1, controllers=1) as cluster:
        cluster.run(cluster.clerk().put("key", "value"))
        running = cluster._open_cluster.running
        controller = to_wire(controller_status(running(cluster.controllers[0]).member))
        group = to_wire(server_status(running(cluster.leader(100)).member))
    assert controller.keys() == OF_ALL | OF_CONTROLLERS and controller["config"].keys() == {"num", "shards", "groups"}
    assert group.keys() == OF_ALL | OF_GROUPS and (group["keys"], group["writes"], group["aborts"]) == (1, 1, 0)


def test_optional_fields_are_sent_as_plain_values():
    status = MemberStatus(
        kind="group",
        memory_limit=9,
        disk_spare=0,
        arriving=[ArrivingShard(0, 7, 0, 5)],
        pending=[PendingShard(0, 1, "owed", 7), PendingShard(1, 2, "pulling", 7, 0, 0, 0)],
        oldest_lock=OldestLock(home_gid=7, waits_for="home"),
        learners=[LearnerStatus(node=4, endpoint="a", returns=True)],
        quotas=[QuotaFigures("shop", 8)],
    )
    sent = to_wire(status)
    assert (sent["memory_capacity"], sent["memory_need"], sent["disk_spare"]) == (0, 0, 0)
    assert sent["arriving"] == [{"shard": 0, "from": 7, "bytes": 0, "total_bytes": 5}]
    assert sent["pending"] == [
        {"shard": 0, "num": 1, "phase": "owed", "gid": 7},
        {"shard": 1, "num": 2, "phase": "pulling", "gid": 7, "keys": 0, "bytes": 0, "total_bytes": 0},
    ]
    assert sent["oldest_lock"] == {"shard": 0, "seconds": 0.0, "home": 0, "home_gid": 7, "waits_for": "home"}
    assert sent["learners"] == [{"node": 4, "endpoint": "a", "answers": False, "behind": None, "returns": True}]
    assert sent["quotas"][0].items() >= {"name": "shop", "memory": 8, "used": 0}.items()
    assert from_plain(MemberStatus, sent).arriving[0].source == 7
