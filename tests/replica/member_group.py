"""A group of real members: one directory each, one clock, and a network in memory."""

from pathlib import Path
from random import Random

from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock

from tests.replica.replica_fakes import InlineDisk
from twisted_kv.consensus.paxos import messages as paxos
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft import messages as raft
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import NotSent
from twisted_kv.replica.member import Member, Service
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.replica.tasks.claim_check import ClaimCheck
from twisted_kv.replica.tasks.reconciler import ClaimState, Tasks
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Done, Open, Operation, Write
from twisted_kv.state_machine.configuration import GroupEntry as Listed
from twisted_kv.state_machine.configuration import empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.directory import open_directory
from twisted_kv.transport.peer_messages import HELLO
from twisted_kv.transport.protocol import PEER_HELLO

GID = 7
CONFIGURATION = next_configuration(empty_configuration(4), (Listed(GID, 1, ("e",)),), (GID,) * 4)


CORES = {"raft": (RaftNode, raft.MESSAGES), "paxos": (PaxosNode, paxos.MESSAGES)}


class WithoutTasks:
    """A state machine whose leader has nothing to do in the background: the tests log configurations themselves."""

    def __init__(self, machine):
        self._machine = machine

    def __getattr__(self, name):
        return getattr(self._machine, name)

    def tasks(self):
        return ()


class Closable(InlineDisk):
    def __init__(self):
        self.closed = succeed(None)

    def close(self):
        return self.closed


class MemoryNetwork:
    """Delivers messages in the next turn of the clock, except to the endpoints in ``cut``.

    The nodes in ``deaf`` get no answers to their handshakes.
    """

    def __init__(self, clock):
        self.clock = clock
        self.handlers = {}
        self.cut = set()
        self.deaf = set()
        self.on_lost = {}

    def watch(self, endpoint, lost):
        self.on_lost.setdefault(endpoint, []).append(lost)

    def send(self, endpoint, verb, body):
        self.clock.callLater(0, self._arrive, endpoint, verb, body)

    def _arrive(self, endpoint, verb, body):
        if endpoint in self.handlers and endpoint not in self.cut:
            self.handlers[endpoint][verb](body)

    def call(self, endpoint, verb, body, timeout, *limit):
        if endpoint not in self.handlers or endpoint in self.cut:
            return fail(NotSent("no listener"))
        if verb == PEER_HELLO and HELLO.decode(body).node in self.deaf:
            return fail(NotSent("no route"))
        return self.handlers[endpoint][verb](body)


class NoTasks(Tasks):
    """Nobody asks controllers, so a recovered group has its claim only by a configuration."""

    def __init__(self, replica, machine):
        self._check = ClaimCheck(GID, replica.members, machine, None, None, None)
        self._replica = replica
        self.calls = []

    def start(self):
        self.calls.append("start")

    def stop(self):
        self.calls.append("stop")

    def on_role_change(self):
        self.calls.append("leads" if self._replica.is_leader else "follows")

    @property
    def claim(self):
        return ClaimState.MISSING if self._check.state is ClaimState.MISSING else ClaimState.CONFIRMED


class Group:
    def __init__(
        self,
        path: Path,
        size=3,
        log_bytes_max=-1,
        consensus="raft",
        levels=(),
        started=None,
        seed=0,
        settings=MEMBER_SETTINGS,
    ):
        self.settings = settings
        self.levels = dict(levels)
        """The feature level of each node that runs an earlier release."""
        self.path = path
        self.consensus = consensus
        self.clock = Clock()
        self.network = MemoryNetwork(self.clock)
        self.peers = {node: f"e{node}" for node in range(1, size + 1)}
        self.log_bytes_max = log_bytes_max
        self.members = {}
        self.machines = {}
        self.tasks = {}
        self._directories = []
        self.data_disks = {}
        self.failures = []
        self._starts = 1000 * seed
        for node in self.peers if started is None else started:
            self.start(node)

    def start(self, node, gid=GID, path=None, joins=False, ask_controllers=None):
        """``joins``: it waits to be added to the group."""
        self._starts += 1
        machine = WithoutTasks(GroupMachine(gid, settings=self.settings.machine))
        core, codec = CORES[self.consensus]
        self.data_disks[node] = Closable()
        parts = MemberParts(
            kind="group",
            gid=gid,
            node=node,
            peers={} if joins else dict(self.peers),
            directory=open_directory(str(path or self.path / str(node)), synchronous="OFF", ballast_bytes=0),
            log_disk=Closable(),
            data_disk=self.data_disks[node],
            read_disk=Closable(),
            network=self.network,
            clock=self.clock,
            random=Random(f"{node}/{self._starts}"),
            make_core=lambda me, voters, restored, applied: core(me, voters, restored, Random(node), applied=applied),
            codec=codec,
            consensus=self.consensus,
            machine=machine,
            log_bytes_max=self.log_bytes_max,
            feature_level=self.levels.get(node, FEATURE_LEVEL),
            joins=joins,
            ask_controllers=ask_controllers,
            settings=self.settings,
        )

        def make_tasks(replica):
            self.tasks[node] = NoTasks(replica, machine)
            return self.tasks[node]

        try:
            member = Member(parts, lambda context: Service({}, make_tasks), self.failures.append)
        except StartRefused:
            parts.directory.close()
            raise
        self._directories.append(parts.directory)
        self.members[node] = member
        self.machines[node] = machine
        self.network.handlers[f"e{node}"] = member.handlers
        member.start().addErrback(self.failures.append)

    def stop(self, node):
        done = self.members.pop(node).stop()
        self.advance(3)
        assert done.called
        del self.network.handlers[f"e{node}"]

    def advance(self, seconds):
        for _ in range(int(seconds / 0.01)):
            self.clock.advance(0.01)

    def leader(self):
        for _ in range(100):
            for node, member in self.members.items():
                if member.replica is not None and member.replica.is_leader:
                    return node
            self.advance(0.1)
        raise AssertionError("no leader was elected")

    def submit(self, command):
        done = self.members[self.leader()].replica.submit(GROUP_COMMANDS.encode(command))
        self.advance(0.5)
        return done.result

    def initialize(self, count):
        assert self.submit(Configure("C", CONFIGURATION, True)) == Done(True)
        self.sessions = [done.value for done in self.submit(Open((0, 1, 2, 3), bytes(16)))]
        self.sequence = 0
        self.put(count)

    def put(self, count):
        for number in range(count):
            self.sequence += 1
            key = f"k{number}"
            session = self.sessions[shard_of(key, 4)]
            (outcome,) = self.submit(
                Write((Operation("p", key, f"v{self.sequence}", session, self.sequence, self.sequence),))
            )
            assert outcome == Done(None)

    def digests(self):
        return {machine.digest() for node, machine in self.machines.items() if node in self.members}

    def close(self):
        for node in list(self.members):
            self.stop(node)
        for directory in self._directories:  # also of members that a test has dropped, like killed processes
            directory.close()
