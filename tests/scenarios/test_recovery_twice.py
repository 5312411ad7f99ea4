"""Numbers that clients have got from lost servers are never given to anything else, however often groups are recovered.

As in test_recovery_from_old_directory.py, violations that the simulator finds where commands are lost are cleared.
"""

from typing import Any

import pytest

from tests.scenarios.recovery_steps import a_key_of, member_admin, readdress, recover_and_start, recover_group
from twisted_kv.errors import Conflict
from twisted_kv.operations.admin.group_changes import verify_readdress
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedCluster


def add_server(cluster: SimulatedCluster, gid: int) -> str:
    """Do what ``twisted-kv member add`` does."""
    inner: Any = cluster._cluster
    new: str = inner.add_server(gid)
    cluster.run(member_admin(cluster, gid, new).add(inner.node_of(new), inner.peer_endpoint(new)))
    return new


def recover_a_receiving_group(cluster: SimulatedCluster, admin: Any, shard: int) -> None:
    """Only the lost servers had received a shard. The recovered group grows to nodes 3 to 5 while it waits for it, and
    node 5 is off when it gives the shard up."""
    inner: Any = cluster._cluster
    cluster.kill("g100-3")
    cluster.run(admin.move(shard, 100))
    cluster.pass_time(10)
    cluster.kill("g100-1", "g100-2")
    recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
    cluster.pass_time(5)
    servers = ["g100-3", add_server(cluster, 100), add_server(cluster, 100)]
    cluster.run(readdress(cluster, admin, 100, *servers))
    cluster.pass_time(5)
    assert shard not in inner.machine("g100-3").serving, "too late"
    cluster.kill("g100-5")
    cluster.pass_time(70)
    assert shard in inner.machine("g100-3").serving


def lose_the_others(cluster: SimulatedCluster, admin: Any, shard: int) -> None:
    """The group is lost again, and continues with the directory of node 5."""
    inner: Any = cluster._cluster
    cluster.kill("g100-3", "g100-4")
    recover_group(cluster, admin, 100, "g100-5", "g100-3", "g100-4")
    cluster.pass_time(80)
    assert shard in inner.machine("g100-5").serving


@pytest.mark.long
def test_sessions_and_revisions_after_a_second_recovery() -> None:
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, one, two = cluster.controller_clerk(), cluster.clerk("one"), cluster.clerk("two")
        key = a_key_of(101, cluster.run(admin.query()).shards)
        shard = shard_of(key, 4)
        recover_a_receiving_group(cluster, admin, shard)
        cluster.run(one.append(key, "x"))
        read = cluster.run(one.entry(key))
        lose_the_others(cluster, admin, shard)
        cluster.run(two.put(key, ""))
        cluster.run(two.append(key, "x"))
        with pytest.raises(Conflict):
            cluster.run(one.put(key, "overwritten", if_revision=read.revision))
        cluster.run(one.append(key, "x"))
        assert cluster.run(two.get(key)) == "xx", "one client's append was taken for that of the other"
        inner.checker.violations.clear()


@pytest.mark.long
def test_revisions_of_a_shard_that_other_recovered_groups_have_had() -> None:
    """Each of three groups is recovered once. The last one continues with an older copy."""
    with SimulatedCluster(seed=5, groups=3, shards=6) as cluster:
        inner: Any = cluster._cluster
        admin, one, two = cluster.controller_clerk(), cluster.clerk("one"), cluster.clerk("two")
        key = a_key_of(100, cluster.run(admin.query()).shards)
        shard = shard_of(key, 6)
        cluster.run(one.put(key, "first"))
        cluster.pass_time(2)
        for gid in (101, 102):
            cluster.kill(*cluster.groups[gid])
            recover_group(cluster, admin, gid, f"g{gid}-3", f"g{gid}-1", f"g{gid}-2")
            cluster.pass_time(5)
        cluster.kill("g100-3")
        for gid in (101, 102):
            cluster.run(admin.move(shard, gid))
            cluster.pass_time(10)
        cluster.run(one.put(key, "read by one"))
        read = cluster.run(one.entry(key))
        cluster.run(admin.move(shard, 100))
        cluster.pass_time(10)
        cluster.kill("g100-1", "g100-2")
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        cluster.pass_time(100)
        cluster.run(two.put(key, "written by two"))
        with pytest.raises(Conflict):
            cluster.run(one.put(key, "overwritten", if_revision=read.revision))
        inner.checker.violations.clear()


@pytest.mark.slow
def test_sessions_and_revisions_after_a_recovery_from_a_better_directory() -> None:
    """Both directories had the same numbers, and neither knows what the group of the other has given out."""
    with SimulatedCluster(seed=5, groups=1, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, one, two = cluster.controller_clerk(), cluster.clerk("one"), cluster.clerk("two")
        cluster.kill("g100-1", "g100-2", "g100-3")
        recover_group(cluster, admin, 100, "g100-3")
        cluster.run(one.append("key", "x"))
        read = cluster.run(one.entry("key"))
        cluster.kill("g100-3")
        recover_and_start(inner, "g100-1", "g100-2", "g100-3")
        cluster.pass_time(5)
        checked = cluster.run(verify_readdress(admin, cluster.clock, 100, ["sim:g100-1"], 5.0, True))
        for claim in checked.claims:
            cluster.run(admin.readdress(100, ["sim:g100-1"], **claim))
        cluster.run(two.append("key", "x"))
        assert cluster.run(two.entry("key")).revision > read.revision
        cluster.run(one.append("key", "x"))
        assert cluster.run(two.get("key")) == "xx", "one client's append was taken for that of the other"
        inner.checker.violations.clear()
