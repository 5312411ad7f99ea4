"""A small cluster for the clients of simulations."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from twisted_kv.client.clerk import Clerk
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.runner.recovery import RecoveryPhase
from twisted_kv.simulation.world.world import World

SHARDS = 10


class OneGroup:
    """A cluster with one group.

    Args:
        members: servers of the group.
        wire: use the production transport on simulated TCP.
    """

    def __init__(self, path: Path, members: int = 1, wire: bool = False) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, str(path), ClusterOptions(1, {100: members}, wire=wire))
        self.recovery = RecoveryPhase(self.world, self.cluster, {100}, CallHistory(), [])
        self.recovery.form_cluster()
        self.names = count()

    def clerk(self) -> Clerk:
        return self.cluster.clerk(f"clerk-{next(self.names)}")

    def run(self, seconds: float, *actors: Any) -> None:
        for actor in actors:
            actor.start()
        self.world.run_for(seconds)
        self.recovery.wait_for_calls(actors)


@contextmanager
def one_group(path: Path, members: int = 1, wire: bool = False) -> Iterator[OneGroup]:
    """Return a cluster, and end it."""
    cluster = OneGroup(path, members, wire)
    try:
        yield cluster
    finally:
        for name in cluster.cluster.alive:
            cluster.cluster.kill(name)
