"""Messages between hosts, the controllers and administrators. An answer is ``Done`` with one of these as JSON."""

import hashlib
from collections.abc import Collection
from typing import Any, Final

import msgspec
from msgspec import Struct, field

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import BACKUP_SECONDS_MIN, BACKUPS_KEPT_MAX
from twisted_kv.errors import BadRequest, CommandRefused, by_name
from twisted_kv.operations.admin.backup_targets import ObjectTarget, parse_target
from twisted_kv.operations.cluster_status.report import BackupStatus, GroupsStatus
from twisted_kv.operations.hosts.group_count import GroupsPlan
from twisted_kv.operations.placement.layout import Action, HostProgram, HostTimings, HostUsage
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.hosts import BackupSettings, HostAddress, HostEvent, HostRow, PlacementSettings, ServerID
from twisted_kv.state_machine.users import Users

SILENT_SECONDS: Final = 6
"""A host reports every two seconds. It counts as silent after this time, so that one report may be lost."""
REPLACE_SECONDS_MIN: Final = 10
"""In a partition, hosts stop reporting at different times. None may be replaced before all have stopped."""
REPLICAS_MAX: Final = 7
TOKEN_ID_CHARACTERS: Final = 12
NAMES_CHARACTERS_MAX: Final = 300
"""The limit on a host's address plus its additional names, since an unauthenticated request must be small."""
MAINTENANCE_SECONDS_DEFAULT: Final = 3600
MAINTENANCE_SECONDS_MAX: Final = 7 * 86400
TARGET_CHARACTERS_MAX: Final = 1000
NO_HOSTS: Final = "this cluster has no hosts: its servers were not started by twistd kv-host"
ZONES_MIN: Final = 3
"""With only two zones, one has at least half of the voters."""


class ServerReport(Struct, frozen=True, array_like=True):
    """A server whose directory a host has. ``error`` says why it does not run, if that is known."""

    gid: int
    node: int
    slot: int
    consensus: str
    is_listening: bool = False
    error: str = ""


class SupervisorReport(Struct, frozen=True, array_like=True):
    """The report that a host sends to the controllers every two seconds. Its first report makes it join.

    Attributes:
        secret: authenticates the ID.
        version: the version of the row that the host follows.
        memory_bytes, disk_bytes: the free memory and disk space.
        token: the secret of a token, with which an unknown host may join.
        initial_settings: the settings, if the host creates the cluster. Only the first host can join in this way.
        users: the version of the host's user table, or None if it wants none. A newer table is returned.
        waits: whether the response may be delayed until the row changes.
        revoked_count: the length of ``revoked`` in its assignment; the answer is not delayed if that has changed.
    """

    id: str
    secret: str
    address: HostAddress
    zone: str
    places: int
    version: int
    servers: tuple[ServerReport, ...]
    memory_bytes: int = 0
    disk_bytes: int = 0
    cluster: str = ""
    token: str = ""
    initial_settings: PlacementSettings | None = field(default=None, name="founding")
    users: int | None = None
    waits: bool = False
    revoked_count: int | None = None


class TimedReport(SupervisorReport, frozen=True, array_like=True):
    """A report as the controllers decode it. EnrollRequest omits the additional fields.

    Attributes:
        program: the host's version and feature level.
        failing: its servers that start but keep crashing.
        usage: its memory and CPU use.
    """

    timings: HostTimings | None = None
    program: HostProgram | None = None
    failing: tuple[ServerID, ...] = ()
    usage: HostUsage | None = None


class Assignment(Struct, frozen=True):
    """What a host has to run, and where its servers find the others.

    Attributes:
        peers: the endpoints of the controllers and of this host's groups, by gid and node.
        gateways: the endpoints of some other hosts. Hosts with a controller come first, since they sign certificates.
        revoked: the owners of revoked certificates.
        neighbours: the endpoints of the hosts to which it measures round trips, by ID.
        identities: the current identity of each group of which it must delete a server, by gid.
        pools_memory: whether its members' memory shares follow their data (hosts/memory_shares).
    """

    cluster: str
    row: HostRow
    peers: dict[int, dict[int, str]] = {}
    gateways: tuple[str, ...] = ()
    revoked: tuple[str, ...] | None = None
    neighbours: dict[str, str] = {}
    identities: dict[int, str] = {}
    pools_memory: bool = False


class ReportAnswer(Struct, frozen=True):
    """The answer to a report.

    Attributes:
        users: the table of users, if the host has an older one.
        certificates: PEM certificates by name. Only a signing host sends them, in response to HOST_ENROLL.
        authority_key: the CA key, sent in the same way, but only to a host that runs a controller.
    """

    assignment: Assignment
    users: Users | None = None
    certificates: dict[str, str] = {}
    authority_key: str = ""


class EnrollRequest(Struct, frozen=True, array_like=True):
    """A host's report, sent through another host because the sender has no valid certificate or knows no controller.

    Attributes:
        public_key: the sender's PEM public key, if it wants certificates.
        names: the names that the sender's own certificate should cover, in addition to its address.
    """

    report: SupervisorReport
    public_key: bytes = b""
    names: tuple[str, ...] = ()


class ServerSummary(Struct, frozen=True):
    """A server, for display. ``role`` is leader, voter, learner, new, unneeded, or unknown (no leader)."""

    name: str
    gid: int
    node: int
    endpoint: str
    role: str
    error: str = ""


class HostSummary(Struct, frozen=True):
    """A host, for display.

    Attributes:
        state: "active", "leaving" or "removed".
        silent_seconds: how long it has not reported, or 0 while it is reporting.
        no_leaders: whether it leads only if no other host can.
        maintenance_seconds: the remaining maintenance time.
        stop_obstacle: why it may not stop now; "" if it may.
        sync_ms: a lower bound on its disk's sync time, or None if unknown.
        slow_disk: whether its disk is much slower than that of another voter in one of its groups.
        far_ms: its round trip to a majority of a group, if that is much longer than that of another voter; else 0.
        version: its version, or "" if unknown.
        too_old_for: the gids of the groups whose servers it could run only with a newer version.
    """

    name: str
    id: str
    endpoint: str
    zone: str
    places: int
    state: str
    silent_seconds: float
    memory_bytes: int
    disk_bytes: int
    servers: tuple[ServerSummary, ...]
    no_leaders: bool = False
    maintenance_seconds: float = 0.0
    stop_obstacle: str = ""
    sync_ms: float | None = None
    slow_disk: bool = False
    far_ms: float = 0.0
    version: str = ""
    too_old_for: tuple[int, ...] = ()


class StepSummary(Struct, frozen=True):
    """A placement step in progress, for display. ``error`` says why the last attempt failed.

    With the actions "wait", "blocked" and "note", nothing is executed.
    """

    action: Action
    text: str
    error: str = ""


class TokenSummary(Struct, frozen=True):
    """A valid token, for display. ``ends_at`` is in seconds since 1970."""

    id: str
    ends_at: float


class Overview(Struct, frozen=True):
    """What ``twisted-kv host list`` and the console show.

    Attributes:
        cluster: the cluster's ID.
        settings: the settings that ``host set`` shows.
        hosts: all hosts, including removed ones.
        hosts_survived: how many more hosts may fail, whichever they are; negative if a group cannot serve.
        survives_zone: whether any one zone may fail; None if there are no zones.
        history: the last 200 events, oldest first.
        tokens: the valid tokens.
        broken_links: the name pairs of running hosts of which one cannot reach the other.
        limited_by_links: how many voters may fail in each group for which broken links lower that number, by gid.
        level: the feature level of the controllers.
        backups: the status of scheduled backups, or None if there are none.
        groups: the number of groups and the reason for it, or None if there are no hosts.
        groups_plan: the preview that the request asked for, or None.
    """

    cluster: str
    settings: PlacementSettings
    hosts: tuple[HostSummary, ...]
    steps: tuple[StepSummary, ...]
    hosts_survived: int
    survives_zone: bool | None
    history: tuple[HostEvent, ...]
    tokens: tuple[TokenSummary, ...] = ()
    broken_links: tuple[tuple[str, str], ...] = ()
    limited_by_links: dict[int, int] = {}
    level: int = 0
    backups: BackupStatus | None = None
    groups: GroupsStatus | None = None
    groups_plan: GroupsPlan | None = None

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is in progress. Something may still be blocked."""
        return all(step.action in (Action.BLOCKED, Action.NOTE) for step in self.steps)

    def count_hosts(self) -> int:
        """Return the number of hosts that answer and are not leaving."""
        return sum(host.state == "active" and not host.silent_seconds for host in self.hosts)

    def zone_warning(self, leaving: Collection[str]) -> str:
        """Return a warning if the cluster would not survive a zone failure without these hosts, or else ""."""
        zones = {host.zone or host.id for host in self.hosts if host.state == "active" and host.id not in leaving}
        if not self.survives_zone or len(zones) >= ZONES_MIN:
            return ""
        return (
            f"Fewer than {ZONES_MIN} zones remain, so the cluster will no longer survive the failure of a whole zone."
        )


HOST_REPORTS: Final[Codec[SupervisorReport]] = Codec(TimedReport, 1 << 18)
ENROLL_REQUESTS: Final[Codec[EnrollRequest]] = Codec(EnrollRequest, 1 << 13)


def check_settings(settings: PlacementSettings) -> PlacementSettings:
    """Return the settings. Raises BadRequest if one is out of range."""
    if not 1 <= settings.replicas <= REPLICAS_MAX:
        raise BadRequest(f"--replicas {settings.replicas} is out of range: it must be 1 to {REPLICAS_MAX}")
    for option, seconds in (("replace-after", settings.replace_seconds), ("balance-after", settings.balance_seconds)):
        if seconds != -1 and seconds < REPLACE_SECONDS_MIN:
            raise BadRequest(
                f"--{option} {seconds} is too short: give {REPLACE_SECONDS_MIN} s or more, or -1 for never"
            )
    return settings


def check_groups(groups: object, shards: int) -> None:
    """Raise BadRequest if the value of ``--groups`` is a number that a cluster with this many shards cannot reach."""
    if isinstance(groups, int) and not 1 <= groups <= shards:
        raise BadRequest(f"--groups {groups} is out of range: it must be 1 to {shards}, the number of shards")


def check_backups(settings: BackupSettings) -> BackupSettings:
    """Validate backup settings and return them with the target normalized. Raises BadRequest if they are invalid."""
    try:
        target = parse_target(settings.target)
    except CommandRefused as refusal:
        raise BadRequest(str(refusal)) from None
    if not (isinstance(target, ObjectTarget) or settings.target.removeprefix("file://").startswith("/")):
        raise BadRequest("--backup-to needs a URL such as s3://BUCKET/FOLDER, or the absolute path of a directory")
    if len(settings.target) > TARGET_CHARACTERS_MAX or not settings.target.isprintable():
        raise BadRequest(f"--backup-to can have at most {TARGET_CHARACTERS_MAX} characters, all of them printable")
    if settings.interval_seconds < BACKUP_SECONDS_MIN:
        raise BadRequest(
            f"--backup-every {settings.interval_seconds} is too short: give {BACKUP_SECONDS_MIN} s or more"
        )
    if not 1 <= settings.keep <= BACKUPS_KEPT_MAX:
        raise BadRequest(f"--backup-keep {settings.keep} is out of range: it must be 1 to {BACKUPS_KEPT_MAX}")
    return msgspec.structs.replace(settings, target=target.location)


def is_named(typed: str, id: str, name: str, endpoint: str) -> bool:
    """Return whether ``typed`` matches a host's ID, address or endpoint."""
    return typed.strip().lower() in (id, name, endpoint, endpoint.partition(":")[2])


def hash_of(secret: str) -> str:
    """Return the hash of a secret that the controllers store. Secrets are random, so a fast hash is enough."""
    return hashlib.sha256(secret.encode()).hexdigest()


def token_id(hash: str) -> str:
    """Return a token's ID, given the hash of its secret."""
    return hash[:TOKEN_ID_CHARACTERS]


def as_answer(value: Struct) -> Done:
    """Encode a value as JSON in a ``Done`` response."""
    return Done(msgspec.json.encode(value).decode())


def from_answer[T](answer: Any, kind: type[T]) -> T:
    """Decode the value in a response. If the response is an error, raise the corresponding KVError."""
    if isinstance(answer, ErrorOutcome):
        raise by_name(answer.error, answer.text)
    return msgspec.json.decode(answer.value, type=kind)
