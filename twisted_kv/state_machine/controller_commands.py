"""Commands and queries of the controllers, with their results. The common fields are described in commands.py."""

from typing import Annotated

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import COMMAND_BYTES_MAX, SHARDS_MAX
from twisted_kv.state_machine.claims import GroupVoters
from twisted_kv.state_machine.commands import RaiseLevel, SetMembers
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.hosts import HostEvent, HostsChange
from twisted_kv.state_machine.members import Membership
from twisted_kv.state_machine.quotas import RemoveQuota, SetQuota
from twisted_kv.state_machine.revisions import REVISION_MAX
from twisted_kv.state_machine.users import User, Users, Verifier


class CreateCluster(msgspec.Struct, frozen=True, array_like=True, tag="F"):
    """Create the cluster with a random id, a number of shards and a limit of the value size.

    Result: Done(cluster id). Only the first such command has an effect; later ones return its id.
    """

    cluster: str
    shards: int
    value_bytes_max: int


class Join(msgspec.Struct, frozen=True, array_like=True, tag="J"):
    """Add groups.

    Attributes:
        groups: (gid, endpoints) in ascending order of gid.
        identities: (gid, identity) of the groups whose servers answered before the join.
    """

    groups: tuple[tuple[int, tuple[str, ...]], ...]
    identities: tuple[tuple[int, str], ...] = ()


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="L"):
    """Remove groups; their shards are spread over the remaining ones."""

    gids: tuple[int, ...]


class Move(msgspec.Struct, frozen=True, array_like=True, tag="M"):
    """Move one shard to a group, without rebalancing."""

    shard: int
    gid: int


class Exchange(msgspec.Struct, frozen=True, array_like=True, tag="W"):
    """Swap the owners of two shards.

    ``num`` is the number of the configuration from which the shards were chosen. The result is an ErrorOutcome if that
    configuration is no longer the newest.
    """

    first: int
    second: int
    num: int


class Readdress(msgspec.Struct, frozen=True, array_like=True, tag="R"):
    """Change the endpoints of a group; no shard moves."""

    gid: int
    endpoints: tuple[str, ...]


class SetUser(msgspec.Struct, frozen=True, array_like=True, tag="U"):
    """Add or replace a user. With ``keep_secret``, the user keeps the current password."""

    user: User
    keep_secret: bool = False


class EditUser(msgspec.Struct, frozen=True, array_like=True, tag="D"):
    """Change some of an existing user's settings, and keep the others.

    Attributes:
        add_reads, add_writes: the prefixes to grant.
        remove_reads, remove_writes: the prefixes to revoke, together with any longer prefixes that they cover.
        rate: the new rate limit, 0 for no limit, or None to keep the current one.
    """

    name: str
    add_reads: tuple[str, ...] = ()
    add_writes: tuple[str, ...] = ()
    remove_reads: tuple[str, ...] = ()
    remove_writes: tuple[str, ...] = ()
    rate: int | None = None


class RotateSecret(msgspec.Struct, frozen=True, array_like=True, tag="P"):
    """Replace a user's password, and accept the earlier ones for at most ``grace_seconds`` more.

    The verifier must have the salt and cost of the current one. It is rejected until every group has reported
    that it has reached feature level 4.
    """

    name: str
    verifier: Verifier
    grace_seconds: int


class RemoveUser(msgspec.Struct, frozen=True, array_like=True, tag="X"):
    """Remove a user, if there is one of this name."""

    name: str


class RecordRestore(msgspec.Struct, frozen=True, array_like=True, tag="B"):
    """Record that a backup of the cluster ``origin`` was restored into this cluster.

    Running clients of the original cluster then switch to this cluster.
    """

    origin: str


class ReserveRevisions(msgspec.Struct, frozen=True, array_like=True, tag="N"):
    """Record that a restore is about to raise revisions to this number."""

    revision: Annotated[int, msgspec.Meta(ge=1, le=REVISION_MAX)]


class Abandon(msgspec.Struct, frozen=True, array_like=True, tag="O"):
    """Give up on a lost group, which joined as ``gid`` in configuration ``joined``.

    The group leaves the cluster and no longer owns its gid. The new owners of its shards copy them from the groups that
    stored them before the lost group did.
    """

    gid: int
    joined: int


ConfigurationChange = Join | Leave | Move | Exchange | Readdress
UserChange = SetUser | EditUser | RotateSecret | RemoveUser | SetQuota | RemoveQuota
Change = ConfigurationChange | UserChange | RecordRestore | ReserveRevisions | Abandon


class OpenAdminSession(msgspec.Struct, frozen=True, array_like=True, tag="E"):
    """Open a session of an administrator. Result: Done(session number)."""

    nonce: bytes
    cluster: str = ""


class AdminCommand(msgspec.Struct, frozen=True, array_like=True, tag="A"):
    """Make a change, at most once for each (session, sequence). Result: Configured, ErrorOutcome or Expired.

    Attributes:
        session, sequence, floor: as in Operation.
        caller: the user who requests the change (state_machine/users).
        at: time of the request in seconds since 1970, by the clock of the server that received it; for the audit log
            and for grace periods.
        pepper: random bytes from a server with authentication, kept if the user table has none (``Users.pepper``).
        disclaimed: with Readdress, the identity of a group that ceases to own the gid, because it was recovered or
            belongs to another cluster.
        claimant: the identity of the gid's new owner, a group that was recovered from ``disclaimed``.
        known_epoch: the last epoch of ``disclaimed`` (state_machine/members) that the recovered directory contained.
            The result is an ErrorOutcome if the controllers know of a later epoch. None skips this check.
        known_index: the last log index that the recovered directory contained. The result is an ErrorOutcome if
            ``disclaimed`` has reported a later entry as committed.
    """

    session: int
    sequence: int
    floor: int
    change: Change
    caller: str = ""
    at: float = 0.0
    pepper: bytes = b""
    cluster: str = ""
    disclaimed: str = ""
    claimant: str = ""
    known_epoch: int | None = None
    known_index: int | None = None


class Configured(msgspec.Struct, frozen=True, array_like=True, tag="cf"):
    """The configuration after a change: a new one, or the newest if nothing had to change."""

    configuration: Configuration


class CommitMove(msgspec.Struct, frozen=True, array_like=True):
    """A shard move that the controllers are asked to commit, so that it can no longer be canceled.

    ``source_num`` is the number of the configuration that assigned the shard to the source group. ``is_unconfirmed``
    means that the destination runs an older version, whose requests do not state which assignment of the shard they are
    for. See state_machine/controller/moves.
    """

    shard: int
    source_num: int
    destination: ShardOwner
    is_unconfirmed: bool = False


class Claim(msgspec.Struct, frozen=True, array_like=True, tag="C"):
    """Register the group ``identity`` as the one that joined as ``gid`` in configuration ``joined``.

    The first claim wins. A group also sends this command to report its state, in the fields below.

    Result: Done(the identity of the gid's owner), or an ErrorOutcome if no such group joined.

    Attributes:
        voters: the group's voters, if they have changed. They are stored only if the group owns the gid.
        committed: the (term, index) of an entry that the group has committed. It is stored only if the group owns the
            gid.
        asks_after: the number of a configuration that the group had applied when it reported. For later
            moves, the group asks the controllers before it freezes a shard.
        move: a move to commit. The result is an ErrorOutcome if it was canceled. This field and ``asks_after`` are
            ignored below feature level 4.
        revision: the highest revision in the group's shards, or 0 if it is not reported.
        finished: the shards that this group has received and whose sources have deleted their copies, as (shard,
            configuration number) pairs. This field and ``revision`` are ignored below feature level 5.
    """

    gid: int
    joined: int
    identity: str
    cluster: str = ""
    voters: GroupVoters | None = None
    committed: tuple[int, int] = (0, 0)
    asks_after: int | None = None
    move: CommitMove | None = None
    revision: int = 0
    finished: Annotated[tuple[tuple[int, int], ...], msgspec.Meta(max_length=SHARDS_MAX)] = ()


class Arrive(msgspec.Struct, frozen=True, array_like=True, tag="I"):
    """Record that a group is fetching the configuration in which it joined (state_machine/controller/moves).

    The controllers' leader logs this command before it responds to the group. Only the first such
    command for each group has an effect. Result: Done.

    Attributes:
        level: the feature level of the group.
    """

    gid: int
    joined: int
    level: int


class EndEpoch(msgspec.Struct, frozen=True, array_like=True, tag="V"):
    """Ask for permission for one of two voters to end their epoch and continue alone (replica/membership/pair).

    The first request for an epoch wins. Result: Done(the membership that was last granted for this epoch or a later
    one, as JSON), or an ErrorOutcome.

    Attributes:
        following: the proposed membership for the next epoch. Its ``ended_by`` identifies the requester's data
            directory.
        last: the (term, index) of the last entry in the requester's log.
        is_query: whether to only check the request. The result is then Done("") if it would win.
    """

    gid: int
    following: Membership
    last: tuple[int, int]
    is_query: bool = False
    cluster: str = ""


class ChangeHosts(msgspec.Struct, frozen=True, array_like=True, tag="H"):
    """Change the table of hosts, and with it perhaps the configuration.

    Result: Done(True) if the change was made; Done(False) if the table or the configuration has changed since it was
    computed; or an ErrorOutcome if the configuration change is invalid.

    Attributes:
        num: the number of the configuration from which the change was computed.
        event: an entry for the history of the hosts.
        caller: the administrator who has requested the change, which then goes into the audit log too.
    """

    hosts: HostsChange
    num: int
    change: ConfigurationChange | None = None
    event: HostEvent | None = None
    caller: str | None = None


ControllerCommand = (
    CreateCluster | OpenAdminSession | AdminCommand | Claim | Arrive | EndEpoch | ChangeHosts | RaiseLevel | SetMembers
)


class QueryConfiguration(msgspec.Struct, frozen=True, array_like=True, tag="q"):
    """Read a configuration. Result: ConfigurationAnswer, or ErrorOutcome for a negative number other than -1.

    Attributes:
        num: its number. -1, or a number that does not exist yet, selects the newest one.
        gid: the gid whose owner is returned with the configuration. The fields below, except ``cluster``, are sent only
            by servers.
        users: the version of the sender's user table. A newer table is returned too.
        controllers: the number of controller changes that the sender knows. If given, a long poll ends when there is
            another change.
        identity, epoch: the identity and epoch of the sender's group (state_machine/members). A long poll ends if the
            controllers do not know the voters of this epoch.
        capacity_bytes, needs: the group's capacity (common/memory/group_room), and each shard with its size in KiB.
        level: the group's feature level.
        leader: the peer endpoint of the sender, which leads its group, and its position among the members by node.
    """

    num: int
    gid: int = 0
    users: int | None = None
    cluster: str = ""
    controllers: int | None = None
    identity: str = ""
    epoch: int = 0
    capacity_bytes: int = 0
    needs: tuple[tuple[int, int], ...] = ()
    level: int = 0
    leader: tuple[str, int] | None = None


class ConfigurationAnswer(msgspec.Struct, frozen=True, array_like=True, tag="qa"):
    """The answer to a query: a configuration, and facts about the cluster.

    Attributes:
        cluster: id of the cluster; empty before it is created.
        claimed_by: the identity of the group that owns the requested gid, or "" if no group has claimed it.
        users: the user table, if the server that asks has an older one.
        controllers: endpoints of all controllers; empty if they were never changed.
        controllers_num: the number of changes to the controllers so far.
        lacks_voters: whether the requesting group owns its gid and should report its voters with a Claim.
        committed: the (term, index) of the last entry that the gid's owner has reported as committed. If the gid has no
            owner, the requesting group's last report is used.
        recoveries: how often the controllers were recovered.
        is_successor: whether a backup of the cluster in the query was restored into this one.
        node_endpoint: from a kv-node, the endpoint that it advertises (transport/forwarded_node).
        lacks_level: whether the requesting group owns its gid and should report ``Claim.asks_after`` as soon as it can.
        is_abandoned: whether an administrator has abandoned the group that asks.
        lacks_arrival: whether an Arrive must be logged before the group may have this configuration.
        revision_floor: a revision above all that abandoned or recovered groups had used.
        finished: the requested gid's shards whose sources have deleted their copies. It is empty in a group's poll.
        leaders: (gid, index into the group's endpoints) for each group whose leader has polled recently. These hints
            are not replicated and may be wrong. Only a query for the newest configuration without a gid gets them.
        unjoined_until: the last configuration before any group first joined with the requested gid.
    """

    cluster: str
    configuration: Configuration
    claimed_by: str
    users: Users | None = None
    controllers: tuple[str, ...] = ()
    controllers_num: int = 0
    lacks_voters: bool = False
    committed: tuple[int, int] = (0, 0)
    recoveries: int = 0
    is_successor: bool = False
    node_endpoint: str = ""
    lacks_level: bool = False
    is_abandoned: bool = False
    lacks_arrival: bool = False
    revision_floor: int = 0
    finished: tuple[int, ...] = ()
    leaders: tuple[tuple[int, int], ...] = ()
    unjoined_until: int = 0


class QueryUsers(msgspec.Struct, frozen=True, array_like=True, tag="qu"):
    """Read the user table. Result: Users without secrets; only the user ``salt_of`` keeps its salt and cost."""

    cluster: str = ""
    salt_of: str = ""


class QueryAudit(msgspec.Struct, frozen=True, array_like=True, tag="qr"):
    """Read the audit log. Result: Audited.

    Attributes:
        first: number of the first record; negative: counted from the end, -1 is the last record.
        count: how many records, at most.
    """

    first: int
    count: Annotated[int, msgspec.Meta(ge=1, le=1000)]
    cluster: str = ""


class Audited(msgspec.Struct, frozen=True, array_like=True, tag="ar"):
    """A page of records from the audit log.

    Attributes:
        records: the records in ascending order, each as its stored JSON string.
        newest: the number of the last record in the log.
    """

    records: tuple[str, ...]
    newest: int


CONTROLLER_COMMANDS: Codec[ControllerCommand] = Codec(ControllerCommand, COMMAND_BYTES_MAX)
OPEN_ADMIN_SESSIONS: Codec[OpenAdminSession] = Codec(OpenAdminSession, 1 << 12)
ADMIN_COMMANDS: Codec[AdminCommand] = Codec(AdminCommand, 1 << 20)
CLAIMS: Codec[Claim] = Codec(Claim, 1 << 16)
END_EPOCHS: Codec[EndEpoch] = Codec(EndEpoch, 1 << 16)
CONFIGURATION_QUERIES: Codec[QueryConfiguration] = Codec(QueryConfiguration, 1 << 12)
USER_QUERIES: Codec[QueryUsers] = Codec(QueryUsers, 1 << 10)
AUDIT_QUERIES: Codec[QueryAudit] = Codec(QueryAudit, 1 << 10)
