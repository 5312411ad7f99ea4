"""Checkers of what members must do while faults last: they report violations, and nothing else."""

import pytest

from tests.simulation.seeded_errors import SEEDED_ERRORS, CheckedCore, FailingDisk, FakeReplica, forwarded, save
from twisted_kv.consensus.raft.messages import HeartbeatAck
from twisted_kv.interfaces import LostAnswer, NotSent, SaveRefused
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.behaviour_during_faults import SaveCheckedDisk, check_stopped
from twisted_kv.transport.protocol import NotLeading, Unsettled


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("checker", SEEDED_ERRORS)
def test_each_checker_reports_its_violation(checker, monkeypatch):
    assert {violation.checker for violation in SEEDED_ERRORS[checker](monkeypatch)} == {checker}


def test_a_leader_with_answers_remains_leader():
    core = CheckedCore().lead()
    core.tick(100, answers=True)
    assert core.node.status().role.value == "leader"
    assert not core.found


def test_a_leader_without_answers_steps_down_in_time():
    core = CheckedCore().lead()
    core.replica.is_leader = False
    core.tick(100)
    assert core.node.status().role.value != "leader"
    assert not core.found


def test_a_member_without_messages_keeps_its_term():
    core = CheckedCore(FakeReplica(is_leader=False))
    assert not core.tick(100).found
    assert core.node.status().term == 1


def test_calls_may_wait_at_a_leader_and_only_briefly_at_others():
    core = CheckedCore(FakeReplica(commands=1)).lead()
    assert not core.tick(50, answers=True).found
    core = CheckedCore(FakeReplica(is_leader=False, commands=1))
    assert not core.tick(20).found
    assert {violation.checker for violation in core.tick(10).found} == {checkers.NO_STUCK_CALLS}


def test_calls_may_briefly_wait_at_a_member_that_has_led_between_two_ticks():
    core = CheckedCore(FakeReplica(is_leader=False)).tick(50).lead()
    core.replica = FakeReplica(is_leader=False, commands=1)
    core.core.step(HeartbeatAck(2, 1, core.node.state.term + 1, 0))
    core.drain()
    assert core.node.status().role.value != "leader" and not core.tick(20).found
    assert {violation.checker for violation in core.tick(10).found} == {checkers.NO_STUCK_CALLS}


def test_only_reads_with_an_index_may_begin_to_wait_at_a_follower():
    """Other calls are reported at once, if the member has not led for long."""
    core = CheckedCore(FakeReplica(is_leader=False))
    assert not core.tick(50).found
    core.replica = FakeReplica(is_leader=False, reads=1)
    core.replica._reads.confirm(1, 9)
    assert not core.tick(10).found
    assert {violation.checker for violation in core.tick(30).found} == {checkers.NO_STUCK_CALLS}
    core = CheckedCore(FakeReplica(is_leader=False))
    core.tick(50)
    core.replica = FakeReplica(is_leader=False, commands=1)
    assert {violation.checker for violation in core.tick(1).found} == {checkers.NO_STUCK_CALLS}


def test_the_time_in_which_a_member_was_paused_does_not_count():
    core = CheckedCore(FakeReplica(is_leader=False))
    core.tick(50)
    core.replica = FakeReplica(is_leader=False, reads=1)
    core.replica._reads.confirm(1, 9)
    core.tick(2)
    core.clock.advance(60)
    assert not core.tick(2).found


def test_calls_may_not_wait_at_a_leader_whose_disk_hangs():
    core = CheckedCore().lead()
    core.node.propose(b"x")
    core.drain(finish=False)
    core.replica = FakeReplica(is_leader=False, reads=1)
    found = core.tick(60, answers=True).found
    assert {violation.checker for violation in found} == {checkers.NO_STUCK_CALLS}


@pytest.mark.parametrize("replica", [None, FakeReplica(commands=3), FakeReplica(stopped=True)])
def test_a_killed_process_may_have_waiting_calls(replica):
    found = []
    check_stopped(replica, lambda *what: found.append(what), "g1-1")
    assert not found


def test_only_a_failed_save_of_unknown_outcome_counts():
    """After an error because of a full disk, nothing was saved."""
    found = []
    refusing = SaveCheckedDisk(FailingDisk(SaveRefused("full")), lambda *what: found.append(what), "g1-1")
    failing = SaveCheckedDisk(FailingDisk(OSError("no")), lambda *what: found.append(what), "g1-1")
    for disk, work in ((refusing, save), (refusing, save), (failing, len), (failing, save), (failing, len)):
        disk.run(work).addErrback(lambda failure: None)
    assert not found
    assert refusing.close().called


@pytest.mark.parametrize(
    ("error", "answer", "losses"),
    [
        (LostAnswer("late"), Unsettled(1, 2), 1),
        (NotSent("refused"), NotLeading(1, 2), 0),
    ],
)
def test_only_a_lost_answer_makes_a_forwarded_change_unknown(error, answer, losses):
    found, lost = forwarded(error, answer)
    assert not found
    assert len(lost) == losses
