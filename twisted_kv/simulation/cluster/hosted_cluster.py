"""A simulated cluster of hosts: the production supervisor, gateway and arranger, with simulated members as children.

A process is named ``MACHINE/PROCESS``. A member's name also contains the number of its directory, so that the checkers
treat a recreated directory as a new member.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.operations.hosts.arranger import Arranger
from twisted_kv.operations.hosts.backup_schedule import BackupOutcome
from twisted_kv.operations.hosts.gateway import HostGateway
from twisted_kv.operations.hosts.messages import Assignment
from twisted_kv.operations.hosts.supervisor import HostRecord, ProcessState, ServerAddresses, Supervisor
from twisted_kv.operations.hosts.tokens import JoinToken
from twisted_kv.operations.placement.layout import HostUsage
from twisted_kv.replica.membership.admission import NumberRemoved
from twisted_kv.replica.membership.removal import MemberRemoved
from twisted_kv.simulation.checkers.checkers import PLACEMENT
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.member_factory import (
    CORE_KINDS,
    ClusterOptions,
    MemberFactory,
    MemberSpec,
    SimulatedMember,
)
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.disk import NORMAL_SECONDS
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.world import Host, World, between
from twisted_kv.state_machine.hosts import BackupSettings, HostAddress, HostRow, PlacementSettings, ServerID, ServerRow
from twisted_kv.state_machine.members import CONTROLLERS, Members

BACKUP_SECONDS: Final = 5.0
RESTART_SECONDS: Final = 0.5
FREE_BYTES: Final = 1 << 40
USAGE_SECONDS: Final = 1.0


class MachineHub(Hub):
    """A simulated network whose faults apply between machines, and so also to processes that start later."""

    def is_cut(self, source: str, target: str) -> bool:
        return super().is_cut(source.partition("/")[0], target.partition("/")[0])

    def link(self, source: str, target: str) -> Conditions:
        return super().link(source.partition("/")[0], target.partition("/")[0])


class HostedCluster:
    """A cluster of simulated machines, which can be added and removed. The first one founds the cluster.

    Attributes:
        machines: all machines that were ever started, by name.
        records: gid → the newest record that any member has had.
        request_seconds: the CPU time that a member is reported to use for each operation. It delays nothing.
    """

    def __init__(self, world: World, path: str, options: ClusterOptions, consensus: str) -> None:
        self.world = world
        self.path = path
        self.hub = MachineHub(world)
        self.checker = InvariantChecker(lambda name: CORE_KINDS[consensus])
        self.checker.now = world.clock.seconds
        self.coverage = Coverage(world)
        self.machines: dict[str, SimulatedMachine] = {}
        self._records: dict[int, Members] = {}
        self.numbers = count(1)
        self.request_seconds = 0.0
        self._replayed = ReplayedCommands(world, lambda *_: None)
        self.options = options

    def add_machine(self, zone: str, places: int) -> SimulatedMachine:
        """Return a machine with an empty disk, which is not started yet."""
        name = f"h{len(self.machines) + 1}"
        self.machines[name] = SimulatedMachine(self, name, zone, places)
        return self.machines[name]

    def make_factory(self, controllers: Sequence[str]) -> MemberFactory:
        """Return a factory for members that find the controllers in this list, which may change."""
        shared = self.world, self.hub, self.checker, self.coverage, self.options
        return MemberFactory(*shared, set(), self._replayed, lambda: controllers)

    def children(self, gid: int) -> Iterator[tuple[SimulatedMachine, SimulatedMember]]:
        """Yield the running members of a group, with their machines."""
        for machine in self.machines.values():
            yield from ((machine, child) for id, child in machine.children.items() if id[0] == gid)

    def leader(self, gid: int) -> tuple[SimulatedMachine, SimulatedMember] | None:
        """Return the member that leads in the highest term, as far as the members know."""
        replicas = [(each, each[1].member.replica) for each in self.children(gid)]
        leading = [(replica.soft_state.term, each) for each, replica in replicas if replica and replica.is_leader]
        return max(leading, key=lambda found: found[0])[1] if leading else None

    def record_of(self, gid: int) -> Members:
        """Return the newest membership record that any member of a group has, or had when it stopped."""
        running = [child.member.record.members for _, child in self.children(gid)]
        newest = max([self._records.get(gid, Members()), *running], key=lambda each: (each.num, len(each.voters)))
        self._records[gid] = newest
        return newest

    def controller_machine(self) -> Any:
        """Return the state machine of the most up-to-date running controller, or None if none is running."""
        machines = [child.machine for _, child in self.children(CONTROLLERS)]
        return max(machines, key=lambda each: (each.hosts.header.version, len(each.history)), default=None)

    def gateways(self) -> list[str]:
        """Return the endpoints of the hosts that run."""
        return [each.address.endpoint() for each in self.machines.values() if each.process]

    def close(self) -> None:
        """Close all files."""
        for machine in self.machines.values():
            machine.stop_all()


class SimulatedMachine:
    """One machine, with its disk, its host process and that host's servers. Implements IServers.

    Attributes:
        record: the host record on its disk, or None if the disk is empty.
        process: the host process, or None if it is not running.
        children: the members that run.
        directories: the names of the members whose directories are on its disk.
        is_gone: whether it will never run again, because it has died or was removed.
    """

    def __init__(self, cluster: HostedCluster, name: str, zone: str, places: int) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self.name = name
        self.address = HostAddress("tcp", name, 7000)
        self._zone, self._places = zone, places
        self.record: HostRecord | None = None
        self.process: Host | None = None
        self.children: dict[ServerID, SimulatedMember] = {}
        self.directories: dict[ServerID, str] = {}
        self.is_gone = False
        self._sync_seconds = NORMAL_SECONDS
        self._random = cluster.world.random_for(f"{name}/disk")
        self._wanted: dict[ServerID, tuple[ServerRow, ServerAddresses]] = {}
        self._controllers: list[str] = []
        self._operations: dict[tuple[str, int], int] = {}  # by process and shard
        self._counted_at = 0.0
        self._usage = HostUsage(FREE_BYTES)

    # ── the machine ────────────────────────────────────────────────────────────────────────────────

    def found(self, settings: PlacementSettings) -> None:
        """Start the host as the first one of a cluster."""
        record = self._new_record()
        row = record.row.with_server(CONTROLLERS, 1, settings.consensus, founds=True)
        self.record = replace(record.with_row(servers=row.servers), initial_settings=settings)
        self.start(None)

    def start(self, token: JoinToken | None) -> None:
        """Start the host. With an empty disk it needs a token."""
        self._world.trace.record_notable(self.name, "boots")
        self.process = process = self._world.host(f"{self.name}/host")

        def begin() -> None:
            running = ensureDeferred(self._supervise(process, token))
            running.addErrback(lambda failure: self._cluster.checker.report_stopped(failure.getTraceback()))

        process.clock.callLater(0, begin)

    def stop_all(self, is_power_cut: bool = False) -> None:
        """Kill the host and all its servers immediately."""
        for id in [*self.children]:
            self._kill(id, is_power_cut)
        self._wanted.clear()
        if self.process is not None:
            self._cluster.hub.process_died(self.process, silent=is_power_cut)
            self.process.clock.stop()
            self.process = None

    def wipe(self) -> None:
        """Erase the disk of a machine that is switched off."""
        self.record = None
        for name in self.directories.values():
            shutil.rmtree(os.path.join(self._cluster.path, name.replace("/", "-")), ignore_errors=True)
        self.directories.clear()

    def crash(self, id: ServerID) -> None:
        """Kill one server, which its host starts again."""
        self._kill(id)
        assert self.process is not None
        self.process.clock.callLater(RESTART_SECONDS, self._start_child, id)

    def set_disk_speed(self, seconds: tuple[float, float] = NORMAL_SECONDS) -> None:
        """Set the (minimum, maximum) duration of each piece of disk work. The setting survives restarts."""
        self._sync_seconds = seconds
        for child in self.children.values():
            for disk in child.disks:
                disk.seconds = seconds

    def _new_record(self) -> HostRecord:
        row = HostRow(f"{self.name}.{next(self._cluster.numbers)}", "", self.address, self._zone, self._places)
        return HostRecord(f"secret of {row.id}", Assignment("", row))

    async def _supervise(self, process: Host, token: JoinToken | None) -> None:
        network, clock = self._cluster.hub.at(process), process.clock
        record = (self.record or self._new_record()).with_row(address=self.address)
        given = (token.secret, token.gateways) if token else ("", ())
        supervisor = Supervisor(record, partial(setattr, self, "record"), self, network.call, clock, *given)
        if self.record is None:
            await supervisor.join()
        random = self._world.random_for(f"{process.name}/{next(self._cluster.numbers)}")
        call_leader = LeaderPool(clock, random, network)
        gateway = HostGateway(supervisor, network, call_leader, lambda answer, *_: answer)
        self._cluster.hub.listen(self.address.endpoint(), process, gateway.handlers)
        await supervisor.run(network, call_leader, lambda: succeed(None))
        self._world.trace.record_notable(self.name, "was removed")
        if self.children:
            self._cluster.checker.add_violation(PLACEMENT, f"{self.name} was removed with {sorted(self.children)}")
        self.is_gone = True
        self.stop_all()

    # ── IServers ───────────────────────────────────────────────────────────────────────────────────

    def run(self, server: ServerRow, addresses: ServerAddresses) -> None:
        is_new = server.id not in self._wanted
        self._wanted[server.id] = server, addresses
        self._controllers[:] = addresses.controllers
        if is_new and self.process is not None:
            self.process.clock.callLater(RESTART_SECONDS, self._start_child, server.id)
        elif server.id in self.children:
            self.children[server.id].member.use_peers(addresses.peers)

    def stop(self, server: ServerRow, delete: bool) -> Deferred[None]:
        self._wanted.pop(server.id, None)
        if server.id in self.children:
            self._kill(server.id)
        if delete and server.id in self.directories:
            self._check_deletion(server)
            name = self.directories.pop(server.id)
            shutil.rmtree(os.path.join(self._cluster.path, name.replace("/", "-")), ignore_errors=True)
        return succeed(None)

    def state(self, server: ServerRow) -> ProcessState:
        return ProcessState(server.id in self.children, server.id not in self.children)

    def free_bytes(self) -> tuple[int, int]:
        return FREE_BYTES, FREE_BYTES

    def usage(self) -> HostUsage:
        now = self._world.clock.seconds()
        if now >= self._counted_at + USAGE_SECONDS:
            cost = self._cluster.request_seconds / (now - self._counted_at)
            cores = tuple([(*id, min(1.0, cost * number)) for id, number in self._count_operations()])
            idle = self._places + 1 - sum([each[2] for each in cores])
            self._usage, self._counted_at = HostUsage(FREE_BYTES, idle, cores), now
        return self._usage

    def _count_operations(self) -> Iterator[tuple[ServerID, int]]:
        """Yield each member with the number of operations that it has executed since the last call."""
        before, self._operations = self._operations, {}
        for id, child in self.children.items():
            if id[0] != CONTROLLERS:
                counts = {(child.host.name, each.shard): each.reads + each.writes for each in child.machine.loads()}
                self._operations |= counts
                yield id, sum([max(0, number - before.get(key, number)) for key, number in counts.items()])

    def time_sync(self) -> Deferred[float]:
        assert self.process is not None
        seconds = between(self._random, *self._sync_seconds)
        return deferLater(self.process.clock, seconds, lambda: seconds)

    # ── children ───────────────────────────────────────────────────────────────────────────────────

    def _check_deletion(self, server: ServerRow) -> None:
        """Check that a voter is deleted only with its whole group, and only if that group holds no shard."""
        cluster = self._cluster
        if server.node in cluster.record_of(server.gid).incarnations:
            leader = cluster.leader(server.gid)
            if server.gid == CONTROLLERS or (leader is not None and leader[1].machine.status().copies):
                cluster.checker.add_violation(PLACEMENT, f"{self.name} deletes {server.name}, which is still needed")

    def _start_child(self, id: ServerID) -> None:
        if id in self.children or id not in self._wanted:
            return
        cluster, (server, addresses) = self._cluster, self._wanted[id]
        name = self.directories.setdefault(id, f"{self.name}/{server.name}#{next(cluster.numbers)}")
        path = os.path.join(cluster.path, name.replace("/", "-"))
        spec = MemberSpec(name, *id, path, joins=server.stage != "founds")
        self._world.trace.record_notable(name, "boots")
        process_name, stopped = f"{name}/{next(cluster.numbers)}", partial(self._on_stopped, id)
        self.children[id] = child = cluster.make_factory(self._controllers).create(
            spec, process_name, addresses.peers, stopped
        )
        self.set_disk_speed(self._sync_seconds)
        handlers, failed = dict(child.member.handlers), partial(stopped, child.host)
        if server.gid == CONTROLLERS:
            random = self._world.random_for(f"{process_name}/arranger")
            call_leader = LeaderPool(child.host.clock, random, cluster.hub.at(child.host))
            wall, take = self._world.clock.seconds, partial(self._take_backup, child.host)
            thresholds = cluster.options.knobs.thresholds
            handlers |= Arranger(child.member, child.machine, call_leader, wall, failed, take, thresholds).handlers
        cluster.hub.listen(self.address.endpoint(server.slot), child.host, handlers)
        child.host.clock.callLater(0, lambda: child.member.start().addErrback(failed))

    def _take_backup(self, process: Host, settings: BackupSettings, _: str) -> Deferred[BackupOutcome]:
        """Pretend to take a backup: wait for some time, and write nothing. Only the schedule is being tested."""
        return deferLater(process.clock, BACKUP_SECONDS, lambda: BackupOutcome(f"{settings.target}/{self.name}"))

    def _on_stopped(self, id: ServerID, process: Host, failure: Failure) -> None:
        """Handle a server that stops by itself.

        This is a violation unless it was removed and is waiting for deletion.
        """
        gid, node = id
        # With an empty directory, it learns of the removal when it asks to join.
        is_refused = failure.check(NumberRemoved) and self._cluster.record_of(gid).find(node) is None
        if not (process.clock.stopped or failure.check(MemberRemoved) or is_refused):
            self._cluster.checker.report_stopped(f"{process.name} stopped by itself: {failure.getTraceback()}")

    def _kill(self, id: ServerID, is_power_cut: bool = False) -> None:
        cluster = self._cluster
        cluster.record_of(id[0])
        child = self.children.pop(id)
        self._world.trace.record_notable(child.host.name, "is killed")
        cluster.hub.process_died(child.host, silent=is_power_cut)
        child.host.clock.stop()
        cluster.coverage.on_process_died(id[0], child.host.name)
        child.directory.close()
