"""Describes how full a group's memory and disks are, from the status of its members (docs/operate/memory.md)."""

from collections.abc import Iterator

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import FILLING_SHARE
from twisted_kv.errors import USAGE_ADVICE
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.operations.cluster_status.report import Members, MemberStatus, leader_of, representative_member

_MORE_MEMORY = "give the servers more memory (--memory-max)"
_DISK_ADVICE = f"delete keys, free up disk space, or add a group or a host{USAGE_ADVICE}"


def fill_of(member: MemberStatus) -> float | None:
    """Return the fraction of its capacity that a member's data needs, or None if it reports no limit."""
    return member.memory_need / max(1, member.memory_capacity) if member.memory_limit else None


def fullest_member(members: Members) -> MemberStatus:
    """Return the member whose data need the largest share of its capacity. There must be a member."""
    return max(members, key=lambda member: fill_of(member) or 0.0)


def is_full(members: Members) -> bool:
    """Return whether a group is full, and rejects new data."""
    return representative_member(members).full


def fill_warning(gid: int, members: Members) -> str:
    """Return a message if a group is full, or soon will be; otherwise ""."""
    if not members:
        return ""
    fullest, advice = fullest_member(members), f"delete keys, add a group or a host, or {_MORE_MEMORY}{USAGE_ADVICE}"
    if representative_member(members).full_by_disk:
        return f"group {gid} is full, and refuses further data (its disks are almost out of space): {_DISK_ADVICE}"
    if is_full(members):
        return f"group {gid} is full, and refuses further data ({_figures(fullest)}): {advice}"
    if (fill := fill_of(fullest) or 0.0) >= FILLING_SHARE and not fullest.memory_demanded:
        return f"group {gid} has used {fill:.0%} of its memory for data ({_figures(fullest)}): {advice}"
    for member in members:
        spare = member.disk_spare
        if spare is not None and not member.disk_full and member.bytes >= FILLING_SHARE * (member.bytes + spare):
            left = f"{max(0, spare) // MIB:,} MiB of disk space left for new data"
            return f"node {member.node} of group {gid} has {left}: {_DISK_ADVICE}"
    return ""


def shortages(gid: int, members: Members) -> Iterator[str]:
    """Yield a message for each member or move of a group that waits for more memory or disk space."""
    for member in members:
        if member.memory_demanded:
            yield (
                f"node {member.node} of group {gid} has too little memory, and takes no part in its group: the data "
                f"need {member.memory_demanded // MIB:,} MiB, and its limit of {member.memory_limit // MIB:,} MiB can "
                f"hold {member.memory_capacity // MIB:,} MiB. Give it more memory (--memory-max), or delete keys"
            )
    leader = leader_of(members)
    for shards, shortage, advice in (
        (leader.waiting_for_memory, "lacks the memory to receive", _MORE_MEMORY),
        (leader.waiting_for_disk, "lacks the disk space to receive", "free up disk space"),
    ):
        if shards:
            yield (
                f"group {gid} {shortage} shard{'s' * (len(shards) > 1)} {format_ranges(shards)}, "
                f"so the move and all later changes of the group wait: delete keys, or {advice}"
            )


def _figures(member: MemberStatus) -> str:
    need, capacity, limit = member.memory_need // MIB, member.memory_capacity // MIB, member.memory_limit // MIB
    return f"node {member.node} has {need:,} MiB, and can hold {capacity:,} MiB within its limit of {limit:,} MiB"
