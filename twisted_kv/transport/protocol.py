"""Verbs and messages between clients, servers and administrators' programs.

All connections use Perspective Broker (PB), with the Banana profile ``pb`` and protocol version 6. Each server has one
root object, whose remote methods are called *verbs*. A verb takes and returns a byte string in the form of ``codec``,
because PB's own serialization is slow. Large ones travel in parts (transport/chunks).

Every verb has one message as argument and one as result. Expected refusals are results (``NotLeading``, ``Unsettled``,
``Busy``, ``ErrorAnswer``); an exception means a bug.

Requests name their cluster, and between members their group or directory, so one that reaches a wrong server has no
effect. A server that has authenticated a client overwrites the field ``caller``, so nobody can act as another user.
A server with certificates also enforces who calls which verb (access/roles).

Called by members, and servers that wait to be added:

- ``peer_hello``: exchange membership records.

Called by members:

- ``peer_step``: deliver messages of Raft or Paxos.
- ``peer_rows``: fetch a snapshot.
- ``peer_digests``, ``peer_verdict``: compare the members' data.
- ``peer_index``: get a confirmed commit index from the leader, for example for a scan.
- ``peer_relay``: pass a request on, with the name of its sender.

Called by other groups:

- ``shard_pull``, ``shard_drop``: fetch a moving shard, and have the source delete it.
- ``shard_lock``, ``shard_finish``, ``shard_ask``: commit a transaction over several groups.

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
- ``who_waits``: tell the controllers every 2 s that this group is in no configuration.

Called by administrators:

- ``ctl_enroll``, ``ctl_change``: open a session at the controllers, and request a change.
- ``ctl_users``, ``ctl_audit``: read the users and the audit log.
- ``adm_hosts``: list and remove hosts, make tokens, and change the settings of the placement.
- ``adm_members``: change the servers of a group.
- ``adm_pause``, ``adm_cut``, ``adm_rows``: pause new locks, take a snapshot for a backup, and read it.
- ``adm_revisions``: raise the revisions during a restore.
- ``adm_digests``: get hashes for ``twisted-kv hash``.
- ``adm_events``: get recent log events for ``twisted-kv debug bundle``.

Called by hosts:

- ``host_report``: report the servers of a host, and wait for its row of the table.
- ``host_enroll``: report through another host, which also signs certificates; it needs no login.

Called by controllers and administrators:

- ``adm_load``: get the size and the load of a group's shards.

Called by everybody:

- ``find_leader``: check the leader, or wait until there is one.
- ``relay``: have a member pass a request on to its leader.

Called by servers and administrators:

- ``who``: ask a server for its identity, for example before a join.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

from twisted_kv.codec import Codec
from twisted_kv.constants import CONFIGURATION_POLL_SECONDS, LOCK_POLL_SECONDS, WATCH_POLL_SECONDS, WIRE_BODY_BYTES_MAX
from twisted_kv.memory.group_room import KEY_BYTES, GroupRoom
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
from twisted_kv.state_machine.members import Membership
from twisted_kv.state_machine.move_commands import OldPullAnswer, PullAnswer
from twisted_kv.state_machine.rows import Row, RowKey
from twisted_kv.state_machine.runs import Run
from twisted_kv.state_machine.users import Users

# Verbs, and their messages: request → answer.
PEER_HELLO = "peer_hello"  # Hello → Hello
PEER_STEP = "peer_step"  # Step, one way
PEER_ROWS = "peer_rows"  # RowsRequest → RowsAnswer
PEER_DIGESTS = "peer_digests"  # DigestsRequest → Digests | Turned
PEER_VERDICT = "peer_verdict"  # MajorityHashes → Done | Turned
PEER_INDEX = "peer_index"  # IndexRequest → Done(index) | Turned
PEER_RELAY = "peer_relay"  # Relay with its sender → as for its verb; only with TLS
SHARD_PULL = "shard_pull"  # PullRows → PullAnswer | ErrorOutcome | Turned
SHARD_DROP = "shard_drop"  # Drop → Done | ErrorOutcome | Turned
SHARD_LOCK = "shard_lock"  # CommitSteps → Outcomes | Turned
SHARD_FINISH = "shard_finish"  # CommitSteps → Outcomes | Turned
SHARD_ASK = "shard_ask"  # CommitSteps → Outcomes | Turned
KV_WRITE = "kv_write"  # Write → Outcomes | Turned
KV_READ = "kv_read"  # Read → Outcomes | Turned
KV_WAIT = "kv_wait"  # WaitRequest → Outcomes, or as KV_SCAN
KV_OPEN = "kv_open"  # Open → Outcomes | Turned
KV_CLOSE = "kv_close"  # CloseSessions, one way
KV_SCAN = "kv_scan"  # Scan | ReadRange | ReadSteps | ReadAt → Scanned | RangePage | PageAt | Outcome | Turned
KV_WATCH = "kv_watch"  # Watch → ChangesPage | Turned
KV_CONTROLLERS = "kv_controllers"  # Who → PresentControllers | Turned
CTL_ENROLL = "ctl_enroll"  # Enroll → Outcomes (one) | Turned
CTL_CHANGE = "ctl_change"  # Administer → Configured | ErrorOutcome | Expired | Turned
CTL_QUERY = "ctl_query"  # QueryConfiguration → ConfigurationAnswer | ErrorOutcome | Turned
CTL_NEXT = "ctl_next"  # QueryConfiguration → ConfigurationAnswer | ErrorOutcome | Turned
CTL_CLAIM = "ctl_claim"  # Claim → Done | ErrorOutcome | Turned
CTL_END_EPOCH = "ctl_end_epoch"  # EndEpoch → Done | ErrorOutcome | Turned
CTL_USERS = "ctl_users"  # QueryUsers → Users | Turned
CTL_AUDIT = "ctl_audit"  # QueryAudit → Audited | Turned
ADM_PAUSE = "adm_pause"  # PauseRequest → Done | Turned
ADM_HOSTS = "adm_hosts"  # HostsRequest → Done | ErrorOutcome | Turned
HOST_REPORT = "host_report"  # SupervisorReport → Done(ReportAnswer as JSON) | ErrorOutcome | Turned
HOST_ENROLL = "host_enroll"  # EnrollRequest → Done(ReportAnswer as JSON) | ErrorOutcome | Turned; needs no login
ADM_CUT = "adm_cut"  # CutRequest → Cut | Turned
ADM_ROWS = "adm_rows"  # RowsRequest → CutRows | Turned
ADM_REVISIONS = "adm_revisions"  # RaiseRevisions → Done | Turned
ADM_DIGESTS = "adm_digests"  # DigestsRequest → Digests | Turned
ADM_EVENTS = "adm_events"  # EventsRequest → Events
ADM_MEMBERS = "adm_members"  # ChangeMember → Done | ErrorOutcome | Turned
ADM_LOAD = "adm_load"  # CutRequest → GroupLoad | Turned
WHO = "who"  # Who → Iam: the identity of a server, without a quorum
WHO_WAITS = "who_waits"  # Waits, one way: a group that is in no configuration, to controllers
FIND_LEADER = "find_leader"  # FindLeader → ReachableLeader | Busy
RELAY = "relay"  # Relay → as for its verb

RELAYED_VERBS: Final = frozenset(
    {SHARD_PULL, SHARD_DROP, SHARD_LOCK, SHARD_FINISH, SHARD_ASK}
    | {KV_WRITE, KV_READ, KV_WAIT, KV_OPEN, KV_CLOSE, KV_SCAN, KV_WATCH, KV_CONTROLLERS}
    | {CTL_ENROLL, CTL_CHANGE, CTL_QUERY, CTL_NEXT, CTL_CLAIM, CTL_END_EPOCH, CTL_USERS, CTL_AUDIT, HOST_REPORT}
    | {ADM_PAUSE, ADM_HOSTS, ADM_CUT, ADM_ROWS, ADM_REVISIONS, ADM_DIGESTS, ADM_MEMBERS, ADM_LOAD}
)
"""The verbs that a member passes on to its leader."""

CONSENSUS_VERBS: Final = frozenset({PEER_HELLO, PEER_STEP, PEER_ROWS, PEER_INDEX})
"""They have a connection of their own (transport/network)."""

POLL_SECONDS: Final[Mapping[str, float]] = {
    CTL_NEXT: CONFIGURATION_POLL_SECONDS,
    HOST_REPORT: CONFIGURATION_POLL_SECONDS,
    KV_WATCH: WATCH_POLL_SECONDS,
    KV_WAIT: LOCK_POLL_SECONDS,
    SHARD_LOCK: LOCK_POLL_SECONDS,
}
"""Verb → how long its answer may be delayed normally."""


# ── refusals: answers to requests that were not executed, or may not have been ─────────────────────


class NotLeading(msgspec.Struct, frozen=True, array_like=True, tag="nl"):
    """Not executed: ``node``, which answers, is not the leader. ``leader`` is the node to ask, 0 if unknown."""

    node: int
    leader: int


class Unsettled(msgspec.Struct, frozen=True, array_like=True, tag="un"):
    """The command is in the log, but its outcome is unknown. Repeat the request with the same ids."""

    node: int
    leader: int


class Busy(msgspec.Struct, frozen=True, array_like=True, tag="bz"):
    """Not executed: overloaded or not ready. ``retry_after`` in seconds; ``leads``: this is the leader."""

    node: int
    retry_after: float
    leads: bool = False


class ErrorAnswer(msgspec.Struct, frozen=True, array_like=True, tag="rj"):
    """Not executed: the request is not valid. ``error`` is the name of a class in twisted_kv.errors."""

    node: int
    error: str
    text: str


class WrongCluster(msgspec.Struct, frozen=True, array_like=True, tag="wc"):
    """Not executed: this server belongs to ``cluster``, and the request was for the cluster ``asked``.

    ``is_successor``, from a controller: whether a backup of that cluster was restored into this one.
    ``endpoints``, in answer to a query for NO_CLUSTER: those of the controllers and hosts that this server knows.
    """

    node: int
    cluster: str
    asked: str
    is_successor: bool = False
    endpoints: tuple[str, ...] = ()


class WrongServer(msgspec.Struct, frozen=True, array_like=True, tag="ws"):
    """Not executed: this server belongs to group ``gid``, and the request was for ``asked``; 0: the controllers."""

    node: int
    gid: int
    asked: int


def cluster_of(answer: Any) -> str:
    """Return the cluster of the server that gave an answer; "" if the answer names none."""
    return answer.cluster if isinstance(answer, WrongCluster | ConfigurationAnswer) else ""


OPENED_LEVEL: Final = 5
"""The last feature level of the older versions, whose clients read it."""


class Outcomes(msgspec.Struct, frozen=True, array_like=True, tag="oc"):
    """One Outcome per operation, key or shard, in the order of the request. ``node`` is the leader.

    ``level``: OPENED_LEVEL in answers to KV_OPEN; 0 from servers that cannot close sessions.
    ``servers_num``: grows when the group learns of a new configuration or of other controllers; 0: not in this answer.
    ``feature_level``: of the group; 0 also from servers that do not send it.
    """

    node: int
    outcomes: tuple[Outcome, ...]
    level: int = 0
    servers_num: int = 0
    feature_level: int = 0


class PresentControllers(msgspec.Struct, frozen=True, array_like=True, tag="pc"):
    """The endpoints of the controllers, as the group of ``node`` knows them; none if they were never changed."""

    node: int
    endpoints: tuple[str, ...]


class FindLeader(msgspec.Struct, frozen=True, array_like=True):
    """A probe, which a server that knows no leader may hold for ``seconds``. Version 0.3 has no such field.

    The server also holds it while its leader is the node ``known``. Version 0.4 ignores that field.
    """

    seconds: float | None = None
    known: int = 0


class ReachableLeader(msgspec.Struct, frozen=True, array_like=True, tag="rl"):
    """The leader that has just answered ``node``, or that node itself if it leads; 0: none.

    ``endpoint``: where the members reach the leader; "" from version 0.3.
    """

    node: int
    leader: int
    endpoint: str = ""


class Relay(msgspec.Struct, frozen=True, array_like=True):
    """A request that a member is to pass on to its leader. The member answers NotLeading if it has not done so.

    Attributes:
        seconds: how long the caller waits for the answer.
        sender: (kind, name) of the caller, as in a certificate. A member with TLS replaces it.
    """

    verb: str
    body: bytes
    seconds: float
    sender: tuple[str, str] | None = None


# ── between the members of a group ─────────────────────────────────────────────────────────────────


Phase = Literal["waiting", "member", "removed"]
"""A directory has never been a member of a group, is one, or was one."""


class HostsRequest(msgspec.Struct, frozen=True, array_like=True):
    """An administrator's request about hosts, which can be repeated without further effect. Answer: an Overview.

    Attributes:
        action: "list" changes nothing; "token" lets hosts join; "remove" lets a host leave, and "keep" cancels that;
            "set" changes the settings that are not None; "maintain" announces the maintenance of a host if it may stop.
        host: the addresses or ids of the hosts to change, separated by spaces. All are changed, or none.
        token_hash, token_seconds: of the secret of the token, and for how long the token is valid. "revoke" ends the
            tokens whose hashes begin with ``token_hash``.
        leader_zone: "": none is preferred.
        no_leaders, allow_leaders: hosts, as in ``host``, for "set".
        maintenance_seconds: 0 ends the maintenance.
        backup_target, backup_seconds, backup_keep: of the scheduled backups, for "set"; the target "" ends them.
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

    @property
    def backup_fields(self) -> dict[str, Any]:
        """The given fields of BackupSettings."""
        fields = {"target": self.backup_target, "interval_seconds": self.backup_seconds, "keep": self.backup_keep}
        return {name: value for name, value in fields.items() if value is not None}


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """What a server tells the others of its group about itself, as request and as answer (membership/handshakes).

    Attributes:
        kind: "controller" or "group".
        gid: 0 for a controller.
        node: its number, from 1.
        incarnation: random id of its directory.
        consensus: "raft" or "paxos".
        phase: of its directory.
        membership: its record; None if it has none, or withholds it.
        founds_with: numbers of the servers with which it would found a group, ascending; none: it would not.
        endpoint: by its options; "" if they do not contain it.
        fetched_bytes: received so far, while it replaces its data by that of another server.
        is_spare: whether it was started to become a spare.
        reported: (index, term) of the last committed entry that it knows (replica/membership/committed_report); None:
            it does not run yet.
        started_at: by its clock. Two servers with copies of one directory differ in this.
    """

    kind: Literal["controller", "group"]
    gid: int
    node: int
    incarnation: str
    consensus: str
    phase: Phase
    membership: Membership | None = None
    founds_with: tuple[int, ...] = ()
    endpoint: str = ""
    fetched_bytes: int = 0
    is_spare: bool = False
    reported: tuple[int, int] | None = None
    started_at: float = 0.0


class PeerStep(msgspec.Struct, frozen=True, array_like=True):
    """Messages between consensus cores, encoded in ``body``. ``sender`` is negative for a learner.

    The receiver drops it unless gid, receiver, incarnation and epoch are right.

    Attributes:
        epoch: of the sender's core (state_machine/members).
        level: feature level that the sender supports (state_machine/feature_level).
        capacity_bytes, limit_bytes, demanded_bytes: of the sender's memory (replica/group_memory); 0: not known.
        applied: the index that the sender has applied; None: not known.
        disk_spare_bytes: the sender's disk space for new data (memory/disk_space); None: not known.
    """

    gid: int
    sender: int
    epoch: int
    incarnation: str
    to: int
    body: bytes
    level: int = 0
    capacity_bytes: int = 0
    limit_bytes: int = 0
    demanded_bytes: int = 0
    applied: int | None = None
    disk_spare_bytes: int | None = None


class ChangeMember(msgspec.Struct, frozen=True, array_like=True):
    """Request of an administrator to change the members of a group. Answer: Done(MembersReport as JSON).

    Attributes:
        action: "add" a server as a learner; "replace" the server of its number by such a learner;
            "check" whether it has caught up; "promote" it to a voter; "remove" a
            server; "lead": let it lead; "set" the number of replicas; "show", and "lost" of earlier programs: change
            nothing.
        endpoint: of the server to add.
        identity: of the group that has the claim of the gid; servers of others do not answer as its leader.
        is_spare: whether the server is added as a spare, also if it was not started as one.
        num: of the members from which the change was derived; it is refused if they have changed. None: not compared.
    """

    gid: int
    action: Literal["add", "replace", "check", "promote", "remove", "lead", "set", "lost", "show"]
    node: int = 0
    endpoint: str = ""
    cluster: str = ""
    identity: str = ""
    replicas: int = 0
    is_spare: bool = False
    num: int | None = None


class RowsRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for a part of the newest checkpoint. ``snapshot`` 0 opens a new snapshot.

    Attributes:
        after: a backup gets the rows after this key.
        identity: of the group, as in Iam.
        first_run: a member gets the runs from this number on.
        node: the number of that member; 0: it is too old to say.
    """

    gid: int
    snapshot: int
    after: RowKey | None
    bytes_max: int
    identity: str = ""
    first_run: int = 0
    node: int = 0


class RowsAnswer(msgspec.Struct, frozen=True, array_like=True):
    """The next runs of a snapshot at (index, term). ``snapshot`` 0: it has expired, start again.

    ``sender_term``: term of the sender when it opened the snapshot; 0 with Paxos.
    """

    snapshot: int
    index: int
    term: int
    last: bool
    runs: tuple[Run, ...]
    sender_term: int = 0


class DigestsRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for the hashes of all shards as of the entry at ``at``; 0: now."""

    gid: int
    at: int
    cluster: str = ""


class CopyDigest(msgspec.Struct, frozen=True, array_like=True):
    """Number of keys of a shard, and the hash of its content. ``owned``: this group is responsible for it."""

    shard: int
    num: int
    keys: int
    content: int
    owned: bool


class Digests(msgspec.Struct, frozen=True, array_like=True, tag="dg"):
    """The hashes of a member.

    Attributes:
        applied: index of the last applied entry.
        state: "told": ``copies`` are the hashes as of the entry at ``at``; "counting": not all keys are hashed yet;
            "behind": that entry was not applied in time; "passed": it was applied before the request came.
        copies: ascending by shard.
        voter: whether the member is a voter, not a learner.
    """

    node: int
    applied: int
    state: Literal["told", "counting", "behind", "passed"]
    at: int = 0
    copies: tuple[CopyDigest, ...] = ()
    voter: bool = False


class MajorityHashes(msgspec.Struct, frozen=True, array_like=True):
    """The hashes of a majority of the voters as of the entry at ``at`` (replica/tasks/consistency_check).

    Attributes:
        sender: the leader, which has compared them.
        agreed: the voters with exactly these hashes, ascending.
        identity: of the group, as in Iam; "" from the first release.
    """

    gid: int
    sender: int
    at: int
    agreed: tuple[int, ...]
    copies: tuple[CopyDigest, ...]
    identity: str = ""


class IndexRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request of a follower to the leader for an index that contains all that was acknowledged before.

    ``identity``: of the group, as in Iam.
    """

    gid: int
    identity: str


# ── for administrators ─────────────────────────────────────────────────────────────────────────────


class PauseRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request of a backup to the leader: take no new locks and copy no shards, or end that pause (``ends``).

    The answer is Done((term, locks taken, shards arrived)); at the beginning it is Done(False) if a lock is left.
    ``number``: random, and the same in both requests.
    """

    gid: int
    number: int
    ends: bool = False
    cluster: str = ""


class CutRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for a snapshot of a group that contains all writes acknowledged before; only the leader opens it."""

    gid: int
    cluster: str = ""


class Cut(msgspec.Struct, frozen=True, array_like=True, tag="ct"):
    """A snapshot at (index, term) is open; its rows can be read from this server for a limited time."""

    node: int
    snapshot: int
    index: int
    term: int


class CutRows(msgspec.Struct, frozen=True, array_like=True, tag="cr"):
    """The next rows of a snapshot for a backup; keys have their values alone. Other fields as in RowsAnswer.

    ``created``: key → the revision of its creation, of the keys whose order is that of the jobs of a queue.
    ``sender_term`` and ``runs`` are not used. They keep the places that versions with data of format 2 send and expect.
    """

    snapshot: int
    index: int
    term: int
    rows: tuple[Row, ...]
    last: bool
    sender_term: int = 0
    runs: tuple[Run, ...] = ()
    created: dict[str, int] = {}


class GroupLoad(msgspec.Struct, frozen=True, array_like=True, tag="gl"):
    """The shards of a group, as its leader ``node`` has them.

    Attributes:
        configuration: number of the one that the group has applied.
        is_moving: whether shards still arrive or leave.
        shards: (shard, keys, bytes, operations since the server has had the shard) of each.
        needs: the estimated memory of each of these shards; none from an older server.
        capacity_bytes: how much of that the group can hold; 0: not known.
    """

    node: int
    configuration: int
    is_moving: bool
    shards: tuple[tuple[int, int, int, int], ...]
    needs: tuple[int, ...] = ()
    capacity_bytes: int = 0

    @property
    def room(self) -> GroupRoom:
        """The capacity of the group, and the memory that its shards need."""
        needs = self.needs or [size + keys * KEY_BYTES for _, keys, size, _ in self.shards]
        return GroupRoom(self.capacity_bytes, {each[0]: need for each, need in zip(self.shards, needs, strict=True)})


class EventsRequest(msgspec.Struct, frozen=True, array_like=True):
    """Request for the last log events of a server."""


class Events(msgspec.Struct, frozen=True, array_like=True):
    """Log events as JSON objects without the message text, oldest first."""

    lines: tuple[str, ...]


class Who(msgspec.Struct, frozen=True, array_like=True):
    """Request for the identity of a server."""


class Iam(msgspec.Struct, frozen=True, array_like=True):
    """The identity of a server.

    Attributes:
        gid: of its group; 0 for a controller.
        node: its number in the group, from 1.
        identity: of the group, unique among all groups; "" until it has formed.
        cluster: id of its cluster; "" if it does not know it yet, and from the first release.
        former_identities, former_epochs: of the group, before it was recovered (state_machine/members).
        configuration: number of the one that its group has applied; 0: none, or it is a controller.
        voters: (number, endpoint at which the others reach it) of each voter of its group, ascending.
        recovered_index: as in the record of its members.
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
    """Announces a server whose group is in no configuration, and its endpoint."""

    gid: int
    node: int
    endpoint: str


HELLO: Codec[Hello] = Codec(Hello, 1 << 16)
CHANGE_MEMBERS: Codec[ChangeMember] = Codec(ChangeMember, 1 << 13)
HOSTS_REQUESTS: Codec[HostsRequest] = Codec(HostsRequest, 1 << 16)
STEP: Codec[PeerStep] = Codec(PeerStep, WIRE_BODY_BYTES_MAX)
ROWS_REQUEST: Codec[RowsRequest] = Codec(RowsRequest, 1 << 20)
ROWS_ANSWER: Codec[RowsAnswer] = Codec(RowsAnswer, WIRE_BODY_BYTES_MAX)
PAUSE_REQUESTS: Codec[PauseRequest] = Codec(PauseRequest, 1 << 10)
CUT_REQUEST: Codec[CutRequest] = Codec(CutRequest, 1 << 10)
DIGESTS_REQUEST: Codec[DigestsRequest] = Codec(DigestsRequest, 1 << 10)
INDEX_REQUESTS: Codec[IndexRequest] = Codec(IndexRequest, 1 << 10)
MAJORITY_HASHES: Codec[MajorityHashes] = Codec(MajorityHashes, 1 << 20)
EVENTS_REQUEST: Codec[EventsRequest] = Codec(EventsRequest, 1 << 10)
EVENTS: Codec[Events] = Codec(Events, 1 << 22)
WHO_REQUEST: Codec[Who] = Codec(Who, 1 << 10)
FIND_LEADERS: Codec[FindLeader] = Codec(FindLeader, 1 << 10)
IAM: Codec[Iam] = Codec(Iam, 1 << 12)
WAITS: Codec[Waits] = Codec(Waits, 1 << 10)
RELAYS: Codec[Relay] = Codec(Relay, WIRE_BODY_BYTES_MAX)
# One codec for the answers to all kv_*, ctl_*, adm_* and shard_* verbs; the tag tells them apart.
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
    | OldPullAnswer
    | Scanned
    | RangePage
    | PageAt
    | ChangesPage
    | WrongGroup
    | Users
    | Audited
    | Cut
    | CutRows
    | Digests
    | GroupLoad
)
ANSWERS: Codec[Any] = Codec(Answer, WIRE_BODY_BYTES_MAX)
ENROLL: Codec[OpenAdminSession] = Codec(OpenAdminSession, 1 << 12)
ADMINISTER: Codec[AdminCommand] = Codec(AdminCommand, 1 << 20)
