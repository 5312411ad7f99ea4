"""Simulates servers started by mistake: ones from another cluster, or ones on a copy of a member's directory.

They run the production classes too, but the checkers of the cluster do not see them, and the nemesis only cuts their
links. The tests check only their effect on the members and the clients.
"""

from collections.abc import Callable, Mapping, Sequence

from twisted.python.failure import Failure

from twisted_kv.consensus.types import NodeID
from twisted_kv.errors import StartRefused
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.member_factory import ClusterOptions, MemberFactory, MemberSpec, SimulatedMember
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.world import Host, World


class StrayServers:
    """The stray servers of one run.

    Args:
        report: called with the error of a server that has stopped by itself, unless it has refused to run.

    Attributes:
        running: name → server.
    """

    def __init__(self, world: World, hub: Hub, options: ClusterOptions, report: Callable[[str], None]) -> None:
        self._world = world
        self._hub = hub
        self._options = options
        self._report = report
        self._start_count = 0
        self.running: dict[str, SimulatedMember] = {}

    def start(
        self,
        spec: MemberSpec,
        core: CoreKind,
        peers: Mapping[NodeID, str],
        controllers: Sequence[str],
        endpoints: Sequence[str],
    ) -> None:
        """Start a server on the directory of ``spec`` that listens at these endpoints."""

        def on_stopped(host: Host, failure: Failure) -> None:
            if failure.check(StartRefused) is None:
                self._report(f"the stray server {spec.name} stopped by itself: {failure.getTraceback()}")
            host.clock.callLater(0, self.stop, spec.name)

        self._start_count += 1
        self._world.trace.record_notable(spec.name, "boots a stray server")
        checker, unobserved = InvariantChecker(lambda _: core), World(0)
        checker.excluded.add(spec.name)
        commands = ReplayedCommands(unobserved, lambda *_: None)
        factory = MemberFactory(
            self._world, self._hub, checker, Coverage(unobserved), self._options, set(), commands, lambda: controllers
        )
        self.running[spec.name] = server = factory.create(spec, f"stray/{self._start_count}", peers, on_stopped)
        for endpoint in endpoints:
            self._hub.listen(endpoint, server.host, server.member.handlers)
        server.member.start().addErrback(lambda failure: on_stopped(server.host, failure))

    def stop(self, *names: str) -> None:
        """Kill these servers, if they run."""
        for name in names:
            if (server := self.running.pop(name, None)) is not None:
                self._world.trace.record_notable(name, "ends its stray server")
                self._hub.process_died(server.host)
                server.host.clock.stop()
                server.directory.close()
