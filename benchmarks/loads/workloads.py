"""The kinds of work with which benchmarks/groups measures scaling. Each step counts as one operation."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from benchmarks.loads.closed_loop import key
from twisted_kv import Clerk, Increment
from twisted_kv.state_machine.keys.job_partitions import PARTITIONS_MAX

CALLERS_PER_PARTITION: Final = 8
"""A fixed, large number of partitions slows down the one-group baseline, which looks like superlinear scaling."""
WORKLOADS: Final = {
    "put": "a write of a random key",
    "transaction": "a transaction that increments two random keys",
    "job": f"a job is added, taken and finished, in one queue with a partition per {CALLERS_PER_PARTITION} callers",
    "mix": "60% gets, 20% puts, 8% reads of five keys, 4% transactions, 4% jobs, 2% locks and 2% puts with a scan",
}
_MIX: Final = {"get": 60, "put": 20, "get_many": 8, "transaction": 4, "job": 4, "lock": 2, "scan": 2}


class Workload:
    """The steps of one Clerk on ``keys`` random keys, in a load of ``callers``. Each public method starts one step."""

    def __init__(
        self, clerk: Clerk, random: Random, keys: int, value: str, timeout_seconds: float, callers: int
    ) -> None:
        self._clerk = clerk
        self._random = random
        self._keys = keys
        self._value = value
        self._timeout = timeout_seconds
        self._partitions = min(max(1, callers // CALLERS_PER_PARTITION), PARTITIONS_MAX)
        self._queue: Any = None

    def step_of(self, name: str) -> Callable[[], Deferred[Any]]:
        """Return the method with this name."""
        step: Callable[[], Deferred[Any]] = getattr(self, name)
        return step

    def get(self) -> Deferred[Any]:
        return self._clerk.get(key(self._number()), None, timeout=self._timeout)

    def put(self) -> Deferred[Any]:
        return self._clerk.put(key(self._number()), self._value, timeout=self._timeout)

    def get_many(self) -> Deferred[Any]:
        return self._clerk.get_many([key(self._number()) for _ in range(5)], timeout=self._timeout)

    def transaction(self) -> Deferred[Any]:
        steps = [Increment(f"account/{self._number()}", amount) for amount in (-1, 1)]
        return self._clerk.transact((), steps, timeout=self._timeout)

    def job(self) -> Deferred[Any]:
        return ensureDeferred(self._job())

    def lock(self) -> Deferred[Any]:
        return ensureDeferred(self._lock())

    def scan(self) -> Deferred[Any]:
        return ensureDeferred(self._scan())

    def mix(self) -> Deferred[Any]:
        (name,) = self._random.choices([*_MIX], [*_MIX.values()])
        return self.step_of(name)()

    def _number(self) -> int:
        return int(self._random.random() * self._keys)

    async def _job(self) -> None:
        self._queue = self._queue or self._clerk.queue("benchmark", ttl=60, partitions=self._partitions)
        await self._queue.put(self._value)
        async with await self._queue.next():
            pass

    async def _lock(self) -> None:
        async with self._clerk.lock(f"order{self._number()}", ttl=60):
            pass

    async def _scan(self) -> None:
        prefix = f"cart/{{{self._number()}}}/"
        await self._clerk.put(f"{prefix}{self._random.randrange(10)}", self._value, timeout=self._timeout)
        async for _ in self._clerk.items(prefix, timeout=self._timeout):
            pass
