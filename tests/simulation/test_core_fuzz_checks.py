"""Each check of a cluster of cores reports a seeded violation, and only that."""

from collections.abc import Callable
from typing import Any

import pytest

from twisted_kv.consensus import leadership
from twisted_kv.consensus.raft import election, replication
from twisted_kv.consensus.raft.roles import Leader
from twisted_kv.consensus.raft.state import State
from twisted_kv.consensus.settings import CoreSettings
from twisted_kv.consensus.types import Entry, Position
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.cores.fuzzer.checker import CoreClusterChecker
from twisted_kv.simulation.cores.fuzzer.cluster import (
    ClusterSettings,
    CoreCluster,
    CoreMember,
    RequestRates,
)
from twisted_kv.simulation.cores.fuzzer.stores import MachineState
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreView, Disk, RaftAdapter
from twisted_kv.simulation.world.world import World

ONE, TWO = Entry(1, 1), Entry(2, 1, (b"1",))
VOTERS = frozenset({1, 2, 3})


class CheckedMembers:
    """Three members that are not running, and their checker."""

    def __init__(self) -> None:
        self.found: list[tuple[str, str]] = []
        self.view = CoreView(False, 1, 2, Position(), (ONE, TWO))
        core = RaftAdapter()
        self.checker = CoreClusterChecker(lambda *finding: self.found.append(finding), core, lambda member: self.view)
        no_group: Any = None
        self.members = [CoreMember(no_group, core, number, 4) for number in sorted(VOTERS)]
        self.checker.members = self.members

    def holds(self, *disks: Disk) -> None:
        for member, disk in zip(self.members, disks, strict=True):
            member.log.disk = disk

    def commits(self, member: CoreMember) -> None:
        """Let this member report all its entries as committed."""
        status: Any = type("Status", (), {"commit": self.view.commit})
        member.core = type("Core", (), {"status": lambda self: status})()
        self.checker.on_core_changed(member)


FULL, EMPTY = Disk(entries=(ONE, TWO)), Disk()


def test_committed_entries_are_on_a_majority_of_the_disks() -> None:
    checked = CheckedMembers()
    checked.holds(FULL, FULL, EMPTY)
    checked.commits(checked.members[0])
    assert checked.found == []
    checked.members[1].log.disk = EMPTY
    checked.checker.on_log_truncated(checked.members[1])
    assert [name for name, _ in checked.found] == [checkers.ON_MAJORITY]


def test_a_disk_that_was_wiped_counts_as_it_was_then() -> None:
    checked = CheckedMembers()
    checked.holds(FULL, FULL, EMPTY)
    checked.checker.on_wiped(checked.members[1])
    checked.members[1].log.disk = EMPTY
    checked.commits(checked.members[0])
    assert checked.found == []
    checked = CheckedMembers()
    checked.holds(FULL, EMPTY, EMPTY)
    checked.checker.on_wiped(checked.members[1])
    checked.members[1].log.disk = FULL
    checked.commits(checked.members[0])
    assert [name for name, _ in checked.found] == [checkers.ON_MAJORITY], "a non-voting copy does not count"


def test_committing_entries_without_having_them_is_detected() -> None:
    checked = CheckedMembers()
    checked.view = CoreView(False, 1, 5, Position(), (ONE, TWO))
    checked.commits(checked.members[0])
    assert checked.found[0][0] == checkers.STATE_MACHINE_SAFETY


def test_members_with_the_same_applied_index_have_the_same_state() -> None:
    checked = CheckedMembers()
    for member, entry in zip(checked.members, (ONE, ONE, Entry(1, 2)), strict=True):
        assert checked.found == []
        member.machine = MachineState().with_entry(entry)
        checked.checker.on_applied(member, entry)
    assert [name for name, _ in checked.found] == [checkers.EQUAL_DIGESTS]


def test_acknowledged_commands_are_those_of_the_entry() -> None:
    checked = CheckedMembers()
    checked.checker.on_acknowledged(checked.members[0], TWO, (b"1",))
    assert checked.found == [] and checked.checker.done == 1
    checked.checker.on_acknowledged(checked.members[0], TWO, (b"2",))
    assert [name for name, _ in checked.found] == [checkers.DURABLE]


def test_a_read_returns_everything_acknowledged_before_it_began() -> None:
    checked = CheckedMembers()
    checked.checker.on_read_started(1)
    checked.checker.on_acknowledged(checked.members[0], TWO, (b"1",))
    checked.checker.on_read_started(2)
    checked.checker.on_read_started(3)
    checked.checker.on_reads_abandoned([3])
    assert [token for token, _ in checked.checker.history.reads] == [1, 2]
    stale = checked.members[1]
    checked.checker.on_read_answered(stale, 1)
    assert checked.found == []
    checked.checker.on_read_answered(stale, 2)
    assert [name for name, _ in checked.found] == [checkers.LINEARIZABLE]


# ── with real cores ────────────────────────────────────────────────────────────────────────────────


def violations_after(inject: Callable[[CoreCluster], None], turns: int = 60) -> set[str]:
    """Return the checkers that report something when this fault is injected into a working cluster."""
    cluster = CoreCluster(World(3), ClusterSettings(3, CoreSettings(election_ticks=5), 1.0, False, 0, ()))
    cluster.load = RequestRates(1.0, 1.0)
    cluster.restart_all()
    for _ in range(60):
        cluster.run_turn()
    inject(cluster)
    for _ in range(turns):
        cluster.run_turn()
    return {violation.checker for violation in cluster.violations}


def isolate_the_leader(cluster: CoreCluster) -> None:
    leader = cluster.leaders[0].number
    cluster.network.cut = {link for other in cluster.voters - {leader} for link in ((leader, other), (other, leader))}


def test_an_isolated_leader_steps_down_and_no_isolated_member_enters_a_term() -> None:
    assert violations_after(isolate_the_leader) == set()


@pytest.mark.pure
def test_entering_a_term_without_messages_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without pre-votes, an isolated node starts elections (Raft thesis §9.6)."""

    def at_once(state: State) -> None:
        election.start_election(state, transfer=False)

    monkeypatch.setattr(election, "start_pre_vote", at_once)
    assert checkers.MEMBER_KEEPS_TERM in violations_after(isolate_the_leader)


@pytest.mark.pure
def test_a_leader_without_a_quorum_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft thesis §6.2."""
    monkeypatch.setattr(leadership, "keeps_quorum", lambda state, role: True)
    assert violations_after(isolate_the_leader) == {checkers.LEADER_HAS_MAJORITY}


@pytest.mark.slow
@pytest.mark.pure
def test_a_leader_that_counts_unsaved_entries_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's own entry counts for the majority only after its save."""
    honest = replication.advance_commit

    def hasty(state: State, role: Leader) -> None:
        saved, state.log.saved = state.log.saved, state.log.last
        honest(state, role)
        state.log.saved = saved

    def slow_leader(cluster: CoreCluster) -> None:
        cluster.save_delays_of = {cluster.leaders[0].number: (3,)}
        other = next(member for member in cluster.members if not member.is_leader)
        cluster.network.cut = {(one, other.number) for one in cluster.voters}

    assert violations_after(slow_leader) == set()
    monkeypatch.setattr(replication, "advance_commit", hasty)
    assert checkers.ON_MAJORITY in violations_after(slow_leader)
