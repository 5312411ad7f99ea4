"""Client-side leases, whose keys are deleted when the client stops renewing them.

A lease's keys can be in several shards. Each of those shards stores the lease under the same number.

A shard keeps a lease for at least its time to live, counted from when the client sent the last renewal. The client can
therefore use its own clock to decide whether the lease is still valid.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from math import ceil, inf
from typing import Any, Final, Protocol, TypeVar, cast, overload
from weakref import ref

from twisted.internet.defer import Deferred, DeferredList, TimeoutError, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.routing.leader_monitor import CHECK_SECONDS, SUSPECT_SECONDS
from twisted_kv.client.shared_work import SharedWork
from twisted_kv.common.constants import PING_AFTER_SECONDS, PING_SECONDS
from twisted_kv.common.scheduling.tasks import Occurrence, Timer
from twisted_kv.common.scheduling.twisted_internals import has_callbacks
from twisted_kv.errors import BadRequest, KVError, LeaseLost, OutcomeUnknown, Reason, WrongType, reason_of
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX, LeaseChange

T = TypeVar("T")

RELEASE_SECONDS: Final = 2.0
"""How long a closing client waits for the servers to delete its leased keys."""
RENEWALS: Final = 4
"""The number of renewals per time to live."""
SECONDS_LEFT_MIN: Final = 1e-3
CALL_SECONDS_MAX: Final = 1e8
"""Caps the timeout of lease requests, because a time to live can be longer than any valid timeout."""
TTL_DEFAULT_SECONDS: Final = 10.0
"""The default time to live for locks and queues."""
RECONNECT_SECONDS: Final = 2.0
"""The time that a default lease has left for a handshake and a renewal after an unresponsive connection is closed."""

# In the worst case, the connection falls silent just before a renewal. The route check times out and causes a ping.
assert (
    TTL_DEFAULT_SECONDS / RENEWALS + SUSPECT_SECONDS + CHECK_SECONDS + PING_SECONDS + RECONNECT_SECONDS
    <= TTL_DEFAULT_SECONDS
), "a lease with the default TTL must survive a silent connection"
assert PING_AFTER_SECONDS + PING_SECONDS + RECONNECT_SECONDS <= TTL_DEFAULT_SECONDS, "also without a route check"


class TimeSpan(Protocol):
    """A timedelta."""

    def total_seconds(self) -> float: ...


Seconds = float | TimeSpan


@overload
def in_seconds(time: Seconds) -> float: ...
@overload
def in_seconds(time: Seconds | None) -> float | None: ...
def in_seconds(time: Any) -> Any:
    """Convert a timedelta to seconds, and return any other value unchanged."""
    return time.total_seconds() if hasattr(time, "total_seconds") else time


def to_ms(seconds: Any, name: str = "a time to live") -> int:
    """Convert a duration to milliseconds, rounding up. ``name`` names it in error messages.

    Raises:
        WrongType, BadRequest: the duration is invalid.
    """
    seconds = in_seconds(seconds)
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise WrongType(f"{name} must be a number of seconds, not {type(seconds).__name__}")
    if not 0 < 1000 * seconds <= TTL_MS_MAX:
        raise BadRequest(f"{name} must be above 0 and at most 100 years")
    return ceil(1000 * seconds)


class AnyLease(Protocol):
    """A lease from any kind of Clerk: Deferred-based, asyncio or blocking."""

    @property
    def wrapped(self) -> Lease: ...


class Loss(Occurrence):
    """An event that fires when a lease or lock is lost.

    The event may never fire. To avoid leaking memory, ``wait`` drops earlier Deferreds that have no callbacks and that
    the program no longer references.
    """

    def wait(self) -> Deferred[Any]:
        # Iterate over a copy, because the garbage collector may cancel the Deferreds of discarded asyncio Futures.
        for unused in [ref(each) for each in [*self._observers] if not has_callbacks(each) and not each.called]:
            del self._observers[cast("Deferred[Any]", unused())]
            if (kept := unused()) is not None:
                self._observers[kept] = None
        return super().wait()


class _Part:
    """The state of a lease in one shard.

    Attributes:
        key: any key in the shard.
        renewed_at: when the last successful renewal was sent.
        is_renewing: whether a renewal is in flight.
    """

    def __init__(self, key: str, renewed_at: float) -> None:
        self.key = key
        self.renewed_at = renewed_at
        self.is_renewing = False


class Lease:
    """A lease that is renewed automatically until it is revoked or its Clerk is closed.

    Attributes:
        number: the lease's ID, which is the same in all shards.
        ttl: the number of seconds after which the lease's keys are deleted unless it is renewed.
        is_lost: whether the lease is lost, meaning that it was not revoked but can no longer be relied on.
        is_dropped: a function that is called before each renewal. If it returns True, the lease is revoked.
        on_missing: a function that is called if the revocation shows that the lease had ended unnoticed.
    """

    def __init__(self, router: KeyRouter, clock: IReactorTime, number: int, ttl: Seconds) -> None:
        self.number = number
        self.ttl = in_seconds(ttl)
        self.is_dropped: Callable[[], bool] = lambda: False
        self.on_missing: Callable[[], None] = lambda: None
        self._is_lost = self._is_ended = self._may_have_keys = False
        self._ttl_ms = to_ms(ttl)
        self._router = router
        self._clock = clock
        self._parts: dict[int, _Part] = {}
        # Each shard has its own, so that an unresponsive group does not delay keys in other groups.
        self._granting: defaultdict[int, SharedWork] = defaultdict(lambda: SharedWork(clock))
        self.renewal_timer = Timer(clock)
        self._loss = Loss()
        self._revoked: Deferred[None] | None = None

    @property
    def is_lost(self) -> bool:
        # The program can ask before the next check, which runs late if the process was suspended or busy. The lease
        # then stays lost, even if the answer to a renewal arrives afterwards.
        if not self._is_ended and self._clock.seconds() >= self._ends_at():
            self._is_lost = True
        return self._is_lost

    @property
    def seconds_left(self) -> float:
        """How many more seconds the lease is guaranteed to last if it cannot be renewed."""
        if self.is_lost or self._is_ended:
            return 0.0
        return min(self.ttl, self._ends_at() - self._clock.seconds())

    @property
    def is_ended(self) -> bool:
        """Whether the lease was lost or revoked."""
        return self._is_ended

    @property
    def wrapped(self) -> Lease:
        """This object. The lease wrappers of the other Clerks return their underlying Lease here."""
        return self

    @property
    def lost(self) -> Deferred[None]:
        """A new Deferred that fires when the lease can no longer be relied on, unless it was revoked."""
        return succeed(None) if self.is_lost else self._loss.wait()

    async def __aenter__(self) -> Lease:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await (self.revoke() if kind is None else self.revoke_quietly())

    def revoke_quietly(self) -> Deferred[None]:
        """Like ``revoke``, but never fail, so as not to hide the exception that has ended a ``with`` block."""
        return self.end(self._router.default_timeout())

    def revoke(self) -> Deferred[None]:
        """Revoke the lease and delete its keys. Canceling does not stop the revocation; call again to wait for it.

        Fails with OutcomeUnknown if the servers do not confirm the deletion within the Clerk's timeout. The revocation
        then continues in the background until the lease expires. A lost lease is not waited for.
        """
        return self.revoke_quietly().addCallback(self._check_revoked)

    def _check_revoked(self, _: None) -> None:
        if self._may_have_keys:
            raise OutcomeUnknown(
                "the servers have not confirmed the revocation; the lease's keys expire with the lease"
            )

    def end(self, wait_seconds: float = inf) -> Deferred[None]:
        """Revoke the lease, and wait at most ``wait_seconds`` for the servers."""
        if self._revoked is None and not self._parts:  # common after a finished job: there is nothing to wait for
            self.renewal_timer.stop()
            self._is_ended, self._revoked = True, succeed(None)
            return succeed(None)
        if self._revoked is None:
            self._revoked = ensureDeferred(self._revoke())
        waiting: Deferred[None] = Deferred()
        self._revoked.addBoth(_pass_on, waiting)
        if not waiting.called and wait_seconds != inf:
            waiting.addTimeout(wait_seconds, self._clock).addErrback(_ignore_timeout)
        return waiting

    def close(self) -> None:
        """Stop renewing the lease, and mark it as lost."""
        if not self._is_ended:
            self._is_lost = self._is_ended = True
            self.renewal_timer.stop()
            self._loss.happen()

    def give_back(self) -> Deferred[None]:
        """End the lease because its Clerk is closing: report it as lost to the program, and delete its keys."""
        if self._revoked is None and not self.is_lost:
            self.close()
            self._revoked = self._delete_keys().addCallback(lambda _: None)
        return self.end()

    async def include(self, key: str, deadline: float) -> None:
        """Grant the lease in a key's shard, unless that shard already has it.

        Raises:
            LeaseLost: the lease has ended.
        """
        shard = shard_of(key, await self._router.count_shards(deadline))

        def is_decided() -> bool:
            return self._is_ended or shard in self._parts

        await self._granting[shard].run(is_decided, lambda: self._grant(shard, key, deadline), deadline)
        if self._is_ended:
            raise LeaseLost("the lease has ended")

    async def _grant(self, shard: int, key: str, deadline: float) -> None:
        sent_at = await self._request(key, deadline)
        while self._parts and not self._is_ended and self._clock.seconds() >= sent_at + self.ttl:
            # The answer arrived too late to be relied on. Ask again, so that the other shards do not lose the lease.
            sent_at = await self._request(key, deadline)
        part = self._parts[shard] = _Part(key, sent_at)
        if not self._is_ended and (not self.renewal_timer.is_running or self._is_due(part)):
            self._check()
        self._refuse_if_ended(key)

    async def begin_with(self, key: str, send: Callable[[], Deferred[T]], deadline: float) -> T:
        """Grant a new lease in a key's shard together with a call that uses the lease, and return the call's result.

        ``send`` makes the call, which travels in the same request as the grant. In the rare case that the call is
        executed before the grant, it fails with LeaseLost. After any error, the caller must revoke the lease.
        """

        async def send_both() -> T:
            timeout = max(SECONDS_LEFT_MIN, deadline - self._clock.seconds())
            granted = self._router.change_lease(key, LeaseChange("grant", self.number, self._ttl_ms), timeout)
            sent = send()
            try:
                await granted
            except BaseException as error:
                sent.addErrback(lambda _: None).cancel()
                if isinstance(error, KVError) and error.definite:
                    self.forget()
                raise
            return await sent

        return await self.begin_by(key, send_both, deadline)

    async def begin_by(self, key: str, grant: Callable[[], Awaitable[T]], deadline: float) -> T:
        """Run a call that grants a new lease in a key's shard, and return its result.

        After an error, the caller must revoke the lease.

        Args:
            grant: a function that makes the call. It must call ``forget`` if the lease was definitely not granted.
        Raises:
            LeaseLost: the lease ended before the answer arrived.
        """
        shard = shard_of(key, await self._router.count_shards(deadline))
        if self._is_ended:
            raise LeaseLost("the lease has ended")
        sent_at = self._clock.seconds()
        # From now on a revocation must reach the shard, whether or not there is an answer.
        part = self._parts[shard] = _Part(key, inf)
        result = await grant()
        if self._parts and self._clock.seconds() >= sent_at + self.ttl / 2:
            # The call may have waited for an election, and the lease may have started only now.
            sent_at = self._clock.seconds()
            timeout = max(SECONDS_LEFT_MIN, deadline - sent_at)
            if await self._router.change_lease(key, LeaseChange("renew", self.number), timeout) is None:
                self.close()
        part.renewed_at = sent_at
        if self._parts and not self._is_ended:
            self._check()
        self._refuse_if_ended(key)
        return result

    def forget(self) -> None:
        """Record that no shard has this lease, so that revoking it needs no request."""
        self._parts = {}

    def _refuse_if_ended(self, key: str) -> None:
        """If the lease ended while it was being granted in a key's shard, revoke it there and raise LeaseLost."""
        if self._is_ended:
            # Otherwise, a key with this lease would remain for the whole time to live.
            revoked = self._router.change_lease(key, LeaseChange("revoke", self.number))
            revoked.addErrback(lambda failure: failure.trap(KVError))
            raise LeaseLost("the lease has ended")

    async def _request(self, key: str, deadline: float) -> float:
        """Grant or renew the lease in a key's shard. Return the time at which the request was sent."""
        sent_at = self._clock.seconds()
        timeout = max(SECONDS_LEFT_MIN, deadline - sent_at)
        try:
            await self._router.change_lease(key, LeaseChange("grant", self.number, self._ttl_ms), timeout)
        except BadRequest as error:
            # An earlier call whose answer was lost may have granted the lease, which could then expire at any moment.
            timeout = max(SECONDS_LEFT_MIN, deadline - self._clock.seconds())
            if await self._router.change_lease(key, LeaseChange("renew", self.number), timeout) is None:
                if reason_of(error) is not Reason.NUMBER_IN_USE:
                    raise
                return await self._request(key, deadline)
        return sent_at

    def _ends_at(self) -> float:
        """Return the time until which the client can rely on the lease."""
        oldest = inf
        for part in [*self._parts.values()]:  # copied atomically, because blocking clients call from other threads
            if part.renewed_at < oldest:
                oldest = part.renewed_at
        return oldest + self.ttl

    def _is_due(self, part: _Part) -> bool:
        """Return whether it is time to renew the lease in a shard."""
        return self._clock.seconds() >= part.renewed_at + self.ttl / RENEWALS / 2

    def _check(self) -> None:
        """Renew the lease in each shard where a renewal is due, and schedule the next check.

        Close the lease instead if it has expired, or revoke it if ``is_dropped`` returns True.
        """
        now, ends_at = self._clock.seconds(), self._ends_at()
        if self._is_lost or now >= ends_at:
            self.close()
            return
        if self.is_dropped():
            self.end()
            return
        renewed_at = min([part.renewed_at for part in self._parts.values() if not self._is_due(part)], default=now)
        self.renewal_timer.start(min(min(renewed_at, now) + self.ttl / RENEWALS, ends_at) - now, self._check)
        for part in self._parts.values():
            if not part.is_renewing and self._is_due(part):
                part.is_renewing = True
                ensureDeferred(self._renew(part, now))

    async def _renew(self, part: _Part, now: float) -> None:
        try:
            timeout = min(max(SECONDS_LEFT_MIN, part.renewed_at + self.ttl - now), CALL_SECONDS_MAX)
            renewed = await self._router.change_lease(part.key, LeaseChange("renew", self.number), timeout)
        except KVError:
            return  # the next check retries, until the lease expires
        finally:
            part.is_renewing = False
        if renewed is None or self._is_lost:
            self.close()
        part.renewed_at = now

    async def _revoke(self) -> None:
        self.renewal_timer.stop()
        self._is_ended = True
        deleted = self._delete_keys()
        # Do not wait for a lost lease. Its shard is often unresponsive, and the keys expire there anyway.
        if not self._is_lost:
            self._may_have_keys = True
            self._may_have_keys = not await deleted

    def _delete_keys(self) -> Deferred[bool]:
        """Revoke the lease in all its shards. Fire with whether all have confirmed it."""
        ends_at, parts, self._parts = self._ends_at(), self._parts, {}
        if not parts:
            return succeed(True)
        change = LeaseChange("revoke", self.number)
        timeout = min(self.ttl, CALL_SECONDS_MAX)
        requests = [self._router.change_lease(part.key, change, timeout) for part in parts.values()]

        def on_ended(results: Sequence[tuple[bool, Any]]) -> bool:
            if (True, False) in results and self._clock.seconds() < ends_at:
                self.on_missing()
            return all(succeeded for succeeded, _ in results)

        return DeferredList(requests, consumeErrors=True).addCallback(on_ended)


def _ignore_timeout(failure: Failure) -> None:
    failure.trap(TimeoutError)


def _pass_on(result: Any, waiting: Deferred[Any]) -> None:
    if not waiting.called:
        waiting.callback(result)


class NewLease(Deferred[Lease]):
    """The result of ``clerk.lease``, which can be awaited or used directly in ``async with``."""

    async def __aenter__(self) -> Lease:
        self._entered = await self
        return self._entered

    async def __aexit__(self, *error: object) -> None:
        await self._entered.__aexit__(*error)
