"""Writes that finish a job or depend on a lock, by clients that may be frozen or killed meanwhile."""

from collections.abc import Callable
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.optimistic import Tx
from twisted_kv.client.calls.transactions import Is, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import BadRequest, KVError, LeaseLost
from twisted_kv.simulation.world.world import between, chance, one_of

PREFIX: Final = "fenced/"
"""The prefix of all keys that these transactions write."""
FROZEN_SHARE: Final = 0.25
FROZEN_SECONDS: Final = (0.0, 1.5)
"""The range of times by which a freeze outlasts the client's time to live."""
PAUSED_SHARE: Final = 0.5
PAUSED_SECONDS: Final = (0.0, 3.0)
"""Like FROZEN_SECONDS, for a client whose clock stops too."""
KILLED_SHARE: Final = 0.15
KILLED_SECONDS: Final = (0.0, 0.03)
"""The range of delays between a function's return and its client's death."""


class FencedWriter:
    """Runs one client's fenced transactions, and checks their results.

    Args:
        tags: the tags of the keys. One of them is in the queue's shard.
        violations: the list to which descriptions of violations are added.
    """

    def __init__(
        self, clock: IReactorTime, random: Random, timeout: float, tags: tuple[str, ...], violations: list[str]
    ) -> None:
        self._clock = clock
        self._random = random
        self._timeout = timeout
        self._tags = tags
        self._violations = violations

    async def finish(self, clerk: Clerk, job: Any, tokens: list[int]) -> bool:
        """Finish a job together with a write, and return whether that certainly committed.

        ``tokens`` are the tokens of the job's workers so far.
        """
        keys = [f"{PREFIX}{{{tag}}}/{job.value}" for tag in self._tags]
        mark = f"{job.token};"

        async def write(tx: Tx) -> None:
            tx.append(one_of(self._random, keys), mark)
            tx.finish(job)

        is_committed = await self._transact(clerk, job.lease, write, job.token, tokens)
        if clerk.is_closed:
            return bool(is_committed)
        marks = "".join((await clerk.get_many(keys, timeout=self._timeout)).values())
        if marks.count(";") > 1 or (is_committed is not None and is_committed != (marks == mark)):
            outcome = {True: "committed", False: "refused", None: "unknown"}[is_committed]
            self._violations.append(f"the job {job.value} has the writes {marks!r}; that of {mark} was {outcome}")
        return bool(is_committed)

    async def write_under(self, clerk: Clerk, lock: Any, tokens: list[int]) -> None:
        """Store a lock's token while requiring the lock. ``tokens`` are the tokens of its holders so far."""
        key, token, before = f"{PREFIX}{{{one_of(self._random, self._tags)}}}/holder", lock.token, 0

        async def write(tx: Tx) -> None:
            nonlocal before
            before = int(await tx.get(key, 0))
            tx.put(key, str(token))
            tx.require(lock)

        is_committed = await self._transact(clerk, lock.lease, write, token, tokens)
        if is_committed and before > token:
            self._violations.append(f"the holder of token {token} has written after that of {before}")
        if is_committed is False and not clerk.is_closed and await clerk.get(key, timeout=self._timeout) == str(token):
            self._violations.append(f"the refused write of the holder of token {token} was executed")

    async def write_in_block(self, clerk: Clerk, lock: Any, tokens: list[int]) -> None:
        """Store a lock's token with an ordinary call in its ``with`` block, perhaps after an unnoticed loss."""
        key, mark = f"{PREFIX}{{{one_of(self._random, self._tags)}}}/holder", str(token := lock.token)
        writes: tuple[Callable[[], Deferred[Any]], ...] = (
            lambda: clerk.put(key, mark, timeout=self._timeout),
            lambda: clerk.put_many({key: mark, **{f"{key}/{n}": mark for n in range(3)}}, timeout=self._timeout),
            lambda: clerk.update(key, lambda _: mark, timeout=self._timeout),
            lambda: clerk.transact([Is(key, exists=False)], [Put(key, mark)], [Put(key, mark)], timeout=self._timeout),
        )
        lock.enter_block()
        try:
            if chance(self._random, PAUSED_SHARE):
                await self._pause_machine(lock)
            newest = max(tokens)
            await one_of(self._random, writes)()
        except LeaseLost as error:
            if not lock.is_lost:
                self._violations.append(f"a write in the block of token {token} was rejected, but the lock is held")
            if error.definite and not clerk.is_closed and await clerk.get(key, timeout=self._timeout) == mark:
                self._violations.append(f"the rejected write in the block of token {token} was executed")
        else:
            if newest > token:
                self._violations.append(f"the block of token {token} has written although {newest} had taken over")
        finally:
            lock.leave_block()

    async def _pause_machine(self, lock: Any) -> None:
        """Let a lock expire unnoticed, as on a virtual machine that is paused together with its clock."""
        seconds = lock.ttl + between(self._random, *PAUSED_SECONDS)
        lock.lease.renewal_timer.stop()
        lock.lease.ttl += seconds
        lock.guard.cancel()
        await deferLater(self._clock, seconds)

    async def _transact(self, clerk: Clerk, lease: Lease, write: Any, token: int, tokens: list[int]) -> bool | None:
        """Return True if the transaction committed, False after LeaseLost, and None if the outcome is unknown."""
        frozen = lease.ttl + between(self._random, *FROZEN_SECONDS) if chance(self._random, FROZEN_SHARE) else 0.0
        is_killed, newest = chance(self._random, KILLED_SHARE), 0

        def kill() -> None:
            lease.forget()  # so that it is not revoked
            clerk.close()

        async def function(tx: Tx) -> None:
            nonlocal frozen, newest
            await write(tx)
            if frozen:
                lease.renewal_timer.stop()
                seconds, frozen = frozen, 0.0
                await deferLater(self._clock, seconds)
            if is_killed:
                self._clock.callLater(between(self._random, *KILLED_SECONDS), kill)
            newest = max(tokens)

        try:
            await clerk.transaction(function, timeout=self._timeout + frozen)
        except LeaseLost:
            return False
        except BadRequest:
            raise
        except KVError, CancelledError:
            return None
        if newest > token:
            self._violations.append(f"the holder of token {token} has written although {newest} had taken over")
        return True
