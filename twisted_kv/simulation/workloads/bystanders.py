"""Checks failure isolation: while one group is down, calls that do not need it succeed in bounded time.

A *bystander* is a client whose checked calls do not need the failed group. It uses the other clients' accounts. Its
Clerk also keeps making calls that need the failed group, or keys that the group left locked, so that both kinds of
calls share every queue in the Clerk and the leaders.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from twisted.internet import defer
from twisted.internet.task import deferLater

from twisted_kv.client.calls.optimistic import Tx
from twisted_kv.client.calls.transactions import Enqueue, Increment
from twisted_kv.errors import KVError
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.cross_shard import ACCOUNTS, PREFIX
from twisted_kv.simulation.world.world import between, one_of, shuffled
from twisted_kv.state_machine.key_shards import shard_of

GRACE_SECONDS: Final = 2.5
"""The delay before checks start. Until they abort, the first transactions that need a failed group keep their locks."""
PAUSED_SECONDS: Final = 1.5
"""If a backup is running when a group goes down, it pauses new locks for this long. Transactions then begin later."""
BOUND_SECONDS: Final = 1.5
"""The time limit for a call.

It allows for waiting for one more transaction that needs the failed group, from a leader that has not noticed the
failure yet.
"""
INSISTING_CALLS: Final = 6
INSISTING_SECONDS: Final = 3.0
KEYS: Final = [*ACCOUNTS, *[f"{PREFIX}spare{number}" for number in range(7)]]
QUEUES: Final = [f"bystanders{number}" for number in range(4)]


class Bystander(ClerkOwner):
    """Repeatedly makes calls that need only healthy groups and keys. It never changes an account's balance.

    Args:
        on_checked: called for each call that had to succeed.
        has_backup: returns whether a backup is being taken.
    """

    def __init__(
        self, context: ClientContext, cluster: Cluster, on_checked: Callable[[], None], has_backup: Callable[[], bool]
    ) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        self._cluster = cluster
        self._on_checked = on_checked
        self._has_backup = has_backup
        self._insisting = 0
        self._leaders: dict[int, str | None] = {}
        self._changed_at = self._grace_ends_at = 0.0

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, 0.02, 0.15))
        down = self._observe()
        if down is None:
            return
        free = [key for key in KEYS if self._gid_of(key) != down and not self._is_locked_by(key, down)]
        self._insist(free, [key for key in KEYS if key not in free])
        if len(free) < 2 or self._clock.seconds() < self._grace_ends_at:
            return
        keys, changed_at = shuffled(self._random, free)[:2], self._changed_at
        name, call = one_of(self._random, [*self._calls(keys, down).items()])
        try:
            await call()
        except (KVError, defer.TimeoutError) as error:
            if self._observe() == down and self._changed_at == changed_at:
                self.violations.append(f"while group {down} was down, {name} on {keys} failed: {error!r}")
        self._on_checked()

    def _calls(self, keys: Sequence[str], down: int) -> dict[str, Callable[[], Awaitable[Any]]]:
        clerk, steps = self._clerk, [Increment(key, 0) for key in keys]

        async def rewrite(tx: Tx) -> None:
            tx.put(keys[0], await tx.get(keys[0], "0"))
            tx.increment(keys[1], 0)

        async def do_job(name: str) -> None:
            await clerk.transact((), [steps[0], Enqueue(name, "")], timeout=BOUND_SECONDS)
            job = await clerk.queue(name).next().addTimeout(BOUND_SECONDS, self._clock)
            await job.finish()

        calls: dict[str, Callable[[], Awaitable[Any]]] = {
            "an increment": lambda: clerk.increment(keys[0], 0, timeout=BOUND_SECONDS),
            "an atomic read": lambda: clerk.get_many(keys, atomic=True, timeout=BOUND_SECONDS),
            "a transaction": lambda: clerk.transact((), steps, timeout=BOUND_SECONDS),
            "a function": lambda: clerk.transaction(rewrite, timeout=2 * BOUND_SECONDS),
        }
        if queues := [name for name in QUEUES if self._gid_of(f"{{{name}}}") != down]:
            calls["a job"] = lambda: do_job(queues[0])
        return calls

    def _insist(self, free: Sequence[str], blocked: Sequence[str]) -> None:
        """Keep transactions pending that each need a free key and a blocked one, and add a job to a queue."""

        def on_end(_: Any) -> None:
            self._insisting -= 1

        while free and blocked and self._insisting < INSISTING_CALLS:
            self._insisting += 1
            steps = [Increment(one_of(self._random, keys), 0) for keys in (free, free, blocked)]
            job = Enqueue(one_of(self._random, QUEUES), "")
            self._clerk.transact((), [*steps, job], timeout=INSISTING_SECONDS).addBoth(on_end)

    def _observe(self) -> int | None:
        """Record any leader changes. Return the gid of the group that is down if there is exactly one, or else None."""
        cluster = self._cluster
        leaders = {
            gid: cluster.leader(
                gid, [name for name in members if name in cluster.alive and not cluster.is_paused(name)]
            )
            for gid, members in cluster.groups.items()
        }
        if leaders != self._leaders:
            self._leaders, self._changed_at = leaders, self._clock.seconds()
            self._grace_ends_at = self._changed_at + GRACE_SECONDS + PAUSED_SECONDS * self._has_backup()
        down = [gid for gid, leader in leaders.items() if leader is None]
        return down[0] if len(down) == 1 and down[0] > 0 else None

    def _gid_of(self, key: str) -> int:
        shards = self._cluster.newest_configuration().shards
        return shards[shard_of(key, len(shards))]

    def _is_locked_by(self, key: str, coordinator: int) -> bool:
        leader = self._leaders[self._gid_of(key)]
        assert leader is not None
        cross_shard, shards = self._cluster.machine(leader).cross_shard, self._cluster.newest_configuration().shards
        return any(
            shards[lock.id[0]] == coordinator and key in cross_shard.access_of(lock).used.names
            for lock in cross_shard.locks()
        )
