"""twisted-kv: one group of three servers, and one controller, each in its own process."""

from pathlib import Path
from typing import ClassVar, Final

from benchmarks.peers.measured_system import Replicated, python
from benchmarks.shared.child_processes import Children
from benchmarks.shared.load_task_and_outcome import Task
from benchmarks.shared.our_cluster import REPLICAS, Cluster, version
from twisted_kv.common.constants import ELECTION_TICKS, TICK_SECONDS

GID: Final = 100
ELECTIONS: Final = f"{ELECTION_TICKS * TICK_SECONDS:g} to {2 * ELECTION_TICKS * TICK_SECONDS:g} s"


class Ours(Replicated):
    """twisted-kv with default settings."""

    name: ClassVar[str] = "ours"
    title: ClassVar[str] = "twisted-kv"
    guarantee: ClassVar[str] = "3 replicas, fsynced by a majority"
    elections: ClassVar[str] = ELECTIONS
    consensus: ClassVar[str] = "raft"
    replicas: ClassVar[int] = REPLICAS

    def __init__(self) -> None:
        self._cluster = Cluster([GID], replicas=self.replicas, consensus=self.consensus)

    def prepare(self, directory: Path) -> str:
        return version()

    def commands(self, directory: Path) -> dict[str, list[str]]:
        return self._cluster.commands(directory)

    def leader(self) -> str:
        return self._cluster.leader(GID)

    def follower(self) -> str:
        leader = self.leader()
        return next(name for name in self.members() if name != leader)

    def initialize(self, children: Children) -> None:
        self._cluster.join([GID])

    def endpoints(self) -> tuple[str, ...]:
        return self._cluster.endpoints()

    def servers(self) -> tuple[str, ...]:
        """Return the endpoints of the group's servers, by node number."""
        return self._cluster.servers(GID)

    def members(self) -> tuple[str, ...]:
        """Return their process names, by node number."""
        return self._cluster.members(GID)

    def load(self, task: Task) -> list[str]:
        return python("benchmarks.loads.ours", task.as_argument())


class OursWithPaxos(Ours):
    """The same with Paxos."""

    name: ClassVar[str] = "paxos"
    title: ClassVar[str] = "twisted-kv with Paxos"
    consensus: ClassVar[str] = "paxos"


class Pair(Ours):
    """A group of two."""

    name: ClassVar[str] = "pair"
    title: ClassVar[str] = "group of two"
    guarantee: ClassVar[str] = "2 replicas, fsynced by both"
    replicas: ClassVar[int] = 2


class PairWithPaxos(Pair):
    """The same with Paxos."""

    name: ClassVar[str] = "pair-paxos"
    title: ClassVar[str] = "group of two with Paxos"
    consensus: ClassVar[str] = "paxos"
