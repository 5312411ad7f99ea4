"""A client with leases. As long as it believes in a lease, the keys of the lease must exist."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Final

from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.simulation.workloads.workload import Actor
from twisted_kv.simulation.world.world import between, chance, one_of

TTL_SECONDS: Final = (0.5, 1.0, 2.0)
KEYS_MAX: Final = 2
"""In each shard."""
READS_MAX: Final = 6
ATTEMPTS: Final = 2
"""A put is tried again after a timeout: its lease may exist already."""
REVOKED_SHARE: Final = 0.5
"""Share of leases that are revoked. The clients of the others disappear."""


class LeaseClient(Actor):
    """Has one lease after the other, each with keys in several shards.

    Args:
        make_clerk: returns a new Clerk.
        prefixes: of the keys, one for each shard.
        ahead: the clocks of servers run faster by up to this share; ``inf``: they also jump.
        timeout: of each call, in seconds.
        is_undisturbed: there are no faults, so no lease may be lost.
    """

    def __init__(
        self,
        make_clerk: Callable[[], Clerk],
        prefixes: Sequence[str],
        clock: IReactorTime,
        random: Random,
        ahead: float = 0.0,
        timeout: float = 10.0,
        is_undisturbed: bool = False,
    ) -> None:
        super().__init__(clock, random)
        self._make_clerk = make_clerk
        self._prefixes = prefixes
        self._ahead = ahead
        self._timeout = timeout
        self._is_undisturbed = is_undisturbed
        self._count = 0

    async def _act(self) -> None:
        clerk = self._make_clerk()
        lease = await clerk.lease(one_of(self._random, TTL_SECONDS))
        self._count += 1
        stored = []
        for prefix in self._prefixes[: one_of(self._random, range(1, len(self._prefixes) + 1))]:
            for number in range(one_of(self._random, (1, KEYS_MAX))):
                key = f"{prefix}{self._count}/{number}"
                if await self._put(clerk, key, lease):
                    stored.append(key)
        for _ in range(one_of(self._random, range(1, READS_MAX + 1)) if stored else 0):
            if self._stopping:
                break
            await deferLater(self._clock, between(self._random, 0.0, lease.ttl))
            await self._check(clerk, one_of(self._random, stored), lease)
        if self._is_undisturbed and lease.is_lost:
            self.violations.append(f"lease {lease.number} is lost without any fault")
        if chance(self._random, REVOKED_SHARE):
            await lease.revoke()
        await clerk.close()

    async def _put(self, clerk: Clerk, key: str, lease: Lease) -> bool:
        """Return whether the key is certainly stored."""
        for _ in range(ATTEMPTS):
            if self._stopping:
                break
            try:
                await clerk.put(key, "here", lease=lease, timeout=self._timeout)
                return True
            except BadRequest as error:
                self.violations.append(f"{key} cannot be put with lease {lease.number}: {error!r}")
                return False
            except (KVError, CancelledError):
                continue
        return False

    async def _check(self, clerk: Clerk, key: str, lease: Lease) -> None:
        """Read a key, which must exist unless the lease is lost, or will be as soon as clocks allow it."""
        try:
            value = await clerk.get(key, None, timeout=self._timeout)
        except (KVError, CancelledError):
            return
        if value is None and not lease.is_lost and self._ahead != inf:
            read_at = self._clock.seconds()
            if self._ahead:
                await deferLater(self._clock, self._ahead * lease.ttl)
            if not lease.is_lost:
                self.violations.append(f"{key} was gone at {read_at:.3f} s, and its lease {lease.number} is not lost")
