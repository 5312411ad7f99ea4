"""The status of a member and the report of a cluster as structs.

Servers send their status as a dictionary (member_status). A new field needs a default, because older servers do not
send it. A new finding needs a line in ``ClusterReport``, its value in ``collector``, and a message in ``problems``.
"""

# msgspec copies empty defaults, and ruff does not see that these classes are Structs.
# ruff: noqa: RUF012

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct

from twisted_kv.common.status_fields import ServerFields
from twisted_kv.replica.status import GroupName, LearnerStatus, ReplicaStatus

MOVING: Final = ("pulling", "handing")
"""Phases of shard copies that delay the next configuration."""
WAITING: Final = ("pulling", "owed")
"""Phases in which a shard depends on another group, which must still send the shard or delete its copy."""


# ── what a server sends ────────────────────────────────────────────────────────────────────────────


class ConfigurationStatus(ServerFields):
    """The newest configuration that a controller has applied; ``num`` is None if no controller has answered."""

    num: int | None = None
    shards: list[int] = []  # the gid of each shard
    groups: dict[int, list[str]] = {}  # gid → endpoints


class PlacementProblem(Struct):
    """A problem that only the host table shows. ``severity`` is the lowercase name of a ``Severity``."""

    severity: str
    text: str


class ArchiveStatus(Struct):
    """The archive of the changes between backups (hosts/archiver_supervisor)."""

    since: float | None  # the first and the last Unix time of the latest range that can be restored, if there is one
    until: float | None
    lag_seconds: float  # the age of the last stored state, or else the time since the archiver was started
    needs_backup: bool  # the changes that are being archived can be restored only after the next full backup
    error: str  # why changes are not being archived
    awaits_upgrade: bool  # whether that is because of older servers
    times: str = ""  # the whole seconds from ``since`` to ``until`` as text, or "" if there are none


class BackupStatus(Struct):
    """The scheduled backups of a cluster (hosts/backup_schedule)."""

    target: str
    interval_seconds: int
    keep: int
    last: str  # where the last good backup is; "" if there is none in this target
    age_seconds: float  # since that backup started, or else since the target was chosen
    is_running: bool
    error: str  # the error of the current leader's last attempt
    archive: ArchiveStatus | None = None  # None from version 0.5


class GroupsStatus(Struct):
    """The number of groups in a cluster of hosts (hosts/group_count)."""

    setting: str | int | None  # the value of --groups; None if it was never set, which acts like "max"
    count: int
    wanted: int  # the number to which it is changing
    allowed: int  # the most that the replica slots and the shards allow
    slots: int  # the number of slots that each host uses, if it has that many
    grew_because: str  # the reason for the last automatic growth
    held_back: str  # why it does not grow although a group is busy or large


class PlacementStatus(Struct):
    """The findings of the leading controller in a cluster of hosts (hosts/overview)."""

    hosts_survived: int
    survives_zone: bool | None
    problems: list[PlacementProblem]
    slow_hosts: list[str] = []
    broken_links: list[list[str]] = []  # pairs of host names
    limited_by_links: dict[int, int] = {}  # gid → how many voters may fail, if broken links lower that number
    backups: BackupStatus | None = None
    versions: dict[str, str] = {}  # name of a host → its version; "" if that is not known
    groups: GroupsStatus | None = None


class MemberStatus(ReplicaStatus):
    """The status of a controller or of a member of a group, with the fields that its server adds."""

    # Added by the collector
    endpoint: str = ""
    moved: bool = False  # it answers at an address that the configuration lacks

    # The server (member_status, server/process/reactor_lag)
    version: str = ""
    compiled: bool = False  # whether it runs compiled modules
    stall_ms: float = 0.0  # the longest reactor stall in the last minute
    stall_longest_ms: float = 0.0  # the longest since startup
    peers: dict[int, str] = {}  # node → endpoint at which it connects to that member

    # Only controllers (member_status, unjoined_groups)
    config: ConfigurationStatus | None = None  # the newest one that it has applied
    former: dict[int, list[str]] = {}  # gid → endpoints of groups that have left and may still hold data
    earlier: dict[int, list[str]] = {}  # the same if no shard refers to them; others may still copy from them
    keepers: list[int] = []  # the groups that have the data of shards without an owner
    abandoned: list[int] = []  # the groups in ``former`` and ``earlier`` that were abandoned
    waiting: dict[int, list[str]] = {}  # gid → endpoints of servers whose group has not joined
    placement: PlacementStatus | None = None  # only from the leader in a cluster of hosts
    backups: BackupStatus | None = None  # from a kv-node, or as ``twisted-kv archive`` reports it

    def has_configuration(self, num: int | None) -> bool:
        """Return whether it has applied this configuration and its status lists all its shard copies."""
        if num is None or self.configuration is None:
            return False
        return self.configuration >= num and not self.pending_untold


Members = Sequence[MemberStatus]
Groups = Mapping[int, Members]
"""The statuses of each group's responding members, by gid."""

NO_MEMBER: Final = MemberStatus()
"""A placeholder for a missing member, with all fields at their defaults."""


def representative_member(members: Members) -> MemberStatus:
    """Return the leader, else the member that has applied most, else NO_MEMBER."""
    return max(members, key=lambda member: (member.role == "leader", member.applied), default=NO_MEMBER)


def leader_of(members: Members) -> MemberStatus:
    """Return the member that leads in the highest term, or NO_MEMBER. A deposed leader may still claim to lead."""
    leaders = [member for member in members if member.role == "leader"]
    return max(leaders, key=lambda member: member.term, default=NO_MEMBER)


def knows_leader(members: Members) -> bool:
    """Return whether any voter knows a leader. Learners do not count, since they keep naming an unresponsive one."""
    return any(member.leader != 0 for member in members if member.voter)


def lag_of(member: MemberStatus, group: Members) -> int | None:
    """Return how many entries are committed, as far as any member knows, but not applied by this one."""
    return None if member.commit is None else max(0, max(each.commit or 0 for each in group) - member.applied)


# ── what the collector finds ───────────────────────────────────────────────────────────────────────


class Outage(Struct):
    """A group that cannot serve. At most one of the reasons (``rivals`` and the fields after it) is set."""

    group: GroupName
    servers: int
    voters: int  # how many servers answer and vote
    leader: bool  # whether one of them knows a leader
    needed: int = 0  # the majority of its voters, if that is less than the majority of its servers
    pair: bool = False  # it is a group of two
    rivals: list[str] = []  # endpoints of controllers that lead simultaneously
    disks: list[int] = []  # voters whose disks are full or stalled, if the others are no majority
    missing: int = 0  # committed entries that no server which answers has
    unchecked: bool = False  # its servers have started, and wait for the controllers
    other_group_joined: bool = False  # its servers are not the ones that joined, as after losing their disks
    recovering: bool = False  # it was recovered, and does not know the newest configuration yet
    unconfigured: bool = False  # it has received no configuration since it joined
    unlisted: int = 0  # the node of its leader, if the configuration lacks that server


class AffectedServer(Struct):
    """The server that a finding is about."""

    group: GroupName
    node: int
    endpoint: str = ""


class MisplacedServer(Struct):
    """A server that is listed in one group but belongs to another. A controller has the gid NO_GROUP."""

    endpoint: str
    listed: int
    gid: int


class StalledMove(Struct):
    """Shards whose move waits for a group that cannot serve."""

    waits_for: int
    data_at: int  # the group that has a complete copy; it may be the one that cannot serve
    is_served: bool
    can_cancel: bool
    shards: list[int]
    is_abandoned: bool = False  # whether the group ``waits_for`` was abandoned


class FailedReads(Struct):
    """Shards that ``status --check`` could not read, and the error of the first one."""

    shards: list[int]
    error: str


class Redundancy(Struct):
    """How many more of a group's servers or hosts may fail: simultaneously, and one by one if spares take over."""

    group: GroupName
    now: int
    with_spares: int


class HostedServer(Struct):
    """A server on a host. ``node`` is 0 if the server does not answer and no other member knows its endpoint."""

    group: GroupName
    node: int
    endpoint: str
    answers: bool
    leads: bool = False


class HostReport(Struct):
    """The servers whose endpoints share one host address."""

    address: str
    servers: list[HostedServer]
    critical_for: list[GroupName] = []  # groups that survive the failure of a server, but not that of this host

    @property
    def answers(self) -> bool:
        """Whether any of its servers answers."""
        return any(server.answers for server in self.servers)


class ClusterReport(Struct, kw_only=True):
    """What ``twisted-kv status --json`` prints. Fields with a default are printed only if they are not empty."""

    controller: list[MemberStatus]
    groups: dict[int, list[MemberStatus]]
    config: ConfigurationStatus
    unconfirmed: bool = False  # the controllers have no leader, so there may be a later configuration
    foreign: dict[str, str] = {}  # endpoint → cluster of the controllers that belong to another cluster
    left: dict[int, str] = {}  # gid → state of the groups that left (removed_groups)
    strangers: list[MisplacedServer] = []
    unserved: list[Outage] = []
    missing_addresses: dict[int, int] = {}  # gid → number of servers, if the configuration has fewer addresses
    without_room: list[AffectedServer] = []  # their disks are full
    ownerless: int = 0  # the number of shards without a group
    gone: dict[int, list[int]] = {}  # gid → shards that it should receive, and their old owners no longer have
    stalled_moves: list[StalledMove] = []
    failed_reads: list[FailedReads] = []  # only with --check
    not_joined: dict[int, list[str]] = {}  # gid → endpoints of running servers whose group is in no configuration
    ahead: dict[int, int] = {}  # gid → number of the configuration that the group has and no controller knows
    joining: list[LearnerStatus] = []  # learners that are not spares
    spares: list[LearnerStatus] = []
    # Given endpoints that do not respond and are not in this cluster. Set only if they are at least half of all.
    other_controllers: list[str] = []
    moved: list[AffectedServer] = []  # voters that answer at an address which the configuration lacks
    alone: list[GroupName] = []  # groups of two in which one server serves alone
    cut_off: list[int] = []  # groups whose leaders reach no controller, although the controllers have a leader
    certificates: dict[str, str] = {}  # endpoint → reason, for servers with TLS certificate errors
    unreached: list[AffectedServer] = []  # servers that do not hear from their group's leader
    lagging: list[AffectedServer] = []  # voters that follow their leader, but could not acknowledge a new entry soon
    survives: list[Redundancy] = []
    survives_hosts: list[Redundancy] = []  # the same counted by host, if there are several hosts
    hosts: list[HostReport] = []
    placement: PlacementStatus | None = None
    backups: BackupStatus | None = None  # on hosts, the same as in ``placement``
    unreachable: list[str]

    @property
    def all_groups(self) -> dict[GroupName, list[MemberStatus]]:
        """The members that answered, by group, with the controllers first."""
        return with_controllers(self.controller, self.groups)

    def is_listed(self, group: GroupName) -> bool:
        """Return whether this is the group of the controllers or a group of the configuration."""
        return group == "controller" or group in self.config.groups

    def is_served_elsewhere(self, name: GroupName) -> bool:
        """Return whether a group that is down has none of its shards yet, and their sources still serve them all."""
        moves = [move for move in self.stalled_moves if move.waits_for == name]
        served = {shard for move in moves if move.is_served for shard in move.shards}
        owned = {shard for shard, gid in enumerate(self.config.shards) if gid == name}
        return bool(moves) and all(move.is_served for move in moves) and owned <= served

    def silent_servers(self, group: GroupName) -> list[str]:
        """Return the endpoints of the servers of a group that do not answer."""
        members, listed = self.controller, self.unreachable
        if group == "controller":
            listed = [at for at in listed if not any(at in endpoints for endpoints in self.config.groups.values())]
        else:
            members, listed = self.groups[group], self.config.groups.get(group, [])
        answering = {member.endpoint for member in members}
        return [at for at in listed if at in self.unreachable and at not in answering]


NO_REPORT: Final = ClusterReport(controller=[], groups={}, config=ConfigurationStatus(), unreachable=[])
"""A placeholder for the report before the first one is collected."""


def with_controllers(controllers: Members, groups: Groups) -> dict[GroupName, list[MemberStatus]]:
    """Return the groups, preceded by the controllers."""
    return {"controller": list(controllers), **{gid: list(members) for gid, members in groups.items()}}


def group_title(group: GroupName) -> str:
    """Return a group's name, for use in messages.

    >>> group_title(7), group_title("controller")
    ('group 7', 'the controllers')
    """
    return "the controllers" if group == "controller" else f"group {group}"
