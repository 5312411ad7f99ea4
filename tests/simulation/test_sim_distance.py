"""Members that are far apart, or connected by slow links."""

import pytest

from tests.simulation.test_sim_cluster import ClusterSetup
from twisted_kv.consensus.settings import DEFAULTS, settings_for
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.simulation.world.links import Conditions

FAR = Conditions(request_seconds=(0.2, 0.22), reply_seconds=(0.2, 0.22))


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize(("settings", "is_stable"), [(DEFAULTS, False), (settings_for(0.44), True)])
def test_a_leader_stays_if_the_round_trip_is_set(tmp_path, consensus, settings, is_stable):
    knobs = DEFAULT_KNOBS.changed(settings=settings)
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus}, knobs=knobs)
    harness.cluster.hub.conditions = FAR
    harness.world.run_for(5)
    before = len(harness.cluster.checker.elections)
    harness.world.run_for(60)
    assert (len(harness.cluster.checker.elections) == before) is is_stable
    if is_stable:
        assert harness.wait(harness.clerk.put("k", "v")) is None
    else:
        harness.cluster.hub.conditions = Conditions()
    harness.end()


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_entries_that_take_longer_than_a_heartbeat_do_not_flood_a_slow_link(tmp_path, consensus):
    """With parts of 400 bytes, a link carries about 130 kB a second, so each value needs four heartbeats."""
    knobs = DEFAULT_KNOBS.changed(part_bytes=400)
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus}, knobs=knobs, wire=True)
    for number in range(5):
        assert harness.wait(harness.clerk.put(f"k{number}", "v" * 50_000, timeout=3)) is None
    harness.end()


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("slow", ["network", "disks"])
def test_puts_and_transactions_over_groups_succeed_if_the_round_trip_is_set(tmp_path, consensus, slow):
    knobs = DEFAULT_KNOBS.changed(settings=settings_for(1.5))
    groups = {100: 3, 101: 3}
    harness = ClusterSetup(
        tmp_path, groups=groups, controllers=1, consensus=dict.fromkeys(groups, consensus), knobs=knobs
    )
    cluster, clerk, keys = harness.cluster, harness.clerk, [f"key{number}" for number in range(10)]
    harness.wait(clerk.put_many(dict.fromkeys(keys, "old")))
    assert {*map(clerk.router.gid_of, keys)} == {*groups}
    if slow == "network":
        cluster.hub.conditions = Conditions(request_seconds=(0.7, 0.7), reply_seconds=(0.7, 0.7))
    else:
        for name in [name for gid in groups for name in cluster.groups[gid]]:
            cluster.disks(name)[0].seconds = (1.2, 1.2)
    assert harness.wait(clerk.put("k", "v", timeout=30)) is None
    assert harness.wait(clerk.put_many(dict.fromkeys(keys, "new"), atomic=True, timeout=40)) is None
    assert harness.wait(clerk.get_many(keys, timeout=30)) == dict.fromkeys(keys, "new")
    harness.end()
