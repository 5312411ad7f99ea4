"""A simulated server: members, a port and a network with values set by the test."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.consensus.types import CoreStatus, PeerStatus, Role, SoftState
from twisted_kv.interfaces import NotSent
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.shards.status import ShardStats
from twisted_kv.transport.protocol import KV_READ, KV_WRITE, PEER_STEP
from twisted_kv.web.peer_probes import Probes
from twisted_kv.web.server_view import MemberView, ServerView

PEERS = {2: "tcp:b:1", 3: "tcp:c:1"}
CONTROLLERS = ("tcp:k:1", "tcp:l:1")


class Replica:
    """Leader in a group of three; both peers answer, and one lags."""

    soft_state = SoftState(Role.LEADER, 4, 1)
    applied = 90
    is_leader = True
    disk_full = False
    disk_stalled = False
    commands_waiting = 5
    reads_waiting = 6

    def __init__(self, **facts: Any) -> None:
        self.commit = 100
        self.role = Role.LEADER
        vars(self).update(facts)

    def status(self) -> CoreStatus:
        peers = (PeerStatus(2, 110, True, True), PeerStatus(3, 40, True, False))
        return CoreStatus(1, self.role, 4, 1, self.commit, self.applied, 110, 11, True, peers, self.commit)


class Machine:
    def __init__(self, **facts: Any) -> None:
        self.facts = {"configuration": 3, "keys": 7, "bytes": 70, "shards": 2, "migrations": 1, "sessions": 9, **facts}
        self.facts |= {"expiring": 31, "leases": 32, "history_bytes": 33, "journal_bytes": 43, "locks": 36}
        self.facts |= {"transactions": 34, "lease_changes": 35, "two_phase_commits": 38, "aborts": 39}
        self.facts.setdefault("oldest_lock", {"shard": 2, "seconds": 37, "home": 1, "home_gid": 9, "waits_for": "home"})
        self.facts.setdefault("arriving", [{"shard": 5, "from": 9, "bytes": 30, "total_bytes": 300}])


class Member:
    """Has handlers of two verbs that are counted, and of one that is not."""

    handlers: ClassVar = dict.fromkeys((KV_READ, KV_WRITE, PEER_STEP))

    def __init__(self, replica: Replica | None, machine: Machine, **facts: Any) -> None:
        self.replica = replica
        self.machine = machine
        self.stats = Stats()
        self.facts = facts

    def status(self) -> ReplicaStatus:
        return msgspec.convert({"role": "leader", **self.facts, **self.machine.facts}, ReplicaStatus)


class Port:
    connections = 4
    accepted = 40
    refused = 3
    client_errors = 2
    transfer_bytes = 1


class ReactorLag:
    longest = 0.5
    recent = 0.25


class FakeNetwork:
    """Answers at once, never for ``silent`` endpoints, or with the Deferred in ``held``."""

    def __init__(self, clock: Clock, *silent: str) -> None:
        self.clock = clock
        self.silent = set(silent)
        self.held: dict[str, Deferred[bytes]] = {}
        self.asked: list[tuple[str, str]] = []

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        self.asked.append((endpoint, verb))
        if endpoint in self.held:
            return self.held[endpoint]
        return fail(NotSent("no connection")) if endpoint in self.silent else succeed(b"answer")

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        raise AssertionError("nothing is sent from here")

    def close(self) -> Deferred[None]:
        raise AssertionError("the network is closed by its owner")

    def backlog(self, endpoint: str) -> int:
        return 1000 if endpoint == PEERS[3] else 0


LOADS = [ShardStats(2, 3, 30, 11, 12), ShardStats(5, 4, 40, 1, 0), ShardStats(5, 1, 10, 2, 2)]


def group_view(data: Path, replica: Replica | None = None, machine: Machine | None = None, **facts: Any) -> MemberView:
    member = Member(replica, machine or Machine(), **facts)
    return MemberView("group", 100, 1, member, data, PEERS, CONTROLLERS, lambda: LOADS)


def controller_view(data: Path, replica: Replica | None = None) -> MemberView:
    machine = Machine(configurations=8, configuration=None)
    return MemberView("controller", 0, 1, Member(replica, machine), data, PEERS)


class FakeRefusals:
    """Refusals, and a certificate that is valid for an hour, with new files that do not match."""

    refused: ClassVar = {("stranger", "login"): 5, ("user", "rights"): 6}
    etcd = SimpleNamespace(connections=7, call_counts={("grpc", 14): 8})

    def count(self, role: str, reason: str) -> None:
        raise AssertionError("nothing is refused here")

    certificate: Any = SimpleNamespace(ends_at=lambda: time.time() + 3600, file_problem="they do not fit")


def server_of(links: FakeNetwork, *views: MemberView, guard: FakeRefusals | None = None) -> tuple[ServerView, Probes]:
    """Return the view of a server, and probes that have run once."""
    endpoints = {endpoint for view in views for endpoint in (*view.peers.values(), *view.controllers)}
    redis = SimpleNamespace(clients=[1, 2], commands=30)
    return ServerView(views, Port(), links, ReactorLag(), guard, redis), Probes(lambda: endpoints, links, links.clock)
