"""Applications that write more than their quotas allow, their neighbour, and an administrator who changes quotas."""

from contextlib import suppress
from typing import Any, Final

from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import Delete, Put
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.errors import GroupFull, KVError, QuotaExceeded
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.workloads.actor import Actor, ClerkOwner, ClientContext
from twisted_kv.simulation.world.world import between, chance, one_of
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.redis_values.stored_keys import prefix_of_pages

SHOP: Final = Quota("shop", ("lock/{shop", "queue/{shop", "shop/"), 16 * KIB)
CACHE: Final = Quota("cache", ("lock/{pages", "queue/{pages", "redis:", "shop/cache/"), 12 * KIB, evict=True)
PINNED: Final = Quota("pinned", ("shop/cache/pinned/",), 6 * KIB)
API: Final = Quota("api", ("api/",), MIB)
QUOTAS: Final = (API, CACHE, PINNED, SHOP)
_PREFIXES: Final = ("shop/", "shop/cache/", "shop/cache/", "shop/cache/pinned/")
TIMEOUT_SECONDS: Final = 3.0


class GreedyClient(ClerkOwner):
    """Makes the keys of all quotas but API grow in every possible way, and sometimes deletes some.

    Attributes:
        rejections, successes: the numbers of calls.
    """

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context)
        self._clerk = context.make_clerk()
        self.rejections = self.successes = 0

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, 0.0, 0.04))
        calls = [self._put] * 4 + [self._put_many, self._transact, self._collect, self._enqueue, self._lease]
        try:
            await one_of(self._random, [*calls, self._append, self._read, self._delete, self._lock])()
            self.successes += 1
        except QuotaExceeded:
            self.rejections += 1
        except GroupFull as error:
            self.violations.append(f"{self._name} gets {error!r} instead of QuotaExceeded")
        except KVError:
            pass

    def _key(self) -> str:
        return (
            f"{one_of(self._random, _PREFIXES)}{one_of(self._random, ('', 'é', '{hot}'))}{self._random.randrange(25)}"
        )

    def _value(self) -> str:
        return one_of(self._random, "vü") * self._random.randrange(300)

    def _put(self) -> Any:
        return self._clerk.put(self._key(), self._value(), ttl=one_of(self._random, (None, None, 1.0)))

    def _put_many(self) -> Any:
        return self._clerk.put_many({self._key(): self._value() for _ in range(6)})

    def _append(self) -> Any:
        return self._clerk.append(self._key(), self._value())

    def _read(self) -> Any:
        return self._clerk.get_many([self._key() for _ in range(4)])

    def _delete(self) -> Any:
        if chance(self._random, 0.1):
            return self._clerk.delete_prefix(self._key()[:-1])
        return self._clerk.delete_many([self._key() for _ in range(5)])

    def _transact(self) -> Any:
        keys = dict.fromkeys([self._key() for _ in range(4)])
        steps = [Delete(key) if chance(self._random, 0.3) else Put(key, self._value()) for key in keys]
        return self._clerk.transact([], steps)

    def _collect(self) -> Any:
        """Write keys in the layout of a Redis collection."""
        key = f"redis:list{self._random.randrange(4)}"
        pages = [Put(f"{prefix_of_pages(key)}{number}", self._value()) for number in range(4)]
        return self._clerk.transact([], [Put(key, "root"), *pages])

    async def _enqueue(self) -> None:
        queue = self._clerk.queue(one_of(self._random, ("shop", "shop", "pages")))
        await queue.put(self._value()[:20])

    async def _lease(self) -> None:
        lease = await self._clerk.lease(1.0)
        try:
            await self._clerk.put(self._key(), "leased", lease=lease)
            await deferLater(self._clock, between(self._random, 0.0, 0.3))
        finally:
            await lease.revoke()

    async def _lock(self) -> None:
        async with self._clerk.lock(f"{one_of(self._random, ('shop', 'pages'))}/{self._name}", ttl=1.0, timeout=2.0):
            await deferLater(self._clock, between(self._random, 0.0, 0.1))


class Neighbour(ClerkOwner):
    """Writes a few keys within its own quota, and some that have none. No quota may reject them."""

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context)
        self._clerk = context.make_clerk()

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, 0.0, 0.1))
        key = f"{one_of(self._random, ('api/', 'shop', 'other/'))}{self._random.randrange(10)}"
        try:
            await self._clerk.put(key, "n" * self._random.randrange(300))
        except GroupFull as error:
            self.violations.append(f"the put of {key} is rejected: {error!r}")
        except KVError:
            pass


class QuotaChanger(Actor):
    """Changes limits, turns eviction off and on, and removes and restores the quota within the cache."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster.world.host(name).clock, cluster.world.random_for(name))
        self._admin = cluster.controller_clerk(f"{name}'s clerk")

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, 0.05, 0.8))
        quota = one_of(self._random, (SHOP, CACHE, CACHE, CACHE, PINNED, PINNED))
        memory = quota.memory * one_of(self._random, (1, 2, 2, 4)) // 2
        evict = quota.evict and chance(self._random, 0.7)
        with suppress(KVError):
            if quota is PINNED and chance(self._random, 0.5):
                await self._admin.remove_quota(quota.name, timeout=TIMEOUT_SECONDS)
            else:
                await self._admin.set_quota(
                    quota.name, quota.prefixes, memory=memory, evict=evict, timeout=TIMEOUT_SECONDS
                )
