"""Computes transfer rates and remaining times of moving shards from two status reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any


def with_rates(first: Mapping[str, Any], second: Mapping[str, Any], seconds: float) -> dict[str, Any]:
    """Return the second status of a member, with the rate of each shard that was arriving in both.

    Args:
        first, second: status of the same member (state_machine/group/shard_group, ``status``).
        seconds: between the two.
    Returns:
        the second status; each entry of ``arriving`` has ``bytes_per_second`` and ``seconds_left``, None if unknown.
    """
    before = {copy["shard"]: copy["bytes"] for copy in first.get("arriving", ())}
    arriving = [{**copy, **_rate(copy, before.get(copy["shard"]), seconds)} for copy in second.get("arriving", ())]
    return {**second, "arriving": arriving}


def all_with_rates(first: Mapping[str, Any], second: Mapping[str, Any], seconds: float) -> dict[str, Any]:
    """Return the second report of a cluster (cluster_status/collector), with the rates of all members."""
    before = {member["endpoint"]: member for members in first["groups"].values() for member in members}
    groups = {
        gid: [with_rates(before.get(member["endpoint"], {}), member, seconds) for member in members]
        for gid, members in second["groups"].items()
    }
    return {**second, "groups": groups}


def arriving_shards(members: Sequence[Mapping[str, Any]]) -> Sequence[Mapping[str, Any]]:
    """Return the shards that are arriving at a group, from the member that has received most.

    The other members follow their leader a moment later.
    """
    return max((member.get("arriving", []) for member in members), key=_received_bytes, default=[])


def _received_bytes(arriving: Sequence[Mapping[str, Any]]) -> int:
    return sum(copy["bytes"] for copy in arriving)


def _rate(copy: Mapping[str, Any], before: int | None, seconds: float) -> dict[str, Any]:
    if before is None or copy["bytes"] <= before:
        return {"bytes_per_second": None if before is None else 0, "seconds_left": None}
    rate = (copy["bytes"] - before) / seconds
    missing = max(copy["total_bytes"] - copy["bytes"], 0)
    return {"bytes_per_second": round(rate), "seconds_left": round(missing / rate, 1)}


def format_progress(shard: Mapping[str, Any]) -> str:
    """Return how much of a moving shard has arrived, and how fast.

    >>> shard = {"bytes": 1_500_000, "total_bytes": 6_000_000}
    >>> format_progress({**shard, "bytes_per_second": 750_000, "seconds_left": 6.0})
    '1.5 of 6.0 MB, 0.75 MB/s, 6 s left'
    >>> format_progress({"bytes": 1_500_000, "total_bytes": 6_000_000})
    '1.5 of 6.0 MB'
    """
    text = f"{shard['bytes'] / 1e6:.1f} of {shard['total_bytes'] / 1e6:.1f} MB"
    if shard.get("bytes_per_second") is not None:
        text += f", {shard['bytes_per_second'] / 1e6:.2f} MB/s"
    if shard.get("seconds_left") is not None:
        text += f", {shard['seconds_left']:.0f} s left"
    return text
