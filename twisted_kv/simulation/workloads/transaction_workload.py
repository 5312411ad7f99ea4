"""A client with transactions over ranges of keys.

The reference model checks their results where they are executed, so this client need not know them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import KVError
from twisted_kv.simulation.workloads.workload import Actor
from twisted_kv.simulation.world.world import between, chance, one_of
from twisted_kv.state_machine.transactions import TRANSACT, Condition, Step, Transaction

KEYS: Final = "abcd"
TTL_MS: Final = (100, 1000, 3000)
"""All keys expire, so that none is left at the end."""
PAUSE_SECONDS: Final = (0.0, 0.3)
REFUSED_SHARE: Final = 0.1
INNER_SHARE: Final = 0.2


class TransactionClient(Actor):
    """Executes random transactions.

    Args:
        prefix: of all its keys; it contains a tag.
    """

    def __init__(
        self, make_clerk: Callable[[], Clerk], prefix: str, clock: IReactorTime, random: Random, timeout: float
    ) -> None:
        super().__init__(clock, random)
        self._clerk = make_clerk()
        self._prefix = prefix
        self._timeout = timeout

    async def _act(self) -> None:
        with suppress(KVError, CancelledError):
            await self._clerk._execute(self._prefix, self._draw_transaction(INNER_SHARE), self._timeout)
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))

    def _draw_transaction(self, inner_share: float) -> Transaction:
        facts: Any = ("version", "created", "lease")
        when = [
            Condition(*self._draw_key(), one_of(self._random, facts), one_of(self._random, ("=", ">")), 1, end=end)
            for end in self._draw_ends()
        ]
        then, otherwise = ([self._draw_step(inner_share) for _ in KEYS] for _ in range(2))
        if chance(self._random, REFUSED_SHARE):
            # Bytes cannot be appended to text, so nothing is changed.
            (key,) = self._draw_key()
            then += [Step("p", key, "text", None, TTL_MS[0]), Step("a", key, None, b"bytes")]
        return Transaction(tuple(when), tuple(then), tuple(otherwise))

    def _draw_step(self, inner_share: float) -> Step:
        (key,), (end,) = self._draw_key(), self._draw_ends(1)
        tells_old = chance(self._random, 0.5)
        if chance(self._random, inner_share):
            return Step(TRANSACT, key, steps=self._draw_transaction(0.0))
        match one_of(self._random, "ppgd"):
            case "p":
                return Step("p", key, "text", None, one_of(self._random, TTL_MS), tells_old=tells_old)
            case "g":
                return Step("g", key, end=end)
        return Step("d", key, end=end, tells_old=tells_old)

    def _draw_key(self) -> tuple[str]:
        return (self._prefix + one_of(self._random, KEYS),)

    def _draw_ends(self, count: int | None = None) -> list[str]:
        """Return so many ends of ranges, by default none to two."""
        number = int(3 * self._random.random()) if count is None else count
        return [self._prefix + one_of(self._random, KEYS) + "~" for _ in range(number)]
