"""A member: the order in which it executes a Ready, what it loses when it is killed, checkpoints and snapshots."""

from typing import Any

import pytest

from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Role
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster, CoreMember, Killed, RequestRates
from twisted_kv.simulation.world.world import World

SETTING = ClusterSettings(3, CoreSettings(), 1.0, False, 0, ())


@pytest.fixture(params=[RAFT, PAXOS], ids=lambda kind: kind.name)
def kind(request: pytest.FixtureRequest) -> CoreKind:
    kind_of_core: CoreKind = request.param
    return kind_of_core


def make_cluster(kind: CoreKind, **changes: Any) -> CoreCluster:
    """Return a cluster with a leader."""
    cluster = CoreCluster(World(7), SETTING, kind)
    cluster.load = RequestRates(0.0, 0.0)
    cluster.restart_all()
    for _ in range(60):
        cluster.run_turn()
    assert len(cluster.leaders) == 1
    for name, value in changes.items():
        setattr(cluster, name, value)
    return cluster


def after_turns(cluster: CoreCluster, turns: int) -> CoreCluster:
    for _ in range(turns):
        cluster.run_turn()
    assert cluster.violations == ()
    return cluster


def propose(cluster: CoreCluster, *commands: bytes) -> CoreMember:
    """Propose commands at the leader, and return it."""
    leader = cluster.leaders[0]
    for command in commands:
        assert leader.propose(command)
    cluster.process_readys(leader)
    return leader


def test_proposed_commands_are_applied_by_all_members(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    leader = propose(cluster, b"1", b"2")
    after_turns(cluster, 8)
    assert cluster.cluster_checker.done == 2
    assert {member.machine for member in cluster.members} == {leader.machine}
    assert leader.machine.index == leader.status.last


def test_a_follower_refuses_commands_and_reads(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    follower = next(member for member in cluster.members if not member.is_leader)
    assert not follower.propose(b"1") and not follower.read(1)


def test_a_read_is_answered_after_a_quorum_has_confirmed_it(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    leader = cluster.leaders[0]
    cluster.network.cut = {(other, leader.number) for other in cluster.voters}
    cluster.send_read(leader)
    cluster.process_readys(leader)
    cluster.run_turn()
    assert cluster.cluster_checker.done == 0
    cluster.network.cut = set()
    after_turns(cluster, 8)
    assert cluster.cluster_checker.done == 1


@pytest.mark.parametrize("durable", [True, False])
def test_a_save_in_progress_reaches_the_disk_or_not(kind: CoreKind, durable: bool) -> None:
    cluster = make_cluster(kind, save_delays=(50,))
    leader = propose(cluster, b"1")
    last = leader.log.disk.last
    assert leader.saving is not None and leader.saving.must_save
    cluster.kill(leader, durable)
    assert leader.log.disk.last == last + durable
    leader.start()
    assert leader.store.restore().entries[-1].index == last + durable
    assert cluster.violations == ()


def test_a_hung_save_is_reported_to_the_core(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    leader = cluster.leaders[0]
    cluster.save_delays_of = {leader.number: (500,)}
    propose(cluster, b"1")
    after_turns(cluster, SETTING.settings.election_ticks + 3)
    assert leader.is_stalled and leader.status.role is not Role.LEADER and cluster.leaders != [leader]


def test_a_full_disk_saves_nothing_until_there_is_space(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    leader = cluster.leaders[0]
    leader.full = True
    last = leader.log.disk.last
    propose(cluster, b"1")
    after_turns(cluster, 3)
    assert (leader.is_stalled, leader.log.disk.last) == (True, last)
    leader.full = False
    after_turns(cluster, 60)
    assert (leader.is_stalled, len({member.machine for member in cluster.members})) == (False, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("lag", "left"), [(False, 0), (True, 2)])
def test_the_log_is_truncated_at_the_newest_checkpoint_or_the_one_before(kind: CoreKind, lag: bool, left: int) -> None:
    cluster = make_cluster(kind)
    for member in cluster.members:
        member.checkpoint_interval, member.delayed_truncation = 2, lag
    for number in range(8):
        propose(cluster, b"%d" % number)
        after_turns(cluster, 8)
    leader = cluster.leaders[0]
    assert leader.machine.index - leader.rows.index < 2
    assert leader.rows.index - leader.log.disk.boundary.index == left
    cluster.kill(leader, False)
    after_turns(cluster, 60)
    assert {member.machine for member in cluster.members} == {leader.machine}


def test_a_follower_far_behind_gets_a_snapshot(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    follower = next(member for member in cluster.members if not member.is_leader)
    cluster.network.cut = {(other, follower.number) for other in cluster.voters}
    for member in cluster.members:
        member.checkpoint_interval = 2
    for number in range(8):
        propose(cluster, b"%d" % number)
        after_turns(cluster, 1)
    cluster.network.cut = set()
    after_turns(cluster, 40)
    assert cluster.world.reached["snapshot installed"] == 1
    assert follower.machine == cluster.leaders[0].machine


def test_an_installed_snapshot_without_a_log_reset_is_completed_at_the_next_start(kind: CoreKind) -> None:
    cluster = make_cluster(kind)
    follower = next(member for member in cluster.members if not member.is_leader)
    cluster.network.cut = {(other, follower.number) for other in cluster.voters}
    for member in cluster.members:
        member.checkpoint_interval = 2
    for number in range(8):
        propose(cluster, b"%d" % number)
        after_turns(cluster, 1)
    cluster.crash_points = {"after install": 1.0}
    cluster.network.cut = set()
    while cluster.kill_count == 0:
        cluster.run_turn()
    assert follower.rows.index > follower.log.disk.last
    cluster.crash_points = {}
    after_turns(cluster, 40)
    assert follower.machine == cluster.leaders[0].machine


def test_a_snapshot_that_does_not_arrive_is_requested_again(kind: CoreKind) -> None:
    cluster = make_cluster(kind, snapshot_loss=1.0)
    follower = next(member for member in cluster.members if not member.is_leader)
    cluster.kill(follower, False)
    cluster.keep_down([follower.number])
    for member in cluster.members:
        member.checkpoint_interval = 1
    for number in range(4):
        propose(cluster, b"%d" % number)
        after_turns(cluster, 3)
    cluster.restart_all()
    after_turns(cluster, 20)
    assert cluster.world.reached["snapshot failed"] and "snapshot installed" not in cluster.world.reached
    cluster.snapshot_loss = 0.0
    after_turns(cluster, 20)
    assert follower.machine == cluster.leaders[0].machine


def test_a_killed_member_does_not_finish_its_save(kind: CoreKind) -> None:
    cluster = make_cluster(kind, crash_points={"before append": 1.0})
    leader = cluster.leaders[0]
    last = leader.log.disk.last
    propose(cluster, b"1")
    assert not leader.up and leader.log.disk.last == last
    assert issubclass(Killed, Exception) and cluster.world.reached["killed at a crash point"] == 1
