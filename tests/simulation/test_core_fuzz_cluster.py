"""A cluster of consensus cores: turns, kills, lost disks, and the same run for the same seed."""

import pytest

from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Role
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster, RequestRates
from twisted_kv.simulation.world.world import World


@pytest.fixture(params=[RAFT, PAXOS], ids=lambda kind: kind.name)
def kind(request: pytest.FixtureRequest) -> CoreKind:
    kind_of_core: CoreKind = request.param
    return kind_of_core


def make_cluster(kind: CoreKind, seed: int = 1, size: int = 3, eager: float = 0.7) -> CoreCluster:
    cluster = CoreCluster(World(seed), ClusterSettings(size, CoreSettings(), eager, False, 0, ()), kind)
    cluster.restart_all()
    return cluster


def after_turns(cluster: CoreCluster, turns: int) -> CoreCluster:
    for _ in range(turns):
        cluster.run_turn()
    assert cluster.violations == ()
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize("size", [3, 5])
def test_without_faults_there_is_one_election_and_requests_are_answered(kind: CoreKind, size: int) -> None:
    cluster = after_turns(make_cluster(kind, size=size), 200)
    assert len(cluster.elections) == 1 and cluster.cluster_checker.done > 100 and cluster.kill_count == 0


@pytest.mark.slow
def test_runs_of_one_seed_are_identical(kind: CoreKind) -> None:
    one, two, other = (after_turns(make_cluster(kind, seed), 80).world.trace.digest() for seed in (1, 1, 2))
    assert one == two != other


@pytest.mark.slow
def test_a_killed_member_restarts_and_catches_up(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 60)
    cluster.restart_delays = (5,)
    cluster.kill(cluster.leaders[0], False)
    after_turns(cluster, 4)
    assert sum(member.up for member in cluster.members) == 2
    after_turns(cluster, 60)
    assert len(cluster.leaders) == 1 and all(member.up for member in cluster.members)


@pytest.mark.slow
def test_a_wiped_member_returns_as_a_non_voting_copy(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 60)
    follower = next(member for member in cluster.members if not member.is_leader)
    may_wipe = [cluster.can_wipe]
    cluster.wipe(follower)
    assert [*may_wipe, cluster.can_wipe] == [True, False]
    assert cluster.wiped == [follower.number]
    after_turns(cluster, 60)
    assert follower.status.role is Role.LEARNER and follower.machine.index > 60


@pytest.mark.slow
def test_a_paused_member_gets_no_messages(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 60)
    follower = next(member for member in cluster.members if not member.is_leader)
    follower.is_paused = True
    last = follower.status.last
    after_turns(cluster, 20)
    assert follower.status.last == last
    follower.is_paused = False
    after_turns(cluster, 20)
    assert follower.status.last > last


@pytest.mark.slow
def test_members_are_killed_at_crash_points(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 60)
    cluster.crash_points = {"after commit": 0.2}
    after_turns(cluster, 60)
    assert cluster.kill_count > 3 and cluster.world.reached["killed at a crash point"] == cluster.kill_count
    cluster.calm()
    cluster.restart_all()
    after_turns(cluster, 60)
    assert len(cluster.leaders) == 1


@pytest.mark.slow
def test_all_members_are_down_and_restart(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 60)
    done = cluster.cluster_checker.done
    for member in cluster.members:
        cluster.kill(member, True)
    assert cluster.world.reached["whole group down"] == 1
    after_turns(cluster, 80)
    assert cluster.cluster_checker.done > done and len(cluster.leaders) == 1


@pytest.mark.slow
def test_an_outdated_copy_of_a_directory_is_detected_and_no_violation(kind: CoreKind) -> None:
    cluster = after_turns(make_cluster(kind), 20)
    follower = next(member for member in cluster.members if not member.is_leader)
    follower.copy_directory()
    after_turns(cluster, 20)
    cluster.load = RequestRates(0.0, 0.0)
    after_turns(cluster, 10)
    assert cluster.can_restore_copy(follower)
    cluster.restore_copy(follower)
    after_turns(cluster, 60)
    assert cluster.world.reached["outdated directory detected"] == 1 and cluster.wiped == [follower.number]
