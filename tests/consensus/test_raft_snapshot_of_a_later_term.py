"""A snapshot that was committed in a term which the receiver does not know (Raft Figure 13: InstallSnapshot has a
term).

In a group of five, A commits entries of term 1 in term 3. F still follows B, the leader of term 2, and fetches a
snapshot from A. If F installed it, it would acknowledge to B a log that differs from B's.
"""

from random import Random

import pytest

from twisted_kv.consensus.raft.messages import Append
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import InvariantViolated, Restored, Role, SnapshotFailed, SnapshotInstalled
from twisted_kv.replica.log.snapshots import is_of_later_term
from twisted_kv.simulation.checkers.raft_kind import RaftInvariants

A, B, C, D, F = VOTERS = (1, 2, 3, 4, 5)


class Schedule:
    def __init__(self):
        self.cores = {node: RaftNode(node, frozenset(VOTERS), Restored(), Random(node)) for node in VOTERS}
        self.links = set()
        self.entries_lost = set()
        self.invariants = RaftInvariants()

    def connect(self, *nodes):
        self.links = {(one, other) for one in nodes for other in nodes if one != other}

    def settle(self):
        for _ in range(8):
            for node, core in self.cores.items():
                while (ready := core.ready()) is not None:
                    core.advance(ready)
                    for message in (*ready.early, *ready.messages):
                        link = (node, message.to)
                        lost = link in self.entries_lost and isinstance(message, Append)
                        if link in self.links and not lost:
                            self.cores[message.to].step(message)

    def tick(self, node, count):
        for _ in range(count):
            self.cores[node].tick()
            self.settle()

    def elect(self, node, *voters):
        self.connect(node, *voters)
        for voter in voters:
            self.cores[voter].state.elapsed = 8  # an election timeout without a leader
        while self.cores[node].status().role is not Role.LEADER:
            self.tick(node, 1)
        self.check()

    def propose(self, node, count):
        for _ in range(count):
            self.cores[node].propose(b"x")
            self.settle()

    def check(self):
        self.invariants.observe(self.cores.values())


@pytest.fixture
def schedule():
    played = Schedule()
    played.elect(A, B, C, D)  # term 1, without F
    played.propose(A, 9)
    played.tick(A, 4)
    played.cores[A].compact(8)
    played.connect(*VOTERS)  # F is back and gets a snapshot offer
    played.tick(A, 4)
    played.connect(A, C)
    played.propose(A, 5)  # saved by two of five
    played.connect()
    played.tick(A, 9)
    played.entries_lost.add((B, D))
    played.elect(B, D, F)  # term 2
    played.connect(B, F)
    played.propose(B, 9)
    played.elect(A, C, D)  # term 3, in which A commits its entries of term 1
    played.tick(A, 3)
    played.check()
    played.connect(B, F)
    assert [played.cores[node].status().term for node in (A, B, F)] == [3, 2, 2]
    return played


def go_on(schedule):
    schedule.settle()
    schedule.tick(B, 2)
    schedule.check()


def test_installing_it_would_break_log_matching(schedule):
    """This shows that the schedule is the intended one."""
    schedule.cores[F].step(SnapshotInstalled(15, 1))
    with pytest.raises(InvariantViolated, match="Log Matching"):
        go_on(schedule)


def test_it_is_refused_until_its_term_is_known(schedule):
    known, sender = schedule.cores[F].status().term, schedule.cores[A].status().term
    assert is_of_later_term(known, 1, sender)
    schedule.cores[F].step(SnapshotFailed())
    go_on(schedule)
    schedule.connect(*VOTERS)
    schedule.tick(A, 4)
    assert not is_of_later_term(schedule.cores[F].status().term, 1, sender)
    schedule.check()
