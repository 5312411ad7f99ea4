"""Keeps connections to some followers, so that a failover needs no handshakes.

Standby connections triple a Clerk's connections to a group. A Clerk that uses many groups therefore keeps them only
where it holds a lease, because a slow failover could cost the lease. In its other groups, a failover takes up to two
handshakes: with the follower that names the new leader, and with that leader.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.group_client import GroupClient
from twisted_kv.interfaces import INetwork, Random, connections_of

STANDBY_SECONDS: Final = 5.0
"""An active Clerk connects to one more follower in each chosen group at roughly this interval."""
STANDBY_GROUPS_MAX: Final = 3
"""A Clerk that uses at most this many groups keeps standby connections to all of them."""
IN_USE_SECONDS: Final = 60.0
"""A group is in use for this long after its last answer. The transport then closes the idle connection."""
LEASE_SECONDS: Final = 2 * STANDBY_SECONDS
"""A lease that is renewed less often than this has enough time for handshakes."""


class StandbyConnections:
    """Chooses the groups in which one Clerk keeps standby connections."""

    def __init__(self, clock: IReactorTime, random: Random, network: INetwork) -> None:
        self._clock = clock
        self._random = random
        self._connections = connections_of(network)
        self._due = -inf

    def keep(self, groups: Iterable[GroupClient]) -> None:
        """Open or keep the next connections, if that is due. The first call opens none, as the Clerk may soon exit."""
        now = self._clock.seconds()
        if now < self._due or now <= self._connections.busy_until():
            return
        if self._due != -inf:
            in_use = [group for group in groups if now - group.leader.monitor.heard_at < IN_USE_SECONDS]
            for group in in_use:
                if len(in_use) <= STANDBY_GROUPS_MAX or now - group.lease_changed_at < LEASE_SECONDS:
                    group.leader.monitor.keep_standby()
        self._due = now + STANDBY_SECONDS * (0.5 + self._random.random())
