"""Prepares the status of a cluster for the console: groups, moving shards, load of each shard, problems.

The result has several parts, since only changed parts are sent to the browsers. cluster_status/ calculates lag, rates
and progress.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from twisted_kv.cluster_status.fields import is_ready_spare, leader_of, representative_member
from twisted_kv.cluster_status.poll import StatusSample
from twisted_kv.cluster_status.redundancy import survived_text
from twisted_kv.cluster_status.top import frame
from twisted_kv.cluster_status.warnings import alone_text, learner_text
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.members import PAIR

LAG_MAX: Final = 1000
STALL_MS_MAX: Final = 400.0
"""A longer block of the reactor causes an election."""

_FIGURES: Final = ("term", "voter", "lag", "keys", "bytes", "shards", "operations_per_second", "stall_ms", "pending")
_NO_FIGURES: Final = dict.fromkeys((*_FIGURES, "configuration", "node"))

Parts = dict[str, Any]
Loads = Mapping[int, Sequence[int]]
"""Shard → keys, bytes, writes, reads."""


def state_parts(seen: StatusSample, loads: Loads, loads_before: Loads) -> Parts:
    """Return the parts ``cluster``, ``groups``, ``moves``, ``loads``.

    Args:
        loads: as reported by the leaders now.
        loads_before: as reported one sample earlier, if by the same server.
    """
    config = seen.report["config"]
    shown = frame(seen, "group")
    groups = [_group(group, seen.report) for group in shown["groups"]]
    return {
        "cluster": {
            "configuration": config.get("num"),
            "shards": list(config.get("shards", ())),
            "unreachable": shown["unreachable"],
            "strangers": list(seen.report.get("strangers", ())),
            "trouble": _unowned_shards_text(config.get("shards", ())),
        },
        "groups": groups,
        "moves": moving_shards(seen.report),
        "loads": _loads(len(config.get("shards", ())), loads, loads_before, seen.seconds),
    }


def moving_shards(report: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the moving shards, sorted; ``bytes`` is None until data has arrived.

    ``phase``: "coming", from the destination; "handing" or "leaving" if only the source reports the move.
    """
    moves: dict[tuple[int, int], dict[str, Any]] = {}
    for gid, members in report["groups"].items():
        member = representative_member(members)
        arriving = {copy["shard"]: copy for copy in member.get("arriving", ())}
        for line in member.get("pending", ()):
            if line["phase"] == "pulling":
                copy = arriving.get(line["shard"], {})
                moves[line["shard"], gid] = {
                    "shard": line["shard"],
                    "from": line["gid"],
                    "to": gid,
                    "phase": "coming",
                    "bytes": copy.get("bytes"),
                    "total_bytes": copy.get("total_bytes") or line.get("total_bytes"),
                    "bytes_per_second": copy.get("bytes_per_second"),
                    "seconds_left": copy.get("seconds_left"),
                }
    for gid, members in report["groups"].items():
        for line in representative_member(members).get("pending", ()):
            destination = line.get("gid", NO_GROUP)
            if line["phase"] in ("handing", "leaving") and (line["shard"], destination) not in moves:
                moves[line["shard"], destination] = {
                    "shard": line["shard"],
                    "from": gid,
                    "to": destination,
                    "phase": line["phase"],
                    "bytes": line.get("bytes"),
                    "total_bytes": None,
                    "bytes_per_second": None,
                    "seconds_left": None,
                }
    return [moves[name] for name in sorted(moves)]


def _group(group: Mapping[str, Any], report: Mapping[str, Any]) -> dict[str, Any]:
    gid = group["group"]
    is_controller = gid == "controller"
    left = None if is_controller else report.get("left", {}).get(gid)
    joining = {each["node"]: each for each in report.get("joining", ()) if each["group"] == gid}
    late = [each for each in report.get("spares", ()) if each["group"] == gid and not is_ready_spare(each)]
    lines = [_member(line, joining.get(line["node"])) for line in group["members"]]
    answering = {line["endpoint"] for line in lines}
    configured = report["config"].get("groups", {})
    if is_controller:
        of_groups = {at for endpoints in configured.values() for at in endpoints}
        listed = [at for at in report["unreachable"] if at not in of_groups]
    else:
        listed = configured.get(gid, ())
    silent = [_silent_member(at) for at in listed if at not in answering and at in report["unreachable"]]
    shown = {line["node"] for line in lines}
    unlisted = [each for each in joining.values() if each["endpoint"] not in listed]
    lines += [_joining_member(each) for each in unlisted if each["node"] not in shown]
    own = {name: value for name, value in group.items() if name != "members"}
    members = sorted([*lines, *silent], key=lambda line: (line["node"] is None, line["node"] or 0, line["endpoint"]))
    is_alone = gid in report.get("alone", ())
    return {
        **own,
        "servers": len(members) if is_controller else group["servers"],
        "left": left,
        "is_pair": leader_of(report["groups"].get(gid, ())).get("replicas") == PAIR,
        "survives": next((survived_text(each) for each in report.get("survives", ()) if each["group"] == gid), None),
        "under_way": [learner_text(each) for each in (*joining.values(), *late)],
        "trouble": alone_text(gid) if is_alone else _group_problem(group, lines, len(silent), is_controller),
        "members": members,
    }


def _unowned_shards_text(shards: Sequence[int]) -> str | None:
    """Return the problem if shards have no group, else None."""
    count = sum(gid == NO_GROUP for gid in shards)
    if not count:
        return None
    which = "no shard has a group" if count == len(shards) else f"{count} of {len(shards)} shards have no group"
    return f"{which}: their keys cannot be read or written until a group joins"


def _group_problem(
    group: Mapping[str, Any], lines: Sequence[Mapping[str, Any]], silent: int, is_controller: bool
) -> str | None:
    """Return the first problem of a group, or None."""
    if not group["listed"]:
        return None
    name = "the controller" if is_controller else f"group {group['group']}"
    if group["up"] == 0:
        return f"no server of {name} answers"
    if group["leader"] is None:
        return f"{name} has no leader"
    if silent:
        return f"{silent} of the servers of {name} {'does' if silent == 1 else 'do'} not answer"
    worst = next((line["wrong"] for line in lines if line["wrong"] and line["role"] != "joining"), None)
    return f"{name}: {worst}" if worst else None


def _member(line: Mapping[str, Any], learner: Mapping[str, Any] | None) -> dict[str, Any]:
    if learner is not None and "returns" not in learner:
        return {**line, "role": "joining", "wrong": None}
    role = line["role"]
    if line["voter"] is False and role not in ("forming", "stopped"):
        role = "spare" if line.get("spare") else "copy"
    return {**line, "role": role, "wrong": _member_problem(line, role)}


def _member_problem(line: Mapping[str, Any], role: str) -> str | None:
    if role == "forming":
        return f"node {line['node']} waits for its peers"
    if role == "stopped":
        return f"node {line['node']} has stopped"
    if role == "copy":
        return f"node {line['node']} is a copy and does not vote"
    if (line["lag"] or 0) > LAG_MAX:
        return f"node {line['node']} is {line['lag']} entries behind"
    if (line["stall_ms"] or 0) >= STALL_MS_MAX:
        return f"node {line['node']} was blocked for {line['stall_ms']:.0f} ms"
    return None


def _silent_member(endpoint: str) -> dict[str, Any]:
    return {**_NO_FIGURES, "endpoint": endpoint, "role": "silent", "wrong": "does not answer"}


def _joining_member(learner: Mapping[str, Any]) -> dict[str, Any]:
    """Return the line of a server that is being added and is in no configuration yet."""
    known = {"node": learner["node"], "endpoint": learner["endpoint"], "lag": learner["behind"]}
    return {**_NO_FIGURES, **known, "role": "joining", "wrong": None if learner["answers"] else "does not answer"}


def _loads(shards: int, loads: Loads, before: Loads, seconds: float) -> dict[str, list[Any]]:
    """Per shard ``keys``, ``bytes`` and ``operations`` a second; None where it is not known."""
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
