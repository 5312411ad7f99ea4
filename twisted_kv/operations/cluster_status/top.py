"""Computes the rows of ``twisted-kv top``: lag, rates and moving shards.

Members report counters, so a rate needs two reports. It is None after the first report or a restart of the server.
"""

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, Final

from twisted_kv.common.status_fields import to_plain
from twisted_kv.operations.cluster_status.migration_progress import arriving_shards
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.cluster_status.report import NO_MEMBER, Members, MemberStatus, lag_of, representative_member
from twisted_kv.replica.status import GroupName

SORTS: Final = ("group", "lag", "keys", "bytes", "shards", "operations", "stall", "pending")
_FIELDS: Final = {"operations": "operations_per_second", "stall": "stall_ms"}
_FINDINGS_ORDER: Final = (
    "unconfirmed", "other_controllers", "foreign", "left", "strangers", "not_joined", "ahead", "unserved",
    "missing_addresses", "moved", "without_room", "ownerless", "gone", "joining", "spares", "alone", "cut_off",
    "certificates", "unreached", "survives",
)  # fmt: skip
"""The order of these fields in ``top --json``; other findings follow them."""

Line = dict[str, Any]


def frame(seen: StatusSample, sort: str) -> dict[str, Any]:
    """Return the data of one screen.

    Returns:
        A dictionary with ``seconds`` (the time between the reports, or None for the first), ``configuration`` (its
        number, or None if unknown), ``groups`` (each with its figures and ``members``; the controllers come first
        unless sorted by a figure), ``arriving`` (moving shards), ``unreachable`` (endpoints), and the report's other
        findings.
    """
    report = seen.report
    groups = [group_line(name, members, seen) for name, members in report.all_groups.items()]
    findings = {
        name: value for name, value in to_plain(report).items() if name not in ("controller", "groups", "config")
    }
    return {
        "seconds": round(seen.seconds, 3) if seen.before is not None else None,
        "configuration": report.config.num,
        "groups": _sorted([{**group, "members": _sorted(group["members"], sort)} for group in groups], sort),
        "arriving": [
            {**copy.raw, "to": gid} for gid, members in report.groups.items() for copy in arriving_shards(members)
        ],
        "unreachable": report.unreachable,
        **{name: findings[name] for name in _FINDINGS_ORDER if name in findings},
        **findings,
    }


def group_line(name: GroupName, members: Members, seen: StatusSample) -> Line:
    """Return a group's row, including a row for each of its ``members`` in the given order."""
    lines = [_member_line(member, members, seen) for member in members]
    # All members have the same keys, so show one member's keys.
    shown = lines[members.index(representative_member(members))] if members else {}
    listed = None if name == "controller" else seen.report.config.groups.get(name)
    return {
        "group": name,
        "listed": seen.report.is_listed(name),
        "up": len(members),
        "servers": None if listed is None else len(listed),
        "leader": next((member.node for member in members if member.role == "leader"), None),
        "term": _largest(lines, "term"),
        "lag": _largest(lines, "lag"),
        **{field: shown.get(field) for field in ("keys", "bytes", "shards", "operations_per_second", "pending")},
        "stall_ms": _largest(lines, "stall_ms"),
        "members": lines,
    }


def _member_line(member: MemberStatus, group: Members, seen: StatusSample) -> Line:
    """Return a member's figures, with None for those that a controller does not have."""
    is_group = member.kind != "controller"
    return {
        **{name: getattr(member, name) for name in ("node", "endpoint", "role", "term", "voter")},
        **({"spare": True} if member.spare else {}),
        "lag": lag_of(member, group),
        **{name: getattr(member, name) if is_group else None for name in ("keys", "bytes", "shards")},
        "operations_per_second": _rate(member, seen),
        "stall_ms": member.stall_ms,
        "pending": len(member.pending) + member.pending_untold if is_group else None,
        "configuration": member.configuration,
    }


def _rate(member: MemberStatus, seen: StatusSample) -> float | None:
    groups = () if seen.before is None else seen.before.groups.values()
    before = next((each for group in groups for each in group if each.endpoint == member.endpoint), NO_MEMBER)
    if before.writes is None or member.writes is None or not seen.seconds:
        return None
    operations = member.writes + member.reads - before.writes - before.reads
    return round(operations / seen.seconds, 1) if operations >= 0 else None


def _largest(lines: Sequence[Line], name: str) -> Any:
    return max((line[name] for line in lines if line[name] is not None), default=None)


def _sorted(lines: Sequence[Line], sort: str) -> list[Line]:
    """Sort by a figure, largest first and unknown last; "group" keeps the order."""
    if sort == "group":
        return list(lines)
    field = itemgetter(_FIELDS.get(sort, sort))
    return sorted(lines, key=lambda line: (field(line) is None, -(field(line) or 0)))
