"""A light client (one with small calls) that must succeed in bounded time, and large work that runs beside it.

The sizes come from large requests in real programs, divided by ``SCALE`` where the processor decides their duration.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf
from typing import Any, ClassVar, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import Increment, Put
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.cluster.lasting_faults import Speeds
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.world.links import Conditions
from twisted_kv.simulation.world.world import between, chance, one_of
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.transactions import Step, Transaction

SCALE: Final = 100
LARGE_PREFIX: Final = "{large}/"
"""The prefix of keys in the one shard that large work may hold."""
PAUSE_SECONDS: Final = (0.02, 0.1)
WORK_SECONDS_MAX: Final = 60.0
"""The timeout of each large request."""
_TRANSACTION: Final = "a transaction over two groups"


class LightClient(ClerkOwner):
    """Reads and increments two counters, one in each group, one call at a time.

    Attributes:
        calls, longest_seconds: the number of calls since ``set_bound``, and the duration of the longest.
        paused_seconds: returns for how long backups have paused new locks so far. A transaction may wait for that.
    """

    def __init__(self, context: ClientContext, cluster: Cluster) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        owners = cluster.newest_configuration().shards
        held = shard_of(LARGE_PREFIX, len(owners))
        shards = {key: shard_of(key, len(owners)) for key in [f"light{number}" for number in range(100)]}
        self._counts = dict.fromkeys({owners[shard]: key for key, shard in shards.items() if shard != held}.values(), 0)
        self.paused_seconds: Callable[[], float] = float
        self.set_bound(context.timeout)

    def set_bound(self, seconds: float) -> None:
        """Set the longest time that a call may take. A call in progress counts from now on."""
        self._bound_seconds, self._began = seconds, self._clock.seconds()
        self.calls, self.longest_seconds = 0, 0.0

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *PAUSE_SECONDS))
        keys, self._began, paused = [*self._counts], self._clock.seconds(), self.paused_seconds()
        name, call = one_of(self._random, [*self._calls(one_of(self._random, keys), keys).items()])
        try:
            await call()
        except KVError as error:
            self.violations.append(f"{name} failed at {self._clock.seconds():.2f} s: {error!r}")
            self.stop()  # the counters are unknown now
            return
        seconds = self._clock.seconds() - self._began
        self.calls, self.longest_seconds = self.calls + 1, max(self.longest_seconds, seconds)
        bound = self._bound_seconds + (self.paused_seconds() - paused if name == _TRANSACTION else 0.0)
        if seconds > bound:
            took = f"took {seconds:.2f} s, more than {bound:.3g} s"
            self.violations.append(f"{name} from {self._began:.2f} s on {took}")

    def _calls(self, key: str, keys: Sequence[str]) -> Mapping[str, Callable[[], Awaitable[None]]]:
        async def get() -> None:
            self._check(key, int(await self._clerk.get(key, "0", timeout=self._timeout)), 0)

        async def increment() -> None:
            self._check(key, await self._clerk.increment(key, timeout=self._timeout), 1)

        async def transact() -> None:
            done = await self._clerk.transact((), [Increment(each) for each in keys], timeout=self._timeout)
            for each, count in zip(keys, done.results, strict=True):
                self._check(each, count, 1)

        return {"a get": get, "an increment": increment, _TRANSACTION: transact}

    def _check(self, key: str, count: int, added: int) -> None:
        self._counts[key] += added
        assert count == self._counts[key], f"{key} is {count} after {self._counts[key]} increments"


class LargeWork(ABC):
    """The base class of workloads that take seconds. Any error in them is a violation.

    Attributes:
        speeds: the machines' speeds.
        log_bytes_max: the members' log size limit.
        delay_seconds: how long the work may delay a small call.
        lacks_member: whether a member is down, so that its group needs every link.
    """

    speeds: ClassVar = Speeds(SCALE)
    log_bytes_max: ClassVar = 32_000_000
    delay_seconds: ClassVar = 0.0
    lacks_member: ClassVar = False

    def __init__(self, context: ClientContext, cluster: Cluster) -> None:
        self._context = context
        self._clock = context.clock
        self._random = context.random
        self._cluster = cluster
        self._clerk = context.make_clerk()

    async def prepare(self) -> None:
        """Store the data that the work needs. This runs before the machines' speed limits are applied."""
        await self._clerk.put(LARGE_PREFIX, "")

    @abstractmethod
    async def do(self) -> None:
        """Do the work."""

    async def _store(self, count: int, value: str = "", **options: Any) -> None:
        values = {f"{LARGE_PREFIX}{number}": value for number in range(count)}
        await self._clerk.put_many(values, timeout=WORK_SECONDS_MAX, **options)

    def _gid(self) -> int:
        """Return the group of the shard that the work may hold."""
        return self._cluster.newest_configuration().shards[shard_of(LARGE_PREFIX, self._cluster.shards)]


class NoWork(LargeWork):
    """No large work: only lets time pass."""

    async def do(self) -> None:
        await deferLater(self._clock, 5.0)


class LargeValues(LargeWork):
    """Two clients store values of 1 MB, over links of 10 Mbit/s between the members."""

    VALUE_BYTES: Final = 1_000_000
    speeds = Speeds(link_bytes=1_250_000)
    # A write follows the values in the log, one of each client. A transaction has two writes in this group.
    delay_seconds = 2 * 2 * VALUE_BYTES / speeds.link_bytes

    async def do(self) -> None:
        async def upload(key: str) -> None:
            clerk = self._context.make_clerk()
            for _ in range(5):
                await clerk.put(key, bytes(self.VALUE_BYTES), timeout=WORK_SECONDS_MAX)

        await wait_for_all([ensureDeferred(upload(f"{LARGE_PREFIX}{number}")) for number in range(2)])


class LargeAnswer(LargeWork):
    """A client reads a value of 2 MB over a link of 1.6 Mbit/s."""

    VALUE_BYTES: Final = 2_000_000
    speeds = Speeds()

    async def prepare(self) -> None:
        await self._clerk.put(LARGE_PREFIX, bytes(self.VALUE_BYTES))

    async def do(self) -> None:
        for name in self._cluster.groups[self._gid()]:
            self._cluster.hub.set_conditions(name, self._context.name, Conditions(bytes_per_second=200_000))
        assert await self._clerk.get(LARGE_PREFIX, timeout=15.0) == bytes(self.VALUE_BYTES)


class LargeTransactions(LargeWork):
    """Transactions of 50,000 puts, in one shard or in all."""

    async def do(self) -> None:
        prefix = one_of(self._random, (LARGE_PREFIX, "spread/"))
        steps = [Put(f"{prefix}{number}", "x" * 100) for number in range(50_000 // SCALE)]
        for _ in range(2):
            await self._clerk.transact((), steps, timeout=WORK_SECONDS_MAX)


class RangeDeletion(LargeWork):
    """One step deletes 300,000 keys."""

    async def prepare(self) -> None:
        await self._store(300_000 // SCALE)

    async def do(self) -> None:
        deletion = Step("d", LARGE_PREFIX, end=f"{LARGE_PREFIX}~")
        await self._clerk.router.execute(LARGE_PREFIX, Transaction((), (deletion,)), WORK_SECONDS_MAX)


class MassExpiry(LargeWork):
    """100,000 keys expire together, by their time to live or with one lease."""

    KEYS: Final = 100_000 // SCALE
    TTL_SECONDS: Final = 4.0

    async def prepare(self) -> None:
        if chance(self._random, 0.5):
            # The model lets all keys that are due expire in one entry, and the store only some.
            self._cluster.checker.migrations.model.forget([shard_of(LARGE_PREFIX, self._cluster.shards)])
            await self._store(self.KEYS, ttl=self.TTL_SECONDS)
        else:
            lease = await self._clerk.lease(self.TTL_SECONDS)
            await self._store(self.KEYS, lease=lease)
            lease.close()

    async def do(self) -> None:
        deadline, key = self._clock.seconds() + WORK_SECONDS_MAX, f"{LARGE_PREFIX}{self.KEYS - 1}"
        while await self._clerk.exists(key, timeout=WORK_SECONDS_MAX):
            assert self._clock.seconds() < deadline, f"{key} has not expired"
            await deferLater(self._clock, 0.5)


class ReturningMember(LargeWork):
    """A follower returns and needs a snapshot, while a client writes at an eighth of its link's speed, or more."""

    VALUES: Final = 75
    VALUE_BYTES: Final = 100_000
    WRITTEN_BYTES: Final = 25_000
    speeds = Speeds(link_bytes=1_000_000)
    log_bytes_max = 250_000
    lacks_member = True
    SECONDS_MAX: Final = 3 * VALUES * VALUE_BYTES / speeds.link_bytes

    async def prepare(self) -> None:
        gid = self._gid()
        self._member = next(name for name in self._cluster.groups[gid] if name != self._cluster.leader(gid))
        self._cluster.kill(self._member)
        await self._store(self.VALUES, "x" * self.VALUE_BYTES)

    async def do(self) -> None:
        cluster, gid = self._cluster, self._gid()
        cluster.restart(self._member)
        pause_seconds = one_of(self._random, (8, 0)) * self.WRITTEN_BYTES / self.speeds.link_bytes
        writing = True

        async def write() -> None:
            while writing:
                pause: Deferred[None] = deferLater(self._clock, pause_seconds)
                await self._clerk.put(LARGE_PREFIX, bytes(self.WRITTEN_BYTES), timeout=WORK_SECONDS_MAX)
                await pause

        written, stats = ensureDeferred(write()), cluster.running(self._member).member.parts.stats
        deadline, applied = self._clock.seconds() + self.SECONDS_MAX, inf
        # Only the sender of a snapshot keeps its log, so each new leader may have to send another one.
        while (returned := cluster.replica(self._member)) is None or returned.applied < applied:
            leaders = max(1, stats.leader_changes)
            assert stats.snapshots_installed <= leaders, f"{self._member} has installed several snapshots"
            assert self._clock.seconds() < deadline + (leaders - 1) * self.SECONDS_MAX, f"{self._member} is behind"
            applied = max(replica.applied for name in cluster.groups[gid] if (replica := cluster.replica(name)))
            await deferLater(self._clock, 0.5)
        writing = False
        await written


LARGE_WORK: Final[Mapping[str, type[LargeWork]]] = {
    "large-values": LargeValues,
    "large-answer": LargeAnswer,
    "large-transactions": LargeTransactions,
    "range-deletion": RangeDeletion,
    "mass-expiry": MassExpiry,
    "returning-member": ReturningMember,
}
