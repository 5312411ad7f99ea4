"""Lists the problems in a cluster report, each with a one-line message.

The command line and the console use each problem's kind to decide whether to show it.
"""

from collections.abc import Container, Iterator, Sequence
from enum import Enum, IntEnum, auto
from typing import Final

from msgspec import Struct

from twisted_kv.operations.cluster_status import removed_groups
from twisted_kv.operations.cluster_status.availability import outage_text
from twisted_kv.operations.cluster_status.hosts import critical_text, dead_hosts, host_of, server_title
from twisted_kv.operations.cluster_status.memory import fill_warning, is_full, shortages
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.quotas import quota_figures, quota_warning
from twisted_kv.operations.cluster_status.report import (
    NO_MEMBER,
    AffectedServer,
    ClusterReport,
    Members,
    MemberStatus,
    MisplacedServer,
    group_title,
    lag_of,
    leader_of,
)
from twisted_kv.operations.cluster_status.scheduled_backups import backup_problems
from twisted_kv.operations.cluster_status.stalled_moves import stalled_move_text
from twisted_kv.operations.cluster_status.throttled_users import throttled_users
from twisted_kv.replica.status import GroupName, LearnerStatus, OldestLock
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.controller.config_changes import lost_configurations_text

LAG_MAX: Final = 1000
STALL_MS_MAX: Final = 400.0
"""Blocking the reactor for longer causes an election."""
LOCK_SECONDS_MAX: Final = 3.0
"""A lock older than this is reported. If its coordinating group works, a transaction ends sooner."""
_READDRESS: Final = "run readdress with all of the group's addresses"


class Severity(IntEnum):
    """How much a problem matters."""

    NOTICE = auto()  # a change is in progress
    DEGRADED = auto()  # something is broken, but clients may still be served
    DANGER = auto()  # one more fault can lose writes or stop a group; the command line prints "WARNING"
    # only an administrator can help; at this severity and above, ``status --check`` and ``host list`` fail
    BLOCKED = auto()
    OUTAGE = auto()  # keys cannot be read or written


class ProblemKind(Enum):
    """What is wrong. The kinds without a comment are explained at their fields in ``ClusterReport``."""

    UNCONFIRMED = auto()
    OTHER_CONTROLLERS = auto()
    FOREIGN = auto()
    LEFT = auto()
    MISPLACED = auto()  # the field ``strangers``
    NOT_JOINED = auto()
    AHEAD = auto()
    DEAD_HOST = auto()  # none of the servers of a host answers
    UNREACHABLE = auto()
    CERTIFICATE = auto()
    UNSERVED = auto()
    MISSING_ADDRESSES = auto()
    MOVED = auto()
    WITHOUT_ROOM = auto()
    OWNERLESS = auto()
    GONE = auto()
    STALLED_MOVE = auto()
    FAILED_READS = auto()
    OLD_LOCK = auto()  # a transaction over several groups keeps keys locked
    MEMORY = auto()  # a group or a member lacks memory or disk space, or soon will
    QUOTA = auto()  # a quota rejects writes, or soon will
    THROTTLED = auto()  # a user has reached its rate limit; the message names the user, so it needs a login
    LEARNER = auto()
    LAGGING = auto()
    ALONE = auto()
    CRITICAL_HOST = auto()  # a group that survives the failure of a server depends on one host
    CUT_OFF = auto()
    UNREACHED = auto()
    PLACEMENT = auto()
    BACKUPS = auto()  # on hosts, these are among the problems of the placement
    NO_LEADER = auto()  # no server that answers is the leader
    SILENT_SERVERS = auto()  # some servers of a group are unreachable
    MEMBER = auto()  # a member answers, but has stopped, does not vote, lags or was blocked


SHOWN_IN_TABLES: Final = (ProblemKind.NO_LEADER, ProblemKind.SILENT_SERVERS, ProblemKind.MEMBER)
"""The command line prints no message for these kinds, since its tables show them."""


class Problem(Struct, frozen=True):
    """A problem, with the group, server or host that it concerns, if any. ``details`` is its message."""

    kind: ProblemKind
    severity: Severity
    details: str
    group: GroupName | None = None
    node: int | None = None
    endpoint: str | None = None
    host: str | None = None


def problems(report: ClusterReport) -> list[Problem]:
    """Return all problems, in the order in which the command line prints them."""
    finders = _of_configuration, _of_service, _of_redundancy, _of_placement, _of_members
    return [problem for find in finders for problem in find(report)]


def worst_severity(report: ClusterReport) -> Severity:
    """Return the highest severity of any problem, from which commands derive their exit status."""
    return max([problem.severity for problem in problems(report)], default=Severity.NOTICE)


def warning_lines(report: ClusterReport) -> list[str]:
    """Return the messages that ``status``, ``top`` and ``host list`` print."""
    return [
        f"WARNING: {problem.details}"
        if problem.severity is Severity.DANGER or problem.kind in (ProblemKind.MEMORY, ProblemKind.QUOTA)
        else problem.details
        for problem in problems(report)
        if problem.kind not in SHOWN_IN_TABLES
    ]


def _of_configuration(report: ClusterReport) -> Iterator[Problem]:
    """Yield the differences between the configuration and the servers that run."""
    if report.unconfirmed:
        text = "the newest configuration is unknown until the controllers have a leader"
        yield Problem(ProblemKind.UNCONFIRMED, Severity.DEGRADED, text, "controller")
    if report.other_controllers:
        yield Problem(ProblemKind.OTHER_CONTROLLERS, Severity.DANGER, _other_controllers_text(report.other_controllers))
    for at, cluster in report.foreign.items():
        text = f"{at} is a controller of another cluster, {cluster}: stop it, or correct the address"
        yield Problem(ProblemKind.FOREIGN, Severity.DEGRADED, text, endpoint=at)
    for gid, state in report.left.items():
        text = _removed_group_text(gid, state, bool(report.groups.get(gid)))
        yield Problem(ProblemKind.LEFT, Severity.NOTICE, text, gid)
    for server in report.strangers:
        text = _wrong_group_text(server, report.left)
        yield Problem(ProblemKind.MISPLACED, Severity.DEGRADED, text, server.listed, endpoint=server.endpoint)
    for gid, endpoints in report.not_joined.items():
        yield Problem(ProblemKind.NOT_JOINED, Severity.NOTICE, f"not joined: group {gid} at {','.join(endpoints)}", gid)
    for gid, num in report.ahead.items():
        yield Problem(ProblemKind.AHEAD, Severity.OUTAGE, lost_configurations_text(gid, num), gid)


def _of_service(report: ClusterReport) -> Iterator[Problem]:
    """Yield the problems that prevent clients from using servers, groups or shards."""
    dead = {host.address: host for host in dead_hosts(report)}
    for address, host in dead.items():
        text = f"unreachable: host {address}, with {', '.join(map(server_title, host.servers))}"
        yield Problem(ProblemKind.DEAD_HOST, Severity.DEGRADED, text, host=address)
    titles = {each.endpoint: f" ({server_title(each)})" for host in report.hosts for each in host.servers if each.node}
    for at in report.unreachable:
        if host_of(at) not in dead:
            text = f"unreachable: {at}{titles.get(at, '')}"
            yield Problem(ProblemKind.UNREACHABLE, Severity.DEGRADED, text, endpoint=at)
    for at, reason in report.certificates.items():
        yield Problem(ProblemKind.CERTIFICATE, Severity.DEGRADED, reason, endpoint=at)
    for outage in report.unserved:
        severity = Severity.DEGRADED if report.is_served_elsewhere(outage.group) else Severity.OUTAGE
        yield Problem(ProblemKind.UNSERVED, severity, outage_text(outage), outage.group)
    for gid, servers in report.missing_addresses.items():
        text = f"the controllers do not list all {servers} servers of group {gid}, so clients may not find its leader"
        yield Problem(ProblemKind.MISSING_ADDRESSES, Severity.DEGRADED, f"{text}: {_READDRESS}", gid)
    for server in report.moved:
        text = f"runs at {server.endpoint}, but the controllers list an outdated address: {_READDRESS}"
        yield _of_server(ProblemKind.MOVED, server, f"{server_title(server)} {text}")
    for server in report.without_room:
        text = f"the disk of {server_title(server)} is full: it cannot lead or vote until you free up space"
        yield _of_server(ProblemKind.WITHOUT_ROOM, server, text)
    if report.ownerless:
        count = report.ownerless
        text = "1 shard belongs to no group" if count == 1 else f"{count} shards belong to no group"
        yield Problem(ProblemKind.OWNERLESS, Severity.OUTAGE, text)
    for gid, shards in report.gone.items():
        yield Problem(ProblemKind.GONE, Severity.OUTAGE, _gone_shards_text(gid, shards), gid)
    for move in report.stalled_moves:
        severity = Severity.DEGRADED if move.is_served else Severity.OUTAGE
        yield Problem(ProblemKind.STALLED_MOVE, severity, stalled_move_text(move), move.waits_for)
    for failed in report.failed_reads:
        text = f"shard{'s' * (len(failed.shards) > 1)} {format_ranges(failed.shards)} cannot be read: {failed.error}"
        yield Problem(ProblemKind.FAILED_READS, Severity.OUTAGE, text)
    for gid, members in report.groups.items():
        if text := fill_warning(gid, members):
            yield Problem(ProblemKind.MEMORY, Severity.OUTAGE if is_full(members) else Severity.DANGER, text, gid)
        for text in shortages(gid, members):
            yield Problem(ProblemKind.MEMORY, Severity.BLOCKED, text, gid)
        lock = leader_of(members).oldest_lock
        if lock is not None and lock.seconds >= LOCK_SECONDS_MAX:
            yield Problem(ProblemKind.OLD_LOCK, Severity.DEGRADED, old_lock_text(gid, lock), gid)
    for text in filter(None, map(quota_warning, quota_figures(report))):
        yield Problem(ProblemKind.QUOTA, Severity.DEGRADED, text)
    for user in throttled_users(report):
        yield Problem(ProblemKind.THROTTLED, Severity.NOTICE, user.describe())


def _of_redundancy(report: ClusterReport) -> Iterator[Problem]:
    """Yield the problems that reduce the cluster's redundancy."""
    for learner in (*report.joining, *(spare for spare in report.spares if not spare.is_ready_spare)):
        text = _learner_text(learner)
        yield Problem(ProblemKind.LEARNER, Severity.NOTICE, text, learner.group, learner.node, learner.endpoint)
    for server in report.lagging:
        text = f"{server_title(server)} is catching up, and does not count as a copy until then"
        yield _of_server(ProblemKind.LAGGING, server, text)
    for group in report.alone:
        text = f"group {group} is degraded: until its second server votes again, new writes are on one disk only"
        yield Problem(ProblemKind.ALONE, Severity.DANGER, text, group)
    for host in report.hosts:
        if host.critical_for:
            text = (
                f"{critical_text(host.address, host.critical_for)}: spread the voters and controllers over more hosts"
            )
            yield Problem(ProblemKind.CRITICAL_HOST, Severity.DANGER, text, host=host.address)
    for gid in report.cut_off:
        text = "cannot reach the controllers, so it cannot apply changes or detect rollbacks: check its --controller"
        yield Problem(ProblemKind.CUT_OFF, Severity.DANGER, f"group {gid} {text}", gid)
    for server in report.unreached:
        yield _of_server(ProblemKind.UNREACHED, server, _unreached_text(server, report))
    for group, members in report.all_groups.items():
        if node := _hidden_leader(members):
            servers = [each for host in report.hosts for each in host.servers]
            at = next((f" at {each.endpoint}" for each in servers if (each.group, each.node) == (group, node)), "")
            text = (
                f"node {node}{at} leads {group_title(group)} but does not respond to this machine: if that "
                "persists, check the network link"
            )
            yield Problem(ProblemKind.UNREACHED, Severity.DEGRADED, text, group, node)


def _of_placement(report: ClusterReport) -> Iterator[Problem]:
    for each in report.placement.problems if report.placement else ():
        yield Problem(
            ProblemKind.PLACEMENT, Severity.__members__.get(each.severity.upper(), Severity.DANGER), each.text
        )
    for each in () if report.placement and report.placement.backups else backup_problems(report.backups):
        yield Problem(ProblemKind.BACKUPS, Severity[each.severity.upper()], each.text)


def _of_members(report: ClusterReport) -> Iterator[Problem]:
    """Yield the problems of the kinds SHOWN_IN_TABLES."""
    being_added = {(learner.group, learner.node) for learner in report.joining if not learner.returns}
    for group, members in report.all_groups.items():
        title, verb = group_title(group), "have" if group == "controller" else "has"
        if leader_of(members) is NO_MEMBER and not _hidden_leader(members):
            yield Problem(ProblemKind.NO_LEADER, Severity.DEGRADED, f"{title} {verb} no leader", group)
        if silent := len(report.silent_servers(group)):
            text = f"{silent} of the servers of {title} {'does' if silent == 1 else 'do'} not answer"
            yield Problem(ProblemKind.SILENT_SERVERS, Severity.DEGRADED, text, group)
        for member in members:
            if (group, member.node) not in being_added and (state := _member_state(member, members)):
                text = f"node {member.node} {state}"
                yield Problem(ProblemKind.MEMBER, Severity.DEGRADED, text, group, member.node, member.endpoint)


def _hidden_leader(members: Members) -> int:
    """Return the node of a leader that did not respond but that the voters of the latest term follow, or else 0."""
    newest = max(
        [each for each in members if each.voter], key=lambda each: (each.term, each.leader or 0), default=NO_MEMBER
    )
    is_hidden = leader_of(members) is NO_MEMBER and all(each.node != newest.leader for each in members)
    return (newest.leader or 0) if is_hidden else 0


def _of_server(kind: ProblemKind, server: AffectedServer, text: str) -> Problem:
    return Problem(kind, Severity.DEGRADED, text, server.group, server.node, server.endpoint or None)


# ── messages ───────────────────────────────────────────────────────────────────────────────────────


def _member_state(member: MemberStatus, group: Members) -> str | None:
    """Return what is wrong with a member that did respond, or None if nothing is."""
    if member.role == "forming":
        return "waits for its peers"
    if member.role == "stopped":
        return "has stopped"
    if member.disk_stalled:
        return "waits for its disk"
    if not member.voter and not member.spare:
        return "is a learner and does not vote"
    if (lag := lag_of(member, group) or 0) > LAG_MAX:
        return f"is {lag} entries behind"
    return f"was blocked for {member.stall_ms:.0f} ms" if member.stall_ms >= STALL_MS_MAX else None


def _unreached_text(server: AffectedServer, report: ClusterReport) -> str:
    """Return the message for a server that waits for a leader, although its group has one."""
    members = report.all_groups.get(server.group, [])
    ends = [each.endpoint for each in members if each.node == server.node or each is leader_of(members)]
    link = f"between {' and '.join(ends)}" if len(ends) == 2 else "between them"
    text = f"{server_title(server)} cannot reach its leader: check the network link {link}"
    if report.placement is not None:
        return text
    advice = "stop its old machine, and list its group's current addresses as peer in its file"
    return f"{text}; if it has moved, {advice}"


def _learner_text(server: LearnerStatus) -> str:
    """Return the message for a server that does not vote yet, or for a spare that could not take over."""
    to = group_title(server.group)
    progress = "it copies the data" if server.behind is None else f"{server.behind} entries behind"
    state = f" is being added to {to}"
    if server.spare:
        state = f", a spare of {to}, is not ready"
    elif server.returns:
        state = f" of {to} votes when it has caught up"
    return f"node {server.node}{state}: {progress if server.answers else 'it does not answer'}"


def _other_controllers_text(endpoints: Sequence[str]) -> str:
    return (
        f"{', '.join(endpoints)} did not respond, and are not controllers of the cluster shown here. Unless they "
        "were replaced or left out of a recovery, this is the wrong cluster, such as an old kv-node"
    )


def _gone_shards_text(gid: int, shards: Sequence[int]) -> str:
    """Return the message for shards that a group should receive, and nobody has.

    >>> _gone_shards_text(7, [3]).partition(":")[0]
    'group 7 waits for shard 3, which its last group no longer has'
    """
    named = f"shard{'s' if len(shards) > 1 else ''} {format_ranges([*shards])}"
    whose = "their last groups no longer have" if len(shards) > 1 else "its last group no longer has"
    advice = (
        "if that group was started with the wrong directories, put the original ones back; otherwise, correct its "
        f"address or restore a backup. If group {gid} was recovered, it continues without this data after a minute"
    )
    return f"group {gid} waits for {named}, which {whose}: {advice}"


def old_lock_text(gid: int, lock: OldestLock) -> str:
    """Return the message for the oldest lock of a group."""
    home = f"group {lock.home_gid} (shard {lock.home})" if lock.home_gid else f"shard {lock.home}, which has no group"
    reason = f"waits for an answer of {home}" if lock.waits_for == "home" else f"waits for the decision of {home}"
    return f"a transaction has locked keys of group {gid} (shard {lock.shard}) for {lock.seconds:.0f} s, and {reason}"


def _wrong_group_text(server: MisplacedServer, left: Container[int] = ()) -> str:
    """Return the message for a server that is listed in one group but belongs to another.

    >>> _wrong_group_text(MisplacedServer("tcp:a:1", listed=7, gid=8))
    'wrong address in group 7: tcp:a:1 is a server of group 8'
    >>> _wrong_group_text(MisplacedServer("tcp:a:1", listed=7, gid=7))
    'wrong address in group 7: tcp:a:1 is a server of another group with this gid'
    >>> _wrong_group_text(MisplacedServer("tcp:a:1", listed=7, gid=7), left=[7]).partition("; ")[2]
    'if it was recovered, readdress it'
    """
    actual = "a controller" if server.gid == NO_GROUP else f"a server of group {server.gid}"
    if server.gid == server.listed:
        advice = "; if it was recovered, readdress it" if server.gid in left else ""
        actual = f"a server of another group with this gid{advice}"
    return f"wrong address in group {server.listed}: {server.endpoint} is {actual}"


def _removed_group_text(gid: int, state: str, answers: bool) -> str:
    """Return the message for a group that left.

    >>> _removed_group_text(7, removed_groups.FREE, True)
    'group 7 has left and holds nothing more: it may be shut down'
    """
    messages = {
        removed_groups.FREE: "holds nothing more: it may be shut down",
        removed_groups.NEEDED: "is still needed for data that it holds",
        removed_groups.UNKNOWN: "may still be needed: some groups have not reported which shards they wait for",
    }
    return f"group {gid} has left and {messages[state]}" + ("" if answers else "; none of its servers answers")
