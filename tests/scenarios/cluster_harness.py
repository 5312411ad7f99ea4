"""A simulated cluster with a Clerk and an administrator, for tests that control time step by step."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs
from twisted_kv.simulation.world.world import World
from twisted_kv.transport.protocol import ANSWERS

TIMEOUT_SECONDS = 60.0
SHARDS = 10


class ClusterHarness:
    """A running cluster; no group has joined yet.

    Args:
        groups: gid → number of servers.

    Attributes:
        violations_expected: whether invariants may be violated.
    """

    violations_expected = False

    def __init__(
        self,
        path: Path,
        groups: Mapping[int, int],
        controllers: int = 1,
        log_bytes_max: int = 1 << 20,
        knobs: Knobs = DEFAULT_KNOBS,
    ) -> None:
        self.world = World(1)
        self.cluster = Cluster(self.world, str(path), ClusterOptions(controllers, groups, SHARDS, log_bytes_max, knobs))
        self.clerk = self.cluster.clerk("clerk")
        self.admin = self.cluster.controller_clerk("admin")

    def wait(self, call: Deferred[Any], seconds: float = TIMEOUT_SECONDS) -> Any:
        """Let time pass until a call completes; return its result or raise its error."""
        outcome: list[Any] = []
        call.addBoth(outcome.append)
        assert self.world.run_until(lambda: bool(outcome), seconds), f"no result after {seconds} s"
        if isinstance(outcome[0], Failure):
            outcome[0].raiseException()
        return outcome[0]

    def join(self, *gids: int) -> Any:
        """Join all groups in one call, and wait until the shards have moved; return the configuration."""
        groups = {gid: self.cluster.endpoints(gid) for gid in gids}
        configuration = self.wait(self.admin.join(groups, timeout=TIMEOUT_SECONDS))
        assert self.cluster.settle()
        return configuration

    def request(self, name: str, verb: str, body: bytes) -> Any:
        """Send a request to one server; return its answer or the error."""
        network = self.cluster.hub.at(self.world.host("client"))
        answer = self.wait(network.call(f"sim:{name}", verb, body, 5.0).addErrback(lambda failure: failure.value))
        return ANSWERS.decode(answer) if isinstance(answer, bytes) else answer

    def leader(self, gid: int) -> str:
        return self.cluster.wait_for_leader(gid)

    def followers(self, gid: int) -> list[str]:
        leader = self.leader(gid)
        return [name for name in self.cluster.groups[gid] if name != leader]

    def kill(self, *names: str) -> None:
        for name in names:
            self.cluster.kill(name)

    def start(self, *names: str) -> None:
        for name in names:
            self.cluster.restart(name)

    def restart_all(self, gid: int) -> None:
        """Kill all servers of a group at once, then start them."""
        self.kill(*(name for name in self.cluster.groups[gid] if name in self.cluster.alive))
        self.start(*self.cluster.groups[gid])

    def depose(self, gid: int) -> str:
        """Pause a leader, disconnected from its peers, until another server leads; return its name."""
        leader, followers = self.leader(gid), self.followers(gid)
        self.cluster.hub.partition([leader], followers)
        self.cluster.pause(leader)
        assert self.world.run_until(lambda: self.cluster.leader(gid) in followers, 5)
        return leader

    def resume(self, name: str) -> None:
        """Let a deposed leader continue; it does not know yet that it was replaced."""
        self.cluster.resume(name)
        assert self.cluster.replica(name).is_leader

    def close(self) -> None:
        """Kill all servers, and fail if an invariant was violated."""
        self.kill(*self.cluster.alive)
        if not self.violations_expected:
            assert self.cluster.checker.violations == []
        assert self.cluster.hub.handler_errors == []
