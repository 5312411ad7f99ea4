"""The verbs and messages that clients, servers and administration programs exchange.

All connections use Perspective Broker (PB), with the Banana profile ``pb`` and protocol version 6. Each server has one
root object, whose remote methods are called *verbs*. A verb takes and returns a byte string encoded with ``codec``,
because PB's own serialization is slow. Large ones travel in parts (transport/chunks).

Every verb takes one message and returns one. Expected refusals (``NotLeading``, ``Unsettled``, ``Busy`` and
``ErrorAnswer``, called "Refusal" in the list of verbs below) are results. An exception means a bug.

Requests name their cluster, and requests between members also name their group or directory, so a request that reaches
the wrong server has no effect. A server that has authenticated a client overwrites the ``caller`` field, so no client
can act as another user. A server with certificates also enforces who may call each verb (listeners/access/roles).

Called by members, and by servers that are waiting to be added:

- ``peer_hello``: exchange membership records.

Called by members:

- ``peer_step``: deliver Raft or Paxos messages.
- ``peer_rows``: fetch a snapshot.
- ``peer_digests``, ``peer_verdict``: compare the members' data.
- ``peer_index``: get a confirmed commit index from the leader, for example for a scan.
- ``peer_relay``: relay a request, with the name of its sender.

Called by other groups:

- ``shard_pull``, ``shard_drop``: fetch a moving shard, and have the source delete it.
- ``shard_lock``, ``shard_finish``, ``shard_ask``: commit a transaction across several groups.
- ``shard_usage``: exchange the usage of quotas.

Called by Clerks:

- ``kv_write``, ``kv_read``, ``kv_scan``, ``kv_watch``: write, read, scan and watch keys.
- ``kv_wait``: repeat a call that waits for a lock or for the decision of a transaction.
- ``kv_open``, ``kv_close``: open and close sessions.
- ``kv_controllers``: ask a group for the controllers' addresses, if no known controller answers.

Called by Clerks and groups:

- ``ctl_query``: read a configuration.

Called by groups:

- ``ctl_next``: wait for the next configuration.
- ``ctl_claim``: claim a gid, and report voters and committed entries.
- ``ctl_end_epoch``: ask to continue alone in a group of two.
- ``who_waits``: notify the controllers every 2 s that this group is in no configuration.

Called by administrators:

- ``ctl_enroll``, ``ctl_change``: open a session at the controllers, and request a change.
- ``ctl_users``, ``ctl_audit``: read the users and the audit log.
- ``adm_hosts``: list and remove hosts, create tokens, and change the placement settings.
- ``adm_members``: change the servers of a group.
- ``adm_pause``, ``adm_cut``, ``adm_rows``: pause new locks, take a snapshot for a backup, and read it.
- ``adm_journal``: read and acknowledge the changes that backups do not have yet.
- ``adm_revisions``: raise the revisions during a restore.
- ``adm_digests``: get hashes for ``twisted-kv hash``.
- ``adm_events``: get recent log events for ``twisted-kv debug bundle``.

Called by hosts:

- ``host_report``: report a host's servers, and wait for its row of the placement table.
- ``host_enroll``: report through another host, which also signs certificates. It needs no login.

Called by controllers and administrators:

- ``adm_load``: get the size and load of a group's shards.

Called by anyone:

- ``find_leader``: check the leader, or wait until there is one.
- ``relay``: ask a member to relay a request to its leader.

Called by servers and administrators:

- ``who``: ask a server for its identity, for example before a join.
"""

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import (
    CONFIGURATION_POLL_SECONDS,
    LOCK_POLL_SECONDS,
    WATCH_POLL_SECONDS,
    WIRE_BODY_BYTES_MAX,
)
from twisted_kv.common.memory.group_room import GroupRoom
from twisted_kv.state_machine.commands import (
    ChangesPage,
    Done,
    ErrorOutcome,
    Expired,
    Outcome,
    PageAt,
    RangePage,
    Scanned,
    WrongGroup,
)
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    Audited,
    ConfigurationAnswer,
    Configured,
    OpenAdminSession,
)
from twisted_kv.state_machine.journal_commands import JournalPage
from twisted_kv.state_machine.move_commands import PullAnswer
from twisted_kv.state_machine.quotas import ShardUsage
from twisted_kv.state_machine.rows import Batch, Row
from twisted_kv.state_machine.runs import Run
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.peer_messages import Digests

# Verbs, and their messages: request → answer. The messages of the peer_* verbs are in peer_messages.
PEER_HELLO = "peer_hello"  # Hello → Hello
PEER_STEP = "peer_step"  # PeerStep, one way
PEER_ROWS = "peer_rows"  # RowsRequest → RowsAnswer
PEER_DIGESTS = "peer_digests"  # DigestsRequest → Digests | Refusal
PEER_VERDICT = "peer_verdict"  # MajorityHashes → Done | Refusal
PEER_INDEX = "peer_index"  # IndexRequest → Done(index) | Refusal
PEER_RELAY = "peer_relay"  # Relay with its sender → as for its verb; only with TLS
SHARD_PULL = "shard_pull"  # PullRows → PullAnswer | ErrorOutcome | Refusal
SHARD_DROP = "shard_drop"  # Drop → Done | ErrorOutcome | Refusal
SHARD_LOCK = "shard_lock"  # CommitSteps → Outcomes | Refusal
SHARD_FINISH = "shard_finish"  # CommitSteps → Outcomes | Refusal
SHARD_ASK = "shard_ask"  # CommitSteps → Outcomes | Refusal
SHARD_USAGE = "shard_usage"  # UsageRequest → UsageAnswer | Refusal
KV_WRITE = "kv_write"  # Write → Outcomes | Refusal
KV_READ = "kv_read"  # Read → Outcomes | Refusal
KV_WAIT = "kv_wait"  # WaitRequest → Outcomes, or as KV_SCAN
KV_OPEN = "kv_open"  # Open → Outcomes | Refusal
KV_CLOSE = "kv_close"  # CloseSessions, one way
KV_SCAN = "kv_scan"  # Scan | ReadRange | ReadSteps | ReadAt → Scanned | RangePage | PageAt | Outcome | Refusal
KV_WATCH = "kv_watch"  # ReadChanges → ChangesPage | Refusal
KV_CONTROLLERS = "kv_controllers"  # Who → PresentControllers | Refusal
CTL_ENROLL = "ctl_enroll"  # OpenAdminSession → Outcomes (one) | Refusal
CTL_CHANGE = "ctl_change"  # AdminCommand → Configured | ErrorOutcome | Expired | Refusal
CTL_QUERY = "ctl_query"  # QueryConfiguration → ConfigurationAnswer | ErrorOutcome | Refusal
CTL_NEXT = "ctl_next"  # QueryConfiguration → ConfigurationAnswer | ErrorOutcome | Refusal
CTL_CLAIM = "ctl_claim"  # Claim → Done | ErrorOutcome | Refusal
CTL_END_EPOCH = "ctl_end_epoch"  # EndEpoch → Done | ErrorOutcome | Refusal
CTL_USERS = "ctl_users"  # QueryUsers → Users | Refusal
CTL_AUDIT = "ctl_audit"  # QueryAudit → Audited | Refusal
ADM_PAUSE = "adm_pause"  # PauseRequest → Done | Refusal
ADM_HOSTS = "adm_hosts"  # HostsRequest → Done | ErrorOutcome | Refusal
HOST_REPORT = "host_report"  # SupervisorReport → Done(ReportAnswer as JSON) | ErrorOutcome | Refusal
HOST_ENROLL = "host_enroll"  # EnrollRequest → Done(ReportAnswer as JSON) | ErrorOutcome | Refusal; needs no login
ADM_CUT = "adm_cut"  # CutRequest → Cut | Refusal
ADM_ROWS = "adm_rows"  # RowsRequest → CutRows | Refusal
ADM_JOURNAL = "adm_journal"  # JournalRequest → JournalPage | Done | Refusal
ADM_REVISIONS = "adm_revisions"  # RaiseRevisions → Done | Refusal
ADM_DIGESTS = "adm_digests"  # DigestsRequest → Digests | Refusal
ADM_EVENTS = "adm_events"  # EventsRequest → Events
ADM_MEMBERS = "adm_members"  # ChangeMember → Done | ErrorOutcome | Refusal
ADM_LOAD = "adm_load"  # CutRequest → GroupLoad | Refusal
WHO = "who"  # Who → Iam: the identity of a server, without a quorum
WHO_WAITS = "who_waits"  # Waits, one way: a group that is in no configuration, to controllers
FIND_LEADER = "find_leader"  # FindLeader → ReachableLeader | Busy
RELAY = "relay"  # Relay → as for its verb

RELAYED_VERBS: Final = frozenset(
    {SHARD_PULL, SHARD_DROP, SHARD_LOCK, SHARD_FINISH, SHARD_ASK, SHARD_USAGE}
    | {KV_WRITE, KV_READ, KV_WAIT, KV_OPEN, KV_CLOSE, KV_SCAN, KV_WATCH, KV_CONTROLLERS}
    | {CTL_ENROLL, CTL_CHANGE, CTL_QUERY, CTL_NEXT, CTL_CLAIM, CTL_END_EPOCH, CTL_USERS, CTL_AUDIT, HOST_REPORT}
    | {ADM_PAUSE, ADM_HOSTS, ADM_CUT, ADM_ROWS, ADM_JOURNAL, ADM_REVISIONS, ADM_DIGESTS, ADM_MEMBERS, ADM_LOAD}
)
"""The verbs that a member relays to its leader."""

CONSENSUS_VERBS: Final = frozenset({PEER_HELLO, PEER_STEP, PEER_ROWS, PEER_INDEX})
"""The verbs that use a separate connection (transport/network)."""

POLL_SECONDS: Final[Mapping[str, float]] = {
    CTL_NEXT: CONFIGURATION_POLL_SECONDS,
    HOST_REPORT: CONFIGURATION_POLL_SECONDS,
    KV_WATCH: WATCH_POLL_SECONDS,
    KV_WAIT: LOCK_POLL_SECONDS,
    SHARD_LOCK: LOCK_POLL_SECONDS,
}
"""How long the answer to each long-poll verb may normally take."""


# ── refusals: answers to requests that were not executed, or may not have been ─────────────────────


class NotLeading(msgspec.Struct, frozen=True, array_like=True, tag="nl"):
    """Not executed, because ``node`` is not the leader. ``leader`` is the node to ask, or 0 if it is unknown."""

    node: int
    leader: int


class Unsettled(msgspec.Struct, frozen=True, array_like=True, tag="un"):
    """The command is in the log, but its outcome is unknown. The client should retry with the same IDs."""

    node: int
    leader: int


class Busy(msgspec.Struct, frozen=True, array_like=True, tag="bz"):
    """Not executed, because the server is overloaded or not ready.

    ``retry_after`` is in seconds, and ``leads`` is whether the server is the leader. ``is_throttled`` means that a read
    has waited for its user's rate limit, and can be resent immediately.
    """

    node: int
    retry_after: float
    leads: bool = False
    is_throttled: bool = False


class ErrorAnswer(msgspec.Struct, frozen=True, array_like=True, tag="rj"):
    """Not executed, because the request is invalid. ``error`` is the name of a class in twisted_kv.errors."""

    node: int
    error: str
    text: str


class WrongCluster(msgspec.Struct, frozen=True, array_like=True, tag="wc"):
    """Not executed, because this server belongs to ``cluster``, and the request was for the cluster ``asked``.

    A controller sets ``is_successor`` if a backup of the requested cluster was restored into this one. In the answer to
    a query for NO_CLUSTER, ``endpoints`` lists the controllers and hosts that this server knows.
    """

    node: int
    cluster: str
    asked: str
    is_successor: bool = False
    endpoints: tuple[str, ...] = ()


class WrongServer(msgspec.Struct, frozen=True, array_like=True, tag="ws"):
    """Not executed, because this server is in group ``gid``, not ``asked``. The controllers are group 0."""

    node: int
    gid: int
    asked: int


def cluster_of(answer: Any) -> str:
    """Return the cluster of the server that gave an answer, or "" if the answer names none."""
    return answer.cluster if isinstance(answer, WrongCluster | ConfigurationAnswer) else ""


OPENED_LEVEL: Final = 5
"""A Clerk of version 0.5 closes its sessions only if it finds this in ``Outcomes.level``."""


class Outcomes(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag="oc"):
    """The results of a request: one Outcome per operation, key or shard, in request order.

    Attributes:
        node: the leader's node number.
        level: OPENED_LEVEL in answers to KV_OPEN.
        servers_num: a number that increases when the group learns of a new configuration or new controllers, or 0 if
            this answer omits it.
        feature_level: the group's feature level, by which a Clerk of version 0.5 chooses its requests.
        was_throttled: whether the request has waited for its user's rate limit.
        stamp: the group's stamp (transport/stamps).
    """

    node: int
    outcomes: tuple[Outcome, ...]
    level: int = 0
    servers_num: int = 0
    feature_level: int = 0
    was_throttled: bool = False
    stamp: int = 0


class PresentControllers(msgspec.Struct, frozen=True, array_like=True, tag="pc"):
    """The controllers' endpoints, as known to the answering group. The tuple is empty if they have never changed."""

    node: int
    endpoints: tuple[str, ...]


class FindLeader(msgspec.Struct, frozen=True, array_like=True):
    """A request for the current leader, optionally as a long poll.

    Attributes:
        seconds: how long a server that knows of no leader may delay its response.
        known: the node number of the leader that the client already knows. The server also delays its response while
            that node remains its leader.
    """

    seconds: float = 0.0
    known: int = 0


class ReachableLeader(msgspec.Struct, frozen=True, array_like=True, tag="rl"):
    """The answer to FindLeader.

    Attributes:
        node: the answering server's node number.
        leader: the node number of a leader that has just responded to that server, or 0 if there is none. It equals
            ``node`` if the answering server is the leader.
        endpoint: the address at which the group's members reach the leader.
    """

    node: int
    leader: int
    endpoint: str = ""


class Relay(msgspec.Struct, frozen=True, array_like=True):
    """Asks a member to forward a request to its leader. The member answers NotLeading if it did not forward it.

    Attributes:
        seconds: how long the caller waits for the answer.
        sender: the caller's (kind, name), as in a certificate. A member with TLS replaces it.
    """

    verb: str
    body: bytes
    seconds: float
    sender: tuple[str, str] | None = None


# ── for administrators ─────────────────────────────────────────────────────────────────────────────


class HostsRequest(msgspec.Struct, frozen=True, array_like=True):
    """An administrator's request about hosts. It is idempotent, and is answered with an Overview.

    Attributes:
        action: "list" changes nothing, and "token" creates a token that lets hosts join. "remove" makes a host leave,
            and "keep" cancels that. "set" changes the settings that are not None. "maintain" starts a host's
            maintenance if the host can safely stop.
        host: the addresses or IDs of the hosts to change, separated by spaces. All are changed, or none.
        token_hash, token_seconds: the hash of the token's secret, and how long the token is valid. "revoke" revokes the
            tokens whose hashes start with ``token_hash``.
        leader_zone: the preferred zone for leaders, or "" for no preference.
        no_leaders, allow_leaders: the hosts that may not, or may again, have leaders, for "set". The format is as for
            ``host``.
        maintenance_seconds: the duration of the maintenance, or 0 to end it.
        backup_target, backup_seconds, backup_keep: the settings of scheduled backups, for "set". The target "" disables
            them.
        groups: the value of ``--groups``, for "set". With "list", the answer has a preview of that change.
    """

    action: Literal["list", "token", "revoke", "remove", "keep", "set", "maintain"]
    host: str = ""
    token_hash: str = ""
    token_seconds: float = 0.0
    replicas: int | None = None
    replace_seconds: int | None = None
    balance_seconds: int | None = None
    caller: str = ""
    cluster: str = ""
    leader_zone: str | None = None
    no_leaders: str = ""
    allow_leaders: str = ""
    maintenance_seconds: float = 0.0
    backup_target: str | None = None
    backup_seconds: int | None = None
    backup_keep: int | None = None
    groups: Literal["auto", "max"] | int | None = None

    @property
    def backup_fields(self) -> dict[str, Any]:
        """The BackupSettings fields that this request sets."""
        fields = {"target": self.backup_target, "interval_seconds": self.backup_seconds, "keep": self.backup_keep}
        return {name: value for name, value in fields.items() if value is not None}


class ChangeMember(msgspec.Struct, frozen=True, array_like=True):
    """An administrator's request to change a group's members. The answer is Done(MembersReport as JSON).

    Attributes:
        action: "add" adds a server as a learner. "replace" does the same, but the learner replaces the server that has
            the same node number. "check" checks whether a learner has caught up, and "promote" makes it a voter.
            "remove" removes a server, "lead" makes a server the leader, and "set" sets the number of replicas. "show"
            changes nothing.
        endpoint: the endpoint of the server to add.
        identity: the identity of the group that is registered as the gid's owner. A server with a different identity
            does not answer as the leader, even if it has the same gid.
        is_spare: whether the server is added as a spare, even if it was not started as one.
        num: the membership number that the change is based on. The change is rejected if the membership has changed
            since. None skips this check.
    """

    gid: int
    action: Literal["add", "replace", "check", "promote", "remove", "lead", "set", "show"]
    node: int = 0
    endpoint: str = ""
    cluster: str = ""
    identity: str = ""
    replicas: int = 0
    is_spare: bool = False
    num: int | None = None


class PauseRequest(msgspec.Struct, frozen=True, array_like=True):
    """A backup's request that the leader stop taking locks and copying shards, or resume if ``ends`` is true.

    The answer is Done((term, locks taken, shards received)). A request to start the pause gets Done(False) if a lock is
    still held. ``number`` is a random ID for the pause, which the request that ends the pause repeats.
    """

    gid: int
    number: int
    ends: bool = False
    cluster: str = ""


class CutRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request that the leader open a snapshot that contains all of its group's acknowledged writes."""

    gid: int
    cluster: str = ""


class Cut(msgspec.Struct, frozen=True, array_like=True, tag="ct"):
    """Reports an open snapshot at (index, term), whose rows can be read from this server for a limited time."""

    node: int
    snapshot: int
    index: int
    term: int
    stamp: int = 0


class CutRows(msgspec.Struct, frozen=True, array_like=True, tag="cr"):
    """The next rows of a snapshot, for a backup. The rows of keys contain only the values, without metadata.

    ``created`` maps each key that determines the order of a queue's jobs to its creation revision. ``sender_term`` and
    ``runs`` are unused, and only keep the field positions that versions with data format 2 expect. The other fields are
    as in RowsAnswer. The rows are either in ``rows`` or, on request, in ``batches``, which cost less to encode.
    """

    snapshot: int
    index: int
    term: int
    rows: tuple[Row, ...]
    last: bool
    sender_term: int = 0
    runs: tuple[Run, ...] = ()
    created: dict[str, int] = {}
    batches: tuple[Batch, ...] = ()


class UsageRequest(msgspec.Struct, frozen=True, array_like=True):
    """Pass usage reports to the leader of group ``gid``, and ask for its newer ones (replica/quota_ledger).

    Attributes:
        ledger: the ID of the sender's ledger.
        known: the ``ledger`` and ``position`` of the last answer from this group.
    """

    gid: int
    cluster: str
    ledger: int
    known: tuple[int, int]
    reports: tuple[ShardUsage, ...]


class UsageAnswer(msgspec.Struct, frozen=True, array_like=True, tag="ua"):
    """The reports that the ledger with the ID ``ledger`` has received up to ``position``, and the sender lacks."""

    ledger: int
    position: int
    reports: tuple[ShardUsage, ...]


class QuotaFigures(msgspec.Struct, frozen=True):
    """A quota as one group's leader sees it.

    Attributes:
        name, memory, evict: as in Quota.
        used: the bytes that it uses in the cluster, as far as they have been reported.
        used_here: the bytes that it uses in this group.
        exhausted: whether this group rejects writes that add to it.
        rejections, evictions: the writes that this server has rejected since it started, and the keys that it has
            evicted while it was the leader.
    """

    name: str
    memory: int
    evict: bool = False
    used: int = 0
    used_here: int = 0
    exhausted: bool = False
    rejections: int = 0
    evictions: int = 0


class GroupLoad(msgspec.Struct, frozen=True, array_like=True, tag="gl"):
    """A group's shards, as seen by its leader ``node``.

    Attributes:
        configuration: the number of the configuration that the group has applied.
        is_moving: whether shards are still arriving or leaving.
        shards: a tuple of (shard, keys, bytes, operations since the server got the shard) for each shard.
        needs: the estimated memory use of each of these shards.
        capacity_bytes: the group's capacity in the same terms, or 0 if unknown.
        quotas: the figures of each quota.
    """

    node: int
    configuration: int
    is_moving: bool
    shards: tuple[tuple[int, int, int, int], ...]
    needs: tuple[int, ...] = ()
    capacity_bytes: int = 0
    quotas: tuple[QuotaFigures, ...] = ()

    @property
    def room(self) -> GroupRoom:
        """The capacity of the group, and the memory that its shards need."""
        needs = {each[0]: need for each, need in zip(self.shards, self.needs, strict=True)}
        return GroupRoom(self.capacity_bytes, needs)


class EventsRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request for a server's recent log events."""


class Events(msgspec.Struct, frozen=True, array_like=True):
    """Log events as JSON objects without the message text, oldest first."""

    lines: tuple[str, ...]


class Who(msgspec.Struct, frozen=True, array_like=True):
    """A request for a server's identity."""


class Iam(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a server.

    Attributes:
        gid: its group's ID, or 0 for a controller.
        node: its number in the group, from 1.
        identity: its group's globally unique identity, or "" until the group has formed.
        cluster: its cluster's ID, or "" if it does not know it yet.
        former_identities, former_epochs: the group's identities and epochs before it was recovered
            (state_machine/members).
        configuration: the number of the configuration that its group has applied, or 0 if there is none or it is a
            controller.
        voters: the (number, peer endpoint) of each voter in its group, in ascending order.
        recovered_index: as in its membership record.
    """

    gid: int
    node: int
    identity: str
    cluster: str = ""
    former_identities: tuple[str, ...] = ()
    former_epochs: tuple[int, ...] = ()
    configuration: int = 0
    voters: tuple[tuple[int, str], ...] = ()
    recovered_index: int | None = None


class Waits(msgspec.Struct, frozen=True, array_like=True):
    """Tells the controllers the endpoint of a server whose group has not been added to any configuration yet."""

    gid: int
    node: int
    endpoint: str


CHANGE_MEMBERS: Codec[ChangeMember] = Codec(ChangeMember, 1 << 13)
HOSTS_REQUESTS: Codec[HostsRequest] = Codec(HostsRequest, 1 << 16)
PAUSE_REQUESTS: Codec[PauseRequest] = Codec(PauseRequest, 1 << 10)
CUT_REQUEST: Codec[CutRequest] = Codec(CutRequest, 1 << 10)
USAGE_REQUESTS: Codec[UsageRequest] = Codec(UsageRequest, 1 << 20)
EVENTS_REQUEST: Codec[EventsRequest] = Codec(EventsRequest, 1 << 10)
EVENTS: Codec[Events] = Codec(Events, 1 << 22)
WHO_REQUEST: Codec[Who] = Codec(Who, 1 << 10)
FIND_LEADERS: Codec[FindLeader] = Codec(FindLeader, 1 << 10)
IAM: Codec[Iam] = Codec(Iam, 1 << 12)
WAITS: Codec[Waits] = Codec(Waits, 1 << 10)
RELAYS: Codec[Relay] = Codec(Relay, WIRE_BODY_BYTES_MAX)
# One codec for the answers to all kv_*, ctl_*, adm_* and shard_* verbs. The tag distinguishes them.
Answer = (
    NotLeading
    | Unsettled
    | Busy
    | ErrorAnswer
    | WrongCluster
    | WrongServer
    | Outcomes
    | PresentControllers
    | ReachableLeader
    | Configured
    | ConfigurationAnswer
    | Done
    | ErrorOutcome
    | Expired
    | PullAnswer
    | Scanned
    | RangePage
    | PageAt
    | ChangesPage
    | WrongGroup
    | Users
    | Audited
    | Cut
    | CutRows
    | JournalPage
    | Digests
    | GroupLoad
    | UsageAnswer
)
ANSWERS: Codec[Any] = Codec(Answer, WIRE_BODY_BYTES_MAX)
ENROLL: Codec[OpenAdminSession] = Codec(OpenAdminSession, 1 << 12)
ADMINISTER: Codec[AdminCommand] = Codec(AdminCommand, 1 << 20)
