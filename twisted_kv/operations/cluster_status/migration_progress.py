"""Computes transfer rates and remaining times of moving shards from two status reports."""

from msgspec.structs import replace

from twisted_kv.operations.cluster_status.report import NO_MEMBER, ClusterReport, Members, MemberStatus
from twisted_kv.state_machine.status import ArrivingShard


def with_rates(first: MemberStatus, second: MemberStatus, seconds: float) -> MemberStatus:
    """Return a member's second status, adding the transfer rate of each shard that was arriving in both statuses.

    Args:
        seconds: the time between the two.
    """
    before = {copy.shard: copy.bytes for copy in first.arriving}
    return second.updated(arriving=[_with_rate(copy, before.get(copy.shard), seconds) for copy in second.arriving])


def all_with_rates(first: ClusterReport, second: ClusterReport, seconds: float) -> ClusterReport:
    """Return the second of two cluster reports, with the transfer rates of all arriving shards added."""
    before = {member.endpoint: member for members in first.groups.values() for member in members}
    groups = {
        gid: [with_rates(before.get(member.endpoint, NO_MEMBER), member, seconds) for member in members]
        for gid, members in second.groups.items()
    }
    return replace(second, groups=groups)


def arriving_shards(members: Members) -> list[ArrivingShard]:
    """Return the shards that are arriving at a group, from the member that has received most.

    The other members follow their leader a moment later.
    """
    return max(members, key=lambda member: sum(copy.bytes for copy in member.arriving), default=NO_MEMBER).arriving


def _with_rate(copy: ArrivingShard, before: int | None, seconds: float) -> ArrivingShard:
    if before is None or copy.bytes <= before:
        return copy.updated(bytes_per_second=None if before is None else 0, seconds_left=None)
    rate = (copy.bytes - before) / seconds
    missing = max(copy.total_bytes - copy.bytes, 0)
    return copy.updated(bytes_per_second=round(rate), seconds_left=round(missing / rate, 1))


def format_progress(shard: ArrivingShard) -> str:
    """Return how much of a moving shard has arrived, and how fast.

    >>> shard = ArrivingShard(bytes=1_500_000, total_bytes=6_000_000)
    >>> format_progress(shard.updated(bytes_per_second=750_000, seconds_left=6.0))
    '1.5 of 6.0 MB, 0.75 MB/s, 6 s left'
    >>> format_progress(shard)
    '1.5 of 6.0 MB'
    """
    text = f"{shard.bytes / 1e6:.1f} of {shard.total_bytes / 1e6:.1f} MB"
    if shard.bytes_per_second is not None:
        text += f", {shard.bytes_per_second / 1e6:.2f} MB/s"
    if shard.seconds_left is not None:
        text += f", {shard.seconds_left:.0f} s left"
    return text
