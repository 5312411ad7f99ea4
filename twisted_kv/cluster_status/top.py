"""Computes the rows of ``twisted-kv top``: lag, rates and moving shards.

Members report counters, so a rate needs two reports. It is None after the first report or a restart of the server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any, Final

from twisted_kv.cluster_status.fields import representative_member
from twisted_kv.cluster_status.migration_progress import arriving_shards
from twisted_kv.cluster_status.poll import StatusSample
from twisted_kv.cluster_status.warnings import OPTIONAL_FIELDS

SORTS: Final = ("group", "lag", "keys", "bytes", "shards", "operations", "stall", "pending")
_FIELDS: Final = {"operations": "operations_per_second", "stall": "stall_ms"}

Line = dict[str, Any]


def frame(seen: StatusSample, sort: str) -> dict[str, Any]:
    """Return the data of one screen.

    Returns:
        ``seconds``: between the reports, None at the first; ``configuration``: its number, None if unknown; ``groups``:
        each with its own figures and its ``members``, the controller first unless they are sorted by a figure;
        ``arriving``: moving shards; ``unreachable``: endpoints; and the fields of ``warnings.OPTIONAL_FIELDS``.
    """
    report = seen.report
    members_of = {"controller": report["controller"], **report["groups"]}
    servers: dict[Any, int | None] = {
        "controller": None,
        **{gid: len(ends) for gid, ends in report["config"].get("groups", {}).items()},
    }
    groups = [
        {"group": title, "listed": title in servers, **_group(members, servers.get(title), seen)}
        for title, members in members_of.items()
    ]
    return {
        "seconds": round(seen.seconds, 3) if seen.before is not None else None,
        "configuration": report["config"].get("num"),
        "groups": _sorted([{**group, "members": _sorted(group["members"], sort)} for group in groups], sort),
        "arriving": [
            {**copy, "to": gid} for gid, members in report["groups"].items() for copy in arriving_shards(members)
        ],
        "unreachable": list(report["unreachable"]),
        **{name: report[name] for name in OPTIONAL_FIELDS if name in report},
    }


def _group(members: Sequence[Mapping[str, Any]], servers: int | None, seen: StatusSample) -> Line:
    lines = [_member(member, members, seen) for member in members]
    # All members have the same keys: show those of one member.
    representative = representative_member(members).get("endpoint")
    shown: Mapping[str, Any] = next((line for line in lines if line["endpoint"] == representative), {})
    return {
        "up": len(members),
        "servers": servers,
        "leader": next((line["node"] for line in lines if line["role"] == "leader"), None),
        "term": max((line["term"] for line in lines if line["term"] is not None), default=None),
        "lag": max((line["lag"] for line in lines if line["lag"] is not None), default=None),
        **{name: shown.get(name) for name in ("keys", "bytes", "shards", "operations_per_second", "pending")},
        "stall_ms": max((line["stall_ms"] for line in lines if line["stall_ms"] is not None), default=None),
        "members": lines,
    }


def _member(member: Mapping[str, Any], group: Sequence[Mapping[str, Any]], seen: StatusSample) -> Line:
    holds = member.get("kind") != "controller"
    line = {name: member.get(name) for name in ("node", "endpoint", "role", "term", "voter")}
    line |= {"spare": True} if member.get("spare") else {}
    line["lag"] = _lag(member, group)
    line |= {name: member.get(name) if holds else None for name in ("keys", "bytes", "shards")}
    line["operations_per_second"] = _rate(member, seen)
    line["stall_ms"] = member.get("stall_ms")
    line["pending"] = len(member["pending"]) + member.get("pending_untold", 0) if "pending" in member else None
    line["configuration"] = member.get("configuration")
    return line


def _lag(member: Mapping[str, Any], group: Sequence[Mapping[str, Any]]) -> int | None:
    """Return how many entries are committed, as far as any member knows, but not applied by this one."""
    commits = [int(each["commit"]) for each in group if "commit" in each]
    if not commits or "commit" not in member:
        return None
    return max(0, max(commits) - int(member["applied"]))


def _rate(member: Mapping[str, Any], seen: StatusSample) -> float | None:
    before = None
    if seen.before is not None:
        members = [each for group in seen.before["groups"].values() for each in group]
        before = _operations(next((each for each in members if each["endpoint"] == member["endpoint"]), {}))
    now = _operations(member)
    if before is None or now is None or now < before or not seen.seconds:
        return None
    return round((now - before) / seen.seconds, 1)


def _operations(member: Mapping[str, Any]) -> int | None:
    if "writes" not in member:
        return None
    return int(member["writes"]) + int(member["reads"])


def _sorted(lines: Sequence[Line], sort: str) -> list[Line]:
    """Sort by a figure, largest first and unknown last; "group" keeps the order."""
    if sort == "group":
        return list(lines)
    field = itemgetter(_FIELDS.get(sort, sort))
    return sorted(lines, key=lambda line: (field(line) is None, -(field(line) or 0)))
