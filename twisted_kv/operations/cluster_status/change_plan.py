"""Computes what a join, leave or move would change, without doing it.

The next configuration comes from the function that the controllers use (state_machine/controller/config_changes). The
bytes to be moved are estimated: the mean size of the group's shards, or the exact size if the status contains it.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from twisted_kv.errors import by_name
from twisted_kv.operations.cluster_status.hosts import GroupHosts, host_warnings
from twisted_kv.operations.cluster_status.number_ranges import counted, format_ranges
from twisted_kv.operations.cluster_status.report import NO_MEMBER, ClusterReport, Groups, representative_member
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration
from twisted_kv.state_machine.controller.config_changes import apply_change
from twisted_kv.state_machine.controller_commands import ConfigurationChange, Join
from twisted_kv.state_machine.members import PAIR


def plan_change(newest: Configuration, change: ConfigurationChange, groups: Groups) -> dict[str, Any]:
    """Return the effects of a change.

    Returns:
        A dictionary. ``configuration`` is the newest configuration's number, and ``changes`` says whether there would
        be a new one. ``moves`` has an entry for each pair of old and new owner (0 for none), with the shards, the group
        that has their data if they have no owner (``parked_at``), and ``bytes_about`` (None if unknown). It also has
        ``served_by`` if another group has not yet handed them to the old owner. ``balance`` has each group's resulting
        number of shards.
    Raises:
        KVError: the controllers would refuse the change with this error.
    """
    next_configuration = apply_change(newest, change)
    if isinstance(next_configuration, ErrorOutcome):
        raise by_name(next_configuration.error, next_configuration.text)
    return {
        "configuration": newest.num,
        "changes": next_configuration is not newest,
        "moves": [
            {"from": source, "to": destination, "parked_at": holder, "shards": shards}
            | {"bytes_about": _bytes(shards, source or holder, destination, groups)}
            | _serving_group(shards, source, groups)
            for (source, destination, holder), shards in sorted(
                _moves(newest, next_configuration).items(), key=lambda move: move[1]
            )
        ],
        "balance": _balance(next_configuration),
    }


def change_warnings(
    report: ClusterReport, change: ConfigurationChange, newest: Configuration | None = None
) -> list[str]:
    """Return warnings for new groups that depend on one host, and for groups that cannot serve but are needed.

    Args:
        newest: the configuration before the change; not needed for a join.
    """
    if isinstance(change, Join):
        # As in ``init``, a group with two servers is assumed to be a pair.
        return host_warnings(report, {gid: GroupHosts.at(at, len(at) == PAIR) for gid, at in change.groups})
    served = {shard for move in report.stalled_moves if move.can_cancel for shard in move.shards}
    moving = [] if newest is None else moving_shards(newest, change)
    found = []
    for outage in report.unserved:
        gid, warnings = outage.group, []
        if arriving := [shard for shard, _, new in moving if new == gid]:
            warnings.append(f"{_named(arriving)} cannot move there")
        leaving = [shard for shard, old, _ in moving if old == gid]
        stuck = [shard for shard in leaving if shard not in served]
        if stuck and stuck == leaving:
            warnings.append("its shards stay unavailable and cannot move")
        elif stuck:
            warnings.append(f"{_named(stuck)} cannot be served. The other moves to it are cancelled")
        found += [f"warning: group {gid} cannot serve; until it can, {each}" for each in warnings]
    return found


def _named(shards: list[int]) -> str:
    return f"{counted(len(shards), 'shard')} ({format_ranges(shards)})"


def moving_shards(newest: Configuration, change: ConfigurationChange) -> list[tuple[int, int, int]]:
    """Return (shard, old gid, new gid) for each shard that a change reassigns, or [] if it would be rejected."""
    if isinstance(after := apply_change(newest, change), ErrorOutcome):
        return []
    owners = enumerate(zip(newest.shards, after.shards, strict=True))
    return [(shard, old, new) for shard, (old, new) in owners if old != new]


def with_warnings(plan: dict[str, Any], warnings: list[str]) -> dict[str, Any]:
    """Return a plan with the field ``warnings``, if there are any."""
    return plan | {"warnings": warnings} if warnings else plan


def _moves(newest: Configuration, next_configuration: Configuration) -> dict[tuple[int, int, int | None], list[int]]:
    """Return the moving shards by (old owner, new owner, the group that has the data if there is no old owner)."""
    moves: dict[tuple[int, int, int | None], list[int]] = {}
    for shard, (source, destination) in enumerate(zip(newest.shards, next_configuration.shards, strict=True)):
        holder = newest.holders[shard]
        if source != destination:
            parked_at = holder.gid if source == NO_GROUP and holder is not None else None
            moves.setdefault((source, destination, parked_at), []).append(shard)
    return moves


def _serving_group(shards: Sequence[int], owner: int, groups: Groups) -> dict[str, int]:
    """Return ``{"served_by": gid}`` if that group is still handing all these shards to ``owner``, or else ``{}``."""
    for gid, members in groups.items():
        pending = representative_member(members).pending
        if {*shards} <= {copy.shard for copy in pending if (copy.phase, copy.gid) == ("handing", owner)}:
            return {"served_by": gid}
    return {}


def _bytes(shards: Sequence[int], source: int | None, destination: int, groups: Groups) -> int | None:
    """Return the approximate bytes sent between groups; 0 if there is no data or no new owner, None if unknown."""
    if not source or destination == NO_GROUP:
        return 0
    member = representative_member(groups.get(source, ()))
    if not member.copies:
        return None if member is NO_MEMBER else 0
    known_bytes = {copy.shard: copy.bytes for copy in member.pending if copy.bytes is not None}
    mean = member.bytes / member.copies
    return round(sum(known_bytes.get(shard, mean) for shard in shards))


def _balance(configuration: Configuration) -> dict[str, int]:
    owned = Counter(configuration.shards)
    return {str(gid): owned[gid] for gid in configuration.groups}


def plan_lines(plan: Mapping[str, Any]) -> list[str]:
    """Return a plan as human-readable lines."""
    num = plan["configuration"]
    if not plan["changes"]:
        return [f"nothing would change: configuration {num} stays"]
    moving = sum(len(move["shards"]) for move in plan["moves"])
    balance = plan["balance"]
    return [
        f"configuration {num + 1} would follow {num}; {counted(moving, 'shard')} would get another owner",
        *map(_move_text, plan["moves"]),
        "then: " + (", ".join(f"group {gid} has {count}" for gid, count in balance.items()) or "no group has any"),
        *([f"most and fewest differ by {max(balance.values()) - min(balance.values())}"] if balance else []),
        *plan.get("warnings", ()),
        "nothing was changed",
    ]


def _move_text(move: Mapping[str, Any]) -> str:
    source = f"group {move['from']}" if move["from"] else "nobody"
    destination = f"group {move['to']}" if move["to"] else "nobody"
    text = f"from {source} to {destination}: {counted(len(move['shards']), 'shard')} {format_ranges(move['shards'])}"
    if not move["to"]:
        return f"{text}; their data stays with {source}"
    if "served_by" in move:
        return f"{text}; group {move['served_by']} still serves them"
    if move["parked_at"] is not None:
        text += f", their data from group {move['parked_at']}"
    elif not move["from"]:
        return f"{text}, which begin empty"
    size = move["bytes_about"]
    return f"{text}, of unknown size" if size is None else f"{text}, {size / 1e6:.1f} MB if all are of mean size"
