"""The dependencies of a member. The simulator passes its own disks, clocks and networks."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, Literal, Protocol, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import ELECTION_TICKS, REPLACE_SECONDS_DEFAULT, TICK_SECONDS
from twisted_kv.common.memory.disk_space import DiskSpace
from twisted_kv.consensus.types import NodeID, Restored
from twisted_kv.interfaces import IConsensus, IDataStore, IDisk, ILogStore, INetwork, IStateMachine
from twisted_kv.replica.group_memory import GroupMemory
from twisted_kv.replica.recent_commits import RecentCommits
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import Write, WrongGroup
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.slices import Work

Kind = Literal["controller", "group"]
MakeCore = Callable[[NodeID, frozenset[NodeID], Restored, int], IConsensus]
AskControllers = Callable[[str, bytes, float], Deferred[Any]]
"""(verb, body, timeout) → answer of the leading controller."""


class IDirectory(Protocol):
    """An open replica directory (storage/directory). Its methods are called on the disk of the log."""

    @property
    def log(self) -> ILogStore:
        """Hard state and entries."""

    @property
    def data(self) -> IDataStore:
        """The applied state."""

    def release_ballast(self) -> None:
        """Free the space that is reserved for a full disk."""

    def reserve_ballast(self, spare: int = 0) -> bool:
        """Reserve that space again. Return False unless it is available with ``spare`` bytes left over."""

    def close(self) -> None:
        """Close the files and release the lock."""


class IShardedMachine(IStateMachine, Protocol):
    """The methods that the log needs only from a group's state machine (state_machine/group/shard_group)."""

    group_state: GroupState

    @property
    def configuration(self) -> Configuration:
        """The applied configuration."""

    def hold(self, shards: frozenset[int]) -> None:
        """Reserve these shards for a long-running command."""

    def as_holder(self, work: Work[Any]) -> Work[Any]:
        """Wrap ``work`` so that only it may access the reserved shards until it ends."""

    def uses_held(self, value: Any) -> bool:
        """Return whether a command or query uses a shard that is reserved for a long-running command."""

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None:
        """Return the outcomes of a write if none of its shards is served here, and otherwise None."""


@dataclass(frozen=True)
class MemberParts:
    """The dependencies and settings of one member.

    Attributes:
        peers: node → client endpoint string of every member, this one included. Updated when members change.
        log_disk: runs the writes to the log. Calls are answered only after their entries are saved.
        data_disk: writes checkpoints, which may take long.
        read_disk: reads rows, at the start and for peers.
        make_core: (node, voters, restored, applied) → consensus core.
        codec: encodes tuples of the core's messages.
        consensus: name of the core, fixed when the directory is created.
        log_bytes_max: bytes applied between two checkpoints; -1: never write one.
        stats: the statistics of the member, including its handlers and tasks.
        joins: whether a new directory waits until it is added to an existing group.
        feature_level: the highest level that this program supports (state_machine/feature_level).
        ask_controllers: sends a request to the leading controller; None: this is a controller. Set by replica/assembly.
        election_ticks: the election timeout, as in the core's settings.
        is_spare: whether a new directory is to be added as a spare.
        replace_seconds: how long a server may be unresponsive before the leader replaces it with a spare, or -1 for
            never.
        memory: the memory limits of this member and its group; by default there are none.
        disk_space: the free space on the directory's disk; by default it is unlimited.
        commits: recent commit indexes, which decide who has caught up. Updated by membership/member_changes.
    """

    kind: Kind
    gid: int
    node: NodeID
    peers: dict[NodeID, str]
    directory: IDirectory
    log_disk: IDisk
    data_disk: IDisk
    read_disk: IDisk
    network: INetwork
    clock: IReactorTime
    random: Random
    make_core: MakeCore
    codec: Codec[tuple[Any, ...]]
    consensus: str
    machine: IStateMachine
    log_bytes_max: int
    stats: Stats = field(default_factory=Stats)
    joins: bool = False
    feature_level: int = FEATURE_LEVEL
    ask_controllers: AskControllers | None = None
    election_ticks: int = ELECTION_TICKS
    is_spare: bool = False
    replace_seconds: float = REPLACE_SECONDS_DEFAULT
    memory: GroupMemory = field(default_factory=GroupMemory)
    disk_space: DiskSpace = field(default_factory=DiskSpace)
    commits: RecentCommits = field(default_factory=RecentCommits)
    settings: MemberSettings = MEMBER_SETTINGS

    @property
    def group_machine(self) -> IShardedMachine | None:
        """The state machine if this is a member of a group; None for a controller."""
        return cast(IShardedMachine, self.machine) if self.kind == "group" else None

    @property
    def extra_seconds(self) -> float:
        """How much ``--round-trip-ms`` has raised the election timeout. Saves and votes get this much extra time."""
        return max(0, self.election_ticks - ELECTION_TICKS) * TICK_SECONDS

    @property
    def log_fields(self) -> Mapping[str, Any]:
        """Fields that name this member in log messages."""
        return {"kind": self.kind, "gid": self.gid, "node": self.node}
