"""Clients that use watches, leases and locks, and check what these promise.

A watch must receive every change once and in order. The keys of a lease must exist until its client knows that the
lease is lost. A lock or a semaphore must never have too many holders.
"""

from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.locks import Lock
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.simulation.checkers.watched_changes import WatchedChanges
from twisted_kv.simulation.workloads.actor import ClerkOwner, ClientContext
from twisted_kv.simulation.workloads.fenced_writes import FencedWriter
from twisted_kv.simulation.world.world import between, chance, one_of

WATCH_SECONDS: Final = (0.3, 4.0)
"""The range of times for which a client watches before another one takes over."""
NEW_WATCH_SHARE: Final = 0.2
"""The share of clients that start a new watch instead of resuming the previous one."""
SHARED_WATCH_SHARE: Final = 0.5
"""Share of clients that have another watch of the same keys."""
WATCH_WAIT_SECONDS: Final = (0.05, 0.5)
EARLY_SECONDS_MAX: Final = 10.0
"""A watch may see a long command's change before the model does. After this long, it counts as never committed."""
WATCH_PAUSE_SHARE: Final = 0.05
WATCH_PAUSE_SECONDS: Final = (0.0, 1.0)

TTL_SECONDS: Final = (0.5, 1.0, 2.0)
"""The times to live of leases and locks."""
LEASED_KEYS_MAX: Final = 2
"""The maximum number of leased keys in each shard."""
READS_MAX: Final = 6
PUT_ATTEMPTS: Final = 2
"""A put is retried after a timeout, because its lease may already exist."""
REVOKED_SHARE: Final = 0.5
"""The share of leases that are revoked. For the rest, the client just disappears."""

LOCK_WAIT_SECONDS: Final = (None, None, 0.5, 3.0)
WRITES_MAX: Final = 5
WRITE_SECONDS: Final = (0.0, 0.4)
"""The range of delays before a write arrives."""
RELEASED_SHARE: Final = 0.7
"""The share of locks that are released. For the rest, the client just disappears."""
FENCED_SHARE: Final = 0.5
"""Share of holders that end with a transaction that requires the lock."""


class WatchingClient(ClerkOwner):
    """Watches all keys with a prefix, through a series of Clerks.

    Args:
        changes: checks what is received.

    Attributes:
        is_complete: whether it has received all changes; only after ``finish``.
    """

    def __init__(self, context: ClientContext, changes: WatchedChanges, prefix: str) -> None:
        super().__init__(context)
        self.violations = changes.violations
        self.is_complete = False
        self._changes = changes
        self._prefix = prefix
        self._position: str | None = None
        self._is_finishing = False

    def finish(self) -> None:
        """Keep watching until all changes have been received. Call this once nothing changes any more."""
        self._is_finishing = True

    @property
    def missing(self) -> str:
        """Changes that have not been received, as text."""
        return self._changes.missing()

    async def _run(self) -> None:
        while not self._stopping:
            await self._act()
        self.idle = True
        while not self.is_complete:
            await self._act()

    async def _act(self) -> None:
        if chance(self._random, NEW_WATCH_SHARE):
            self._position = one_of(self._random, (None, ""))
        if self._position is None:
            self._changes.begin()
        elif not self._position:
            self._changes.begin_with_state()
        clerk = self._make_clerk()
        other = clerk.watch(self._prefix)
        if chance(self._random, SHARED_WATCH_SHARE):
            # Both watches share their requests, although they begin at different positions.
            ensureDeferred(_read_all(other))
            await deferLater(self._clock, between(self._random, *WATCH_WAIT_SECONDS))
        else:
            other.close()
        watch = clerk.watch(self._prefix, after=self._position)
        started: list[None] = []

        def on_started(_: None) -> None:
            if not watch.is_closed:
                started.append(None)
                self._changes.started()

        watch.started.addCallbacks(on_started, lambda _: None)
        ends_at = self._clock.seconds() + between(self._random, *WATCH_SECONDS)
        while not self.is_complete and (self._is_finishing or self._clock.seconds() < ends_at):
            await self._receive(watch)
            self.is_complete = self._is_finishing and not self.missing
        if (started or self._position is not None) and chance(self._random, 0.5):
            self._position = watch.position  # the position also advances on responses without a change
        watch.close()
        other.close()
        await clerk.close()

    async def _receive(self, watch: KeyWatch) -> None:
        """Wait briefly for a change. Canceling the wait must not lose the change."""
        waiting = watch.next()
        timeout = self._clock.callLater(between(self._random, *WATCH_WAIT_SECONDS), waiting.cancel)
        try:
            change = await waiting
        except CancelledError:
            return
        except KVError as error:
            self.violations.append(f"a watch fails: {error!r}")
            await deferLater(self._clock, WATCH_WAIT_SECONDS[1])
            return
        finally:
            if timeout.active():
                timeout.cancel()
        ends_at = self._clock.seconds() + EARLY_SECONDS_MAX
        while self._changes.is_early(change) and self._clock.seconds() < ends_at:
            await deferLater(self._clock, WATCH_WAIT_SECONDS[0])
        self._changes.add(change)
        self._position = change.position
        if chance(self._random, WATCH_PAUSE_SHARE):
            await deferLater(self._clock, between(self._random, *WATCH_PAUSE_SECONDS))


async def _read_all(watch: KeyWatch) -> None:
    with suppress(KVError):
        async for _ in watch:
            pass


class LeaseClient(ClerkOwner):
    """Holds a series of leases, each with keys in several shards.

    Args:
        prefixes: the key prefixes, one for each shard.
        ahead: the fraction by which server clocks may run fast, or ``inf`` if they also jump.
        is_undisturbed: whether there are no faults, so no lease may be lost.
    """

    def __init__(self, context: ClientContext, prefixes: Sequence[str], ahead: float, is_undisturbed: bool) -> None:
        super().__init__(context)
        self._prefixes = prefixes
        self._ahead = ahead
        self._is_undisturbed = is_undisturbed
        self._count = 0

    async def _act(self) -> None:
        clerk = self._make_clerk()
        lease = await clerk.lease(one_of(self._random, TTL_SECONDS))
        self._count += 1
        stored = []
        for prefix in self._prefixes[: one_of(self._random, range(1, len(self._prefixes) + 1))]:
            for number in range(one_of(self._random, (1, LEASED_KEYS_MAX))):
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
            await lease.revoke_quietly()
        await clerk.close()

    async def _put(self, clerk: Clerk, key: str, lease: Lease) -> bool:
        """Put a leased key, retrying a few times. Return whether it is certainly stored."""
        for _ in range(PUT_ATTEMPTS):
            if self._stopping:
                break
            try:
                await clerk.put(key, "here", lease=lease, timeout=self._timeout)
                return True
            except BadRequest as error:
                self.violations.append(f"{key} cannot be put with lease {lease.number}: {error!r}")
                return False
            except KVError, CancelledError:
                continue
        return False

    async def _check(self, clerk: Clerk, key: str, lease: Lease) -> None:
        """Check that a key exists, unless its lease is lost or is reported lost within the clock drift."""
        try:
            value = await clerk.get(key, None, timeout=self._timeout)
        except KVError, CancelledError:
            return
        if value is None and not lease.is_lost and self._ahead != inf:
            read_at = self._clock.seconds()
            if self._ahead:
                await deferLater(self._clock, self._ahead * lease.ttl)
            if not lease.is_lost:
                self.violations.append(f"{key} was gone at {read_at:.3f} s, and its lease {lease.number} is not lost")


class ProtectedResource:
    """A resource that lock holders use. It rejects a token that is lower than the highest one it has seen.

    Args:
        holders_max: how many clients can hold the lock at the same time.
        ahead_seconds: the servers may let a lock expire earlier than its holder knows, by up to this time; ``inf``:
            their clocks jump, so nothing is certain.

    Attributes:
        violations: descriptions of the violations.
        uses: number of clients that have held the lock.
        tokens: the tokens of those clients.
    """

    def __init__(self, clock: IReactorTime, holders_max: int = 1, ahead_seconds: float = 0.0) -> None:
        self.holders_max = holders_max
        self.violations: list[str] = []
        self.uses = 0
        self.tokens: list[int] = []
        self._clock = clock
        self._ahead_seconds = ahead_seconds
        self._holders: dict[Lock, int] = {}
        self._highest = 0
        self._writer: Lock | None = None

    def enter(self, lock: Lock) -> None:
        """Record that a client has acquired the lock."""
        self.uses += 1
        self.tokens.append(lock.token)
        self._holders[lock] = lock.token
        holding = [other for other in self._holders if not other.is_lost]
        if len(holding) > self.holders_max:
            tokens = [self._holders[other] for other in holding]
            self._report_if_held(holding, f"{len(holding)} clients hold a lock of {self.holders_max}: {tokens}")

    def leave(self, lock: Lock) -> None:
        """Record that a client is releasing the lock."""
        del self._holders[lock]

    def write(self, lock: Lock, token: int) -> None:
        """Check a client's write, which may arrive late."""
        if token < self._highest:
            self._report_if_held([lock], f"the holder of token {token} comes after {self._highest}")
        elif token == self._highest and lock is not self._writer:
            self.violations.append(f"two holders have the token {token}")
        else:
            self._highest, self._writer = token, lock

    def _report_if_held(self, locks: Sequence[Lock], text: str) -> None:
        """Report a violation, unless one of these locks is reported lost within the time that clock drift allows."""
        if not self._ahead_seconds:
            self._report(locks, text)
        elif self._ahead_seconds != inf:
            self._clock.callLater(self._ahead_seconds, self._report, locks, text)

    def _report(self, locks: Sequence[Lock], text: str) -> None:
        if all(lock in self._holders and not lock.is_lost for lock in locks):
            self.violations.append(text)


class LockClient(ClerkOwner):
    """Repeatedly acquires and holds a lock."""

    def __init__(self, context: ClientContext, lock_name: str, resource: ProtectedResource) -> None:
        super().__init__(context)
        self.violations = resource.violations
        self._lock_name = lock_name
        self._resource = resource
        self._writer = FencedWriter(self._clock, self._random, self._timeout, (lock_name, "other"), self.violations)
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
        except KVError, CancelledError:
            pass
        else:
            await self._hold(clerk, lock)
        finally:
            self._acquiring = None
        await clerk.close()

    def _new_lock(self, clerk: Clerk) -> Lock:
        ttl, wait = one_of(self._random, TTL_SECONDS), one_of(self._random, LOCK_WAIT_SECONDS)
        if self._resource.holders_max > 1:
            return clerk.semaphore(self._lock_name, self._resource.holders_max, ttl=ttl, wait=wait)
        return clerk.lock(self._lock_name, ttl=ttl, wait=wait)

    async def _hold(self, clerk: Clerk, lock: Lock) -> None:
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
        if self._resource.holders_max == 1 and chance(self._random, FENCED_SHARE):
            try:
                write = one_of(self._random, (self._writer.write_under, self._writer.write_in_block))
                await write(clerk, lock, self._resource.tokens)
            except BadRequest as error:
                self.violations.append(f"a transaction cannot require a lock: {error!r}")
            except KVError, CancelledError:
                pass
        if chance(self._random, RELEASED_SHARE):
            await lock.release()
