"""Scripted faults have the intended effect, and correct cores survive them."""

import pytest

from twisted_kv.consensus.raft.log import Log
from twisted_kv.consensus.read_index import ReadQueue
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cores.fuzzer.cluster import ClusterSettings, CoreCluster
from twisted_kv.simulation.cores.fuzzer.scripted_faults import (
    OneFollowerAhead,
    SlowIsolatedLeader,
    SlowSavingLeader,
    TransferWithoutVotes,
)
from twisted_kv.simulation.world.world import World


@pytest.fixture(params=[RAFT, PAXOS], ids=lambda kind: kind.name)
def kind(request: pytest.FixtureRequest) -> CoreKind:
    kind_of_core: CoreKind = request.param
    return kind_of_core


def working_cluster(seed: int, size: int = 3, kind: CoreKind = RAFT) -> CoreCluster:
    settings = CoreSettings(election_ticks=5, entry_bytes_max=1)
    cluster = CoreCluster(World(seed), ClusterSettings(size, settings, 0.7, False, 0, ()), kind)
    cluster.restart_all()
    for _ in range(60):
        cluster.run_turn()
    return cluster


@pytest.mark.long
@pytest.mark.parametrize("size", [3, 5])
def test_a_slow_isolated_leader_has_a_successor(kind: CoreKind, size: int) -> None:
    """Only a late answer could let it return an old state."""
    turns_with_two_leaders = 0
    for seed in range(1, 9):
        cluster = working_cluster(seed, size, kind)
        [leader] = cluster.leaders
        script = SlowIsolatedLeader(cluster, leader)
        while script.turn():
            cluster.run_turn()
            turns_with_two_leaders += len(cluster.leaders) > 1 and leader in cluster.leaders
        assert cluster.violations == ()
    assert turns_with_two_leaders > 8


@pytest.mark.slow
def test_the_only_follower_with_new_entries_loses_its_disk(kind: CoreKind) -> None:
    cluster = working_cluster(3, 5, kind)
    script = OneFollowerAhead(cluster, cluster.leaders[0])
    while script.turn():
        cluster.run_turn()
    assert cluster.violations == () and len(cluster.wiped) == 1


@pytest.mark.slow
def test_a_failed_leadership_transfer_leads_to_a_newer_term(kind: CoreKind) -> None:
    """The leader learns of the newer term, and the group elects a leader again."""
    ahead = 0
    for seed in range(1, 11):
        cluster = working_cluster(seed, kind=kind)
        [leader] = cluster.leaders
        script = TransferWithoutVotes(cluster, leader)
        while script.turn():
            cluster.run_turn()
            ahead += max(member.status.term for member in cluster.members) > leader.status.term and leader.is_leader
        cluster.calm()
        cluster.network.drop_withheld()
        for _ in range(80):
            cluster.run_turn()
        assert cluster.violations == () and len(cluster.leaders) == 1
        assert len({member.status.term for member in cluster.members}) == 1
    assert ahead > 2


def violations_after(make_script: type[SlowIsolatedLeader] | type[SlowSavingLeader], seeds: int) -> set[str]:
    """Return the checkers that report something when the script runs on working clusters."""
    found: set[str] = set()
    for seed in range(1, seeds + 1):
        cluster = working_cluster(seed)
        script = make_script(cluster, cluster.leaders[0])
        while script.turn():
            cluster.run_turn()
        cluster.calm()
        cluster.restart_all()
        for _ in range(60):
            cluster.run_turn()
        found |= {violation.checker for violation in cluster.violations}
    return found


@pytest.mark.slow
@pytest.mark.pure
def test_reads_that_join_a_round_in_progress_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The answers to that round were sent before the read began, so they do not confirm it."""
    original = ReadQueue.start_round

    def joined(reads: ReadQueue, commit: int) -> bool:
        if reads._rounds:
            reads._rounds[-1][2].extend(reads._waiting)
            reads._waiting = []
        return original(reads, commit)

    assert violations_after(SlowIsolatedLeader, 4) == set()
    monkeypatch.setattr(ReadQueue, "start_round", joined)
    assert checkers.LINEARIZABLE in violations_after(SlowIsolatedLeader, 4)


@pytest.mark.slow
@pytest.mark.pure
def test_a_log_truncated_only_in_memory_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The deleted entries would exist again after a restart."""
    original = Log.truncate_from

    def forgetful(log: Log, index: int) -> None:
        change, saved = log._cut, log.saved
        original(log, index)
        if index > saved:
            log._cut = change

    assert violations_after(SlowSavingLeader, 6) == set()
    monkeypatch.setattr(Log, "truncate_from", forgetful)
    assert checkers.LOG_MATCHING in violations_after(SlowSavingLeader, 6)
