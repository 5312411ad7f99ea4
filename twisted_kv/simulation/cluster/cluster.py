"""A whole cluster in one process: the production classes on a simulated clock, network and disk.

Starts, kills, pauses and restarts members, and applies faults to them. Members run the same ``Member``, consensus core,
state machine, stores and Clerks as real servers. A killed member loses everything except what its directory has
committed.
"""

import os
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.client.settings import ClientSettings
from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import KVError, Overloaded, StartRefused
from twisted_kv.interfaces import INetwork
from twisted_kv.operations.admin.member_admin import MemberAdmin
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.simulation.checkers.behaviour_during_faults import check_stopped
from twisted_kv.simulation.checkers.checkers import ONE_WRITER
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.new_session_ids import SessionIdChecker
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.cluster.authenticated_clients import ANONYMOUS, AuthenticatedNetwork, ClientIdentity
from twisted_kv.simulation.cluster.cluster_state import CONTROLLERS
from twisted_kv.simulation.cluster.member_factory import (
    CORE_KINDS,
    DEFAULT_OPTIONS,
    ClusterOptions,
    MemberFactory,
    MemberSpec,
    SimulatedMember,
)
from twisted_kv.simulation.cluster.replaceable_members import ReplaceableMembers
from twisted_kv.simulation.cluster.stray_servers import StrayServers
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world import disk_corruption
from twisted_kv.simulation.world.directory_copies import DirectoryCopies
from twisted_kv.simulation.world.disk import InjectedDiskFull, InjectedError
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.tcp_network import TcpHub
from twisted_kv.simulation.world.world import Host, World
from twisted_kv.state_machine.members import PAIR
from twisted_kv.storage.directory import open_directory

__all__ = ["CONTROLLERS", "Cluster", "ClusterOptions"]

SUPERVISOR_SECONDS: Final = 0.5
"""A member that stopped by itself is restarted after this time, as by a supervisor."""

TERMINATE_SECONDS: Final = 10.0
"""The longest time that a clean stop may take."""

SPARE_SECONDS: Final = 60.0
CHECK_SECONDS: Final = 2.0
"""The interval at which the endpoints in the configuration are compared with the groups' real endpoints."""
UNKNOWN_IDENTITY: Final = "a group of another cluster"
"""The identity in withdrawn claims. No group has it, so withdrawing it changes nothing."""


class Cluster(ReplaceableMembers):
    """A simulated cluster of controllers and groups. Initially no group has joined. It is the nemesis's TargetCluster.

    Args:
        path: an empty directory for the files of all members.

    Attributes:
        coverage: counts rare events.
        replayed_commands: replays old commands.
        strays: servers that were started by mistake.
    """

    def __init__(self, world: World, path: str, options: ClusterOptions = DEFAULT_OPTIONS) -> None:
        super().__init__(world, InvariantChecker(self.kind_of))
        self.hub = TcpHub(world, part_bytes=options.knobs.part_bytes) if options.wire else Hub(world)
        self._options = options
        self.coverage = Coverage(world)
        self.replayed_commands = ReplayedCommands(world, self._replay_command)
        self.checker.migrations.model.limits = options.knobs.member.machine.replicated
        self._closing = False
        self._dead_groups: set[int] = set()
        self._torn: set[str] = set()
        self._factory = MemberFactory(
            world,
            self.hub,
            self.checker,
            self.coverage,
            options,
            self._torn,
            self.replayed_commands,
            partial(self.endpoints, CONTROLLERS),
        )
        self.strays = StrayServers(world, self.hub, options, self.checker.report_stopped)
        self._copies = DirectoryCopies()
        self._start_count = 0
        self.path = path
        self.shards = options.shards
        for gid, count in {CONTROLLERS: options.controllers, **options.groups}.items():
            self._add_group(gid, count)
        self._rivals = options.rivals
        self.self_changing.update(
            gid for gid, count in options.groups.items() if count == PAIR or gid in options.spares
        )
        for gid, count in options.spares.items():
            adding = self._add_spares(gid, [self.add_server(gid, is_spare=True) for _ in range(count)])
            ensureDeferred(adding).addErrback(lambda failure: self.checker.report_stopped(failure.getTraceback()))

    async def _add_spares(self, gid: int, names: Sequence[str]) -> None:
        host, random = self._new_host(f"operator of spares {gid}")
        call_leader = LeaderPool(host.clock, random, self.hub.at(host))
        admin = MemberAdmin(gid, self.endpoints(gid), call_leader, host.clock, SPARE_SECONDS, lambda line: None)
        for name in names:
            await admin.add_learner(self.node_of(name), self.peer_endpoint(name))

    def _add_group(self, key: int, count: int) -> None:
        """Create the members of a group, and start them."""
        prefix = f"g{key}" if key > 0 else f"rival{-key}" if key < 0 else "ctl"
        self._specs[key] = specs = [
            MemberSpec(f"{prefix}-{node}", key, node, os.path.join(self.path, f"{prefix}-{node}"), self._options.wire)
            for node in range(1, count + 1)
        ]
        self._by_name.update({spec.name: spec for spec in specs})
        for spec in specs:
            if spec.name not in self._running:
                self.restart(spec.name)

    def kind_of(self, name: str) -> CoreKind:
        """Return the kind of a member's consensus core."""
        return CORE_KINDS[self._options.consensus.get(self._by_name[name].gid, RAFT.name)]

    @property
    def on_crash_point(self) -> Callable[[str, str], None]:
        """The function called with a crash point's name (nemesis/crash_points.py) and the member that is at it."""
        return self.coverage.on_crash_point

    @on_crash_point.setter
    def on_crash_point(self, function: Callable[[str, str], None]) -> None:
        self.coverage.on_crash_point = function

    # ── faults and operations ──────────────────────────────────────────────────────────────────────

    def restart(self, name: str) -> None:
        """Start a dead member on its directory. If it rejects damaged or outdated files, wipe it and start it again."""
        assert name not in self._running
        if self._by_name[name].key in self._dead_groups:
            self._dead_groups.discard(self._by_name[name].key)
            self.world.reach("whole group down")
        for member in self._process_members(name):
            if member in self._running:
                continue
            try:
                self._start_process(member)
            except StartRefused as error:
                if member not in self._flipped | self._outdated:
                    raise
                self._wipe_refused(member, error)
                self._start_process(member)

    def kill(self, name: str, torn: bool = False) -> None:
        """Kill a member's process immediately. Everything that it has not committed to disk is lost.

        Args:
            torn: whether to simulate a power failure, which leaves the files with an unfinished transaction.
        """
        for member in self._process_members(name):
            if member in self._running:
                self._kill(member, torn)
        key = self._by_name[name].key
        if not any(member in self._running for member in self.groups[key]):
            self._dead_groups.add(key)

    def flip_bit(self, name: str) -> None:
        """Kill a member by a power failure, if it is running, and flip one bit in one of its files."""
        if name in self._running:
            self.kill(name, torn=True)
        where = disk_corruption.flip_bit(
            self._by_name[name].path, self.world.random_for(f"{name}/{self._start_count}/flip")
        )
        self._flipped.add(name)
        self.checker.wiped.add(name)  # from now on it may be a non-voting copy
        self.world.trace.record_notable(name, "has a flipped bit", where=where)

    def terminate(self, name: str) -> None:
        """Send SIGTERM. The member gives up its leadership, listeners and files, in that order, and is restarted.

        A member that has not stopped within ``TERMINATE_SECONDS`` is killed.
        """
        for member in self._process_members(name):
            boot = self._running[member]
            self._stopping.add(member)
            self.world.trace.record_notable(member, "gets SIGTERM")
            ensureDeferred(self._stop(member, boot)).addErrback(
                lambda failure: self.checker.report_stopped(failure.getTraceback())
            )
            self.world.clock.callLater(TERMINATE_SECONDS, self._finish_stop, member, boot)

    def fail_power_at_start(self, name: str) -> None:
        """Schedule a power failure for the member's next start, while it opens its directory."""
        self._factory.power_fails_at_start.add(name)

    @property
    def capacities(self) -> dict[str, int]:
        """How much data each member can hold, by name. It can be changed, and survives restarts."""
        return self._factory.capacities

    def memory_need(self, name: str) -> int:
        """Return the estimated size of the data of a running member of a group."""
        return int(self._running[name].machine.memory_need())

    def start_second_process(self, name: str) -> None:
        """Start a second process on a member's directory, and check that it is rejected."""
        try:
            second = open_directory(self._by_name[name].path, ballast_bytes=0)
        except StartRefused:
            self.world.reach("second process refused")
            return
        second.close()
        self.checker.add_violation(ONE_WRITER, f"another process opened the directory of {name}, which is running")

    def wipe(self, name: str) -> None:
        """Kill a member, if it is running, and empty its directory."""
        if name in self._running:
            self.kill(name)
        for file in os.scandir(self._by_name[name].path):
            os.unlink(file.path)
        self._flipped.discard(name)
        self._outdated.discard(name)
        self._torn.discard(name)
        self.coverage.on_wiped(name)
        self.checker.on_wiped(name)

    def copy_directory(self, name: str) -> None:
        """Kill a running member, and copy its directory."""
        log = self._running[name].directory.read_log()
        self.kill(name)
        self._copies.take(self._by_name[name].path, log)
        self.checker.storage.on_copied(name)

    def can_restore_copy(self, name: str) -> bool:
        """Return whether a member's saved directory copy is outdated, yet can be restored without losing writes."""
        specs = self._specs[self._by_name[name].key]
        # In a group of two, the restored server could continue alone before the controllers know of the later writes.
        leader = None if specs[0].key in self.self_changing else self.leader(specs[0].key)
        if leader is None or any(spec.name not in self._running or spec.name in self.checker.wiped for spec in specs):
            return False
        soft_states = [replica.soft_state for spec in specs if (replica := self.replica(spec.name)) is not None]
        if leader == name or {soft_state.leader for soft_state in soft_states} != {self._by_name[leader].node}:
            return False
        logs = {spec.name: self._running[spec.name].directory.read_log() for spec in specs}
        log = logs.pop(name)
        path, chained = self._by_name[name].path, self.kind_of(name).chained
        return self._copies.can_restore(path, log, logs[leader], list(logs.values()), chained)

    def restore_copy(self, name: str) -> None:
        """Kill a member, and replace its directory with the copy from ``copy_directory``."""
        self.kill(name)
        self._copies.restore(self._by_name[name].path)
        self._outdated.add(name)
        self.checker.on_directory_replaced(name)
        self.checker.wiped.add(name)  # it stops when this is detected, and returns as a non-voting copy
        self.world.trace.record_notable(name, "has an older copy of its directory")

    def pause(self, name: str, frozen: bool = False) -> None:
        """Pause a process, as SIGSTOP does.

        Args:
            frozen: whether its clock stops too, as on a suspended machine.
        """
        for member in self._process_members(name):
            self._running[member].host.clock.pause(frozen)
        self.world.trace.record_notable(name, "is paused", frozen=frozen)

    def resume(self, name: str) -> None:
        for member in self._process_members(name):
            self._running[member].host.clock.resume()
        self.world.trace.record_notable(name, "resumes")

    def jump_clock(self, name: str, seconds: float) -> None:
        """Let the clock of a process jump ahead."""
        self._running[name].host.clock.jump(seconds)
        self.world.trace.record_notable(name, "has a clock that jumps ahead", seconds=seconds)

    def change_addresses(self, gid: int) -> None:
        """Change a group's client endpoints, but not its peer endpoints.

        An administrator then updates the configuration.
        """
        old_endpoints = self.endpoints(gid)
        first = not self._address_changes
        self._address_changes[gid] = self._address_changes.get(gid, 0) + 1
        self.world.trace.record_notable(
            "operator", "changes the addresses of a group", gid=gid, number=self._address_changes[gid]
        )
        for old, new, spec in zip(old_endpoints, self.endpoints(gid), self._specs[gid], strict=True):
            if self.hub.is_listening(old):
                self.hub.stop_listening(old)
                boot = self._running[spec.name]
                self.hub.listen(new, boot.host, boot.member.handlers)
        if first:
            readdressing = update_addresses(
                self.controller_clerk("operator"), self.world.clock, self._address_changes, self.endpoints
            )
            ensureDeferred(readdressing).addErrback(lambda failure: self.checker.report_stopped(failure.getTraceback()))

    def move_group(self, gid: int) -> None:
        """Restart all members of a group at other addresses. Controllers keep their client endpoints."""
        for name in self.groups[gid]:
            self.lose(name)
            self._by_name[name] = self._by_name[name]._replace(has_moved=True, joins=False)
        self._specs[gid] = [self._by_name[name] for name in self.groups[gid]]
        if gid != CONTROLLERS:
            self.change_addresses(gid)
        for name in self.groups[gid]:
            self.bring_back(name)

    def copy_for_stray(self, name: str) -> str:
        """Copy the directory of a member, as a snapshot of its machine does. Returns the path of the copy."""
        return str(shutil.copytree(self._by_name[name].path, f"{self._by_name[name].path}~stray"))

    def start_stray(self, name: str, path: str) -> None:
        """Start a stray server with a stopped member's options and addresses, but on the directory ``path``."""
        spec, controllers = self._by_name[name]._replace(path=path), self.endpoints(CONTROLLERS)
        self.strays.start(spec, self.kind_of(name), self._peers(spec), controllers, self.listening(name))

    def start_foreign(self, name: str, gid: int, controller: str) -> str:
        """Start a server of another cluster (a single-member group or a controller), and return its endpoint."""
        spec = MemberSpec(name, gid, 1, os.path.join(self.path, name))
        core = CORE_KINDS[self._options.consensus.get(gid, RAFT.name)]
        self.strays.start(spec, core, {1: spec.endpoint}, [controller], [spec.endpoint])
        return spec.endpoint

    def _replay_command(self, gid: int, verb: str, command: bytes) -> None:
        """Send an old command to the leader of a group, on the clock of that host (nemesis/replayed_commands.py)."""
        name = self.leader(gid) if gid in self._specs else None
        if name is not None:
            boot = self._running[name]
            boot.host.clock.callLater(0, self._replay_at_leader, boot, verb, command)

    def _replay_at_leader(self, boot: SimulatedMember, verb: str, command: bytes) -> None:
        member = boot.member
        if verb:
            member.handlers[verb](command).addErrback(self.hub.handler_errors.append)
        elif member.replica is not None and member.replica.is_leader:
            try:
                repeated = member.replica.submit(command)
            except NotLeader, Overloaded:
                return  # it is no longer the leader, and has not reported this yet
            repeated.addErrback(lambda failure: failure.trap(LeadershipLost, Overwritten))

    def start_rivals(self) -> None:
        """Start the rival groups, if there are any. A rival is a second group that uses an existing gid."""
        for gid, count in self._rivals.items():
            self._add_group(-gid, count)
        self._rivals = {}

    # ── clients ────────────────────────────────────────────────────────────────────────────────────

    def clerk(self, name: str, identity: ClientIdentity = ANONYMOUS, settings: ClientSettings | None = None) -> Clerk:
        """Return a Clerk that runs on its own simulated host."""
        host, random = self._new_host(name)
        network = SessionIdChecker(
            self._network_of(host, identity), self.checker.add_violation, name, self._options.shards
        )
        arguments = self.endpoints(CONTROLLERS), host.clock, random, network, identity.claimed_caller
        return Clerk(*arguments, settings=settings or self._options.knobs.client)

    def controller_clerk(self, name: str, identity: ClientIdentity = ANONYMOUS) -> ControllerClerk:
        """Return a ControllerClerk that runs on its own simulated host."""
        host, random = self._new_host(name)
        network = self._network_of(host, identity)
        return ControllerClerk(self.endpoints(CONTROLLERS), host.clock, random, network, caller=identity.claimed_caller)

    def _network_of(self, host: Host, identity: ClientIdentity) -> INetwork:
        network = self.hub.at(host)
        return (
            network
            if identity == ANONYMOUS
            else AuthenticatedNetwork(network, identity, self.checker.permissions, self._options.shards)
        )

    def _new_host(self, name: str) -> tuple[Host, Random]:
        return self.world.host(name), self.world.random_for(f"{name}/clerk")

    def close(self, seconds_max: float = 2 * TERMINATE_SECONDS) -> bool:
        """Stop all members cleanly, and close all clients' networks. Return whether that finished in time.

        The clients' calls must have ended. Afterwards, the hub lists the resources that were not released.
        """
        self._closing = True
        servers = [boot.host for boot in self._running.values()]
        closing = [ensureDeferred(self._stop(name, boot)) for name, boot in list(self._running.items())]
        closing += [self.hub.close_host(host) for host in self.hub.hosts if host not in servers]
        closed: list[None] = []
        for each in closing:
            each.addCallbacks(closed.append, lambda failure: self.checker.report_stopped(failure.getTraceback()))
        return self.world.run_until(lambda: len(closed) == len(closing), seconds_max)

    # ── starting and stopping members ──────────────────────────────────────────────────────────────

    def _process_members(self, name: str) -> Sequence[str]:
        """Return all members of the same process, including this one."""
        return list(self._by_name) if self._options.one_process else [name]

    def _start_process(self, name: str) -> None:
        spec = self._by_name[name]
        self._start_count += 1
        self.world.trace.record_notable(name, "boots")
        self._running[name] = boot = self._factory.create(
            spec, f"{name}/{self._start_count}", self._peers(spec), partial(self._on_stopped, name)
        )
        for endpoint in self.listening(name):
            self.hub.listen(endpoint, boot.host, boot.member.handlers)
        boot.host.clock.callLater(0, self._start, name, boot)

    def _peers(self, spec: MemberSpec) -> Mapping[int, str]:
        """Return the peer endpoints that a server's ``--peer`` options would list, by node."""
        founders = [other for other in self._by_name.values() if other.key == spec.key and not other.joins]
        listed = self._specs[spec.key] if spec.has_moved else [] if spec.joins else founders
        return {other.node: other.endpoint for other in listed}

    def _kill(self, name: str, torn: bool) -> None:
        boot, spec = self._running.pop(name), self._by_name[name]
        self._stopping.discard(name)
        self.world.trace.record_notable(name, "is killed", torn=torn)
        check_stopped(boot.member.replica, self.checker.add_violation, name)
        self.hub.process_died(boot.host, silent=torn)
        boot.host.clock.stop()
        self.coverage.on_process_died(spec.key, name)
        if torn:
            disk_corruption.power_cut(spec.path, boot.directory.close, boot.directory.unsynced_files())
            disk_corruption.append_torn_transaction(
                spec.path, self.world.random_for(f"{name}/{self._start_count}/torn")
            )
            self._torn.add(name)
        else:
            boot.directory.close()

    def _wipe_refused(self, name: str, error: BaseException) -> None:
        """Wipe a member that refused to start because its files are damaged or outdated."""
        self.world.trace.record_notable(name, "refuses to start", error=type(error).__name__)
        if name in self._outdated:
            self.world.reach("outdated directory detected")
        else:
            self.world.reach("flipped bit refused")
        self.wipe(name)

    def unlisten(self, name: str) -> None:
        """Close the endpoints of a member."""
        for endpoint in self.listening(name):
            if self.hub.is_listening(endpoint):
                self.hub.stop_listening(endpoint)

    def _start(self, name: str, boot: SimulatedMember) -> None:
        boot.member.start().addErrback(lambda failure: self._on_stopped(name, boot.host, failure))

    def _on_stopped(self, name: str, host: Host, failure: Failure) -> None:
        """Handle a member that stops by itself: end its process, and restart it.

        Only an injected fault or the member's removal is a valid reason.
        """
        boot = self._running.get(name)
        if boot is None or boot.host is not host:
            return
        self.world.trace.record_notable(name, "stops by itself", error=failure.type.__name__ if failure.type else "?")
        if name in self._flipped | self._outdated and failure.check(StartRefused) is not None:
            self.world.clock.callLater(0, self._finish_stop_and_wipe, name, boot, failure.value)
            return
        is_removed = name in self._leaving and failure.check(StartRefused) is not None
        if failure.check(InjectedError, InjectedDiskFull) is None and not is_removed:
            self.checker.report_stopped(f"{name} stopped by itself: {failure.getTraceback()}")
        self.world.clock.callLater(0, self._finish_stop, name, boot)

    def _finish_stop_and_wipe(self, name: str, boot: SimulatedMember, error: BaseException) -> None:
        if self._running.get(name) is boot:
            self._wipe_refused(name, error)
            self.world.clock.callLater(SUPERVISOR_SECONDS, self._restart_if_dead, name)

    async def _stop(self, name: str, boot: SimulatedMember) -> None:
        if boot.member.replica is not None:
            await boot.member.replica.transfer_leadership()
        if self._running.get(name) is boot:
            self.unlisten(name)
        await boot.member.stop()
        await self.hub.close_host(boot.host)
        self._finish_stop(name, boot)

    def _finish_stop(self, name: str, boot: SimulatedMember) -> None:
        if self._running.get(name) is boot:
            self.kill(name)
            self.world.clock.callLater(SUPERVISOR_SECONDS, self._restart_if_dead, name)

    def _restart_if_dead(self, name: str) -> None:
        if name not in self._running and name not in self._lost and not self._closing:
            self.restart(name)


async def update_addresses(
    clerk: ControllerClerk, clock: IReactorTime, moved: Collection[int], endpoints: Callable[[int], tuple[str, ...]]
) -> None:
    """Keep readdressing any group whose endpoints in the configuration differ from its real ones. Never returns.

    Every second attempt withdraws the claim of a group that does not exist, which must change nothing else.

    Args:
        moved: gids of groups that have ever changed their endpoints.
        endpoints: returns the current endpoints of a group.
    """
    disclaimed = ""
    while True:
        await deferLater(clock, CHECK_SECONDS)
        disclaimed = "" if disclaimed else UNKNOWN_IDENTITY
        try:
            groups = (await clerk.query(-1, timeout=5.0)).groups
            for gid in sorted(moved):
                if gid in groups and groups[gid] != endpoints(gid):
                    await clerk.readdress(gid, endpoints(gid), disclaimed=disclaimed, timeout=5.0)
        except KVError:
            continue  # the next round finds out whether the change was made
