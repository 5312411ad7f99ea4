"""Members that are far apart, or connected by slow links."""

import msgspec
import pytest
from test_sim_cluster import ClusterSetup

from twisted_kv.consensus.settings import DEFAULTS, settings_for
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.simulation.world.links import Conditions

FAR = Conditions(request_seconds=(0.2, 0.22), reply_seconds=(0.2, 0.22))


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize(("settings", "is_stable"), [(DEFAULTS, False), (settings_for(0.44), True)])
def test_a_leader_stays_if_the_round_trip_is_set(tmp_path, consensus, settings, is_stable):
    knobs = msgspec.structs.replace(DEFAULT_KNOBS, settings=settings)
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus}, knobs=knobs)
    harness.cluster.hub.conditions = FAR
    harness.world.run_for(5)
    before = len(harness.cluster.checker.elections)
    harness.world.run_for(60)
    assert (len(harness.cluster.checker.elections) == before) is is_stable
    if is_stable:
        assert harness.wait(harness.clerk.put("k", "v")) is None
        harness.end()


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_entries_that_take_longer_than_a_heartbeat_do_not_flood_a_slow_link(tmp_path, consensus):
    """With parts of 400 bytes, a link carries about 130 kB a second, so each value needs four heartbeats."""
    knobs = msgspec.structs.replace(DEFAULT_KNOBS, part_bytes=400)
    with knobs.patched():
        harness = ClusterSetup(
            tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus}, knobs=knobs, wire=True
        )
        for number in range(5):
            assert harness.wait(harness.clerk.put(f"k{number}", "v" * 50_000, timeout=3)) is None
        harness.end()
