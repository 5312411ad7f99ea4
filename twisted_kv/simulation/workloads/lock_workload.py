"""Clients that share a lock or a semaphore, and what it protects."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.locks import Lock
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.simulation.workloads.workload import Actor
from twisted_kv.simulation.world.world import between, chance, one_of

TTL_SECONDS: Final = (0.5, 1.0, 2.0)
WAIT_SECONDS: Final = (None, None, 0.5, 3.0)
WRITES_MAX: Final = 5
WRITE_SECONDS: Final = (0.0, 0.4)
"""A write arrives after a time between these."""
RELEASED_SHARE: Final = 0.7
"""Share of locks that are released. The clients of the others disappear."""


class ProtectedResource:
    """Is used by those who hold a lock. It refuses a token that is lower than the highest one it has seen.

    Args:
        holders_max: how many clients can hold the lock at the same time.
        ahead_seconds: the servers may let a lock expire earlier than its holder knows, by up to this time; ``inf``:
            their clocks jump, so nothing is certain.

    Attributes:
        violations: as texts.
        uses: number of clients that have held the lock.
    """

    def __init__(self, clock: IReactorTime, holders_max: int = 1, ahead_seconds: float = 0.0) -> None:
        self.holders_max = holders_max
        self.violations: list[str] = []
        self.uses = 0
        self._clock = clock
        self._ahead_seconds = ahead_seconds
        self._holders: dict[Lock, int] = {}
        self._highest = 0
        self._writer: Lock | None = None

    def enter(self, lock: Lock) -> None:
        """A client holds the lock now."""
        self.uses += 1
        self._holders[lock] = lock.token
        holding = [other for other in self._holders if not other.is_lost]
        if len(holding) > self.holders_max:
            tokens = [self._holders[other] for other in holding]
            self._report_if_held(holding, f"{len(holding)} clients hold a lock of {self.holders_max}: {tokens}")

    def leave(self, lock: Lock) -> None:
        """A client releases the lock."""
        del self._holders[lock]

    def write(self, lock: Lock, token: int) -> None:
        """A write of a client arrives, perhaps late."""
        if token < self._highest:
            self._report_if_held([lock], f"the holder of token {token} comes after {self._highest}")
        elif token == self._highest and lock is not self._writer:
            self.violations.append(f"two holders have the token {token}")
        else:
            self._highest, self._writer = token, lock

    def _report_if_held(self, locks: Sequence[Lock], text: str) -> None:
        """Report a violation, unless one of these locks will be lost as soon as clocks allow it."""
        if not self._ahead_seconds:
            self._report(locks, text)
        elif self._ahead_seconds != inf:
            self._clock.callLater(self._ahead_seconds, self._report, locks, text)

    def _report(self, locks: Sequence[Lock], text: str) -> None:
        if all(lock in self._holders and not lock.is_lost for lock in locks):
            self.violations.append(text)


class LockClient(Actor):
    """Holds a lock again and again.

    Args:
        make_clerk: returns a new Clerk.
        name: of the lock.
    """

    def __init__(
        self,
        make_clerk: Callable[[], Clerk],
        name: str,
        resource: ProtectedResource,
        clock: IReactorTime,
        random: Random,
    ) -> None:
        super().__init__(clock, random)
        self.violations = resource.violations
        self._make_clerk = make_clerk
        self._name = name
        self._resource = resource
        self._acquiring: Deferred[Any] | None = None

    def stop(self) -> None:
        super().stop()
        if self._acquiring is not None:
            self._acquiring.cancel()

    async def _act(self) -> None:
        clerk = self._make_clerk()
        lock = self._new_lock(clerk)
        self._acquiring = lock.acquire()
        try:
            await self._acquiring
        except BadRequest as error:
            self.violations.append(f"a lock cannot be acquired: {error!r}")
        except (KVError, CancelledError):
            pass
        else:
            await self._hold(lock)
        finally:
            self._acquiring = None
        await clerk.close()

    def _new_lock(self, clerk: Clerk) -> Lock:
        ttl, wait = one_of(self._random, TTL_SECONDS), one_of(self._random, WAIT_SECONDS)
        if self._resource.holders_max > 1:
            return clerk.semaphore(self._name, self._resource.holders_max, ttl=ttl, wait=wait)
        return clerk.lock(self._name, ttl=ttl, wait=wait)

    async def _hold(self, lock: Lock) -> None:
        self._acquiring = None
        self._resource.enter(lock)
        for _ in range(one_of(self._random, range(1, WRITES_MAX + 1))):
            if lock.is_lost:
                break
            if self._resource.holders_max == 1:
                arrives = between(self._random, *WRITE_SECONDS)
                self._clock.callLater(arrives, self._resource.write, lock, lock.token)
            await deferLater(self._clock, between(self._random, *WRITE_SECONDS))
        self._resource.leave(lock)
        if chance(self._random, RELEASED_SHARE):
            await lock.release()
