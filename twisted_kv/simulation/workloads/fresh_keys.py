"""Clients that check the fast paths across groups, each time with keys that nobody has used before.

The other clients rarely reach these paths. Their keys are contended, so their reads soon use two-phase commit and their
transactions lock in order, and their watches cover keys whose history is already recorded.
"""

from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import TimeoutError, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import Increment
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError
from twisted_kv.simulation.workloads import cross_shard
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.world.world import between, one_of

PREFIX: Final = f"{cross_shard.PREFIX}fresh/"
PAUSE_SECONDS: Final = (0.0, 0.2)
READERS: Final = 4
READ_DELAY_SECONDS: Final = (0.0, 0.12)
CROSSING_SECONDS_MAX: Final = 0.9
"""Without faults, two transactions on the same keys end before a lock times out, which takes a second."""


class FreshKeyClient(ClerkOwner):
    """Runs one check at a time, with a new prefix for each. A failed call ends the check."""

    _count = 0

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()

    async def _act(self) -> None:
        self._count += 1
        with suppress(KVError):
            await self._check(f"{PREFIX}{self._name}/{self._count}/")
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))

    async def _check(self, prefix: str) -> None:
        raise NotImplementedError

    def _together(self, *calls: Awaitable[Any]) -> Awaitable[Any]:
        return wait_for_all([ensureDeferred(each) for each in calls])  # type: ignore[arg-type]


class SnapshotClient(FreshKeyClient):
    """Creates and deletes some keys atomically, while it reads them atomically. A read must find all or none."""

    async def _check(self, prefix: str) -> None:
        keys = [prefix + name for name in "abc"]
        await self._together(self._write(keys), *[self._read(keys) for _ in range(READERS)])

    async def _write(self, keys: list[str]) -> None:
        await self._clerk.put_many(dict.fromkeys(keys, ""), atomic=True, timeout=self._timeout)
        await self._clerk.delete_many(keys, atomic=True, timeout=self._timeout)

    async def _read(self, keys: list[str]) -> None:
        await deferLater(self._clock, between(self._random, *READ_DELAY_SECONDS))
        found = await self._clerk.get_many(keys, atomic=True, timeout=self._timeout)
        if 0 < len(found) < len(keys):
            self.violations.append(f"an atomic read finds only {[*found]} of the keys that were written together")


class PrefixDeletionClient(FreshKeyClient):
    """Writes a few keys and deletes their prefix. None of them may remain."""

    async def _check(self, prefix: str) -> None:
        keys = [f"{prefix}{number}" for number in range(one_of(self._random, (1, 3, 8)))]
        await self._clerk.put_many(dict.fromkeys(keys, ""), timeout=self._timeout)
        await self._clerk.delete_prefix(prefix, timeout=self._timeout)
        if left := await self._clerk.get_many(keys, timeout=self._timeout):
            self.violations.append(f"delete_prefix has left {[*left]}")


class OtherRangeClient(FreshKeyClient):
    """Resumes a watch's position on other keys, whose changes were not recorded. It must get them, or resync."""

    async def _check(self, prefix: str) -> None:
        clerk, key = self._clerk, f"{prefix}b/key"
        watch = clerk.watch(f"{prefix}a/")
        try:
            await watch.wait_until_started(self._timeout)
            position = watch.position
            await clerk.put(key, "first", timeout=self._timeout)
            watch.close()
            watch = clerk.watch(f"{prefix}b/", after=position)
            await watch.wait_until_started(self._timeout)
            await clerk.put(key, "second", timeout=self._timeout)
            with suppress(TimeoutError):
                change = await ensureDeferred(anext(watch)).addTimeout(self._timeout, self._clock)
                if not change.resync and change.value != "first":
                    self.violations.append(f"a watch skips the change before {change}, without a resync")
        finally:
            watch.close()


class CrossingClient(FreshKeyClient):
    """Sends two transactions that lock the same keys in opposite orders. For runs without faults or backups."""

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context)
        self._other = self._make_clerk()

    async def _check(self, prefix: str) -> None:
        steps = [Increment(prefix + name, 1) for name in "abcd"]
        began = self._clock.seconds()
        await self._together(self._clerk.transact((), steps), self._other.transact((), steps[::-1]))
        if (seconds := self._clock.seconds() - began) > CROSSING_SECONDS_MAX:
            self.violations.append(f"two transactions on {prefix} took {seconds:.2f} s, as in a deadlock")
