"""The types of the placement rules: the input (the controller leader's view of the cluster) and the output (a step)."""

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import StrEnum
from math import inf
from typing import Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.group_room import GroupRoom
from twisted_kv.operations.placement.balance import REQUESTS_MIN, ShardLoad
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.hosts import HostRow, HostsHeader, ServerID, UsedSlots
from twisted_kv.state_machine.members import PAIR, MembersReport

SERVER_BYTES: Final = 100 * MIB
"""Memory and disk space that a server needs without any keys."""


class Timing(NamedTuple):
    """A duration in seconds, as measured by hosts/timing_probes. The defaults count as neither slow nor fast.

    Attributes:
        low, high: the second lowest and the second highest of the last ten samples.
        peak: the highest ``low`` of the last two minutes.
    """

    low: float = 0.0
    high: float = inf
    peak: float = 0.0


class HostTimings(NamedTuple):
    """What a host has measured.

    Attributes:
        sync: its disk's sync time.
        round_trips: its round trip time to each other host, by ID.
        unreached: the ids of the hosts that have not answered it for some seconds.
    """

    sync: Timing = Timing()
    round_trips: Mapping[str, Timing] = {}
    unreached: tuple[str, ...] = ()


class HostProgram(NamedTuple):
    """A host's software version, and the highest feature level that this version supports."""

    version: str
    level: int


class HostUsage(NamedTuple):
    """A host's resources, and how much of them it uses.

    Attributes:
        members_bytes: the memory that its group members share.
        idle_cores: the number of cores that are idle and that it may use.
        server_cores: the (gid, node, share of a core) that each member uses.
    """

    members_bytes: int
    idle_cores: float = 0.0
    server_cores: tuple[tuple[int, int, float], ...] = ()


class Demand(NamedTuple):
    """Moving averages of the CPU use and the requests, as measured by hosts/load_meter.

    Attributes:
        busy: the gids of the groups whose leaders have stayed busy.
        leader_cores: the share of a core that each group's leader uses, by gid.
        idle_cores: the idle cores of each host, by ID.
        requests: the requests per second of each shard.
    """

    busy: Set[int] = frozenset()
    leader_cores: Mapping[int, float] = {}
    idle_cores: Mapping[str, float] = {}
    requests: Sequence[float] = ()


class HostState(NamedTuple):
    """A host, with what it has reported.

    Attributes:
        answers: whether it has reported recently.
        is_lost: whether it has been unresponsive long enough for its servers to be replaced.
        memory_bytes, disk_bytes: the free memory and disk space.
        listening: its servers that accept connections.
        timings: its measurements, or None if it is unresponsive or has not reported them.
        maintenance_seconds: the remaining time of its announced maintenance.
        has_failed_to_lead: whether a leadership transfer to it failed recently.
        program: its version and feature level, or None if it has not reported them to this controller.
        usage: its resources, or None if it is unresponsive or has not reported them.
    """

    row: HostRow
    answers: bool
    is_lost: bool
    memory_bytes: int
    disk_bytes: int
    listening: Set[ServerID]
    timings: HostTimings | None = None
    maintenance_seconds: float = 0.0
    has_failed_to_lead: bool = False
    program: HostProgram | None = None
    usage: HostUsage | None = None

    @property
    def name(self) -> str:
        """Its address, for messages."""
        return self.row.address.name

    @property
    def room_bytes(self) -> int:
        """The size of the largest group that the host can run another member of.

        Checkpoints need twice that on disk.
        """
        return min(self.memory_bytes - SERVER_BYTES, (self.disk_bytes - SERVER_BYTES) // 2)


def voters_needed(voters: int, replicas: int) -> int:
    """Return how many voters a group needs to serve. A pair needs only one, with the controllers' approval."""
    return 1 if replicas == PAIR == voters else voters // 2 + 1


class ObservedGroup(NamedTuple):
    """A group, or the controllers, as its leader has reported it.

    Attributes:
        configuration: the number of the configuration that the group has applied.
        is_moving: whether shards of that configuration still arrive or leave.
        size_bytes: the memory that its keys need.
        room: the memory that each shard needs, and the group's capacity.
    """

    members: MembersReport
    configuration: int = 0
    is_moving: bool = False
    size_bytes: int = 0
    room: GroupRoom = GroupRoom()

    @property
    def answering(self) -> set[int]:
        """The node numbers of the leader and of the members that respond to it."""
        return {self.members.leader, *[each.node for each in self.members.progress if each.answers]}

    @property
    def copies(self) -> set[int]:
        """The node numbers of the leader and of the voters that have caught up."""
        caught_up = {self.members.leader, *[each.node for each in self.members.progress if each.has_caught_up]}
        return caught_up & self.members.incarnations.keys()

    @property
    def voters_needed(self) -> int:
        """The number of voters that the group needs in order to serve."""
        return voters_needed(len(self.members.voters), self.members.replicas)

    @property
    def failures_survived(self) -> int:
        """How many more voters may fail before the group stops serving; negative if too many already have."""
        voters, needed = self.members.incarnations.keys(), self.voters_needed
        # A group whose majority responds can serve, though slowly, even while some of them are catching up.
        return max(len(self.copies) - needed, min(0, len(voters & self.answering) - needed))


class Thresholds(NamedTuple):
    """The thresholds of the placement rules that the simulator changes, because it has few clients.

    Attributes:
        requests_min: requests are balanced only if the whole cluster has this many per second.
        hot_share: more groups do not help a group that has this share of its requests or data in one shard.
    """

    requests_min: float = REQUESTS_MIN
    hot_share: float = 0.6


THRESHOLDS: Final = Thresholds()


@dataclass(frozen=True)
class Layout:
    """The state of the hosts and groups, from which the placement rules derive the next step.

    Attributes:
        hosts: all rows of the table.
        groups: the state of each group whose leader has responded, by gid. The controllers have gid 0.
        configuration: the newest configuration.
        ever_joined: the gids of all configurations so far.
        failed: the servers that have been unresponsive long enough to be replaced.
        loads: each shard's sustained load if the load has been uneven for long enough, or else empty.
        pinned: the shards that an administrator has placed.
        broken_links: the ID pairs of running hosts of which one cannot reach the other.
        handing_over: the gids of the groups that were told to change their leader, and have not done so yet.
        failing: the servers that start but keep crashing.
        demand: the load that decides whether the cluster grows.
    """

    header: HostsHeader
    hosts: Sequence[HostState]
    groups: Mapping[int, ObservedGroup]
    configuration: Configuration
    ever_joined: Set[int] = field(default_factory=frozenset)
    failed: Set[ServerID] = field(default_factory=frozenset)
    loads: Sequence[ShardLoad] = ()
    pinned: Set[int] = field(default_factory=frozenset)
    broken_links: Set[frozenset[str]] = field(default_factory=frozenset)
    handing_over: Set[int] = field(default_factory=frozenset)
    failing: Set[ServerID] = field(default_factory=frozenset)
    demand: Demand = field(default_factory=Demand)
    thresholds: Thresholds = THRESHOLDS

    def is_cut(self, one: HostState, other: HostState) -> bool:
        """Return whether the link between two hosts is broken."""
        return frozenset([one.row.id, other.row.id]) in self.broken_links


class Action(StrEnum):
    """The kinds of steps."""

    # Changes of the table of hosts
    FOUND = "found"  # a host gets the first server of a new group
    ASSIGN = "assign"  # a host gets an additional server of an existing group
    DELETE = "delete"  # a host is to delete a server
    DISSOLVE = "dissolve"  # all servers of a group are to be deleted
    RETIRE = "retire"  # a leaving host has handed over everything

    # Changes of the configuration
    JOIN = "join"
    LEAVE = "leave"
    READDRESS = "readdress"
    EXCHANGE = "exchange"

    # Requests to the leader of a group; the values are the actions of ChangeMember
    ADD = "add"
    PROMOTE = "promote"
    REMOVE = "remove"
    LEAD = "lead"
    SET_REPLICAS = "set"

    # Nothing to execute
    WAIT = "wait"  # something is in progress
    BLOCKED = "blocked"  # a rule cannot be met without an administrator
    NOTE = "note"  # the cluster could do better, but is safe


MEMBER_ACTIONS: Final = frozenset({Action.ADD, Action.PROMOTE, Action.REMOVE, Action.LEAD, Action.SET_REPLICAS})
IDLE_ACTIONS: Final = frozenset({Action.WAIT, Action.BLOCKED, Action.NOTE})


class PlacementStep(NamedTuple):
    """One change, or the reason why there is none.

    Attributes:
        text: a sentence for the administrator, which says what is done and why.
        host: the ID of the host that the step applies to.
        endpoints: the server's endpoint for ADD, or all of the group's endpoints for READDRESS.
        numbers: the gids for JOIN, the two shards for EXCHANGE. If EXCHANGE has only one shard, that shard moves to the
            group ``gid``.
        used_slots: for FOUND, the new number of slots in use, if the group is the first of a growth.
    """

    action: Action
    text: str
    gid: int = 0
    node: int = 0
    host: str = ""
    endpoints: tuple[str, ...] = ()
    numbers: tuple[int, ...] = ()
    used_slots: UsedSlots | None = None


def group_text(gid: int) -> str:
    """Return a group's name, for use in messages."""
    return f"group {gid}" if gid else "the group of the controllers"
