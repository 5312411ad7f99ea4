"""Distributes shards evenly over groups with the fewest possible moves.

Each group gets the number of shards divided by the number of groups, rounded down or up. The groups that already have
the most shards get the larger numbers, which minimizes the moves. Ties are broken by gid and shard number.

All replicas must compute the same result, even with different versions, so it must never change for a given input.
"""

from collections.abc import Collection, Sequence

from twisted_kv.state_machine.configuration import NO_GROUP


def rebalance(shards: Sequence[int], gids: Collection[int]) -> tuple[int, ...]:
    """Return the owners of all shards after groups have joined or left.

    Args:
        shards: the previous owner (gid) of each shard; owners that are not in ``gids`` lose their shards.
        gids: the current groups, in any order.

    Returns:
        The gid of each shard; NO_GROUP for all shards if there are no groups. The groups differ by at most one shard. A
        shard keeps its owner unless the owner is gone or has too many shards.

    >>> rebalance((1, 1, 1, 1, 1), (1, 2))
    (1, 1, 1, 2, 2)
    >>> rebalance((1, 1, 3, 2, 2), (1, 2))
    (1, 1, 1, 2, 2)
    """
    if not gids:
        return (NO_GROUP,) * len(shards)
    room = _shards_per_group(shards, gids)
    owners: list[int] = []
    for gid in shards:
        keeps = room.get(gid, 0) > 0
        if keeps:
            room[gid] -= 1
        owners.append(gid if keeps else NO_GROUP)
    destinations = iter([gid for gid in sorted(room) for _ in range(room[gid])])
    return tuple(next(destinations) if gid == NO_GROUP else gid for gid in owners)


def _shards_per_group(shards: Sequence[int], gids: Collection[int]) -> dict[int, int]:
    """Return how many shards each group gets; the sum is the number of shards."""
    owned = dict.fromkeys(gids, 0)
    for gid in shards:
        if gid in owned:
            owned[gid] += 1
    share, larger = divmod(len(shards), len(owned))
    fullest_first = sorted(owned, key=lambda gid: (-owned[gid], gid))
    return {gid: share + (index < larger) for index, gid in enumerate(fullest_first)}
