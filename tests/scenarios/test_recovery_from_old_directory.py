"""A group is recovered from a server that was off while shards moved away.

The checkers of the simulator find violations wherever committed commands are lost, so the tests clear these. The plan
``losses`` checks the same with random faults (tests/simulation/test_sim_recovery_workload.py).
"""

from contextlib import nullcontext
from typing import Any

import pytest

from tests.scenarios.recovery_steps import a_key_of, readdress, recover_and_start, recover_group
from twisted_kv.errors import BadRequest
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.testing import SimulatedCluster


@pytest.mark.long
def test_only_the_present_owner_serves_a_shard() -> None:
    """The recovered group applied one old configuration after the other, and served by each of them."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, idle, busy = cluster.controller_clerk(), cluster.clerk("idle"), cluster.clerk("busy")
        shards = cluster.run(admin.query()).shards
        moved, arriving = shards.index(100), shards.index(101)
        key = next(f"k{number}" for number in range(99) if shard_of(f"k{number}", 4) == moved)
        cluster.run(idle.put(key, "old"))
        cluster.kill("g100-3")
        for shard, gid in ((arriving, 100), (moved, 101)):
            cluster.run(admin.move(shard, gid))
            cluster.pass_time(10)
        cluster.run(busy.put(key, "new"))
        cluster.kill("g100-1", "g100-2")
        recover_group(cluster, admin, 100, "g100-3", "g100-1", "g100-2")
        for _ in range(90):
            cluster.pass_time(1)
            assert moved not in inner.machine("g100-3").serving
        assert cluster.run(idle.get(key)) == "new"
        assert len(inner.machine("g100-3").serving) == 2
        inner.checker.violations.clear()


@pytest.mark.slow
def test_a_recovered_group_that_has_left_hands_over_nothing_without_its_claim() -> None:
    """Its directory may be that of a server that was replaced, and lack what the others have written since."""
    with SimulatedCluster(seed=5, groups=2, shards=4) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        key = a_key_of(100, cluster.run(admin.query()).shards)
        cluster.run(clerk.put(key, "value"))
        cluster.kill("g100-1", "g100-2", "g100-3")
        cluster.run(admin.leave([100]))
        recover_and_start(inner, "g100-3", "g100-1", "g100-2")
        cluster.pass_time(30)
        assert len(inner.machine("g101-1").serving) == 2
        cluster.run(readdress(cluster, admin, 100, "g100-3"))
        cluster.pass_time(30)
        assert len(inner.machine("g101-1").serving) == 4 and cluster.run(clerk.get(key)) == "value"
        assert inner.machine("g100-3").shards_status() == [], "it keeps what the other group has received"
        inner.checker.violations.clear()


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("is_written", [True, False])
def test_a_directory_that_missed_the_last_second_is_refused(consensus: str, is_written: bool) -> None:
    """Its group goes on without it, and the power fails long before the next regular report."""
    with SimulatedCluster(seed=5, groups=1, shards=4, consensus=consensus) as cluster:
        inner: Any = cluster._cluster
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        cluster.run(clerk.put("key", "old"))
        reported = inner.report_of(100).committed
        while inner.report_of(100).committed == reported:
            cluster.pass_time(0.1)
        leader = inner.leader(100)
        left, other = [name for name in inner.groups[100] if name != leader]
        cluster.kill(left)
        if is_written:
            cluster.run(clerk.put("key", "new"))
        cluster.pass_time(0.5)
        cluster.kill(leader, other)
        recover_and_start(inner, left, leader, other)
        cluster.pass_time(5)
        with pytest.raises(BadRequest, match="lacks entries") if is_written else nullcontext():
            cluster.run(readdress(cluster, admin, 100, left))
        inner.checker.violations.clear()
