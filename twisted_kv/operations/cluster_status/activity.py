"""Collects the busiest users, the hottest keys and the slow calls of a cluster, for ``top`` and the console."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from twisted_kv.operations.cluster_status.query import IPlainNetwork, query_all
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.cluster_status.throttled_users import throttled_users
from twisted_kv.state_machine.users import USER_PREFIX, Users

LISTED_MAX: Final = 20
SLOW_REQUESTS_MAX: Final = 100
RATES: Final = ("reads_per_second", "writes_per_second")
_CAUSES: Final = {
    "commit": "disk and replication",
    "read": "the leader's read",
    "lock": "a locked key",
    "group": "two-phase commit",
    "conflict": "conflicting transactions",
    "overload": "an overloaded leader",
    "move": "a moving shard",
    "election": "an election",
}

Activity = dict[str, list[Any]]


async def collect_activity(network: IPlainNetwork, report: ClusterReport) -> Activity:
    """Query all group members in a report for their activity, and merge the results.

    Returns:
        ``users`` and ``hot_keys``, busiest first; ``slow``, newest first; and ``unmeasured``, the groups whose leaders
        did not respond. A throttled user's row also has ``throttled_to``, its rate limit.
    """
    members = [(gid, member) for gid, group in report.groups.items() for member in group]
    answers = await query_all(network, [*dict.fromkeys(each.endpoint for _, each in members)], "activity")
    answers = {at: answer for at, answer in answers.items() if isinstance(answer, dict)}
    owners = dict(enumerate(report.config.shards))
    # A cross-group transaction is sampled by its coordinator, so several groups can report the same key.
    keys = _summed("key", [row for answer in answers.values() for row in answer["hot_keys"]])
    users = {row["user"]: row for row in _summed("user", [row for each in answers.values() for row in each["users"]])}
    for each in throttled_users(report):
        caller = USER_PREFIX + each.user
        users[caller] = users.get(caller, {"user": caller, **dict.fromkeys(RATES, 0.0)}) | {"throttled_to": each.rate}
    return {
        "users": [*users.values()],
        "hot_keys": [row | {"gid": owners.get(row["shard"])} for row in keys],
        "slow": slow_requests(report, answers),
        "unmeasured": sorted({gid for gid, each in members if each.role == "leader" and each.endpoint not in answers}),
    }


def slow_requests(report: ClusterReport, answers: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Merge the slow requests in the members' responses, newest first. ``cause`` is a human-readable description."""
    slow = [
        {**each, "gid": gid, "endpoint": member.endpoint, "cause": _cause_of(each)}
        for gid, members in report.groups.items()
        for member in members
        for each in answers.get(member.endpoint, {}).get("slow") or ()
    ]
    return sorted(slow, key=lambda each: -each["at"])[:SLOW_REQUESTS_MAX]


def visible_to(activity: Activity, users: Users, caller: str) -> Activity:
    """Remove the keys that a caller may not read and, except for administrators, the names of other users."""
    if users.has_all_permissions(caller):
        return activity

    def redacted(call: dict[str, Any]) -> dict[str, Any]:
        key = call["key"] if call["key"] and users.may_read(caller, call["key"]) else None
        return call | {"key": key, "user": caller if call["user"] == caller else None}

    return {
        "users": [row for row in activity["users"] if row["user"] == caller],
        "hot_keys": [row for row in activity["hot_keys"] if users.may_read(caller, row["key"])],
        "slow": [*map(redacted, activity["slow"])],
        "unmeasured": activity["unmeasured"],
    }


def _cause_of(call: Mapping[str, Any]) -> str:
    cause, gid = call.get("waited_for", ""), call.get("waited_for_gid")
    return _CAUSES.get(cause, str(cause)) + (f" in group {gid}" if gid else "")


def _summed(name: str, rows: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    totals: dict[str, dict[str, Any]] = {}
    for row in rows:
        known = totals.get(row[name], {})
        totals[row[name]] = row | {rate: round(row[rate] + known.get(rate, 0), 1) for rate in RATES}
    return sorted(totals.values(), key=lambda row: -sum(row[rate] for rate in RATES))[:LISTED_MAX]
