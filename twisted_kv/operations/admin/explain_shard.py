"""Explains one shard for ``shard explain``: its current and earlier groups, and what is still pending.

The shard's owners are read from the controllers' configurations, which needs a quorum. The progress of a move is read
from the status of one member of each group, preferably the leader. A status omits shards that are served normally, so
those are inferred from the configuration that the group has applied.
"""

import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import NoSuchShard, by_name
from twisted_kv.operations.cluster_status.migration_progress import format_progress
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.problems import LOCK_SECONDS_MAX, old_lock_text
from twisted_kv.operations.cluster_status.report import (
    MOVING,
    NO_MEMBER,
    ClusterReport,
    MemberStatus,
    representative_member,
)
from twisted_kv.replica.status import OldestLock
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration, shard_of
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.status import ArrivingShard

OWNERS_MAX: Final = 5

Query = Callable[[int], Awaitable[Configuration]]
"""Returns the configuration with this number, confirmed by a quorum; -1: the newest."""


@dataclass(frozen=True)
class Ownership:
    """A group that owned a shard for some time.

    Attributes:
        since: the number of the configuration that gave it the shard, which also identifies the group's copy.
        until: the number of the configuration that took it away, or None if the group still owns the shard.
        endpoints: the group's last known endpoints.
    """

    gid: int
    since: int
    until: int | None
    endpoints: tuple[str, ...] = ()


async def find_owners(query: Query, newest: Configuration, shard: int) -> list[Ownership]:
    """Return up to OWNERS_MAX owners of a shard, the latest first. The list is empty if it never had an owner.

    A configuration records the shard's last owner and the owner before it, so each earlier owner costs one query. If
    the shard had no owner for a while, a few more queries find when that period began.
    """
    found: list[Ownership] = []
    holder, source = newest.holders[shard], newest.sources[shard]
    known, beyond = newest, newest.num + 1
    while holder is not None and len(found) < OWNERS_MAX:
        until = await _find_end(query, shard, holder.num, beyond)
        lost = until if found or until <= newest.num else None
        found.append(Ownership(holder.gid, holder.num, lost, known.endpoints_of(holder)))
        beyond = holder.num
        if source is None:
            break
        known = await query(source.num)
        holder, source = source, known.sources[shard]
    return found


async def _find_end(query: Query, shard: int, since: int, limit: int) -> int:
    """Return the number of the first configuration between ``since`` and ``limit`` in which the shard had no owner.

    Return ``limit`` if there is none. A binary search works, because the shard had one owner from ``since`` until that
    configuration, and no owner from then until ``limit``.
    """
    if limit - 1 == since or (await query(limit - 1)).shards[shard] != NO_GROUP:
        return limit
    owned, lost = since, limit - 1
    while lost - owned > 1:
        middle = (owned + lost) // 2
        if (await query(middle)).shards[shard] == NO_GROUP:
            lost = middle
        else:
            owned = middle
    return lost


def parse_target(text: str, is_key: bool, shards: int) -> dict[str, Any]:
    """Return the shard that a shard number or a key refers to. For a key, also return how its shard is computed.

    Raises:
        NoSuchShard: there is no shard with this number.
        KeyTooLong, BadRequest: the key is not valid.
    """
    if not is_key and text.isascii() and text.isdigit():
        if len(text) > len(str(shards)) or int(text) >= shards:
            raise NoSuchShard(f"shard {text} is not one of 0 … {shards - 1}; use --key if it is a key")
        return {"shards": shards, "shard": int(text)}
    refused = check_key(text)
    if refused is not None:
        raise by_name(refused.error, refused.text)
    return locate_key(text, shards)


def locate_key(key: str, shards: int) -> dict[str, Any]:
    """Return the shard of a key, with its hash tag, if any, and the CRC-32 of the tag or of the whole key."""
    tag = hash_tag(key)
    text = key if tag is None else tag
    return {"key": key, "tag": tag, "hash": zlib.crc32(text.encode()), "shards": shards, "shard": shard_of(key, shards)}


def hash_tag(key: str) -> str | None:
    """Return the part of a key that determines its shard in place of the whole key; None if it has no tag.

    ``shard_of`` has the same rule, inlined for speed.

    >>> hash_tag("{user:7}:name"), hash_tag("{}name")
    ('user:7', None)
    """
    opened = key.find("{")
    closed = key.find("}", opened + 1)
    return key[opened + 1 : closed] if 0 <= opened < closed - 1 else None


def explain_shard(shard: int, num: int | None, past: Sequence[Ownership], report: ClusterReport) -> dict[str, Any]:
    """Return everything that is known about a shard, as a dict of plain values.

    The dict includes these keys:

    - ``owner`` and ``configuration``: the last known owner and configuration number.
    - ``quorum``: whether a quorum of the controllers responded.
    - ``owners``: the current and earlier owners, each with gid, since, until and endpoints.
    - ``copies``: the shard's phase in each group.
    - ``groups``: the progress of each group involved.
    - ``untold``: the number of moving shards that each group's status omits.
    - ``oldest_lock``: the owner's oldest lock in any shard, if it is unusually old.

    Args:
        num: the number of the newest configuration, or None if no quorum of the controllers answered.
        past: the result of ``find_owners``, which is empty without a quorum.
    """
    config = report.config
    present = config.shards[shard] if shard < len(config.shards) else None
    representatives = {gid: representative_member(members) for gid, members in report.groups.items()}
    copies = [
        {"gid": gid, **{name: value for name, value in copy.raw.items() if name not in ("shard", "gid")}}
        | {"with": copy.gid}
        for gid, member in representatives.items()
        for copy in member.pending
        if copy.shard == shard
    ]
    newest = config.num if num is None else num
    if num is not None:
        present = past[0].gid if past and past[0].until is None else NO_GROUP
    if present:
        since = past[0].since if past else None
        copies = [*_serving_copy(present, since, newest, representatives.get(present, NO_MEMBER), copies), *copies]
    concerned = {present, *(copy["gid"] for copy in copies), *(copy["with"] for copy in copies)}
    concerned |= {owner.gid for owner in past[:1]}
    lock = representatives.get(present or NO_GROUP, NO_MEMBER).oldest_lock
    return {
        "shard": shard,
        "owner": present,
        "configuration": newest,
        "quorum": num is not None,
        "owners": None if num is None else [asdict(owner) for owner in past],
        "copies": copies,
        "groups": {
            str(gid): _group_progress(representatives.get(gid, NO_MEMBER), newest)
            for gid in sorted(concerned - {None, NO_GROUP})
        },
        "oldest_lock": lock.raw if lock is not None and lock.seconds >= LOCK_SECONDS_MAX else None,
        "untold": {str(gid): member.pending_untold for gid, member in representatives.items() if member.pending_untold},
        "unreachable": list(report.unreachable),
    }


def _serving_copy(
    gid: int, since: int | None, newest: int | None, member: MemberStatus, copies: Sequence[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Return a list with a "serving" entry for the shard's owner, because a status omits served shards.

    The list is empty if the owner's status already lists the shard, or if the owner has not yet applied the
    configuration that assigned the shard to it.
    """
    listed = any(copy["gid"] == gid and copy["phase"] != "owed" and since in (None, copy["num"]) for copy in copies)
    needed = newest if since is None else since
    if listed or not member.has_configuration(needed):
        return []
    return [{"gid": gid, "num": since, "phase": "serving", "with": NO_GROUP}]


def _group_progress(member: MemberStatus, newest: int | None) -> dict[str, Any]:
    moving = sorted({copy.shard for copy in member.pending if copy.phase in MOVING})
    at = member.configuration
    behind = at is not None and newest is not None and at < newest
    return {
        "answers": member is not NO_MEMBER,
        "leads": member.leader or None,
        "configuration": at,
        "behind": behind,
        "held_back_by": moving if behind else [],
    }


# ── text ───────────────────────────────────────────────────────────────────────────────────────────


def explanation_lines(found: Mapping[str, Any]) -> list[str]:
    """Return the explanation as lines of text."""
    lines = [*_key_lines(found), *_owner_lines(found)]
    lines += [_copy_line(copy, found["copies"]) for copy in found["copies"]]
    for gid, group in found["groups"].items():
        lines += _group_lines(gid, group, found["configuration"])
    settled = all(copy["phase"] in ("serving", "parked") for copy in found["copies"])
    if found["oldest_lock"]:
        lines.append(old_lock_text(found["owner"], from_plain(OldestLock, found["oldest_lock"])))
    elif found["quorum"] and settled and all(map(_is_settled, found["groups"].values())):
        lines.append("nothing is pending" + (" among the shards that are listed" if found["untold"] else ""))
    lines += [
        f"group {gid} has {count} more moving shards, which its status does not list"
        for gid, count in found["untold"].items()
    ]
    return lines + [f"unreachable: {endpoint}" for endpoint in found["unreachable"]]


def _key_lines(found: Mapping[str, Any]) -> list[str]:
    if "key" not in found:
        return []
    of = f"its tag {found['tag']!r}" if found["tag"] is not None else "the whole key"
    shards = found["shards"]
    return [
        f"key {found['key']!r} belongs to shard {found['shard']}: "
        f"the CRC-32 of {of} is {found['hash']}, and modulo {shards} shards this is {found['shard']}"
    ]


def _owner_lines(found: Mapping[str, Any]) -> list[str]:
    shard, past = found["shard"], found["owners"]
    if past is None:
        owner = f"group {found['owner']}" if found["owner"] else "no group"
        return [
            f"shard {shard} belonged to {owner} in configuration {found['configuration']}; "
            "no quorum of the controllers answered, so there may be a newer one"
        ]
    if not past:
        return [f"shard {shard} has never belonged to a group: it is empty, and the first group that joins gets it"]
    last = past[0]
    at = f" at {', '.join(last['endpoints'])}" if last["endpoints"] else ""
    if last["until"] is None:
        lines = [f"shard {shard} belongs to group {last['gid']}{at} since configuration {last['since']}"]
    else:
        lines = [
            f"shard {shard} belongs to no group since configuration {last['until']}; group {last['gid']}{at} "
            f"has its data, and owned it since configuration {last['since']}"
        ]
    lines += [
        f"group {owner['gid']} owned it from configuration {owner['since']} to {owner['until'] - 1}"
        for owner in past[1:]
    ]
    return lines


def _copy_line(copy: Mapping[str, Any], copies: Sequence[Mapping[str, Any]]) -> str:
    here, there, num = f"group {copy['gid']}", f"group {copy['with']}", copy["num"]
    if copy["phase"] == "serving":
        return f"{here} serves it"
    if copy["phase"] == "pulling":
        begun = format_progress(from_plain(ArrivingShard, copy)) if copy["total_bytes"] else "nothing has arrived yet"
        source_phases = {each["phase"] for each in copies if each["gid"] == copy["with"]}
        meanwhile = (
            f"{there} serves it meanwhile"
            if "handing" in source_phases
            else "no group serves it until all of it has arrived"
        )
        if not source_phases:
            meanwhile = f"it is unknown whether {there} serves it"
        return f"{here} is copying it from {there}: {begun}; {meanwhile}"
    if copy["phase"] == "handing":
        return f"{here} serves its copy {num} until {there} has most of it and requests the rest"
    if copy["phase"] == "leaving":
        return f"{here} has frozen its copy {num} and keeps it until {there} confirms that it has all of it"
    if copy["phase"] == "parked":
        return f"{here} keeps its copy {num} ({copy['keys']} keys, {copy['bytes']} bytes) until a group gets the shard"
    return f"{here} has all of it, and {there} still has to delete its copy {num}"


def _is_settled(group: Mapping[str, Any]) -> bool:
    return bool(group["answers"] and group["leads"] and not group["behind"])


def _group_lines(gid: str, group: Mapping[str, Any], newest: int | None) -> list[str]:
    if not group["answers"]:
        return [f"group {gid}: none of its servers answers"]
    lines = [] if group["leads"] else [f"group {gid} has no leader: no shard moves there until it has one"]
    at = group["configuration"]
    if group["behind"]:
        why = f"shards {format_ranges(group['held_back_by'])} are still moving there" if group["held_back_by"] else ""
        lines.append(f"group {gid} is at configuration {at}, the newest is {newest}" + (f": {why}" if why else ""))
    return lines
