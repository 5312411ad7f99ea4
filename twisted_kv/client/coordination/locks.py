"""Locks, semaphores and elections, built from a queue of ordinary keys. Servers have no commands for them.

Each client that wants the lock creates its own key, attached to a lease. The clients with the oldest keys hold the
lock, and the other clients wait until a key ahead of theirs is deleted. Each holder's key has a higher creation
revision than the previous holder's, so that revision serves as the fencing token.
"""

from asyncio import _get_running_loop
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, TypeVar

import msgspec
from twisted.internet.defer import CancelledError, Deferred, TimeoutError, ensureDeferred, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.batching.pending_calls import check_timeout
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import RELEASE_SECONDS, SECONDS_LEFT_MIN, Lease, Loss, Seconds, in_seconds, to_ms
from twisted_kv.client.calls.lock_blocks import Fence, LockBlock
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import AnyStep, Delete, Get, Put, encode_transaction
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watched_changes import encode_position
from twisted_kv.client.coordination.watches import KeyWatch, checked_wait
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.errors import (
    BadRequest,
    KVError,
    LeaseLost,
    LockHeld,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
)
from twisted_kv.state_machine.commands import ShardPosition
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.transactions import READ_STEP, ByAge, Step, Transaction, TransactionResult

T = TypeVar("T")

GUARD_AFTER_SECONDS: Final = 1.0
"""A holder starts watching its key after this time, so that briefly held locks need no additional requests."""
REPEAT_SECONDS: Final = 0.1
"""The delay before retrying, if the lease ended before the lock was acquired."""
CONFIRM_SECONDS: Final = 2.0
"""After its wait times out, a client gives the store this long to confirm that others hold the lock."""
NUMBER_MAX: Final = 2**63 - 1


class Holders(msgspec.Struct, frozen=True):
    """A snapshot of a lock's holders and the number of waiting clients.

    Attributes:
        values: the holders' values, oldest first. For a lock or semaphore, each is "HOST:PID". For an election or
            ``once``, it is the value that the client passed. A dead client is included until its time to live expires.
        tokens: the holders' fencing tokens, in the same order.
        waiting: the number of clients that are waiting for the lock.
    """

    values: tuple[Any, ...]
    tokens: tuple[int, ...]
    waiting: int


async def read_holders(router: Router, prefix: str, holders_max: int, timeout: float | None) -> Holders:
    """Return the holders of the lock with this prefix."""
    end = end_of_prefix(prefix)
    oldest = Step(READ_STEP, prefix, end=end, by_age=ByAge(min(holders_max, NUMBER_MAX)))
    read = Transaction((), (oldest, Step(READ_STEP, prefix, end=end, keys_max=0)))
    found, (count, _) = (await router.read_steps(prefix, read, timeout)).results
    first = sorted([Entry(*stored) for stored in found], key=lambda entry: entry.created)[:holders_max]
    return Holders(tuple(each.value for each in first), tuple(each.created for each in first), count - len(first))


class QueuePosition(NamedTuple):
    """A client's position in a lock's queue.

    Attributes:
        token: the revision at which the client's key was created, or 0 if the key is gone.
        before: the keys directly ahead of the client's key, up to twice the maximum number of holders.
        revision: the shard's revision.
    """

    token: int
    before: Sequence[str]
    revision: int


def step_before(prefix: str, token: int, holders_max: int) -> Step:
    """Return the step that reads the waiters ahead of this client, for ``QueuePosition.before``."""
    by_age = ByAge(min(2 * holders_max, NUMBER_MAX), created_below=token)
    return Step(READ_STEP, prefix, end=end_of_prefix(prefix), lacks_values=True, by_age=by_age)


def keys_before(found: Sequence[Any], token: int, holders_max: int) -> Sequence[str]:
    """Return the keys directly ahead of this client's key, given the result of the ``step_before`` step.

    The result is sorted and filtered here, because servers that do not support ByAge return all keys in the queue.
    """
    created = sorted([(entry.created, entry.key) for entry in (Entry(*stored) for stored in found)])
    return [key for number, key in created if number < token][-2 * holders_max :]


async def read_position(
    router: Router, prefix: str, key: str, token: int, holders_max: int, timeout: float
) -> QueuePosition:
    """Return the position of a key in the queue."""
    steps = Step(READ_STEP, key, lacks_values=True), step_before(prefix, token, holders_max)
    result = await router.read_steps(prefix, Transaction((), steps), timeout)
    own, others = result.results
    return QueuePosition(
        0 if own is None else Entry(*own).created, keys_before(others, token, holders_max), result.revision
    )


class NotAwaitable:
    """A mixin that raises a helpful error if a lock is awaited by mistake.

    ``__await__`` is hidden from type checkers, so that they still report the mistake.
    """

    if not TYPE_CHECKING:

        def __await__(self):
            raise TypeError("a lock cannot be awaited: write `async with clerk.lock(…)`, or `await lock.acquire()`")


class Lock(NotAwaitable):
    """A named lock, held from ``acquire`` to ``release``: ``async with clerk.lock("deploy") as lock``.

    Args:
        ttl: the number of seconds after which another client can acquire the lock if this client dies.
        wait: the number of seconds to wait for the lock, or None to wait indefinitely.
        value: the value that identifies this holder to other clients.
        holders_max: the number of clients that can hold the lock at the same time.
        timeout: the timeout for each request to the servers, in seconds. Defaults to the Clerk's timeout.
        fence: whether the writes in a ``with`` block depend on the lock, and leaving the block reports its loss.

    Raises:
        WrongType, BadRequest: ``ttl``, ``wait`` or ``timeout`` is invalid.

    Attributes:
        token: a fencing token that increases with each holder, so that a resource can reject an earlier one. It is 0
            while the lock is not held.
        ttl: the time to live that was passed in.
    """

    _leave_seconds: float = RELEASE_SECONDS
    """How long a failed ``acquire`` waits for its key to be deleted."""

    def __init__(
        self,
        clerk: KeyCalls,
        watch_requests: WatchRequests,
        prefix: str,
        ttl: Seconds,
        wait: Seconds | None,
        value: Any = "",
        holders_max: int = 1,
        timeout: float | None = None,
        fence: bool = True,
    ) -> None:
        to_ms(ttl)
        self._wait = checked_wait(wait)
        if timeout is None:
            timeout = clerk.timeout
        invalid = check_timeout(timeout)
        if invalid is not None:
            raise invalid
        self.token = 0
        self._clerk = clerk
        self._router = clerk._router
        self._watch_requests = watch_requests
        self._clock = clerk._router.clock
        self._prefix = prefix
        self.ttl = in_seconds(ttl)
        self._value = value
        self._holders_max = holders_max
        self._timeout = timeout
        self.guard: Deferred[None] | None = None  # watches the holder's key
        self._loss = Loss()
        # Fires if the lock is released while ``acquire`` is waiting.
        self._ending: Deferred[None] | None = None
        self.lease: Lease | None = None
        self._released: Lease | None = None
        self._former_key = ""
        self._has_fence = fence
        self._block: LockBlock | None = None

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost, meaning that it was not released but another client may now hold it."""
        return self.token != 0 and self.lease is not None and self.lease.is_lost

    @property
    def seconds_left(self) -> float:
        """How many more seconds the lock is guaranteed to be held if it cannot be renewed; 0 if it is not held."""
        return 0.0 if not self.token or self.lease is None else self.lease.seconds_left

    @property
    def lost(self) -> Deferred[None]:
        """A new Deferred that fires when the lock is lost: it was not released, but another client may hold it.

        If the lock is not held yet, the Deferred applies to the next acquisition.
        """
        return succeed(None) if self.is_lost else self._loss.wait()

    async def __aenter__(self) -> Self:
        await self.acquire()
        # Twisted's asyncio reactor runs all timers in the context of the code that has scheduled one last.
        self.enter_block(outlasts_loss=_get_running_loop() is None)
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        block = self.leave_block()
        await self.release()
        if kind is None and block is not None:
            block.raise_if_lost()

    def enter_block(self, outlasts_loss: bool = True) -> None:
        """Make the Clerk's writes in the calling thread or task depend on this lock, if it is held."""
        lease = self.lease
        if self._has_fence and lease is not None:
            self._block = LockBlock(self._router, self._lock_fence(), lease, outlasts_loss)

    def leave_block(self) -> LockBlock | None:
        """Undo ``enter_block``, and return the block. The caller must then release the lock."""
        if (block := self._block) is not None:
            block.leave()
        return block

    def acquire(self) -> Deferred[None]:
        """Acquire the lock. Fails with LockHeld if the wait times out, or LeaseLost if ``release`` interrupts it.

        If the store does not respond, the error is a plain Unavailable.
        """
        return ensureDeferred(self._acquire())

    def holders(self) -> Deferred[Holders]:
        """Fire with the lock's holders and the number of waiting clients, without trying to acquire the lock."""
        return ensureDeferred(read_holders(self._router, self._prefix, self._holders_max, self._timeout))

    def release(self) -> Deferred[None]:
        """Release the lock. Canceling does not stop the release; call again to wait for it.

        Fires even if no server responds within the timeout. The release then continues in the background until the time
        to live expires. Writes that a ``with`` block has started are completed first.
        """
        if (block := self._block) is not None:
            block.is_released = True
            if block.writes and not block.is_lost:
                block.written.wait().addCallback(lambda _: self._release())  # even if the caller cancels its wait
                return block.written.wait().addCallback(lambda _: self._release())
        return self._release()

    def _release(self) -> Deferred[None]:
        if self._block is not None:
            self._block.before_revoking()
        if self.guard is not None:
            self.guard.cancel()
            self.guard = None
        self._released, self.lease, self.token = self.lease or self._released, None, 0
        if self._ending is not None:
            self._ending.callback(None)
        if self._released is None:
            return succeed(None)
        return self._released.end(self._timeout)

    def _lock_fence(self) -> Fence:
        """Return the Fence with which ``Tx.require`` checks that this client still holds the lock."""
        lease = self.lease
        key = self._prefix if lease is None else self._key_of(lease)
        return Fence(key, self.token, f"this client does not hold {self._prefix!r} any more")

    async def _acquire(self) -> None:
        if self.is_lost:
            raise BadRequest("this lock was lost: release it before you request it again")
        if self.lease is not None:
            raise BadRequest("this lock is held, or requested already: make one for each holder")
        ends_at = None if self._wait is None else self._clock.seconds() + self._wait
        token = revision = 0
        has_waited = False
        while not token:
            lease = self.lease = await self._clerk.lease(self.ttl)
            try:
                if has_waited:
                    await self._router.pause(REPEAT_SECONDS)
                    if ends_at is not None and self._clock.seconds() >= ends_at:
                        raise Unavailable(
                            f"could not get {self._prefix!r}, waited for {self._wait:g} s: the lease of {self.ttl:g} s "
                            "ended before the store answered; choose a longer ttl, or try again"
                        )
                token, revision = await self._queue(lease, ends_at, has_waited)
            except LeaseLost:
                # The servers were unreachable for longer than the time to live, or somebody deleted the key.
                lease.end()
                self._former_key = self._key_of(lease)
                has_waited = True
            except Exception as error:
                # Other clients wait until this client's key is deleted. After a timeout, it is deleted in the
                # background.
                leaving = self.release() if self.lease is lease else lease.end(self._timeout)
                if isinstance(error, LockHeld) or not isinstance(error, Unavailable | Overloaded):
                    # Canceling this wait replaces the error with CancelledError, because a caller might retry after any
                    # other error.
                    with suppress(TimeoutError):
                        await leaving.addTimeout(self._leave_seconds, self._clock)
                raise
            if self.lease is not lease:
                raise LeaseLost("this lock was released while it was requested")
        self.token = token
        if self._block is not None and not self._block.is_left:
            self._block.hold(self._lock_fence(), lease)
        else:
            self._block = None
        guard = self.guard = ensureDeferred(self._wait_for_deletion(lease, token, revision))
        guard.addCallbacks(lambda _: lease.close(), lambda failure: failure.trap(CancelledError, KVError))
        lease.lost.addCallback(self._on_lost, lease, guard)

    def _on_lost(self, _: None, lease: Lease, guard: Deferred[None]) -> None:
        guard.cancel()
        if self.lease is lease:
            self._loss.happen()

    async def _wait_for_deletion(self, lease: Lease, token: int, revision: int) -> None:
        """Wait until this holder's key is deleted, which passes the lock to another client."""
        await deferLater(self._clock, GUARD_AFTER_SECONDS)
        watch = await self._watch(self._key_of(lease), revision)
        try:
            async for change in watch:
                is_deleted = change.value is None
                # A change without a key means that changes may have been missed.
                if is_deleted and (change.key or not await self._is_queued(lease, token)):
                    break
        except GeneratorExit:
            raise  # the held lock is being garbage-collected; closing its watch would resume this coroutine
        except BaseException:
            watch.close()
            raise
        watch.close()

    async def _is_queued(self, lease: Lease, token: int) -> bool:
        while True:
            try:
                return (await self._read_position(lease, token)).token == token
            except KVError as error:
                if not error.retryable:
                    raise
            await self._router.pause(GUARD_AFTER_SECONDS)

    async def _read_position(self, lease: Lease, token: int, seconds_max: float = inf) -> QueuePosition:
        key, timeout = self._key_of(lease), min(self._timeout, seconds_max)
        return await read_position(self._router, self._prefix, key, token, self._holders_max, timeout)

    def _key_of(self, lease: Lease) -> str:
        return f"{self._prefix}{lease.number:016x}"

    async def _repeat(
        self, call: Callable[[], Awaitable[T]], lease: Lease, ends_at: float | None, has_waited: bool
    ) -> T:
        """Make a call, and return its result.

        If ``has_waited`` is true, this client has already been in the lock's queue. The call is then retried during an
        outage, until ``ends_at`` or until the lease ends.
        """
        while True:
            try:
                return await call()
            except Unavailable, Overloaded, OutcomeUnknown:
                left = inf if ends_at is None else ends_at - self._clock.seconds()
                if not has_waited or left <= 0 or self._router.is_closed:
                    raise
            await self._router.pause(min(GUARD_AFTER_SECONDS, left, lease.seconds_left))
            if lease.is_ended:
                raise LeaseLost("the lease has ended")

    async def _enter(self, lease: Lease, ends_at: float | None, has_waited: bool) -> tuple[int, QueuePosition | None]:
        """Add this client's key to the lock's queue.

        Return the fencing token, and the key's position in the queue, or None if the position needs a separate read.
        """
        key = self._key_of(lease)
        # After an outage, servers keep the previous lease's key for a while, and this client would wait for it.
        former: list[AnyStep] = [Delete(self._former_key)] if self._former_key else []
        steps = (*former, Put(key, self._value, lease=lease), Get(key))
        *first, put, get = encode_transaction((), steps, (), VALUE_BYTES_CEILING)[1].then
        transaction = Transaction((), (*first, step_before(self._prefix, NUMBER_MAX, self._holders_max), put, get))

        async def request() -> TransactionResult:
            deadline = self._clock.seconds() + self._timeout

            def send() -> Deferred[TransactionResult]:
                return self._router.execute(key, transaction, max(SECONDS_LEFT_MIN, deadline - self._clock.seconds()))

            if not has_waited:
                return await lease.begin_with(key, send, deadline)
            await lease.include(key, deadline)
            return await send()

        try:
            done = await self._repeat(request, lease, ends_at, has_waited)
        except OutcomeUnknown as error:  # the lock is not held, because the key's lease ends now
            if self._router.is_closed:
                raise closed_error() from error
            raise Unavailable(f"no answer to the request for {self._prefix!r}: try again") from error
        others, _, own = done.results[-3:]
        token = Entry(*own).created
        # If an earlier attempt created the key, the newest keys may be behind it.
        is_last = token == done.revision
        return token, QueuePosition(
            token, keys_before(others, token, self._holders_max), done.revision
        ) if is_last else None

    async def _queue(self, lease: Lease, ends_at: float | None, has_waited: bool) -> tuple[int, int]:
        """Join the lock's queue, and wait until this client holds the lock.

        Return the fencing token, and a revision at which this client held the lock.
        """
        token, known = await self._enter(lease, ends_at, has_waited)

        def seconds_left() -> float:
            return inf if ends_at is None else max(0.0, ends_at - self._clock.seconds())

        def read() -> Awaitable[QueuePosition]:
            return self._read_position(lease, token, seconds_left() + CONFIRM_SECONDS)

        while True:
            position = await self._repeat(read, lease, ends_at, has_waited=True) if known is None else known
            if lease.is_ended or position.token != token:
                raise LeaseLost("the lease has ended")
            if len(position.before) < self._holders_max:
                return token, position.revision
            if not seconds_left():
                raise LockHeld(f"others hold {self._prefix!r}, waited for {self._wait:g} s: try again")
            await self._wait_for_change(position, lease, seconds_left())
            known = None

    async def _wait_for_change(self, position: QueuePosition, lease: Lease, seconds: float) -> None:
        """Wait until this client may have become a holder, for at most ``seconds``.

        This client can become a holder only after one of the ``holders_max`` keys directly ahead of its own is deleted,
        so it watches those keys. Only the first waiters of a semaphore watch the whole queue. A change therefore wakes
        a limited number of clients.
        """
        keys = [*position.before[-self._holders_max :], self._key_of(lease)]
        if self._holders_max == 1:
            prefixes = keys[:1]
        else:
            prefixes = [self._prefix] if len(position.before) < 2 * self._holders_max else keys
        watches = [await self._watch(prefix, position.revision) for prefix in prefixes]
        ending: Deferred[None] = Deferred()
        self._ending = ending
        awaited = {*keys}
        deletions = first_of([ensureDeferred(self._wait_for_deletion_of(watch, awaited)) for watch in watches])
        waits: list[Deferred[Any]] = [deletions, lease.lost, ending]
        if seconds != inf:
            waits.append(deferLater(self._clock, seconds))
        try:
            first = await first_of(waits)
        except GeneratorExit:
            watches = []  # they are being garbage-collected with this coroutine; closing them would resume it
            raise
        finally:
            for watch in watches:
                watch.close()
            if self._ending is ending:
                self._ending = None
        if first in (1, 2):
            raise LeaseLost("the lease has ended")

    async def _wait_for_deletion_of(self, watch: KeyWatch, keys: Collection[str]) -> None:
        """Wait until one of these keys is deleted, or until the watch reports that it may have missed changes."""
        async for change in watch:
            if change.value is None and (not change.key or change.key in keys):
                return

    async def _watch(self, prefix: str, revision: int) -> KeyWatch:
        """Watch the keys with a prefix after a revision."""
        shards = await self._router.count_shards(self._clock.seconds() + self._timeout)
        after = encode_position(self._router.cluster, [ShardPosition(shard_of(self._prefix, shards), revision + 1)])
        return KeyWatch(self._watch_requests, prefix, after=after)


def first_of(waits: Sequence[Deferred[Any]]) -> Deferred[int]:
    """Fire with the index of the first Deferred to fire, or fail with its error. The others are then canceled."""

    def end(result: Any, index: int) -> None:
        if not done.called:
            if isinstance(result, Failure):
                done.errback(result)
            else:
                done.callback(index)
            cancel(done)

    def cancel(_: Deferred[int]) -> None:
        for wait in waits:
            wait.cancel()

    done: Deferred[int] = Deferred(cancel)
    for index, wait in enumerate(waits):
        wait.addBoth(end, index)
    return done
