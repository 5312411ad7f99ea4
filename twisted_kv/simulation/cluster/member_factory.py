"""Creates the members of a simulated cluster from production classes, inside wrappers that check them.

A member consists of its host, open directory, disks and ``Member`` with core, state machine and handlers. cluster.py
starts and stops them.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.memory.process_memory import MemoryReading, limit_for
from twisted_kv.consensus.types import NodeID, Restored
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.interfaces import ICheckpoint, IConsensus, IMaintenance, LeaderCall
from twisted_kv.replica.assembly import assemble_controller, assemble_group
from twisted_kv.replica.group_memory import GroupMemory
from twisted_kv.replica.member import Member
from twisted_kv.replica.member_parts import Kind, MemberParts
from twisted_kv.simulation.checkers.behaviour_during_faults import ForwardingChecker, SaveCheckedDisk
from twisted_kv.simulation.checkers.core_kinds import CoreKind
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.checkers.paxos_kind import PAXOS
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.nemesis.observed_member import (
    ObservedCore,
    ObservedData,
    ObservedLog,
    ObservedMachine,
    ObservedMember,
    ObservedNetwork,
)
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.disk import SimulatedDisk, method_name
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.power_loss import fail_while_opening
from twisted_kv.simulation.world.tcp_network import PEER_PORT
from twisted_kv.simulation.world.world import Host, World
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import ADMIN_COMMANDS
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.directory import ReplicaDirectory, open_directory

METHODS_NEEDING_SPACE: Final = frozenset(
    {"save", "reset", "bind", "begin_epoch", "checkpoint", "write", "append", "drop", "commit", "step", "shrink"}
)
"""The methods that fail on a full disk.

Reads still work, and so does releasing the ballast, which makes room for truncating the log.
"""

SYNCS_COMMITS: Final = 2
"""SQLite's value for ``synchronous=FULL``, the lowest level that syncs each commit in WAL mode."""

ROLLED_BACK_METHODS: Final = frozenset({"write", "append", "drop", "commit", "step"})

CORE_KINDS: Final[Mapping[str, CoreKind]] = {kind.name: kind for kind in (RAFT, PAXOS)}
"""All consensus cores by name."""


class ClusterOptions(NamedTuple):
    """The size and the options of a cluster.

    Attributes:
        controllers: number of controllers.
        groups: gid → number of members.
        shards: number of shards of the cluster.
        log_bytes_max: as the option of the servers. A small value causes frequent checkpoints and snapshots.
        knobs: randomized settings of the members.
        one_process: whether all members start and stop together, as in kv-node.
        rivals: gid → number of members of a second group with the same gid, which ``Cluster.start_rivals`` starts. It
            is listed under −gid.
        wire: whether to use the production transport on simulated TCP (tcp_network.py).
        consensus: gid, or CONTROLLERS → "raft" or "paxos"; Raft by default.
        spares: gid → number of spares, which are added as soon as the group has formed.
        replace_seconds: as ``--replace-after``.
        limits_memory: whether group members have a memory limit, which ``MemberFactory.capacities`` can lower.
    """

    controllers: int = 3
    groups: Mapping[int, int] = {100: 3, 101: 3}
    shards: int = 10
    log_bytes_max: int = 1 << 20
    knobs: Knobs = DEFAULT_KNOBS
    one_process: bool = False
    rivals: Mapping[int, int] = {}
    wire: bool = False
    consensus: Mapping[int, str] = {}
    spares: Mapping[int, int] = {}
    replace_seconds: float = 1.0
    limits_memory: bool = False


DEFAULT_OPTIONS: Final = ClusterOptions()


class MemberSpec(NamedTuple):
    """A member's identity and options, as a real server would get them on its command line.

    Attributes:
        key: key of the group in this cluster: its gid, CONTROLLERS, or −gid for a second group with this gid.
        wire: whether it uses the production transport.
        joins: whether it waits to be added to its group.
        is_spare: whether it is added as a spare.
        has_moved: whether all members of its group have new addresses, and list them in their options.
    """

    name: str
    key: int
    node: NodeID
    path: str
    wire: bool = False
    joins: bool = False
    is_spare: bool = False
    has_moved: bool = False

    @property
    def gid(self) -> int:
        return abs(self.key)

    @property
    def endpoint(self) -> str:
        """Endpoint for the other members of its group."""
        return f"tcp:{self.name}:{PEER_PORT}" if self.wire else f"peer:{self.name}{'~' * self.has_moved}"

    def client_endpoint(self, address_changes: int) -> str:
        """Return the endpoint for clients and other groups, after this number of address changes."""
        if self.wire:
            return f"tcp:{self.name}:{PEER_PORT + 1 + address_changes}"
        return f"sim:{self.name}" if address_changes == 0 else f"sim:{self.name}~{address_changes}"

    @property
    def kind(self) -> Kind:
        return "group" if self.gid else "controller"


class SimulatedMember(NamedTuple):
    """A running member."""

    host: Host
    member: Member
    machine: Any
    directory: SimulatedDirectory
    disks: tuple[SimulatedDisk, SimulatedDisk]


class MemberFactory:
    """Creates members.

    Args:
        checker, coverage: observe all members.
        replayed_commands: records commands to replay them.
        torn: names of members whose files end with an unfinished transaction; removed when such a member has started.
        controllers: returns the current endpoints of the controllers.

    Attributes:
        power_fails_at_start: names of members whose power fails at their next start; removed when it has failed.
        capacities: how much data each member can hold, by name. Members that are not listed have no practical limit.
    """

    def __init__(
        self,
        world: World,
        hub: Hub,
        checker: InvariantChecker,
        coverage: Coverage,
        options: ClusterOptions,
        torn: set[str],
        replayed_commands: ReplayedCommands,
        controllers: Callable[[], Sequence[str]],
    ) -> None:
        self._world = world
        self._hub = hub
        self._checker = checker
        self._coverage = coverage
        self._options = options
        self._torn = torn
        self._replayed_commands = replayed_commands
        self._controllers = controllers
        self.power_fails_at_start: set[str] = set()
        self.capacities: dict[str, int] = {}

    def create(
        self, spec: MemberSpec, process_name: str, peers: Mapping[NodeID, str], stopped: Callable[[Host, Failure], None]
    ) -> SimulatedMember:
        """Create a member on its directory, without starting it.

        Args:
            process_name: unique name of this process; selects its random numbers.
            peers: node → endpoint of all founders of its group; empty if it joins.
            stopped: called when the member stops by itself.

        Raises:
            StartRefused: the directory cannot be used.
        """
        # All parts have the same mapping, which the member updates.
        host, gid, peers = self._world.host(spec.name), spec.gid, dict(peers)
        clock = host.clock
        clock.set_speed(self._options.knobs.draw_clock_speed(self._world.random_for(f"{spec.name}/clock")))
        random, kind = self._world.random_for(process_name), self._checker.kind_of(spec.name)
        observed = ObservedMember(self._checker, self._coverage, spec.key, spec.node, spec.name)

        def term() -> int:
            return member.replica.soft_state.term if member.replica is not None else 0

        network = self._options.knobs.wrap_network(ObservedNetwork(self._hub.at(host), observed, term))
        if spec.name in self.power_fails_at_start:
            self._fail_power(spec, process_name)
        report = self._checker.add_violation
        settings = self._options.knobs.member
        opened = open_directory(spec.path, ballast_bytes=0, settings=self._options.knobs.storage)
        directory = SimulatedDirectory(opened, observed)
        machine: Any = GroupMachine(gid, settings=settings.machine) if gid else ControllerMachine()
        log_disk, data_disk = self._make_disk(host, process_name, "log"), self._make_disk(host, process_name, "data")
        forwards = ForwardingChecker(network, report, self._on_forward_lost, spec.name, self._on_forward)

        def failed(failure: Failure) -> None:
            stopped(host, failure)

        def make_leader_call(*arguments: Any, **options: Any) -> LeaderCall:
            call_leader = LeaderPool(clock, random, network, *arguments, **options)

            def call(endpoints: Sequence[str], verb: str, body: bytes, timeout: float) -> Deferred[Any]:
                if spec.key < 0 and member.record.phase == "waiting":
                    return fail(Unavailable("a rival is founded while it cannot reach the controllers"))
                return call_leader(endpoints, verb, body, timeout)

            return call

        def make_core(node: NodeID, voters: frozenset[NodeID], restored: Restored, applied: int) -> IConsensus:
            if spec.name in self._torn:
                self._torn.discard(spec.name)
                self._world.reach("torn write-ahead log harmless")
            if member.replica is None:  # a group waits for the controllers before it can elect a leader
                self._checker.boots[spec.name] = self._checker.now()
            core = kind.make(node, voters, restored, random, applied=applied, settings=self._options.knobs.settings)
            return ObservedCore(
                core, observed, applied, clock, lambda: member.replica, on_proposed, restored.epoch_start.index
            )

        def on_proposed(command: bytes) -> None:
            self._replayed_commands.on_proposed(spec.key, command)
            if gid:
                self._checker.migrations.on_proposed(command, machine, spec.name)
                self._coverage.on_proposed(command, machine)

        def read_memory() -> MemoryReading:
            capacity = self.capacities.get(spec.name, 1 << 40)
            return MemoryReading(limit_for(capacity), capacity, 1 << 40)

        on_applied = partial(self._replayed_commands.on_applied, spec.key)
        parts = MemberParts(
            kind=spec.kind,
            gid=gid,
            node=spec.node,
            peers=peers,
            directory=directory,
            log_disk=SaveCheckedDisk(log_disk, report, spec.name),
            data_disk=data_disk,
            read_disk=data_disk,
            network=network if gid else forwards,
            clock=clock,
            random=random,
            make_core=make_core,
            codec=kind.codec,
            consensus=kind.name,
            machine=ObservedMachine(machine, observed, directory.data.position, on_applied),
            log_bytes_max=self._options.log_bytes_max,
            joins=spec.joins,
            election_ticks=self._options.knobs.settings.election_ticks,
            is_spare=spec.is_spare,
            replace_seconds=self._options.replace_seconds,
            memory=GroupMemory(read_memory if gid and self._options.limits_memory else None, clock.seconds),
            settings=settings,
        )
        try:
            if gid:
                limits = self._options.knobs.compare_seconds, self._options.knobs.history_limits
                member: Member = assemble_group(parts, failed, machine, self._controllers(), make_leader_call, *limits)
            else:
                member = assemble_controller(parts, failed, clock.seconds, self._options.shards)
                member.handlers = forwards.wrap_handlers(member.handlers)
        except StartRefused:
            directory.close()
            raise
        return SimulatedMember(host, member, machine, directory, (log_disk, data_disk))

    def _make_disk(self, host: Host, process_name: str, purpose: str) -> SimulatedDisk:
        disk = SimulatedDisk(host, self._world.random_for(f"{process_name}/{purpose}"))
        disk.needs_space = _needs_space
        disk.size_of = _size_of
        disk.on_disk_full = partial(self._on_disk_full, host.name)
        disk.on_false_failure = partial(self._coverage.on_false_failure, host.name)
        return disk

    def _on_forward_lost(self) -> None:
        self._world.reach("forward lost")

    def _on_forward(self, body: bytes) -> None:
        if ADMIN_COMMANDS.decode(body).caller:
            self._world.reach("change forwarded for a user")

    def _fail_power(self, spec: MemberSpec, process_name: str) -> None:
        """Simulate one power failure while the member opens its directory. The caller opens it again afterwards."""
        self.power_fails_at_start.discard(spec.name)
        opened = partial(open_directory, spec.path, ballast_bytes=0)
        lost = fail_while_opening(spec.path, self._world.random_for(f"{process_name}/names"), opened)
        self._world.trace.record_notable(spec.name, "loses power while it starts", names=lost)
        if lost:
            self._world.reach("name lost with the power")

    def _on_disk_full(self, name: str, work: Callable[[], Any]) -> None:
        _roll_back(work)
        self._coverage.on_disk_full(name, work)


class SimulatedDirectory:
    """Wraps a ReplicaDirectory so that the simulation can observe its log and data stores.

    ``close`` also closes any snapshots that a killed process left open.
    """

    def __init__(self, directory: ReplicaDirectory, member: ObservedMember) -> None:
        self._directory = directory
        self.log: Any = ObservedLog(directory.log, member, directory.data.position)
        self.data = ObservedData(directory.data, member)
        self.release_ballast = directory.release_ballast
        self.reserve_ballast = directory.reserve_ballast

    def close(self) -> None:
        self.data.close()
        self._directory.close()

    def read_log(self) -> Restored:
        """Return the log's contents on disk, bypassing the checking wrappers."""
        return self._directory.log.restore()

    def unsynced_files(self) -> list[str]:
        """Return the files whose commits are synced only at the next checkpoint of their write-ahead log.

        See https://sqlite.org/pragma.html#pragma_synchronous.
        """
        stores = (self._directory.log, self._directory.data)
        files = {store.file.kind.file: store.file.connection for store in stores}
        return [
            file
            for file, connection in files.items()
            if connection.execute("PRAGMA synchronous").fetchone()[0] < SYNCS_COMMITS
        ]


def _roll_back(work: Callable[[], Any]) -> None:
    """Roll back a store transaction after one of its steps has failed, as a real store does (``ICheckpoint``)."""
    if method_name(work) in ROLLED_BACK_METHODS:
        transaction: ICheckpoint | IMaintenance = getattr(work, "func", work).__self__  # type: ignore[union-attr]
        transaction.abort()


def _needs_space(work: Callable[[], Any]) -> bool:
    return method_name(work) in METHODS_NEEDING_SPACE


def _size_of(work: Callable[[], Any], result: Any) -> int:
    """Return about how many bytes a method of a store has written or read."""
    match method_name(work), getattr(work, "args", ()):
        case "save", [ready]:
            return sum(len(command) for entry in ready.entries for command in entry.commands)
        case "write", [batches]:
            return sum(batch.size for batch in batches)
        case "append", [runs]:
            return sum(len(run.rows) for run in runs)
        case "runs", _:
            return sum(len(run.rows) for run in result)
        case "rows", _:
            return sum(row.size for row in result)
    return 0
