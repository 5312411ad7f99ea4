"""The cluster of the courses' suites for the view service and for primary/backup: a group of two, and an idle server.

The controllers are the view service, an epoch is a view, its leader the primary and its other voter the backup. The
idle server is a spare.
"""

from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from tests.scenarios.kv_lab import GID, KvLab
from tests.scenarios.lab_cluster import TIMEOUT_SECONDS
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.operations.cluster_status.member_status import server_status, to_wire
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.world.world import World

DEAD_SECONDS = 0.5
"""After so long the courses take a silent server for dead."""


class View(NamedTuple):
    """Numbers of servers; 0: there is no backup."""

    primary: int
    backup: int = 0


class PairLab(KvLab):
    """Servers 1 and 2 found the group; a third one is a spare."""

    def __init__(
        self, path: Path, servers: int, consensus: str, log_bytes_max: int = -1, replace_seconds: float = DEAD_SECONDS
    ) -> None:
        self._replace_seconds = replace_seconds
        super().__init__(path, servers, log_bytes_max, consensus=consensus)
        self.cluster = self._cluster
        self.controllers = self.cluster.groups[CONTROLLERS]
        self.members = self.member_admin(GID)

    def _new_cluster(self, world: World, place: str, gids: Iterable[int]) -> Cluster:
        options = ClusterOptions(3, {GID: 2}, 1, self.settings.log_bytes_max, consensus=self._cores(gids))
        options = options._replace(spares={GID: len(self.nodes) - 2}, replace_seconds=self._replace_seconds)
        return Cluster(world, self.settings.path, options)

    def member_admin(self, gid: int) -> MemberAdmin:
        host = self._world.host("operator")
        call_leader = LeaderPool(host.clock, self.random_for("operator"), self.cluster.hub.at(host))
        return MemberAdmin(gid, self.endpoints(gid), call_leader, host.clock, TIMEOUT_SECONDS, print)

    def view(self) -> View | None:
        """Return the view of the newest leader that has committed in its epoch; None if there is none."""
        leader = self.leader(GID)
        if leader is None:
            return None
        member = self.cluster._running[self.server(leader)].member
        is_complete = member.replica.applied > member.record.start.index
        return (
            View(leader, min(member.record.members.incarnations.keys() - {leader}, default=0)) if is_complete else None
        )

    def epoch(self, node: int) -> int:
        return self.cluster.replica(self.server(node)).members.epoch

    def status(self, node: int) -> dict[str, Any]:
        return to_wire(server_status(self.cluster._running[self.server(node)].member))

    async def until(self, condition: Callable[[], Any], seconds: float) -> None:
        deadline = self.clock.seconds() + seconds
        while not condition():
            assert self.clock.seconds() < deadline, f"not within {seconds} s; the view is {self.view()}"
            await self.sleep(0.01)

    async def expect(self, primary: int, backup: int = 0, seconds: float = 1.0) -> None:
        """Wait for this view, by default for ten intervals between the pings of the courses."""
        await self.until(lambda: self.view() == (primary, backup), seconds)

    async def expect_both(self, seconds: float = 3.0) -> View:
        """Wait until there is a backup, and all servers run and have caught up."""
        await self.until(lambda: not self.cluster.unfinished_work() and self.cluster.survives_loss(GID), seconds)
        return self.view()


def pair_test(servers: int = 2, log_bytes_max: int = -1) -> Callable[..., Callable[..., None]]:
    """Turn a scenario into a test with each core, which begins with server 1 as primary and 2 as backup."""

    def decorate(scenario: Callable[[PairLab], Coroutine[Any, Any, None]]) -> Callable[..., None]:
        async def from_first_view(lab: PairLab) -> None:
            await lab.expect_both(10.0)
            await lab.lead(GID, 1)
            await lab.expect_both()
            await scenario(lab)

        def test(consensus: str, tmp_path: Path) -> None:
            PairLab(tmp_path, servers, consensus, log_bytes_max).run_checked(from_first_view)

        test.__name__, test.__qualname__ = scenario.__name__, scenario.__qualname__
        test.__module__, test.__doc__ = scenario.__module__, scenario.__doc__
        return test

    return decorate
