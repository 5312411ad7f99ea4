"""Blocking wrappers for the Deferred client's watches, leases and locks, which run in the background thread."""

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, Self, TypeVar, cast, overload

from twisted.internet.defer import Deferred, maybeDeferred, succeed

from twisted_kv.adapters.asyncio_coordination import LockProperties, keep_in
from twisted_kv.client.calls import leases
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.coordination import locks, once
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.errors import BadRequest, Closed, KVError

T = TypeVar("T")


class Background(Protocol):
    """The parts of the blocking Clerk that these objects need."""

    def _call(self, call: Callable[[Any], Deferred[T]]) -> T:
        """Call a function with the Deferred client in the background thread, and wait for its result."""

    def _start(self, call: Callable[[Any], Deferred[T]]) -> Future[T]:
        """Call a function with the Deferred client in the background thread, without waiting."""


class OfClient:
    """An object that belongs to one Deferred client. After a fork, only the parent process can use it.

    Watches, leases and jobs are created in the background thread, by the call that returns them, because each
    additional switch to that thread costs about as much as a request.
    """

    def __init__(self, background: Background, client: Any) -> None:
        self._background = background
        self._client = client

    def _ask(self, step: Callable[[], Deferred[T]]) -> T:
        """Call ``step`` in the background thread, and return its result.

        Raises:
            BadRequest: this is a forked child, where the step would never complete.
        """
        return self._background._call(partial(self._in_own_process, step))

    def _in_own_process(self, step: Callable[[], Deferred[T]], client: Any) -> Deferred[T]:
        if client is not self._client:
            raise self._parents_error()
        return step()

    def _parents_error(self) -> BadRequest:
        kind = type(self).__name__.lower()
        return BadRequest(f"this {kind} belongs to the parent process: make another one after a fork")

    def _do(self, step: Callable[[], Any]) -> None:
        """Call ``step`` in the background thread and wait for it. Does nothing in a forked child."""

        def take(client: Any) -> Deferred[Any]:
            return maybeDeferred(step) if client is self._client else succeed(None)

        try:
            self._background._call(take)
        except Closed:
            return  # the closed client has already ended all its watches and leases
        except KVError, RuntimeError:
            raise
        except BaseException:
            # An interrupt, such as Ctrl-C, may have cancelled the step before it started. Repeating it is safe.
            self._background._start(take)
            raise


class Watch(OfClient, Iterator[Change]):
    """An iterator over changes to keys: ``for change in clerk.watch("jobs/")``. Another thread can close it.

    Args:
        wrapped: the Deferred client's watch.

    Attributes:
        started: an Event that is set once no later change can be missed. It is also set if the watch is rejected, in
            which case waiting for the next change raises the error.
    """

    def __init__(self, background: Background, client: Any, wrapped: KeyWatch) -> None:
        super().__init__(background, client)
        self.started = threading.Event()
        self._wrapped = wrapped
        set_when(wrapped.started, self.started)

    @property
    def position(self) -> str:
        """The position after the changes returned so far. To resume from it, use ``watch(after=position)``."""
        return self._background._call(lambda _: succeed(self._wrapped.position))

    @overload
    def next(self, *, wait: None = None) -> Change: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Change | None: ...
    def next(self, *, wait: Seconds | None = None) -> Change | None:
        """Return the next change, or None if there is none within ``wait`` seconds.

        Raises Unavailable if the servers cannot confirm that nothing has changed, and Closed if the watch is closed.
        """
        found: list[Change] = []
        try:
            return self._ask(lambda: self._wrapped.next(wait=wait).addCallback(keep_in, found))
        except KVError:
            raise
        except BaseException:
            # An interrupt, such as Ctrl-C. A change may have come at the same moment.
            with suppress(KVError):
                self._do(lambda: self._wrapped.give_back([found.pop()] if found else []))
            raise

    def __next__(self) -> Change:
        try:
            return self.next()
        except Closed:
            if self._wrapped.is_closed:
                raise StopIteration from None
            raise

    def close(self) -> None:
        """Close the watch."""
        self._do(self._wrapped.close)

    def __enter__(self) -> Self:
        self._ask(lambda: Deferred.fromCoroutine(self._wrapped.__aenter__()))
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lease(OfClient):
    """A lease that is renewed automatically until it is revoked or its Clerk is closed.

    Attributes:
        lost: an Event that is set when the lease can no longer be relied on, unless it was revoked.
    """

    def __init__(self, background: Background, client: Any, wrapped: leases.Lease) -> None:
        super().__init__(background, client)
        self.lost = threading.Event()
        self._wrapped = wrapped
        self._process = os.getpid()
        set_when(wrapped.lost, self.lost, background)

    @property
    def wrapped(self) -> leases.Lease:
        """The lease of the Deferred client. Raises BadRequest after a fork, since only the parent renews it."""
        if self._process != os.getpid():
            raise self._parents_error()
        return self._wrapped

    @property
    def ttl(self) -> float:
        """The number of seconds after which the lease's keys are deleted unless it is renewed."""
        return self._wrapped.ttl

    @property
    def is_lost(self) -> bool:
        """Whether the lease is lost, meaning that it was not revoked but can no longer be relied on."""
        return self._wrapped.is_lost

    def revoke(self) -> None:
        """Revoke the lease and delete its keys. Raises OutcomeUnknown if the servers do not confirm that."""
        self._do(self._wrapped.revoke)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.revoke()
        else:
            self._do(self._wrapped.revoke_quietly)


class Lock(OfClient, LockProperties):
    """A named lock, held from ``acquire`` to ``release``: ``with clerk.lock("deploy") as lock``.

    Args:
        make: a function that takes a Deferred client and returns its lock.

    Attributes:
        lost: an Event that is set when the lock is lost: it was not released, but another client may hold it. Acquiring
            the lock again clears the Event.
    """

    def __init__(self, background: Background, make: Callable[[Any], locks.Lock]) -> None:
        super().__init__(background, None)
        self.lost = threading.Event()
        self._make = make
        self._next_loss: Deferred[None] | None = None

    def acquire(self) -> None:
        """Acquire the lock, waiting if necessary. Raises LockHeld if the wait times out."""
        try:
            self._background._call(self._acquire)
        except KVError:
            raise  # Nothing was acquired. Another thread may hold the lock with this object.
        except BaseException:
            # It may have been acquired just as an interrupt, such as Ctrl-C, arrived.
            self.release()
            raise

    def release(self) -> None:
        """Release the lock so that the next client can acquire it."""
        if self.wrapped is not None:
            self._do(self.wrapped.release)

    def holders(self) -> locks.Holders:
        """Return the lock's holders and the number of waiting clients, without trying to acquire the lock."""
        return self._background._call(lambda client: self._make(client).holders())

    def __enter__(self) -> Self:
        self.acquire()
        assert self.wrapped is not None
        self.wrapped.enter_block()
        self._process = os.getpid()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        block = self._leave_block()
        self.release()
        if kind is None and block is not None and self._process == os.getpid():  # a forked child never held it
            block.raise_if_lost()

    def _acquire(self, client: Any) -> Deferred[None]:
        if self.wrapped is None or client is not self._client:
            self.wrapped, self._client, self._next_loss = self._make(client), client, None
        wrapped = self.wrapped
        return wrapped.acquire().addCallback(self._on_acquired, wrapped)

    def _on_acquired(self, _: None, wrapped: locks.Lock) -> None:
        self.lost.clear()
        if self._next_loss is None or self._next_loss.called:
            self._next_loss = wrapped.lost
            set_when(self._next_loss, self.lost, self._background)


class Once(Lock):
    """A job that only one client should run: ``with clerk.once("nightly", 43200, "web-1") as job``."""

    @property
    def done_by(self) -> Any:
        """The value of the client that did the work, or None if this client should do it now."""
        return None if self.wrapped is None else cast(once.Once, self.wrapped).done_by

    def finish(self) -> None:
        """Mark the job as done until its ``within`` period ends. Has no effect if another client ran the job."""
        wrapped = self.wrapped
        if wrapped is not None:
            self._ask(lambda: cast(once.Once, wrapped).finish())

    def __exit__(self, *error: object) -> None:
        self._leave_block()
        try:
            if error[0] is None:
                self.finish()
        finally:
            self.release()


def set_when(happened: Deferred[None], event: threading.Event, needed: object = None) -> None:
    """Set an event when a Deferred fires.

    Args:
        needed: a Clerk that renews a lease. While the Deferred refers to it, the background thread does not end.
    """

    def on_happened(_: object, needed: object) -> None:
        event.set()

    happened.addBoth(on_happened, needed)
