"""Crash points are reported when they are reached, and a member can be killed at each of them without harm."""

import pytest

from tests.simulation.core_harness import observed
from twisted_kv.consensus.types import HardState, Ready, Restored
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.crash_points import CRASH_POINTS
from twisted_kv.simulation.nemesis.observed_member import ObservedLog
from twisted_kv.simulation.nemesis.random_limits import Knobs
from twisted_kv.simulation.world.world import World


@pytest.fixture(scope="module")
def reached_points(tmp_path_factory):
    """All crash points of a short run, as (crash point, member) in order."""
    world = World(1)
    options = ClusterOptions(1, {100: 3, 101: 2}, 4, 300, Knobs(chunk_bytes=100))
    cluster = Cluster(world, str(tmp_path_factory.mktemp("cluster")), options)
    points = []
    cluster.on_crash_point = lambda moment, member: points.append((moment, member))
    admin, clerk = cluster.controller_clerk("admin"), cluster.clerk("clerk")

    def wait(deferred):
        outcome = []
        deferred.addBoth(outcome.append)
        assert world.run_until(lambda: outcome, 60)

    wait(admin.join({100: cluster.endpoints(100)}, timeout=30))
    for number in range(20):
        wait(clerk.put(f"k{number}", "v" * 50))
    # A member is cut off until the logs no longer have what it misses.
    leader = cluster.leader(100)
    others = [name for name in cluster.groups[100] if name != leader]
    cluster.hub.partition([leader], [*others, *cluster.groups[CONTROLLERS]])
    for number in range(30):
        wait(clerk.put(f"k{number}", "w" * 50))
    cluster.hub.heal()
    assert cluster.settle()
    # A leader saves an entry that no other member has, and later gets another one at its index.
    leader = cluster.leader(100)
    others = [name for name in cluster.groups[100] if name != leader]
    cluster.hub.partition([leader], [*others, *cluster.groups[CONTROLLERS]])
    clerk.put("k0", "lost", timeout=0.2).addErrback(lambda _: None)
    assert world.run_until(lambda: cluster.leader(100) in others, 5)
    cluster.hub.heal()
    world.run_for(1)
    assert cluster.settle()
    # Shards move while clients write.
    written = []

    def write(_=None):
        if not written[200:]:
            written.append(f"k{len(written) % 20}")
            clerk.put(written[-1], "x" * 50).addBoth(write)

    write()
    wait(admin.join({101: cluster.endpoints(101)}, timeout=30))
    assert world.run_until(lambda: written[200:], 60) and cluster.settle()
    # One server of two goes on alone, until the other one is back.
    cluster.kill("g101-2")
    world.run_for(3)
    cluster.restart("g101-2")
    world.run_for(3)
    assert cluster.settle()
    for name in cluster.alive:
        cluster.kill(name)
    assert cluster.checker.violations == []
    return points


@pytest.mark.long
@pytest.mark.parametrize("moment", [moment for moment in CRASH_POINTS if moment != "before term"])
def test_every_crash_point_is_reached_in_a_normal_run(reached_points, moment):
    assert moment in {moment for moment, _ in reached_points}


def test_crash_points_before_and_after_a_step_alternate(reached_points):
    """For each member, and each kind of step."""
    members = {member for _, member in reached_points}
    for member in members:
        own_points = [moment for moment, name in reached_points if name == member]
        for what in ("vote", "campaign", "append", "cut", "checkpoint", "trim", "install", "reset"):
            steps = [
                moment.split()[0] for moment in own_points if moment.split()[1] == what and moment.split()[0] != "begin"
            ]
            steps = [when for when in steps if when in ("before", "after")]
            assert steps == ["before", "after"] * (len(steps) // 2)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before vote", "after append", "before lead", "after commit", "before configure"])
def test_a_member_killed_at_a_crash_point_does_nothing_more(tmp_path, moment):
    world = World(2)
    cluster = Cluster(world, str(tmp_path), ClusterOptions(1, {100: 3}, 4))
    killed = []

    def kill(point, member):
        if point == moment and not killed and member.startswith("g"):
            killed.append(member)
            cluster.kill(member)

    senders = []
    send = cluster.hub.send_request
    cluster.hub.send_request = lambda request: senders.append(request.source.name) or send(request)
    cluster.on_crash_point = kill
    joined = []
    cluster.controller_clerk("admin").join({100: cluster.endpoints(100)}, timeout=30).addBoth(joined.append)
    assert world.run_until(lambda: killed, 20)
    (name,) = killed
    assert name in cluster.dead
    assert name in senders
    senders.clear()
    world.run_for(1)
    assert senders
    assert name not in senders
    cluster.restart(name)
    assert world.run_until(lambda: bool(joined) and not cluster.unfinished_work(), 60)
    for member in cluster.alive:
        cluster.kill(member)
    assert cluster.checker.violations == []


class FailingLog:
    """A log store on a broken disk."""

    def save(self, ready):
        raise OSError


def test_a_failed_save_is_not_recorded():
    checker = InvariantChecker()
    checker.on_restored("g1-1", Restored())
    log = ObservedLog(FailingLog(), observed(checker), lambda: (0, 0))
    with pytest.raises(OSError):
        log.save(Ready(hard_state=HardState(7, 1)))
    checker.on_restored("g1-1", Restored())
    assert checker.violations == []
