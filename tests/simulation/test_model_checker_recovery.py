"""The model checker recovers a group from the disks of every state, and finds seeded errors in membership/recovery."""

import time

import pytest

from twisted_kv.consensus.types import Entry, HardState
from twisted_kv.replica.membership import recovery
from twisted_kv.simulation.cores.model_checker import recovery as checker
from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS, Disk
from twisted_kv.simulation.cores.model_checker.engine import exhaust
from twisted_kv.simulation.cores.model_checker.model import ClusterModel

pytestmark = pytest.mark.pure

FORMER_LEADER = {
    "raft": {1: Disk(HardState(1, 1), entries=(Entry(1, 1), Entry(2, 1))), 2: Disk(HardState(1, 1))},
    "paxos": {1: Disk(HardState(1001), entries=(Entry(1, 1001, (b"9",)),)), 2: Disk(HardState(1001))},
}
"""Node 1 has led, and has entries that the next leader may replace."""


def find_violation(core: str, disks: dict[int, Disk] | None = None) -> str:
    model = ClusterModel(CORE_ADAPTERS[core], {"elections": 1, "proposals": 1, "recoveries": 1}, disks=disks)
    path = exhaust(model, clock=time.process_time).path
    return "" if path is None else path.text


@pytest.mark.long
@pytest.mark.parametrize("core", CORE_ADAPTERS)
@pytest.mark.parametrize("event", ["crashes", "additions"])
def test_every_recovery_after_one_election(core: str, event: str) -> None:
    model = ClusterModel(CORE_ADAPTERS[core], {"elections": 1, event: 1, "recoveries": 1})
    search = exhaust(model, clock=time.process_time)
    assert search.exhausted and search.path is None and model.counts.endswith(" recoveries")


@pytest.mark.long
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_every_recovery_with_the_entries_of_a_former_leader(core: str) -> None:
    assert find_violation(core, FORMER_LEADER[core]) == ""


@pytest.mark.slow
def test_raft_logs_ranked_by_their_length(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft §5.4.1."""
    monkeypatch.setattr(recovery, "_rank", lambda survivor: (survivor.last.index, 0))
    assert find_violation("raft", FORMER_LEADER["raft"]).startswith("recovery keeps committed entries: ")


@pytest.mark.slow
def test_paxos_slots_taken_from_one_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Paxos Made Simple §2.2: its value may have been replaced in a higher ballot."""
    monkeypatch.setattr(recovery, "_with_slots_for", lambda chosen, survivors: [chosen])
    assert find_violation("paxos", FORMER_LEADER["paxos"]).startswith("recovery keeps committed entries: ")


def test_a_majority_that_is_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "is_quorum", lambda found, voters: found == voters)
    assert find_violation("raft").startswith("recovery refuses exactly a majority: ")


def test_a_majority_without_a_committed_entry() -> None:
    recoveries = checker.RecoveryChecker(CORE_ADAPTERS["raft"], frozenset({1, 2, 3}), {})
    found = recoveries.find_violation((Entry(1, 1),), (Disk(), Disk(), Disk(HardState(1), entries=(Entry(1, 1),))))
    assert found.startswith("recovery from a majority loses nothing: ") and found.endswith("directories 1, 2)")


@pytest.mark.slow
def test_a_recovery_in_two_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first one deletes the slots that the second one replaces."""

    def save(log: checker.RecordingLog, result: recovery.Recovery) -> None:
        log.begin_epoch({}, result.survivor.hard_state, result.entries[0].index, ())
        recovery.save_recovery(log, result)

    monkeypatch.setattr(checker, "save_recovery", save)
    assert find_violation("paxos").startswith("recovery can be repeated: a crash after write 1 ")


def test_a_recovered_log_without_its_count_of_decided_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    last_entry = recovery.last_entry
    monkeypatch.setattr(recovery, "last_entry", lambda following, start, _: last_entry(following, start, False))
    assert find_violation("paxos").startswith("recovered core commits: ")


def test_a_recovery_that_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "_rank", lambda survivor: survivor.entries[-1].index)
    assert find_violation("raft").startswith("recovery succeeds: IndexError")


def test_limits_that_cannot_be_combined_are_refused() -> None:
    with pytest.raises(ValueError, match="recoveries: there can be none with wipes"):
        ClusterModel(CORE_ADAPTERS["raft"], {"removals": 1, "wipes": 1, "recoveries": 1})
