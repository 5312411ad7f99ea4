"""A replica whose state differs from that of a majority stops by itself; the others go on (Security 16).

The tests change a value in the memory of one server without a log entry, like a flipped bit or a bug of one version.
"""

from typing import Any

import pytest

from tests.scenarios.cluster_harness import SHARDS, ClusterHarness
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.state_machine.configuration import shard_of

GID = 100
KNOBS = DEFAULT_KNOBS.changed(compare_seconds=2.0)


def start_group(make_harness: Any, log_bytes_max: int = 1 << 20) -> ClusterHarness:
    """Return a group of three that compares its data every two seconds and contains some keys."""
    harness: ClusterHarness = make_harness({GID: 3}, log_bytes_max=log_bytes_max, knobs=KNOBS)
    harness.violations_expected = True
    harness.join(GID)
    for number in range(20):
        harness.wait(harness.clerk.put(f"k{number}", f"v{number}"))
    return harness


def corrupt(harness: ClusterHarness, name: str, to_disk: bool = False) -> None:
    """Change a value in the memory of a server; with ``to_disk``, the next checkpoint contains it."""
    contents = harness.cluster.machine(name).shard_table.serving[shard_of("k1", SHARDS)].contents
    record = contents.keys.records["k1"].replace("v1", "w1")
    contents.keys.records["k1"] = record
    if to_disk:
        contents.keys._changed_records["k1"] = record


def stopped(harness: ClusterHarness) -> list[str]:
    """Return the servers that stopped by themselves, in order."""
    return [event.actor for event in harness.world.trace.notable_events if event.what == "stops by itself"]


@pytest.mark.slow
def test_equal_replicas_keep_running(make_harness: Any) -> None:
    harness = start_group(make_harness)
    harness.world.run_for(20.0)
    assert stopped(harness) == []
    assert harness.cluster._running[harness.leader(GID)].member.stats.comparisons["same"] >= 5


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_corrupted_replica_stops_and_the_others_serve(make_harness: Any, role: str) -> None:
    """Fails if the leader does not check itself, or if a correct replica stops because another one differs."""
    harness = start_group(make_harness)
    corrupted = harness.leader(GID) if role == "leader" else harness.followers(GID)[0]
    corrupt(harness, corrupted)
    assert harness.world.run_until(lambda: corrupted not in harness.cluster.alive, 30.0)
    assert stopped(harness) == [corrupted]
    assert harness.wait(harness.clerk.get("k1")) == "v1"
    # Its files are correct, so it agrees with the others after the restart.
    harness.world.run_for(20.0)
    assert stopped(harness) == [corrupted]
    assert corrupted in harness.cluster.alive


@pytest.mark.slow
def test_a_replica_corrupted_on_disk_stops_again_until_it_is_wiped(make_harness: Any) -> None:
    harness = start_group(make_harness, log_bytes_max=300)
    corrupted = harness.followers(GID)[0]
    corrupt(harness, corrupted, to_disk=True)
    for number in range(20):
        harness.wait(harness.clerk.put(f"k{2 + number}", "later"))
    harness.world.run_for(20.0)
    assert len(stopped(harness)) > 1 and set(stopped(harness)) == {corrupted}
    harness.cluster.wipe(corrupted)
    before = len(stopped(harness))
    if corrupted not in harness.cluster.alive:
        harness.start(corrupted)
    harness.world.run_for(20.0)
    assert len(stopped(harness)) == before
    assert harness.cluster.replica(corrupted).status().voter  # type: ignore[union-attr]
    assert harness.wait(harness.clerk.get("k1")) == "v1"


@pytest.mark.slow
def test_without_an_agreeing_majority_no_replica_stops(make_harness: Any) -> None:
    harness = start_group(make_harness)
    down, corrupted = harness.followers(GID)
    harness.kill(down)
    corrupt(harness, corrupted)
    harness.world.run_for(20.0)
    assert stopped(harness) == []
    harness.start(down)
    assert harness.world.run_until(lambda: stopped(harness) == [corrupted], 30.0)
