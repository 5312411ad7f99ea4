"""Lets a group join while it cannot reach the controllers, between two other changes.

The group later finds configurations from before its join, which it may skip, and from after it, which it must not.
"""

from contextlib import suppress
from typing import Final

from twisted.internet.defer import ensureDeferred

from twisted_kv.errors import KVError
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster
from twisted_kv.simulation.world.world import World, between, one_of

CALL_SECONDS: Final = 30.0


def join_unaware(world: World, cluster: Cluster) -> None:
    """Join all groups of a new cluster, the last one while it is cut off, and then heal the network."""
    *others, last = gids = [gid for gid in cluster.groups if gid != CONTROLLERS]
    admin, random, ended = cluster.controller_clerk("early-admin"), world.random_for("unaware join"), list[None]()

    async def change() -> None:
        with suppress(KVError):
            for gid in (*others, last):
                await admin.join({gid: cluster.endpoints(gid)}, timeout=CALL_SECONDS)
            owners = (await admin.query(timeout=CALL_SECONDS)).shards
            shard = one_of(random, range(cluster.shards))
            await admin.move(
                shard, one_of(random, [each for each in gids if each != owners[shard]]), timeout=CALL_SECONDS
            )
        await admin.close()

    cluster.hub.partition(cluster.groups[last], cluster.groups[CONTROLLERS])
    ensureDeferred(change()).addCallback(ended.append)
    world.run_until(lambda: bool(ended), len(gids) * CALL_SECONDS)
    world.run_for(between(random, 0.0, 2.0))
    cluster.hub.heal()
