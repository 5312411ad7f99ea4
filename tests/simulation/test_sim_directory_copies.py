"""A member whose directory is replaced by an older copy stops by itself, and returns as a non-voting copy."""

import pytest

from tests.simulation.test_sim_cluster import ClusterSetup
from twisted_kv.consensus.types import Entry, HardState, Position, Restored
from twisted_kv.errors import Unavailable
from twisted_kv.operations.cluster_status.availability import find_outages
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.simulation.world.directory_copies import DirectoryCopies
from twisted_kv.testing import SimulatedCluster


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_an_outdated_directory_is_detected_and_replaced(tmp_path, consensus):
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus})
    world, cluster = harness.world, harness.cluster
    name = next(name for name in cluster.groups[100] if name != cluster.leader(100))
    cluster.copy_directory(name)
    assert not cluster.can_restore_copy(name), "the member is dead"
    cluster.restart(name)
    assert cluster.settle()
    for number in range(5):
        harness.wait(harness.clerk.put("k", str(number)))
    assert world.run_until(lambda: cluster.can_restore_copy(name), 10)
    cluster.restore_copy(name)
    cluster.restart(name)
    assert world.run_until(lambda: "outdated directory detected" in world.reached, 10)
    world.run_for(5)
    assert cluster.settle()
    assert cluster.machine(name).status().keys == 1
    assert harness.cluster.replica(name).status().voter
    harness.end()


def log(last, term=1, vote=0):
    return Restored(HardState(term, vote), Position(0, 0), tuple(Entry(index, 1, ()) for index in range(1, last + 1)))


@pytest.mark.parametrize(
    ("now", "leader", "others", "chained", "harmless"),
    [
        (log(5), log(5), [log(5), log(5)], True, True),
        (log(3), log(5), [log(5), log(5)], True, False),
        (log(5), log(5), [log(5), log(4)], True, False),
        (log(5), log(4), [log(4), log(4)], True, False),
        (log(5, 2), log(5), [log(5), log(5)], True, False),
        (log(5), log(5, 2), [log(5, 2), log(5)], True, False),
        (log(5, 2), log(5, 2), [log(5, 2), log(5, 2)], True, True),
        (log(5, 2), log(5, 2), [log(5, 2), log(5, 2)], False, False),
    ],
)
def test_a_copy_may_be_restored_if_all_others_have_the_lost_entries(tmp_path, now, leader, others, chained, harmless):
    path, copies = str(tmp_path / "one"), DirectoryCopies()
    (tmp_path / "one").mkdir()
    assert not copies.can_restore(path, now, leader, others, chained), "there is no copy"
    copies.take(path, log(3))
    assert copies.can_restore(path, now, leader, others, chained) is harmless


@pytest.mark.long
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("restored", [2, 3])
@pytest.mark.parametrize("has_left", [False, True])
def test_outdated_directories_of_a_majority_are_noticed(tmp_path, consensus, restored, has_left):
    """The server that has all entries leads again. If none has them, the group does not serve, and says why."""
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus})
    world, cluster = harness.world, harness.cluster
    names = cluster.groups[100]
    harness.wait(harness.clerk.put("k", "before"))
    for name in names:
        cluster.copy_directory(name)
        cluster.restart(name)
        assert cluster.settle()
    for number in range(5):
        harness.wait(harness.clerk.put("k", str(number)))
    world.run_for(MEMBER_SETTINGS.report_seconds + 3)
    admin = cluster.controller_clerk("administrator")
    if has_left:  # it keeps its data for the next group
        harness.wait(admin.leave([100]))
    for name in names[:restored]:
        cluster.restore_copy(name)
    for name in names[restored:]:
        cluster.kill(name)
    for name in names:
        cluster.restart(name)
    if restored < len(names):
        if has_left:
            harness.wait(admin.join({100: cluster.endpoints(100)}))
        assert harness.wait(harness.clerk.get("k")) == "4"
    else:
        world.run_for(15)
        assert cluster.leader(100) is None
        statuses = [cluster._running[name].member.status() for name in names]
        assert min(status.missing for status in statuses) >= 5
    for name in cluster.alive:
        cluster.kill(name)


@pytest.mark.long
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("late_seconds", [5, 30])
def test_outdated_directories_are_noticed_when_the_controllers_start_later(tmp_path, consensus, late_seconds):
    harness = ClusterSetup(tmp_path, groups={100: 3}, controllers=1, consensus={100: consensus})
    world, cluster = harness.world, harness.cluster
    names = cluster.groups[100]
    paths = {name: cluster.copy_for_stray(name) for name in names}
    for number in range(9):
        harness.wait(harness.clerk.put("k", str(number)))
    world.run_for(MEMBER_SETTINGS.report_seconds + 3)
    for name in cluster.alive:
        cluster.lose(name)
    for name in names:
        cluster.start_stray(name, paths[name])
    read = []
    harness.clerk.get("k", "lost", timeout=20).addBoth(read.append)
    world.run_for(late_seconds)
    cluster.bring_back("ctl-1")
    world.run_for(20)
    assert read[0].check(Unavailable)
    statuses = [server.member.status() for server in cluster.strays.running.values()]
    assert [(status.leader, status.missing >= 9) for status in statuses] == [(0, True)] * 3
    cluster.strays.stop(*names)
    cluster.kill("ctl-1")


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("is_leader_paused", [False, True])
def test_an_older_copy_makes_no_majority_with_a_member_that_was_paused(consensus: str, is_leader_paused: bool) -> None:
    """The paused one has not started again, so it knows nothing of the report."""
    with SimulatedCluster(groups=1, controllers=1, consensus=consensus) as cluster:
        inner, clerk = cluster._cluster, cluster.clerk()
        cluster.run(clerk.put("key", "old"))
        leader = cluster.leader(100)
        copied, *others = [name for name in inner.groups[100] if name != leader]
        paused, complete = (leader, *others) if is_leader_paused else (*others, leader)
        inner.copy_directory(copied)
        cluster.restart(copied)
        cluster.pass_time(2)
        cluster.partition([paused], [copied, complete])  # else all messages would arrive afterwards
        inner.pause(paused, frozen=True)
        for _ in range(20):
            cluster.run(clerk.put("key", "new"))
        cluster.pass_time(20)
        cluster.kill(complete)
        inner.restore_copy(copied)
        cluster.restart(copied)
        cluster.pass_time(3)
        inner.hub.heal()
        inner.resume(paused)
        with pytest.raises(Unavailable):
            cluster.run(clerk.get("key"))
        statuses = [MemberStatus.combined(inner.running(name).member.status()) for name in (copied, paused)]
        assert find_outages(0, [], {100: 3}, {100: statuses})[-1].missing >= 20
