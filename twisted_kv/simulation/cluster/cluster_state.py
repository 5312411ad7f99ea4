"""The state of a simulated cluster: its members, their leaders, and the work left until all have caught up."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from twisted_kv.common.constants import HEARTBEAT_TICKS
from twisted_kv.consensus.types import Role
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.membership.epochs import ALL_ENTRIES
from twisted_kv.replica.membership.recovery import until_epoch_ends
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.member_factory import MemberSpec, SimulatedMember
from twisted_kv.simulation.world.disk import SimulatedDisk
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration

CONTROLLERS: Final = 0
"""The key under which the controllers appear in mappings by gid."""


class ClusterState:
    """A read-only view of a simulated cluster's members. The subclass ``Cluster`` changes them.

    Attributes:
        checker: checks the invariants of all replicas.
        self_changing: gids of the groups that change their voters by themselves: groups of two, and groups with spares.
    """

    def __init__(self, world: World, checker: InvariantChecker) -> None:
        self.world = world
        self.checker = checker
        self.self_changing: set[int] = set()
        self._specs: dict[int, list[MemberSpec]] = {}
        self._by_name: dict[str, MemberSpec] = {}
        self._running: dict[str, SimulatedMember] = {}
        self._stopping: set[str] = set()
        self._address_changes: dict[int, int] = {}
        self._leaving: set[str] = set()
        self._lost: set[str] = set()
        self._flipped: set[str] = set()
        self._outdated: set[str] = set()

    @property
    def groups(self) -> Mapping[int, Sequence[str]]:
        """The names of each group's members, by gid. The controllers are under CONTROLLERS."""
        return {gid: [spec.name for spec in specs] for gid, specs in self._specs.items()}

    @property
    def alive(self) -> Sequence[str]:
        """Running members, including paused ones."""
        return [name for name in self._by_name if name in self._running]

    @property
    def dead(self) -> Sequence[str]:
        """The members that are not running, except for permanently lost ones."""
        return [name for name in self._by_name if name not in self._running and name not in self._lost]

    def running(self, name: str) -> SimulatedMember:
        """Return the parts of a running member."""
        return self._running[name]

    def listening(self, name: str) -> Sequence[str]:
        """Return a member's peer endpoint and client endpoint."""
        spec = self._by_name[name]
        return (spec.endpoint, spec.client_endpoint(self._address_changes.get(spec.key, 0)))

    def is_paused(self, name: str) -> bool:
        return self._running[name].host.clock.is_paused

    def disks(self, name: str) -> Sequence[SimulatedDisk]:
        """Return a running member's log disk and data disk."""
        return self._running[name].disks

    def endpoints(self, gid: int) -> tuple[str, ...]:
        """Return the current endpoints of a group for clients and other groups."""
        return tuple(spec.client_endpoint(self._address_changes.get(gid, 0)) for spec in self._specs[gid])

    def without_disk(self, gid: int) -> list[str]:
        """Return a group's members that have lost their disks. A member no longer counts once it votes again."""
        for name in self.groups[gid]:
            is_complete = self.replica(name) is not None and not self._will_vote(name)
            if is_complete and name not in self._flipped | self._outdated:
                self.checker.wiped.discard(name)
        return [name for name in self.groups[gid] if name in self.checker.wiped]

    def survives_loss(self, gid: int) -> bool:
        """Return whether a group that changes its own voters (a pair, or one with spares) could lose any server now.

        That requires that all servers are running, have applied the start of the same epoch and answer its leader, and
        that no voter change is in progress.
        """
        leader = self.leader(gid)
        if leader is None or self.without_disk(gid) or not all(map(self.replica, self.groups[gid])):
            return False
        records = [self._running[name].member.record for name in self.groups[gid]]
        members, status = self._running[leader].member.record.members, self._running[leader].member.status()
        for name, record in zip(self.groups[gid], records, strict=True):
            replica = self.replica(name)
            assert replica is not None
            _, after = until_epoch_ends(replica.restored(ALL_ENTRIES).entries, record.members, record.start)
            saved = self._running[name].directory.read_log()
            has_saved_start = self.checker.kind_of(name).chained or saved.hard_state.vote >= record.start.index
            if after.epoch != members.epoch or replica.applied < record.start.index or not has_saved_start:
                return False
            if replica.has_epoch_ended or replica.status().silent_ticks > HEARTBEAT_TICKS or self.is_paused(name):
                return False
        leading = self.replica(leader)
        assert leading is not None
        have_all = [peer for peer in leading.status().peers if peer.voter and peer.active and peer.matched]
        return members.slots == members.voters and len(have_all) == status.voters - 1 > 0

    def node_of(self, name: str) -> int:
        """Return the number of a member in its group."""
        return self._by_name[name].node

    def peer_endpoint(self, name: str) -> str:
        """Return the endpoint at which a member's peers reach it."""
        return self._by_name[name].endpoint

    @property
    def addresses(self) -> Mapping[int, Sequence[str]]:
        """A live mapping from each gid to the group's current endpoints."""
        return _Addresses(self)

    def replica(self, name: str) -> Replica | None:
        """Return the replica of a member; None if it is dead or its group has not formed."""
        return self._running[name].member.replica if name in self._running else None

    def machine(self, name: str) -> Any:
        """Return the state machine of a running member."""
        return self._running[name].machine

    def leader(self, gid: int, members: Sequence[str] | None = None) -> str | None:
        """Return the member that leads in the highest term, as far as the members know.

        Args:
            members: the members to consider, or None for all.
        """
        best: tuple[int, str] | None = None
        for name in self.groups[gid] if members is None else members:
            replica = self.replica(name)
            if replica is not None and replica.is_leader and (best is None or replica.soft_state.term > best[0]):
                best = (replica.soft_state.term, name)
        return best[1] if best is not None else None

    def newest_configuration(self) -> Configuration:
        """Return the newest configuration that a running controller has."""
        alive = {*self.alive}
        machines = [self.machine(name) for name in self.groups[CONTROLLERS] if name in alive]
        known: list[Configuration] = [machine.query(QueryConfiguration(-1)).configuration for machine in machines]
        return max(known, key=lambda configuration: configuration.num)

    def report_of(self, gid: int, identity: str = "") -> ConfigurationAnswer:
        """Return the most up-to-date running controller's response to a query about a group, or an empty one."""
        machines = [self.machine(name) for name in self.groups[CONTROLLERS] if name in self._running]
        query = QueryConfiguration(-1, gid, identity=identity)
        answers: list[ConfigurationAnswer] = [machine.query(query) for machine in machines]
        nothing = ConfigurationAnswer("", Configuration(), "")
        return max(answers, key=lambda answer: (answer.configuration.num, answer.committed), default=nothing)

    # ── waiting ────────────────────────────────────────────────────────────────────────────────────

    def wait_for_leader(self, gid: int, seconds_max: float = 10.0) -> str:
        """Run until the group has a leader. Returns the leader's name."""
        found = self.world.run_until(lambda: self.leader(gid) is not None, seconds_max)
        name = self.leader(gid)
        assert found and name is not None, f"group {gid} has no leader after {seconds_max} s"
        return name

    def settle(self, seconds_max: float = 60.0) -> bool:
        """Run until the cluster has no unfinished work. Return whether that happened within ``seconds_max``."""
        return self.world.run_until(lambda: not self.unfinished_work(), seconds_max)

    def unfinished_work(self, members: Mapping[int, Sequence[str]] | None = None) -> str:
        """Describe one thing that is still pending before the cluster has recovered, or return "" if it has.

        The cluster has recovered when each group has a leader, its members have applied the same index, it uses the
        newest configuration and users, none of its shards is moving, no transaction is unfinished, and no member is
        stopping.

        Args:
            members: the members that have to recover, by gid, or None for all.
        """
        members = self.groups if members is None else members
        for gid, names in members.items():
            if stopping := self._stopping.intersection(names):
                return f"{min(stopping)} has got SIGTERM, and has not stopped yet"
            if self.leader(gid, names) is None:
                return f"group {gid} has no leader among {', '.join(names)}"
            applied = {replica.applied if (replica := self.replica(name)) else -1 for name in names}
            if len(applied) > 1:
                return f"members of group {gid} have applied different indexes: {sorted(applied)}"
            for name in names:
                if (replica := self.replica(name)) and replica.status().commit > replica.applied:
                    return f"{name} is still applying a committed entry"
                if (name in self.checker.wiped or gid in self.self_changing) and self._will_vote(name):
                    return f"{name} does not vote yet, since it has lost its directory or its vote"
        configuration = self.newest_configuration()
        for gid, names in members.items():
            if gid == CONTROLLERS:
                continue
            if configuration.groups.get(gid, self.endpoints(gid)) != self.endpoints(gid):
                return f"group {gid} is listed at {configuration.groups[gid]}"
            status = self.machine(names[0]).status()
            if status.configuration < configuration.num:
                return f"group {gid} is at configuration {status.configuration} of {configuration.num}"
            if status.migrations:
                return f"group {gid} has {status.migrations} unfinished migrations"
            if status.locks or status.open_transactions:
                return f"group {gid} has {status.locks} locks and {status.open_transactions} open transactions"
            if self.checker.permissions.is_outdated(status.users):
                return f"group {gid} still uses version {status.users} of the users"
        return ""

    def _will_vote(self, name: str) -> bool:
        """Return whether this member is not a voter yet, but will become one automatically."""
        replica = self.replica(name)
        if replica is None or replica.status().role is not Role.LEARNER:
            return False
        return replica.members.find(self.node_of(name)) not in replica.members.spares

    def configurations_left(self, members: Mapping[int, Sequence[str]]) -> int:
        """Return how many configurations the slowest group has yet to apply, judged by its first running member."""
        newest = self.newest_configuration().num
        return newest - min([each.status().configuration for each in self._first_machines(members)], default=newest)

    def history_bytes(self, members: Mapping[int, Sequence[str]]) -> int:
        """Return the size of the histories of all shards of these groups. A history moves with its shard."""
        return sum([each.status().history_bytes for each in self._first_machines(members)])

    def _first_machines(self, members: Mapping[int, Sequence[str]]) -> list[Any]:
        alive = {*self.alive}
        groups = [[name for name in names if name in alive] for gid, names in members.items() if gid != CONTROLLERS]
        return [self.machine(names[0]) for names in groups if names]


class _Addresses(Mapping[int, Sequence[str]]):
    """Current endpoints of all groups, without the controllers and second groups."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster

    def __getitem__(self, gid: int) -> Sequence[str]:
        return self._cluster.endpoints(gid)

    def __iter__(self) -> Iterator[int]:
        return iter([gid for gid in self._cluster.groups if gid > 0])

    def __len__(self) -> int:
        return sum(1 for _ in self)
