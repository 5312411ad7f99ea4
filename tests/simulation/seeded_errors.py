"""Planted errors: each breaks a rule for members during faults, and one checker must report it.

Each function in ``SEEDED_ERRORS`` returns the violations.
"""

from random import Random

from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock

from tests.simulation.core_harness import observed
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.consensus import leadership
from twisted_kv.consensus.raft import election
from twisted_kv.consensus.raft.messages import HeartbeatAck, VoteAnswer, VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import HardState, Restored
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import LostAnswer
from twisted_kv.replica.handlers.controller_handlers import FORWARDED
from twisted_kv.replica.log.pending import PendingReads
from twisted_kv.simulation.checkers import checkers
from twisted_kv.simulation.checkers.availability import LEADERLESS_SECONDS, AvailabilityChecker
from twisted_kv.simulation.checkers.behaviour_during_faults import ForwardingChecker, SaveCheckedDisk, check_stopped
from twisted_kv.simulation.checkers.checkers import Violation
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.nemesis.observed_member import ObservedCore, ObservedData
from twisted_kv.simulation.workloads.hostile_clients import HostileClient
from twisted_kv.simulation.world.disk import SimulatedDisk
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import World
from twisted_kv.transport import broker
from twisted_kv.transport.chunks import Uploads
from twisted_kv.transport.protocol import ANSWERS, CTL_CHANGE, NotLeading, Unsettled
from twisted_kv.transport.wire_errors import from_wire

TICK = 0.05


class FakeReplica:
    """A replica with a given number of waiting calls."""

    commands_waiting = property(lambda self: len(self._commands))
    reads_waiting = property(lambda self: len(self._reads))
    confirmed_reads_waiting = property(lambda self: len(self._reads._confirmed))

    def __init__(self, is_leader=True, commands=0, reads=0, stopped=False):
        self.is_leader = is_leader
        self._commands = [None] * commands
        self._reads = PendingReads()
        for _ in range(reads):
            self._reads.add(self._reads.next_token(), None)
        self.is_stopped = stopped
        self.has_epoch_ended = False


class CheckedCore:
    """An observed core of a group of three, on a clock of its own."""

    def __init__(self, replica=None):
        self.clock = Clock()
        self.checker = InvariantChecker()
        self.node = RaftNode(1, frozenset((1, 2, 3)), Restored(HardState(1, 0)), Random(1))
        self.replica = replica or FakeReplica()
        self.core = ObservedCore(self.node, observed(self.checker), 0, self.clock, lambda: self.replica)

    @property
    def found(self):
        return self.checker.violations

    def lead(self):
        """Let the core win an election."""
        self.node.step(VoteRequest(2, 1, 1, 0, 0, False))
        self.drain()
        election.start_election(self.node.state, transfer=True)
        self.drain()
        self.core.step(VoteAnswer(2, 1, self.node.state.term, True))
        self.drain()
        assert self.node.status().role.value == "leader"
        return self

    def drain(self, finish=True):
        """Execute each Ready. With ``finish`` False, the last save never ends."""
        while (ready := self.core.ready()) is not None:
            if ready.must_save and not finish:
                return ready
            self.core.advance(ready)
        return None

    def tick(self, count=1, answers=False):
        for _ in range(count):
            if answers:
                self.core.step(HeartbeatAck(2, 1, self.node.state.term, 0))
            self.clock.advance(TICK)
            self.core.tick()
        return self


def never_step_down(monkeypatch):
    monkeypatch.setattr(leadership, "keeps_quorum", lambda state, role: True)
    serving = CheckedCore().lead()
    return serving.tick(40).found


def lead_with_a_hung_disk(monkeypatch):
    serving = CheckedCore().lead()
    serving.node.propose(b"x")
    assert serving.drain(finish=False) is not None
    return serving.tick(40, answers=True).found


def let_calls_wait(monkeypatch):
    found = []
    check_stopped(FakeReplica(reads=1, stopped=True), lambda *what: found.append(Violation(*what)), "g1-1")
    return found


def skip_pre_votes(monkeypatch):
    monkeypatch.setattr(election, "start_pre_vote", lambda state: election.start_election(state, transfer=False))
    return CheckedCore().tick(40).found


def save_again(monkeypatch):
    found = []
    disk = SaveCheckedDisk(FailingDisk(OSError("no")), lambda *what: found.append(Violation(*what)), "g1-1")
    for _ in range(2):
        disk.run(save).addErrback(lambda failure: None)
    return found


class FailingDisk:
    def __init__(self, error):
        self.error = error

    def run(self, work):
        return fail(self.error)

    def close(self):
        return succeed(None)


def save():
    """Named like the method of a log store."""


def apply_before_the_save(monkeypatch):
    checker = InvariantChecker()
    checker.on_restored("g1-1", Restored(HardState(1, 0)))
    checker.on_applied(1, (1, 0), EmptyMachine(), "g1-1")
    return checker.violations


class EmptyMachine:
    """A state machine without state."""

    serving = frozenset()

    def digest(self):
        return 0


def commit_rows_of_a_later_term(monkeypatch):
    checker = InvariantChecker()
    checker.on_restored("g1-1", Restored(HardState(3, 0)))
    checkpoint = ObservedData(Rows(), observed(checker)).checkpoint(fresh=True)
    checkpoint.commit(7, 3)
    assert not checker.violations
    checkpoint.commit(9, 4)
    return checker.violations


class Rows:
    """A data store that stores nothing."""

    def position(self):
        return 0, 0

    batches = snapshot = close = position
    replaced = ()
    opened_bytes = 0

    def checkpoint(self, fresh, key_counts):
        return self

    write = append = drop = abort = position

    def commit(self, index, term):
        pass


def forwarded(error, answer):
    """Return the violations and lost calls when a forwarded change fails with ``error`` and the controller gives
    ``answer``."""
    found, lost = [], []
    forwards = ForwardingChecker(
        ScriptedNetwork(others=error), lambda *what: found.append(Violation(*what)), lambda: lost.append(1), "ctl-1"
    )

    def change(body):
        asked = forwards.call("ctl-2", FORWARDED + CTL_CHANGE, body, 1.0)
        return asked.addErrback(lambda failure: ANSWERS.encode(answer))

    results = []
    handlers = forwards.wrap_handlers({CTL_CHANGE: change, FORWARDED + CTL_CHANGE: change})
    handlers[CTL_CHANGE](b"x").addCallback(results.append)
    assert results == [ANSWERS.encode(answer)]
    return found, lost


def report_lost_changes_as_refused(monkeypatch):
    assert not forwarded(LostAnswer("late"), Unsettled(1, 2))[0]
    return forwarded(LostAnswer("late"), NotLeading(1, 2))[0]


def report_unknown_errors_as_refusals(monkeypatch):
    monkeypatch.setattr(broker, "from_wire", lambda jelly: BadRequest(from_wire(jelly).text))
    return call_with_unknown_error()


def call_with_unknown_error():
    """Return the violations when a handler fails with an error type that the client does not know."""
    world = World(1)
    hub = TcpHub(world, Conditions(unknown_error=1.0))
    hub.listen("tcp:s:7001", world.host("s"), {"echo": succeed})
    results = []
    hub.at(world.host("c")).call("tcp:s:7001", "echo", b"x", 5.0).addBoth(results.append)
    assert world.run_until(lambda: bool(results), 10.0)
    assert world.reached["unknown error type"] == 1
    return [Violation(checkers.UNKNOWN_ERROR_UNKNOWN, line) for line in hub.wrong_refusals]


def accept_parts_in_any_order(monkeypatch):

    def part(self, upload, index, count, piece):
        unfinished = self._unfinished.setdefault(upload, Parts(count))
        unfinished.pieces.append(piece)

    monkeypatch.setattr(Uploads, "part", part)
    monkeypatch.setattr(Uploads, "_release", lambda self, upload: None)
    return AttackedServer().found


class Parts:
    def __init__(self, count):
        self.count = count
        self.pieces = []
        self.size = 0
        self.touched_at = 1e9


class AttackedServer:
    """A server that a hostile client has attacked for half a minute."""

    def __init__(self, seed=1):
        self.world = World(seed)
        self.hub = TcpHub(self.world)
        self.hub.listen("tcp:s:7001", self.world.host("s"), {"who": succeed})
        reactor = self.hub.streams.reactor(self.world.host("hostile-client"))
        random = self.world.random_for("hostile-client")
        self.client = HostileClient(reactor, random, lambda: ["tcp:s:7001"])
        self.client.start()
        self.world.run_for(30.0)
        self.client.stop()
        self.found = [Violation(checkers.HOSTILE_CLIENTS, line) for line in self.client.violations]


class LeaderlessCluster:
    """A cluster with one group of three members and no leader."""

    def __init__(self):
        world = World(1)
        self.hub = Hub(world)
        self.groups = {100: ["a", "b", "c"]}
        self.alive = ["a", "b", "c"]
        self.self_changing = set()
        self.leading = set()
        self.stopping = set()
        self._disks = {name: [SimulatedDisk(world.host(name), Random(1))] * 2 for name in self.alive}

    def is_paused(self, name):
        return False

    def replica(self, name):
        return FakeReplica(is_leader=name in self.leading, stopped=name in self.stopping)

    def disks(self, name):
        return self._disks[name]


def have_no_leader(monkeypatch):
    return check_availability(LeaderlessCluster())


def check_availability(cluster, wiped=()):
    """Return the violations in a cluster whose state does not change."""
    found = []
    majorities = AvailabilityChecker(cluster, set(wiped), lambda *what: found.append(Violation(*what)))
    for second in range(int(LEADERLESS_SECONDS) + 2):
        majorities.check(float(second))
    return found


SEEDED_ERRORS = {
    checkers.LEADER_HAS_MAJORITY: never_step_down,
    checkers.LEADER_HAS_DISK: lead_with_a_hung_disk,
    checkers.NO_STUCK_CALLS: let_calls_wait,
    checkers.MEMBER_KEEPS_TERM: skip_pre_votes,
    checkers.MAJORITY_HAS_LEADER: have_no_leader,
    checkers.NO_SAVE_AFTER_FAILURE: save_again,
    checkers.SAVED_BEFORE_APPLIED: apply_before_the_save,
    checkers.FILES_CONSISTENT: commit_rows_of_a_later_term,
    checkers.LOST_FORWARD_UNKNOWN: report_lost_changes_as_refused,
    checkers.UNKNOWN_ERROR_UNKNOWN: report_unknown_errors_as_refusals,
    checkers.HOSTILE_CLIENTS: accept_parts_in_any_order,
}
