"""Relieves a group that is filling up, by choosing shards to move to or exchange with a group that has capacity."""

from collections.abc import Mapping, Set
from typing import Final, NamedTuple

from twisted_kv.common.memory.group_room import GroupRoom
from twisted_kv.common.memory.process_memory import FILLING_SHARE

RECEIVING_SHARE: Final = 0.7
"""To relieve or balance other groups, a group is filled up to this share. It is below FILLING_SHARE, so that a shard
does not move back."""


class Relief(NamedTuple):
    """What to do for a group that is filling.

    Attributes:
        shards: one shard to move to group ``destination``, two to exchange, or none if no other group has capacity.
    """

    text: str
    shards: tuple[int, ...] = ()
    destination: int = 0


def find_relief(rooms: Mapping[int, GroupRoom], pinned: Set[int]) -> Relief | None:
    """Return how to relieve the fullest group that can be relieved; None if no group is filling.

    An exchange is preferred to a move, because a move makes the shard counts uneven, and a later join would even them
    out again.
    """
    fullest_first = sorted(rooms, key=lambda gid: (-rooms[gid].fill(), gid))
    reasons = {
        gid: f"group {gid} has used {rooms[gid].fill():.0%} of its capacity"
        for gid in fullest_first
        if rooms[gid].fill() >= FILLING_SHARE
    }
    for source, reason in reasons.items():
        for destination in reversed(fullest_first):
            match _shards_to_give(rooms[source], rooms[destination], pinned):
                case (heavy, light):
                    return Relief(f"exchange shards {heavy} and {light}, because {reason}", (heavy, light), destination)
                case (heavy,):
                    return Relief(f"move shard {heavy} to group {destination}, because {reason}", (heavy,), destination)
    advice = "and no other group has room for one of its shards: add hosts or memory, or delete keys"
    return next((Relief(f"{reason}, {advice}") for reason in reasons.values()), None)


def _shards_to_give(source: GroupRoom, destination: GroupRoom, pinned: Set[int]) -> tuple[int, ...]:
    """Return the source's largest shard that fits in the destination, or () if none does.

    If the destination has a much smaller shard to give in return, that shard is the second item.
    """
    if not destination.capacity_bytes:
        return ()
    # Without a minimum, a group with one large shard would give away all its nearly empty ones.
    size_min = sum(source.needs.values()) / len(source.needs) / 2
    fitting = [
        (size, shard)
        for shard, size in source.needs.items()
        if shard not in pinned and size >= size_min and destination.fill(size) <= RECEIVING_SHARE
    ]
    if not fitting:
        return ()
    size, heavy = max(fitting)
    back, light = min(
        [(each, shard) for shard, each in destination.needs.items() if shard not in pinned], default=(size, 0)
    )
    return (heavy, light) if 2 * back <= size and source.fill(back - size) < 1 else (heavy,)
