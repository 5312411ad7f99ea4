"""Read-only views of a server for the web server. Their functions do no I/O unless they return a Deferred.

The protocols describe classes in ``server``, ``etcd`` and ``redis``, which cannot be imported here because they import
this one.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from twisted.internet.defer import Deferred

from twisted_kv.operations.cluster_status.report import BackupStatus
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.replica.member import Member
from twisted_kv.state_machine.shards.status import ShardStats
from twisted_kv.transport.listener import ListeningPort
from twisted_kv.transport.network import PBNetwork
from twisted_kv.web.queue_counts import QueueCounts
from twisted_kv.web.topic_counts import TopicCounts


class IRedisListener(Protocol):
    """The listener of ``--redis`` (listeners/redis/state)."""

    @property
    def clients(self) -> Sized: ...
    @property
    def commands(self) -> int: ...


class IReactorLag(Protocol):
    """For how long the reactor was blocked, in seconds (server/process/reactor_lag)."""

    @property
    def longest(self) -> float: ...
    @property
    def recent(self) -> float: ...


class ICertificateState(Protocol):
    """The certificate of the server (transport/tls)."""

    def ends_at(self) -> float: ...
    @property
    def file_problem(self) -> str: ...


class IEtcdListener(Protocol):
    """The listener of ``--etcd`` (listeners/etcd/server)."""

    @property
    def connections(self) -> int: ...
    @property
    def call_counts(self) -> Mapping[tuple[str, int], int]: ...


class IRefusalCounters(Protocol):
    """Number of refusals (listeners/access/refusals)."""

    @property
    def refused(self) -> Mapping[tuple[str, str], int]: ...
    @property
    def certificate(self) -> ICertificateState | None: ...
    @property
    def etcd(self) -> IEtcdListener | None: ...


@dataclass(frozen=True)
class MemberView:
    """One member.

    Attributes:
        kind: "controller" or "group".
        endpoints: node → client endpoint of every member, as the members use them; updated when members change.
        controllers: client endpoints of the controllers; empty for a controller.
        data: its directory.
        loads: returns size and operations of the shards that it holds; a controller has none.
        queues, topics: count the jobs of its queues, and the events of its topics.
    """

    kind: str
    gid: int
    node: int
    member: Member
    data: Path
    endpoints: Mapping[int, str] = field(default_factory=dict)
    controllers: Sequence[str] = ()
    loads: Callable[[], Sequence[ShardStats]] = tuple
    queues: QueueCounts | None = None
    topics: TopicCounts | None = None

    @property
    def peers(self) -> Mapping[int, str]:
        """Node → client endpoint of every other member."""
        return {node: endpoint for node, endpoint in self.endpoints.items() if node != self.node}


@dataclass(frozen=True)
class HostView:
    """The view of a host.

    Attributes:
        controllers: returns the controllers' endpoints.
        problem: returns why the host cannot report to the controllers; "" if it can.
        servers: returns why each of the host's servers is not ready, or "" if it is, by name.
        metrics: returns the metrics of those servers that answer, as text.
        overview: asks the controllers about all hosts. Raises a KVError.
    """

    name: str
    controllers: Callable[[], Sequence[str]]
    problem: Callable[[], str]
    servers: Callable[[], Mapping[str, str]]
    metrics: Callable[[], Deferred[list[bytes]]]
    overview: Callable[[], Awaitable[Overview]]


@dataclass(frozen=True)
class ServerView:
    """One process: a server with one or two members, or a host, which has none.

    Attributes:
        placement: returns the hosts of the cluster if this server leads their controllers; otherwise None.
        backups: returns the state of the backups of a kv-node or of ``twisted-kv archive``, if there are any.
    """

    members: Sequence[MemberView]
    port: ListeningPort
    network: PBNetwork
    reactor_lag: IReactorLag
    refusal_counters: IRefusalCounters | None = None
    redis: IRedisListener | None = None
    host: HostView | None = None
    placement: Callable[[], Overview | None] = lambda: None
    backups: Callable[[], BackupStatus | None] = lambda: None
