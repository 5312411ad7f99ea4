"""The steps that coordinators send in typical cases, so that a change of the schedule shows up as a diff."""

from itertools import groupby

import pytest

from tests.scenarios.bank_cluster import opened_bank
from twisted_kv import Increment
from twisted_kv.errors import KVError
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.state_machine.commit_commands import NO_WAIT, AskHome, Forget
from twisted_kv.transport.protocol import SHARD_FINISH

pytestmark = pytest.mark.slow


@pytest.fixture
def bank():
    with opened_bank() as opened:
        opened.cluster.pass_time(1)  # until the groups have raised their feature level
        yield opened


@pytest.fixture
def transcript(bank, monkeypatch):
    """A function that returns the steps sent since its last call. Repetitions and cleanup are left out."""
    lines, send = [], StepSender.send

    def record(sender, gid, step, wait=NO_WAIT, is_probe=False, weight=0):
        if not isinstance(step, (AskHome, Forget)):
            name = "probe" if is_probe else type(step).__name__
            lines.append(f"{sender._gid} -> {gid} {name}{', may wait' if wait.seconds else ''}")
        return send(sender, gid, step, wait, is_probe, weight)

    def take():
        taken, lines[:] = [line for line, _ in groupby(lines)], []
        return taken

    monkeypatch.setattr(StepSender, "send", record)
    return take


def test_the_coordinator_reserves_its_own_part_and_locks_the_other(bank, transcript):
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    bank.cluster.settle()
    assert transcript() == ["100 -> 101 LockPart", "100 -> 100 Conclude", "100 -> 101 FinishPart"]


def test_the_own_part_is_concluded_after_the_votes_of_all_other_groups(bank, transcript):
    bank.cluster.run(bank.clerk.transact((), [*map(Increment, reversed(bank.accounts))]))
    bank.cluster.settle()
    assert transcript() == [
        "102 -> 100 LockPart",
        "102 -> 101 LockPart",
        "102 -> 102 Conclude",
        "102 -> 100 FinishPart",
        "102 -> 101 FinishPart",
    ]


def test_a_part_waits_in_the_queue_only_after_it_has_met_a_lock(bank, transcript):
    bank.withheld.add(SHARD_FINISH)
    bank.cluster.run(bank.transfer(bank.ann, bank.bob))
    transcript()
    waiting = bank.transfer(bank.ann, bank.bob)
    bank.cluster.pass_time(0.2)
    assert transcript() == ["100 -> 101 LockPart", "100 -> 101 LockPart, may wait"]
    bank.deliver()
    bank.cluster.run(waiting)
    bank.cluster.settle()
    assert transcript() == ["100 -> 100 Conclude", "100 -> 101 FinishPart"]


def test_a_retry_probes_a_group_that_is_down_before_it_locks_the_others(bank, transcript):
    bank.cluster.kill(*bank.cluster.groups[102])
    with pytest.raises(KVError):
        bank.cluster.run(bank.clerk.transact((), [*map(Increment, bank.accounts)], timeout=5.0))
    assert transcript() == [
        "100 -> 101 LockPart",
        "100 -> 102 LockPart",
        "100 -> 100 Decide",
        "100 -> 101 FinishPart",
        "100 -> 102 probe",
        "100 -> 100 Decide",
        "100 -> 102 probe",
    ]
