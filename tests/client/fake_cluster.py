"""A simple model of a cluster, behind a network with scripted faults.

It uses the real codecs of transport/protocol. ``executed`` lists every write that took effect, in order. Time is a
Clock that only the test advances.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.common.constants import NO_CLUSTER, VALUE_BYTES_DEFAULT
from twisted_kv.common.scheduling.tasks import CancelledUnsent
from twisted_kv.errors import Reason
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.simulation.checkers.independent_rules import execute
from twisted_kv.simulation.world.network import SILENCE_SECONDS
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    READS,
    SCANS,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    ReadSteps,
    Scanned,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, shard_of
from twisted_kv.state_machine.controller_commands import (
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    AdminCommand,
    ConfigurationAnswer,
    Configured,
    Join,
)
from twisted_kv.state_machine.operations import CHANGE_LEASE
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_CHANGE,
    CTL_ENROLL,
    CTL_QUERY,
    FIND_LEADER,
    FIND_LEADERS,
    IAM,
    KV_CLOSE,
    KV_CONTROLLERS,
    KV_OPEN,
    KV_READ,
    KV_SCAN,
    KV_WRITE,
    WHO,
    Busy,
    ErrorAnswer,
    Iam,
    NotLeading,
    Outcomes,
    PresentControllers,
    ReachableLeader,
    Unsettled,
    WrongCluster,
)

LATENCY = 0.002
CONTROLLERS = ("c1", "c2", "c3")

Fault = Callable[["FakeCluster", str, str, bytes], Any]
"""(cluster, endpoint, verb, body) → an answer, an exception, or None for no answer."""


class FakeCluster:
    """Controllers c1 to c3, and groups: gid → endpoints such as g1a, g1b, g1c."""

    def __init__(self, gids: Sequence[int] = (1,), shards: int = 8, seed: int = 1) -> None:
        self.clock = Clock()
        self.random = random.Random(seed)
        self.network = FakeNetwork(self)
        self.latency = LATENCY
        self.groups = {gid: FakeGroup(self, gid) for gid in gids}
        self.leading_controller = 0
        self.new_controllers: tuple[str, ...] = ()
        """Endpoints of those that have replaced the first ones."""
        self.servers_num = 0
        self.name = "cluster"
        self.configurations = [Configuration(0, (0,) * shards), self.assigned(1, gids, shards)]
        self.administrators: dict[int, dict[int, Any]] = {}
        self.changes: list[Any] = []
        self.executed: list[Operation] = []
        self.faults: list[Fault] = []
        self.nemesis: Callable[[], Fault] = lambda: fine

    @property
    def newest(self) -> Configuration:
        return self.configurations[-1]

    def assigned(self, num: int, gids: Sequence[int], shards: int) -> Configuration:
        owners = tuple(gids[shard % len(gids)] if gids else 0 for shard in range(shards))
        members = tuple(GroupEntry(gid, 1, group.endpoints) for gid, group in self.groups.items())
        return Configuration(num, owners, members, (None,) * shards, (None,) * shards, (), VALUE_BYTES_DEFAULT)

    def configure(self, shards: tuple[int, ...], move: bool = True) -> None:
        """Create a configuration. With ``move`` the shards move at once, with their data and sessions."""
        before = self.newest
        self.configurations.append(Configuration(before.num + 1, shards, before.members, before.holders))
        if move:
            for shard, gid in enumerate(shards):
                self.move(shard, gid)

    def move(self, shard: int, gid: int) -> None:
        """Move the shard to this group from any other."""
        for group in self.groups.values():
            if shard in group.copies and group.gid != gid and gid:
                self.groups[gid].copies[shard] = group.copies.pop(shard)

    def clerk(self, seed: int = 7) -> Clerk:
        return Clerk(CONTROLLERS, self.clock, random.Random(seed), self.network)

    def controller_clerk(self, seed: int = 8) -> ControllerClerk:
        return ControllerClerk(CONTROLLERS, self.clock, random.Random(seed), self.network)

    def run(self, seconds: float) -> None:
        """Advance the clock from one delayed call to the next."""
        end = self.clock.seconds() + seconds
        while self.clock.calls and self.clock.calls[0].getTime() <= end:
            self.clock.advance(max(0.0, self.clock.calls[0].getTime() - self.clock.seconds()))
        self.clock.advance(max(0.0, end - self.clock.seconds()))

    def result(self, deferred: Deferred[Any], seconds: float = 30.0) -> Any:
        """Advance the clock until the Deferred fires; return its result or raise its error."""
        results: list[Any] = []
        deferred.addBoth(results.append)
        end = self.clock.seconds() + seconds
        while not results and self.clock.calls and self.clock.calls[0].getTime() <= end:
            self.clock.advance(max(0.0, self.clock.calls[0].getTime() - self.clock.seconds()))
        assert results, f"nothing has fired in {seconds} s"
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return results[0]

    def times_executed(self, value: str) -> int:
        return sum(operation.value == value for operation in self.executed)

    def serve(self, endpoint: str, verb: str, body: bytes) -> bytes:
        """Return the answer of the server at this endpoint."""
        if endpoint in CONTROLLERS:
            return self._control(CONTROLLERS.index(endpoint), verb, body)
        if endpoint in self.new_controllers:
            return self._control(self.new_controllers.index(endpoint), verb, body)
        for group in self.groups.values():
            if endpoint in group.endpoints:
                codec = {KV_READ: READS, KV_SCAN: SCANS}.get(verb, GROUP_COMMANDS)
                if verb not in (WHO, KV_CONTROLLERS) and (asked := codec.decode(body).cluster) not in ("", self.name):
                    return ANSWERS.encode(WrongCluster(1, self.name, asked))
                return group.serve(group.endpoints.index(endpoint), verb, body)
        raise AssertionError(endpoint)

    def _control(self, place: int, verb: str, body: bytes) -> bytes:
        if verb == CTL_QUERY and (asked := CONFIGURATION_QUERIES.decode(body).cluster) not in ("", self.name):
            return ANSWERS.encode(WrongCluster(place + 1, self.name, asked, self.name == "restored"))
        if place != self.leading_controller:
            return ANSWERS.encode(NotLeading(place + 1, self.leading_controller + 1))
        if verb == CTL_QUERY:
            num = CONFIGURATION_QUERIES.decode(body).num
            if num < -1:
                return ANSWERS.encode(ErrorOutcome("NoSuchShard", "out of range"))
            configuration = self.configurations[num] if num < len(self.configurations) else self.newest
            return ANSWERS.encode(ConfigurationAnswer(self.name, configuration, ""))
        command = CONTROLLER_COMMANDS.decode(body)
        if verb == CTL_ENROLL:
            number = len(self.administrators) + 1
            self.administrators[number] = {}
            return ANSWERS.encode(Outcomes(place + 1, (Done(number),)))
        assert verb == CTL_CHANGE and isinstance(command, AdminCommand)
        answers = self.administrators.get(command.session)
        if answers is None:
            return ANSWERS.encode(Expired())
        if command.sequence not in answers:
            answers[command.sequence] = self._change(command.change)
        return ANSWERS.encode(answers[command.sequence])

    def _change(self, change: Any) -> Any:
        self.changes.append(change)
        if isinstance(change, Join) and any(gid < 1 for gid, _ in change.groups):
            return ErrorOutcome("BadRequest", "a gid is at least 1")
        self.configurations.append(self.assigned(self.newest.num + 1, tuple(self.groups), len(self.newest.shards)))
        return Configured(self.newest)


class FakeGroup:
    """Members with one common state; one of them leads."""

    def __init__(self, cluster: FakeCluster, gid: int) -> None:
        self.cluster = cluster
        self.gid = gid
        self.endpoints = tuple(f"g{gid}{letter}" for letter in "abc")
        self.leader: int | None = 0
        self.copies: dict[int, FakeShard] = {}

    def serve(self, place: int, verb: str, body: bytes) -> bytes:
        node = place + 1
        if verb == WHO:
            return IAM.encode(Iam(self.gid, node, f"group {self.gid}"))
        if verb == KV_CONTROLLERS:
            return ANSWERS.encode(PresentControllers(node, self.cluster.new_controllers))
        if place != self.leader:
            return ANSWERS.encode(NotLeading(node, 0 if self.leader is None else self.leader + 1))
        if verb == KV_SCAN:
            return self._scan(body)
        if verb == KV_READ:
            return self._tell(node, [self._read(key) for key in READS.decode(body).keys])
        command = GROUP_COMMANDS.decode(body)
        if verb == KV_OPEN:
            assert isinstance(command, Open)
            return self._tell(node, [self._open(shard, command.nonce) for shard in command.shards])
        assert verb == KV_WRITE and isinstance(command, Write)
        return self._tell(node, [self._write(operation) for operation in command.operations])

    def forget_sessions(self) -> None:
        for copy in self.copies.values():
            copy.sessions.clear()

    def copy(self, key: str) -> FakeShard | WrongGroup:
        return self._copy(shard_of(key, len(self.cluster.newest.shards)))

    def _copy(self, shard: int) -> FakeShard | WrongGroup:
        newest = self.cluster.newest
        if shard not in self.copies:
            elsewhere = [group.gid for group in self.cluster.groups.values() if shard in group.copies]
            if elsewhere or newest.shards[shard] != self.gid:
                return WrongGroup(newest.num, elsewhere[0] if elsewhere else newest.shards[shard])
            self.copies[shard] = FakeShard()
        return self.copies[shard]

    def _open(self, shard: int, nonce: bytes) -> Any:
        copy = self._copy(shard)
        return copy if isinstance(copy, WrongGroup) else Done(copy.open(nonce))

    def _read(self, key: str) -> Any:
        copy = self.copy(key)
        return copy if isinstance(copy, WrongGroup) else Done(copy.values.get(key))

    def _write(self, operation: Operation) -> Any:
        copy = self.copy(operation.key)
        return copy if isinstance(copy, WrongGroup) else copy.write(operation, self.cluster.executed)

    def _scan(self, body: bytes) -> bytes:
        scan = SCANS.decode(body)
        if isinstance(scan, ReadSteps):
            return ANSWERS.encode(ErrorOutcome("BadRequest", "this cluster executes no transactions"))
        copy = self._copy(scan.shard)
        if isinstance(copy, WrongGroup):
            return ANSWERS.encode(copy)
        keys = sorted(key for key in copy.values if scan.after is None or key > scan.after)
        return ANSWERS.encode(Scanned(tuple(keys), tuple(copy.values[key] for key in keys), True))

    def _tell(self, node: int, outcomes: list[Any]) -> bytes:
        return ANSWERS.encode(Outcomes(node, tuple(outcomes), 0, self.cluster.servers_num))


class FakeShard:
    """Values and sessions of one shard, which move together."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.opened = 0
        self.nonces: dict[bytes, int] = {}
        self.sessions: dict[int, FakeSession] = {}

    def open(self, nonce: bytes) -> int:
        number = self.nonces.get(nonce, 0)
        if number not in self.sessions:
            self.opened += 1
            number = self.nonces[nonce] = self.opened
            self.sessions[number] = FakeSession()
        return number

    def write(self, operation: Operation, executed: list[Operation]) -> Any:
        session = self.sessions.get(operation.session)
        if session is None:
            return Expired()
        session.floor = max(session.floor, operation.floor)
        for sequence in [sequence for sequence in session.results if sequence < session.floor]:
            del session.results[sequence]
        if operation.sequence < session.floor:
            return Expired()
        if operation.sequence not in session.results:
            executed.append(operation)
            session.results[operation.sequence] = self._execute(operation)
            session.most = max(session.most, len(session.results))
        return session.results[operation.sequence]

    def _execute(self, operation: Operation) -> Any:
        if operation.verb == CHANGE_LEASE:
            return Done()
        old = self.values.pop(operation.key, None)
        new, outcome = execute(old, operation.verb, operation.value, VALUE_BYTES_DEFAULT)
        if new is not None:
            self.values[operation.key] = new
        return outcome


class FakeSession:
    def __init__(self) -> None:
        self.floor = 0
        self.results: dict[int, Any] = {}
        self.most = 0


class FakeNetwork:
    """INetwork of one client. Each call gets the next fault of the cluster's list, or else that of ``nemesis``."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.calls: list[tuple[str, str]] = []
        self.probes: list[str] = []
        self.knows_probes = True
        self.timeouts: list[float] = []
        self.cut: dict[str, type[Exception] | None] = {}

    def count(self, verb: str) -> int:
        return sum(each == verb for _, each in self.calls)

    def _vote(self, endpoint: str, body: bytes) -> Deferred[bytes]:
        """Answer a client that looks for its cluster (routing/cluster_vote); has no faults, and is not counted."""
        if endpoint in self.cut or endpoint not in (*CONTROLLERS, *self.cluster.new_controllers):
            return fail(NotSent("cut"))
        return succeed(self.cluster.serve(endpoint, CTL_QUERY, body))

    def _probe(self, endpoint: str, poll_seconds: float, timeout: float) -> Deferred[bytes]:
        """Answer FIND_LEADER. Only ``cut`` affects it, and a leader that is cut off is dead for its followers too."""
        cluster, began = self.cluster, self.cluster.clock.seconds()
        self.probes.append(endpoint)
        answer: Deferred[bytes] = Deferred(lambda _: timer.cancel())

        def poll() -> None:
            nonlocal timer
            waited = cluster.clock.seconds() - began
            groups = [(group.endpoints, group.leader) for group in cluster.groups.values()]
            groups += [(each, cluster.leading_controller) for each in (CONTROLLERS, cluster.new_controllers)]
            peers, leader = next(((peers, leader) for peers, leader in groups if endpoint in peers), ((), None))
            has_leader = leader in range(len(peers)) and peers[leader] not in self.cut
            if error := self.cut.get(endpoint, None if peers else NotSent):
                answer.errback(error("cut"))
            elif waited >= timeout - 1e-9:
                answer.errback(LostAnswer("timeout"))
            elif endpoint not in self.cut and not self.knows_probes:
                answer.errback(NotSent(f"{Reason.UNKNOWN_NAME.value} {FIND_LEADER}", is_connected=True))
            elif endpoint not in self.cut and (has_leader or waited >= poll_seconds):
                found = (leader + 1, peers[leader]) if has_leader else (0, "")
                answer.callback(ANSWERS.encode(ReachableLeader(peers.index(endpoint) + 1, *found)))
            else:
                timer = cluster.clock.callLater(0.02, poll)

        timer = cluster.clock.callLater(min(2 * cluster.latency, timeout), poll)
        return answer

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        assert verb == KV_CLOSE, "clients send nothing else one-way"

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        if verb == CTL_QUERY and CONFIGURATION_QUERIES.decode(body).cluster == NO_CLUSTER:
            return self._vote(endpoint, body)
        if verb == FIND_LEADER:
            return self._probe(endpoint, FIND_LEADERS.decode(body).seconds, timeout)
        self.calls.append((endpoint, verb))
        self.timeouts.append(timeout)
        clock, faults = self.cluster.clock, self.cluster.faults
        fault = faults.pop(0) if faults else self.cluster.nemesis()
        if endpoint in self.cut and fault is not unreachable:
            wrong = self.cut[endpoint]
            fault = silent if wrong is None else lambda *_: wrong("cut")
        error = NotSent("timeout") if fault is unreachable else LostAnswer("timeout")

        def cancel(_: Any) -> None:
            timer.cancel()
            if fault is unreachable:
                answer.errback(CancelledUnsent())

        def wait(left: float) -> None:
            """As in the simulator, a connection that has lost a message breaks once its link works."""
            nonlocal timer
            is_lost = fault in (silent, mute, unreachable)
            if left < timeout and endpoint not in self.cut:
                answer.errback(error)
            elif is_lost and left > SILENCE_SECONDS:
                timer = clock.callLater(SILENCE_SECONDS, wait, left - SILENCE_SECONDS)
            else:
                timer = clock.callLater(left, answer.errback, error)

        timer: Any = None
        answer: Deferred[bytes] = Deferred(cancel)
        wait(timeout)

        def reply(result: Any) -> None:
            if result is not None and not answer.called:
                timer.cancel()
                answer.errback(result) if isinstance(result, Exception) else answer.callback(result)

        def arrive() -> None:
            clock.callLater(self.cluster.latency, reply, fault(self.cluster, endpoint, verb, body))

        clock.callLater(self.cluster.latency, arrive)
        return answer

    def close(self) -> Deferred[None]:
        return succeed(None)


def warm(cluster: FakeCluster, key: str = "k", **given: Any) -> Clerk:
    """Return a Clerk that has found the leader, after one write."""
    clerk = cluster.clerk(**given)
    cluster.result(clerk.put(key, "warm"))
    cluster.network.calls.clear()
    return clerk


# The faults.


def fine(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    return cluster.serve(endpoint, verb, body)


def refused(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The connection is refused."""
    return NotSent("refused")


def unreachable(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """No connection is established before the timeout."""
    return None


def dropped(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The connection is lost before the request arrives."""
    return LostAnswer("dropped")


def silent(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The request does not arrive, and the client is not notified."""
    return None


def held(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The server is alive, but does not finish the request."""
    return None


def lost(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The request is executed, but the connection is lost before the answer."""
    cluster.serve(endpoint, verb, body)
    return LostAnswer("lost")


def mute(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The request is executed, but no answer is sent."""
    cluster.serve(endpoint, verb, body)


def late(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The connection is lost; the request still arrives a second later."""
    cluster.clock.callLater(1.0, cluster.serve, endpoint, verb, body)
    return LostAnswer("late")


def unsettled(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The request entered a log and was overwritten."""
    return ANSWERS.encode(Unsettled(1, 0))


def unsettled_done(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The request entered a log, and took effect after the leader had lost its leadership."""
    cluster.serve(endpoint, verb, body)
    return ANSWERS.encode(Unsettled(1, 0))


def busy(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    return ANSWERS.encode(Busy(1, 0.3, leads=True))


def not_leading(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    return ANSWERS.encode(NotLeading(0, 0))


def sessions_lost(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """The servers have dropped all sessions."""
    for group in cluster.groups.values():
        group.forget_sessions()
    cluster.administrators.clear()
    return cluster.serve(endpoint, verb, body)


def elected(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    """Another member leads now."""
    for group in cluster.groups.values():
        group.leader = cluster.random.randrange(3)
    return cluster.serve(endpoint, verb, body)


def rejected(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    return ANSWERS.encode(ErrorAnswer(1, "BadRequest", "bad"))


def nonsense(cluster: FakeCluster, endpoint: str, verb: str, body: bytes) -> Any:
    return b"nonsense"


def answering(answer: Any) -> Fault:
    """Return a fault that always gives this answer."""
    return lambda *_: ANSWERS.encode(answer)
