"""Watches, leases and locks for asyncio: the objects of the Deferred client, with coroutines and Futures."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Self, TypeVar, cast, overload
from weakref import ref

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.client.calls import leases
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.lock_blocks import LockBlock
from twisted_kv.client.coordination import locks, once
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.errors import Closed

T = TypeVar("T")


def to_future(deferred: Deferred[T]) -> asyncio.Future[T]:
    """Return a Future for a Deferred's result. Cancelling the Future cancels the Deferred."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    deferred.addBoth(pass_result, future)
    future.add_done_callback(lambda done: deferred.cancel() if done.cancelled() else None)
    return future


def pass_result(result: Any, future: asyncio.Future[Any]) -> None:
    """Pass the result of a call to its Future. ``Deferred.asFuture`` is slower, and cancels one iteration later."""
    if future.done():
        return
    if isinstance(result, Failure):
        assert result.value is not None
        future.set_exception(result.value)
    else:
        future.set_result(result)


class LossFuture(asyncio.Future[None]):
    """A Future that completes if a lease is lost. The lease keeps it alive only while it has callbacks."""

    def __init__(self, lost: Deferred[None]) -> None:
        self._lost = lost
        super().__init__(loop=asyncio.get_running_loop())
        self._per_callback: list[LossFuture] = []
        lost.addBoth(self._on_lost, ref(self), self._per_callback)

    @staticmethod
    def _on_lost(result: Any, future: ref[LossFuture], kept: list[LossFuture]) -> None:
        if (alive := future()) is not None and not isinstance(result, Failure):
            pass_result(result, alive)
        kept.clear()

    def add_done_callback(self, function: Callable[[Self], object], /, *, context: Any = None) -> None:
        if not self.done():
            self._per_callback.append(self)
        super().add_done_callback(function, context=copy_context() if context is None else context)

    def remove_done_callback(self, function: Callable[[Self], object], /) -> int:
        count = super().remove_done_callback(function)
        del self._per_callback[:count]
        return count

    def cancel(self, msg: Any = None) -> bool:
        self._lost.cancel()
        return super().cancel(msg)

    def __del__(self) -> None:
        self._lost.cancel()


def keep_in(result: T, found: list[Any]) -> T:
    """Append a result to ``found`` unless it is None, and return it. For use as a callback."""
    if result is not None:
        found.append(result)
    return result


class Watch(AsyncIterator[Change]):
    """An iterator over changes to keys: ``async for change in clerk.watch("jobs/")``.

    Args:
        clerk: the Clerk, which must be kept alive for as long as the watch is in use.
    """

    def __init__(self, wrapped: KeyWatch, clerk: object = None) -> None:
        self._wrapped = wrapped
        self._clerk = clerk

    @property
    def started(self) -> asyncio.Future[None]:
        """A new Future that completes once no later change can be missed, or fails if the watch is rejected."""
        return to_future(self._wrapped.started)

    @property
    def position(self) -> str:
        """The position after the changes returned so far. To resume from it, use ``watch(after=position)``."""
        return self._wrapped.position

    @overload
    async def next(self, *, wait: None = None) -> Change: ...
    @overload
    async def next(self, *, wait: Seconds | None) -> Change | None: ...
    async def next(self, *, wait: Seconds | None = None) -> Change | None:
        """Return the next change, or None if there is none within ``wait`` seconds.

        Raises Unavailable if the servers cannot confirm that nothing has changed, and Closed if the watch is closed.
        """
        found: list[Change] = []
        try:
            return await to_future(self._wrapped.next(wait=wait).addCallback(keep_in, found))
        except asyncio.CancelledError:
            # A change may have arrived just as the wait was cancelled.
            self._wrapped.give_back(found)
            raise

    async def __anext__(self) -> Change:
        try:
            return await self.next()
        except Closed:
            if self._wrapped.is_closed:
                raise StopAsyncIteration from None
            raise

    def close(self) -> None:
        """Close the watch."""
        self._wrapped.close()

    async def __aenter__(self) -> Self:
        await to_future(Deferred.fromCoroutine(self._wrapped.__aenter__()))
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Lease:
    """A lease that is renewed automatically until it is revoked or its Clerk is closed.

    Attributes:
        wrapped: the Deferred client's lease.
    """

    def __init__(self, wrapped: leases.Lease) -> None:
        self.wrapped = wrapped

    @property
    def ttl(self) -> float:
        """The number of seconds after which the lease's keys are deleted unless it is renewed."""
        return self.wrapped.ttl

    @property
    def is_lost(self) -> bool:
        """Whether the lease is lost, meaning that it was not revoked but can no longer be relied on."""
        return self.wrapped.is_lost

    @property
    def lost(self) -> asyncio.Future[None]:
        """A new Future that completes when the lease can no longer be relied on."""
        return LossFuture(self.wrapped.lost)

    async def revoke(self) -> None:
        """Revoke the lease and delete its keys. Raises OutcomeUnknown if the servers do not confirm that."""
        await to_future(self.wrapped.revoke())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await (self.revoke() if kind is None else to_future(self.wrapped.revoke_quietly()))


class NewLease(Coroutine[Any, Any, Lease]):
    """The result of ``clerk.lease``: a coroutine that can also be used in ``async with``.

    Args:
        make: returns the lease of the Deferred client; called in the event loop.
    """

    def __init__(self, make: Callable[[], Deferred[leases.Lease]]) -> None:
        async def made() -> Lease:
            return Lease(await to_future(make()))

        self._making = made()

    def send(self, value: Any) -> Any:
        return self._making.send(value)

    def throw(self, *error: Any) -> Any:
        return self._making.throw(*error)

    def close(self) -> None:
        self._making.close()

    def __await__(self) -> Generator[Any, None, Lease]:
        return self._making.__await__()

    async def __aenter__(self) -> Lease:
        self._entered = await self._making
        return self._entered

    async def __aexit__(self, *error: object) -> None:
        await self._entered.__aexit__(*error)


class LockProperties:
    """The properties that the asyncio and blocking locks read from the Deferred client's lock, once it exists."""

    wrapped: locks.Lock | None = None

    @property
    def token(self) -> int:
        """A fencing token that increases with each holder, so a resource can reject earlier ones; 0 if not held."""
        return 0 if self.wrapped is None else self.wrapped.token

    @property
    def seconds_left(self) -> float:
        """How many more seconds the lock is guaranteed to be held if it cannot be renewed; 0 if it is not held."""
        return 0.0 if self.wrapped is None else self.wrapped.seconds_left

    @property
    def is_lost(self) -> bool:
        """Whether the lock is lost, meaning that it was not released but another client may now hold it."""
        return self.wrapped is not None and self.wrapped.is_lost

    def _leave_block(self) -> LockBlock | None:
        return None if self.wrapped is None else self.wrapped.leave_block()


class Lock(LockProperties, locks.NotAwaitable):
    """A named lock, held from ``acquire`` to ``release``: ``async with clerk.lock("deploy") as lock``.

    Args:
        make: a function that returns the Deferred client's lock. It is called in the event loop.
    """

    def __init__(self, make: Callable[[], locks.Lock]) -> None:
        self._make = make
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def lost(self) -> asyncio.Future[None]:
        """A new Future that completes when the lock is lost: it was not released, but another client may hold it.

        If the lock is not held yet, the Future applies to the next acquisition.
        """
        return LossFuture(self._open().lost)

    async def acquire(self) -> None:
        """Acquire the lock, waiting if necessary. Raises LockHeld if the wait times out."""
        wrapped = self._open()
        try:
            await to_future(wrapped.acquire())
        except asyncio.CancelledError:
            # It may have been acquired just as the wait was cancelled.
            await self._release_before_close(wrapped)
            raise

    async def release(self) -> None:
        """Release the lock so that the next client can acquire it."""
        if self.wrapped is not None:
            try:
                await to_future(self.wrapped.release())
            except asyncio.CancelledError:
                await self._release_before_close(self.wrapped)
                raise

    async def holders(self) -> locks.Holders:
        """Return the lock's holders and the number of waiting clients, without trying to acquire the lock."""
        return await to_future(self._make().holders())

    def _open(self) -> locks.Lock:
        loop = asyncio.get_running_loop()
        if self.wrapped is None or self._loop is not loop:
            self.wrapped, self._loop = self._make(), loop
        return self.wrapped

    async def _release_before_close(self, wrapped: locks.Lock) -> None:
        """Wait briefly for the release, since the program may close the Clerk next, which would cancel it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(leases.RELEASE_SECONDS):
                await to_future(wrapped.release())

    async def __aenter__(self) -> Self:
        await self.acquire()
        self._open().enter_block()
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        block = self._leave_block()
        await self.release()
        if kind is None and block is not None:
            block.raise_if_lost()


class Once(Lock):
    """A job that only one client should run: ``async with clerk.once("nightly", 43200, "web-1") as job``."""

    @property
    def done_by(self) -> Any:
        """The value of the client that did the work, or None if this client should do it now."""
        return None if self.wrapped is None else cast(once.Once, self.wrapped).done_by

    async def finish(self) -> None:
        """Mark the job as done until its ``within`` period ends. Has no effect if another client ran the job."""
        if self.wrapped is not None:
            await to_future(cast(once.Once, self.wrapped).finish())

    async def __aexit__(self, *error: object) -> None:
        self._leave_block()
        try:
            if error[0] is None:
                await self.finish()
        finally:
            await self.release()
