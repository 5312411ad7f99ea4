"""A client with keys that expire. A key that is read before its time to live is over must exist."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import CancelledError
from twisted.internet.task import deferLater

from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.history import Verb
from twisted_kv.simulation.workloads.workload import Client
from twisted_kv.simulation.world.world import between, one_of

TTL_SECONDS: Final = (0.2, 1.0, 3.0)
PUTS_MAX: Final = 4


class ExpiringKeyClient(Client):
    """Puts one key after the other, up to ``PUTS_MAX`` times each, and reads it.

    These calls are not in the history, since no client deletes the keys.

    Args:
        tag: the part of all its keys that decides about their shard.
        drift: the clock of a server gains up to this share.
        jumped: returns by how many seconds the clocks of servers have jumped ahead until now, added up.
    """

    def __init__(
        self, *arguments: Any, tag: str, drift: float, jumped: Callable[[], float] = float, **named: Any
    ) -> None:
        super().__init__(*arguments, **named)
        self._tag = tag
        self._drift = drift
        self._jumped = jumped
        self._count = 0
        self._lives_until = 0.0

    def choose(self) -> tuple[Verb, str, str | None]:
        self._count += 1
        return "put", f"{{{self._tag}}}/{self.name}/{self._count}", self.token()

    async def _act(self) -> None:
        _, key, value = self.choose()
        for puts in range(one_of(self._random, range(1, PUTS_MAX + 1))):
            ttl = one_of(self._random, TTL_SECONDS)
            is_stored = await self._put(key, value or "", ttl, is_first=not puts)
            await deferLater(self._clock, between(self._random, 0.0, 1.2 * ttl))
            if not is_stored or not await self._check(key) or self._stopping:
                return

    async def _put(self, key: str, value: str, ttl: float, is_first: bool) -> bool:
        """Return whether the key is certainly stored."""
        until = self._fastest_time() + ttl * (1 - self._drift)
        try:
            await self._clerk.put(key, value, ttl=ttl, timeout=self._timeout)
        except (KVError, CancelledError):
            # It may have been executed, or will be: then the key has the new time to live.
            self._lives_until = min(self._lives_until, until)
            return not is_first
        self._lives_until = until
        return True

    async def _check(self, key: str) -> bool:
        """Read the key; return whether it exists."""
        try:
            value = await self._clerk.get(key, None, timeout=self._timeout)
        except (KVError, CancelledError):
            return True
        now = self._fastest_time()
        if value is None and now < self._lives_until:
            self.violations.append(f"{key} is gone at {now:.3f} s, and must exist until {self._lives_until:.3f} s")
        return value is not None

    def _fastest_time(self) -> float:
        """Return the time of a clock that has made all jumps: a key may be gone earlier by the jumps since its put."""
        return self._clock.seconds() + self._jumped()
