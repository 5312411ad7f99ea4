"""Converts a cluster's status into the console's state: groups, moving shards, shard loads and problems.

The result has several parts, since only changed parts are sent to the browsers. cluster_status/ calculates lag, rates
and progress, and finds the problems.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from twisted_kv.common.status_fields import to_plain
from twisted_kv.operations.cluster_status.group_count import group_count_lines
from twisted_kv.operations.cluster_status.hosts import dead_hosts, host_cells, host_of
from twisted_kv.operations.cluster_status.memory import fill_of, fullest_member
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.cluster_status.problems import Problem, ProblemKind, Severity, problems
from twisted_kv.operations.cluster_status.quotas import quota_figures, quota_warning
from twisted_kv.operations.cluster_status.redundancy import survival_text, survived_texts
from twisted_kv.operations.cluster_status.report import (
    ClusterReport,
    HostReport,
    MemberStatus,
    group_title,
    leader_of,
    representative_member,
)
from twisted_kv.operations.cluster_status.scheduled_backups import backup_lines
from twisted_kv.operations.cluster_status.top import group_line
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.replica.status import GroupName, LearnerStatus
from twisted_kv.state_machine.members import PAIR

_GROUP_TROUBLES: Final = (
    ProblemKind.UNSERVED,
    ProblemKind.ALONE,
    ProblemKind.NO_LEADER,
    ProblemKind.OLD_LOCK,
    ProblemKind.MEMORY,
    ProblemKind.SILENT_SERVERS,
    ProblemKind.MEMBER,
)
"""The kinds of problems that the console shows for a group, by priority. Only the first one found is shown."""

_FIGURES: Final = ("term", "voter", "lag", "keys", "bytes", "shards", "operations_per_second", "stall_ms", "pending")
_NO_FIGURES: Final = dict.fromkeys((*_FIGURES, "configuration", "node"))

Parts = dict[str, Any]
Loads = Mapping[int, Sequence[int]]
"""Shard → keys, bytes, writes, reads."""


def state_parts(seen: StatusSample, loads: Loads, loads_before: Loads) -> Parts:
    """Return the parts ``cluster``, ``hosts``, ``groups``, ``moves``, ``loads`` and ``quotas``.

    Args:
        loads: the loads that the leaders report now.
        loads_before: the loads from the previous sample, where the same server reported them.
    """
    report, found, survived = seen.report, problems(seen.report), survived_texts(seen.report)
    return {
        "cluster": {
            "configuration": report.config.num,
            "shards": report.config.shards,
            "unreachable": report.unreachable,
            "strangers": to_plain(report.strangers),
            "trouble": next((each.details for each in found if each.kind is ProblemKind.OWNERLESS), None),
            "backups": " ".join(backup_lines(report)),
            "backup_troubles": [each.details for each in found if each.kind is ProblemKind.BACKUPS],
        },
        "hosts": [_host(host, found) for host in report.hosts],
        "groups": [
            _group(name, seen, [each for each in found if each.group == name]) | {"survives": survived.get(name)}
            for name in report.all_groups
        ],
        "moves": moving_shards(report),
        "loads": _loads(len(report.config.shards), loads, loads_before, seen.seconds),
        "quotas": [msgspec.to_builtins(each) | {"trouble": quota_warning(each)} for each in quota_figures(report)],
    }


def placement_part(overview: Overview, report: ClusterReport) -> Parts:
    """Return the console's ``placement`` part: the host overview, and the automatically placed groups.

    A group with a member that runs on no managed host is managed manually.
    """
    report = msgspec.structs.replace(report, placement=judge(overview))
    found = [each for each in problems(report) if each.kind is ProblemKind.PLACEMENT]
    hosted = {server.endpoint for host in overview.hosts for server in host.servers}
    groups = [("controller", [*leader_of(report.controller).peers.values()]), *report.config.groups.items()]
    return {
        "is_current": True,
        "hosts": msgspec.to_builtins([host for host in overview.hosts if host.state != "removed"]),
        "steps": msgspec.to_builtins(overview.steps),
        "history": [{"at": event.at, "text": event.text} for event in reversed(overview.history)],
        "survives": " ".join([survival_text(report), *group_count_lines(report)]),
        "troubles": [each.details for each in found if each.severity > Severity.NOTICE],
        "hosted_groups": [name for name, listed in groups if {*listed} - {""} <= hosted],
    }


def moving_shards(report: ClusterReport) -> list[dict[str, Any]]:
    """Return the moving shards, sorted; ``bytes`` is None until data has arrived.

    ``phase``: "coming", from the destination; "handing" or "leaving" if only the source reports the move.
    A stalled move also has ``waits_for``, the group that is down, and ``is_served``, whether the shard is available.
    """
    moves: dict[tuple[int, int], dict[str, Any]] = {}
    for gid, members in report.groups.items():
        member = representative_member(members)
        arriving = {copy.shard: copy for copy in member.arriving}
        for copy in member.pending:
            if copy.phase == "pulling":
                move = _move(copy.shard, copy.gid, gid, "coming") | {"total_bytes": copy.total_bytes}
                if progress := arriving.get(copy.shard):
                    move |= {"bytes": progress.bytes, "total_bytes": progress.total_bytes or copy.total_bytes}
                    move |= {"bytes_per_second": progress.bytes_per_second, "seconds_left": progress.seconds_left}
                moves[copy.shard, gid] = move
            elif copy.phase in ("handing", "leaving"):
                move = _move(copy.shard, gid, copy.gid, copy.phase) | {"bytes": copy.bytes}
                moves.setdefault((copy.shard, copy.gid), move)
    stalled = {(shard, each.waits_for): each for each in report.stalled_moves for shard in each.shards}
    for (shard, destination), move in moves.items():
        if found := stalled.get((shard, destination)) or stalled.get((shard, move["from"])):
            move |= {"waits_for": found.waits_for, "is_served": found.is_served}
    return [moves[name] for name in sorted(moves)]


def _move(shard: int, source: int, destination: int, phase: str) -> dict[str, Any]:
    unknown = dict.fromkeys(("bytes", "total_bytes", "bytes_per_second", "seconds_left"))
    return {"shard": shard, "from": source, "to": destination, "phase": phase, **unknown}


def _host(host: HostReport, found: Sequence[Problem]) -> dict[str, Any]:
    up, servers = host_cells(host)
    trouble = next((each.details for each in found if each.host == host.address), None)
    return {"address": host.address, "up": up, "servers": servers, "trouble": trouble}


def _group(name: GroupName, seen: StatusSample, found: Sequence[Problem]) -> dict[str, Any]:
    """Return a group's row as in ``top``, adding its problems and a row for each of its servers."""
    report = seen.report
    members = report.controller if name == "controller" else report.groups[name]
    group = group_line(name, members, seen)
    joining = {learner.node: learner for learner in report.joining if learner.group == name}
    wrong = {each.endpoint: each.details for each in found if each.kind is ProblemKind.MEMBER}
    lines = [
        {**line, "role": _role(member, joining.get(member.node)), "wrong": wrong.get(member.endpoint)}
        for member, line in zip(members, group.pop("members"), strict=True)
    ]
    silent, fill = report.silent_servers(name), fill_of(fullest_member(members)) if members else None
    listed = silent if name == "controller" else report.config.groups.get(name, [])
    answering = {member.node for member in members}
    lines += [
        _joining_member(each) for each in joining.values() if each.endpoint not in listed and each.node not in answering
    ]
    nodes = {each.endpoint: each.node for host in report.hosts for each in host.servers if each.group == name}
    lines += [_silent_member(endpoint, nodes.get(endpoint) or None) for endpoint in silent]
    if {*map(host_of, silent)} <= {host.address for host in dead_hosts(report)}:
        # The message about the host names these servers.
        found = [each for each in found if each.kind is not ProblemKind.SILENT_SERVERS]
    return {
        **group,
        "servers": len(lines) if name == "controller" else group["servers"],
        "left": None if name == "controller" else report.left.get(name),
        "is_pair": name != "controller" and leader_of(members).replicas == PAIR,
        "memory_percent": None if fill is None else round(100 * fill),
        "under_way": [each.details for each in found if each.kind is ProblemKind.LEARNER],
        "trouble": _trouble(name, report.is_listed(name), found),
        "members": sorted(lines, key=lambda line: (line["node"] is None, line["node"] or 0, line["endpoint"])),
    }


def _trouble(name: GroupName, is_listed: bool, found: Sequence[Problem]) -> str | None:
    """Return the text that describes a group's most important problem and the moves that wait for it, or None.

    A group that has left may be shut down; the report has its outage only while its data is needed.
    """
    kinds = _GROUP_TROUBLES if is_listed else (ProblemKind.UNSERVED, ProblemKind.ALONE)
    shown = [each for kind in kinds for each in found if each.kind is kind][:1]
    shown += [each for each in found if each.kind is ProblemKind.STALLED_MOVE]
    prefixes = {ProblemKind.MEMBER: f"{group_title(name)}: "}
    return "; ".join([prefixes.get(each.kind, "") + each.details for each in shown]) or None


def _role(member: MemberStatus, learner: LearnerStatus | None) -> str:
    if learner is not None and not learner.returns:
        return "joining"
    if member.voter or member.role in ("forming", "stopped"):
        return member.role
    return "spare" if member.spare else "learner"


def _silent_member(endpoint: str, node: int | None) -> dict[str, Any]:
    return {**_NO_FIGURES, "node": node, "endpoint": endpoint, "role": "silent", "wrong": "does not answer"}


def _joining_member(learner: LearnerStatus) -> dict[str, Any]:
    """Return the row for a server that is being added, and is not in the configuration yet."""
    known = {"node": learner.node, "endpoint": learner.endpoint, "lag": learner.behind}
    return {**_NO_FIGURES, **known, "role": "joining", "wrong": None if learner.answers else "does not answer"}


def _loads(shards: int, loads: Loads, before: Loads, seconds: float) -> dict[str, list[Any]]:
    """Return each shard's ``keys``, ``bytes`` and ``operations`` per second, with None where unknown."""
    found: dict[str, list[Any]] = {name: [None] * shards for name in ("keys", "bytes", "operations")}
    for shard, (keys, size, writes, reads) in loads.items():
        if not 0 <= shard < shards:
            continue
        found["keys"][shard], found["bytes"][shard] = keys, size
        if shard in before and seconds:
            done = writes + reads - before[shard][2] - before[shard][3]
            if done >= 0:  # otherwise the shard left and came back
                found["operations"][shard] = round(done / seconds, 1)
    return found
