"""Observed objects of a single member. ``CoreSetup`` is node 1 of a group of three; the test plays the other nodes."""

from twisted.internet.task import Clock

from twisted_kv.consensus.paxos.messages import Accepted, HeartbeatAck, PrePromiseAnswer, Promise
from twisted_kv.consensus.raft.messages import AppendAck, PreVoteAnswer, VoteAnswer
from twisted_kv.consensus.types import Position, Restored
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.nemesis.observed_member import ObservedCore, ObservedMachine, ObservedMember
from twisted_kv.simulation.world.world import World


def observed(checker, name="g1-1", gid=1, node=1, world=None):
    """Return a member that is observed by this InvariantChecker."""
    return ObservedMember(checker, Coverage(world or World(1)), gid, node, name)


def observed_core(core, checker, node, applied=0):
    return ObservedCore(core, observed(checker, f"g1-{node}", node=node), applied, Clock())


def observed_machine(machine, checker, gid, name):
    return ObservedMachine(machine, observed(checker, name, gid), lambda: (0, 0))


class CoreSetup:
    """A consensus core of which each Ready is executed at once."""

    kind = None

    def __init__(self):
        self.world = World(1)
        self.core = self.kind.make(1, frozenset({1, 2, 3}), Restored(), self.world.random_for("core"))
        member = observed(InvariantChecker(lambda name: self.kind), "one", 0, world=self.world)
        self.observed = ObservedCore(self.core, member, 0, self.world.clock)

    def settle(self):
        while (ready := self.observed.ready()) is not None:
            self.observed.advance(ready)

    def receive(self, *messages):
        for message in messages:
            self.observed.step(message)
            self.settle()

    def tick(self, times=1):
        for _ in range(times):
            self.observed.tick()
            self.settle()

    @property
    def reached(self):
        return self.world.reached


class RaftSetup(CoreSetup):
    kind = RAFT

    def lead(self):
        """Win the next term, without committing anything yet."""
        term = self.core.status().term + 1
        self.tick(20)
        self.receive(PreVoteAnswer(2, 1, term - 1, term, True))
        self.receive(VoteAnswer(2, 1, term, True))
        assert self.core.status().leader == 1
        return term

    def accepted(self, term, index):
        """Return the acknowledgment of node 2 for this entry."""
        return AppendAck(2, 1, term, index)

    late_answer = accepted


class PaxosSetup(CoreSetup):
    kind = PAXOS

    def win_pre_vote(self):
        """Let node 2 answer that it would promise."""
        self.tick(20)
        self.receive(PrePromiseAnswer(2, 1, 0, self.core.state.role.ballot, True, 0))
        return self.core.status().term

    def lead(self, *entries):
        """Win the next ballot, without choosing anything yet. ``entries``: accepted by node 2 before."""
        ballot = self.win_pre_vote()
        self.receive(Promise(2, 1, ballot, 0, Position(), 0, 1, entries))
        assert self.core.status().leader == 1
        return ballot

    def accepted(self, ballot, *slots):
        return Accepted(2, 1, ballot, slots, 0)

    def late_answer(self, ballot, slot):
        return HeartbeatAck(2, 1, ballot, 0, slot, 0)
