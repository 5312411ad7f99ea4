"""The promises, rare events and invariants of Paxos."""

from random import Random

import pytest

from tests.simulation.core_harness import PaxosSetup, observed_core
from twisted_kv.consensus.paxos.messages import (
    Accept,
    Accepted,
    BallotRefused,
    Heartbeat,
    Prepare,
    PrePromiseRequest,
    Promise,
)
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.types import Entry, HardState, Position, Restored, SnapshotInstalled
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.core_kinds import DurableState
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.paxos_kind import PAXOS, is_durable


@pytest.fixture
def node():
    return PaxosSetup()


@pytest.mark.parametrize(
    ("message", "kept"),
    [
        (Accepted(1, 2, 1002, (3, 5), 3), True),
        (Accepted(1, 2, 1002, (4,), 5), False),
        (Accepted(1, 3, 1003, (3,), 3), False),
        (Promise(1, 2, 1002, 0, Position(), 0, 1, (Entry(3, 1), Entry(5, 1))), True),
        (Promise(1, 2, 1002, 0, Position(), 0, 1, (Entry(4, 1),)), False),
        (Promise(1, 3, 1003, 0, Position(), 0, 1, ()), False),
        (Prepare(1, 2, 2001, 1, False), False),
        (PrePromiseRequest(1, 2, 2001), True),
        (Accept(1, 2, 1002, 0, (Entry(9, 1002),)), True),
        (Heartbeat(1, 2, 1003, 0, 0, 0), False),
    ],
)
def test_promises_are_on_disk_before_they_are_sent(message, kept):
    """Paxos Made Simple §2.5; ballot 1002 and slots 3 and 5 are on disk."""
    assert is_durable(DurableState(1002, 2, 5, 0, {3, 5}), message) is kept


def test_nothing_is_accepted_below_an_earlier_promise():
    accepted = Accepted(2, 1, 1001, (3,), 3)
    assert is_durable(DurableState(1002, 2, 3, 1001, {3}), accepted)
    assert not is_durable(DurableState(1002, 2, 3, 1002, {3}), accepted)


def test_a_snapshot_contains_the_accepted_value():
    accepted = Accepted(2, 1, 1002, (3, 5), 3)
    assert is_durable(DurableState(1002, 2, 5, 0, {5}, boundary=4), accepted)
    assert not is_durable(DurableState(1002, 2, 5, 0, {5}, boundary=2), accepted)


def test_a_new_leader_adopts_values_and_fills_unused_slots(node):
    """Paxos Made Simple §2.2 (P2c) and §3."""
    node.lead(Entry(1, 5, (b"x",)), Entry(3, 5))
    assert node.reached == {"value adopted": 1, "no-op in a hole": 1}


def test_a_slot_chosen_out_of_order(node):
    ballot = node.lead()
    for command in (b"x", b"y"):
        node.observed.propose(command)
        node.settle()
    node.receive(node.accepted(ballot, 1))
    assert node.reached == {}
    node.receive(node.accepted(ballot, 3))
    assert node.reached == {"slot chosen out of order": 1}


def test_a_refused_proposer(node):
    node.receive(BallotRefused(2, 1, 3003))
    assert node.reached == {}
    node.win_pre_vote()
    node.receive(BallotRefused(2, 1, 5003))
    assert node.reached == {"proposer refused": 1}


def test_a_snapshot_older_than_accepted_slots(node):
    node.receive(Accept(2, 1, 1002, 0, (Entry(9, 1002, (b"x",)),)), SnapshotInstalled(9, 1002))
    assert "snapshot below accepted slots" not in node.reached
    node.receive(Accept(2, 1, 1002, 9, (Entry(12, 1002, (b"x",)),)), SnapshotInstalled(11, 1002))
    assert node.reached["snapshot below accepted slots"] == 1


def test_an_abandoned_command_can_be_chosen_or_overwritten():
    """It is recognized by its content, in whatever ballot it is chosen."""
    for command, name in ((b"first", "abandoned command committed"), (b"other", "command overwritten")):
        node = PaxosSetup()
        node.lead()
        node.observed.propose(b"first")
        node.settle()
        node.receive(Accept(2, 1, 4002, 2, (Entry(1, 4002), Entry(2, 4002, (command,)))))
        reached = {"abandoned command committed", "command overwritten"} & set(node.reached)
        assert reached == {name}


# ── each invariant violated on purpose ─────────────────────────────────────────────────────────────


def core(checker, node, *entries, ballot=1001, voters=(1, 2, 3)):
    """Return a watched core of group 1 with this state on disk."""
    restored = Restored(HardState(ballot, 0), entries=entries)
    made = PaxosNode(node, frozenset(voters), restored, Random(node))
    return observed_core(made, checker, node)


def lead(watched):
    """Let a core that is alone in its group become leader."""
    for _ in range(20):
        watched.tick()
    while (ready := watched.ready()) is not None:
        watched.advance(ready)
    return watched


def two_values_in_one_ballot(checker):
    for node, command in ((1, b"x"), (2, b"y")):
        core(checker, node, Entry(1, 1001, (command,))).step(None)


def leader_without_chosen_values(checker):
    first = lead(core(checker, 1, voters=(1,)))
    first.propose(b"x")
    lead(first)
    lead(core(checker, 2, voters=(2,), ballot=5001))


def overwritten_chosen_slot(checker):
    leader = lead(core(checker, 1, voters=(1,)))
    leader.propose(b"x")
    lead(leader)
    leader._core.slots.put(Entry(1, 9001))
    for _ in range(3):
        leader.step(None)


def two_values_chosen(checker):
    for node, command in ((1, b"x"), (2, b"y")):
        core(checker, node, Entry(1, 1000 + node, (command,)), ballot=1000 + node, voters=(node,)).step(None)
        lead(core(checker, node, Entry(1, 1000 + node, (command,)), ballot=1000 + node, voters=(node,)))


def decreasing_ballot(checker):
    watched = core(checker, 1, ballot=3001)
    watched.step(None)
    watched._core.state.ballot = 1001
    watched.step(None)


@pytest.mark.parametrize(
    ("fault", "checker"),
    [
        (two_values_in_one_ballot, checkers.LOG_MATCHING),
        (leader_without_chosen_values, checkers.LEADER_COMPLETENESS),
        (overwritten_chosen_slot, checkers.APPEND_ONLY),
        (two_values_chosen, checkers.STATE_MACHINE_SAFETY),
        (decreasing_ballot, checkers.NOT_FORGOTTEN),
    ],
)
def test_each_invariant_of_paxos_is_checked(fault, checker):
    invariant_checker = InvariantChecker(lambda name: PAXOS)
    fault(invariant_checker)
    assert checker in {violation.checker for violation in invariant_checker.violations}, invariant_checker.violations
