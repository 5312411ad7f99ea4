"""A private Twisted reactor on a running asyncio event loop, one per client.

Unlike Twisted's asyncio reactor it is never installed, so a program can use any other reactor or none, and several
event loops one after the other. Its clock keeps running while the machine sleeps, as the servers' clocks do, because a
program that wakes up must know that its lock is lost. It is not the wall clock, which would delay timeouts if it were
set back. The reactor sets no signal handlers and never stops the loop. Host names are looked up in daemon threads.
"""

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Any, Final, Generic, Protocol, TypeVar
from weakref import finalize, ref

from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.base import ReactorBase
from twisted.internet.defer import Deferred

from twisted_kv.adapters import client_log
from twisted_kv.adapters.deferred import Clerk, redirectable_clients
from twisted_kv.adapters.steady_clock import seconds_since_boot
from twisted_kv.common.scheduling.twisted_internals import (
    advance_loop_timer,
    cancel_loop_timer,
    has_loop_timer,
    with_tls_clock,
)
from twisted_kv.common.scheduling.undelayed_call import UndelayedCall
from twisted_kv.transport.resolver import Resolver

LEASES_CHECK_SECONDS: Final = 1.0
"""How often a client that the program has discarded is checked for remaining leases."""
NEVER_SECONDS: Final = 1e9


class DeferredClient(Protocol):
    """The parts of a Deferred client that ``LoopClient`` uses."""

    def close(self) -> Deferred[None]: ...


C_co = TypeVar("C_co", bound=DeferredClient, covariant=True)


class LoopClient(Generic[C_co]):
    """A Deferred client with its reactor on one event loop. Use it only in the thread of that loop.

    Args:
        loop: runs as long as the client is used.
        make: returns the client, given the reactor.
        is_own_loop: whether the loop belongs to the blocking clients rather than to the program.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, make: Callable[[Any], C_co], is_own_loop: bool = False) -> None:
        self.loop = loop
        client_log.add_loop(loop)
        self._reactor = LoopReactor(loop)
        self.wrapped: C_co = make(self._reactor)
        client: Any = self.wrapped
        if client in redirectable_clients:
            redirectable_clients[client] = loop
        if isinstance(client, Clerk):
            client.router.is_used_directly = False
        self._closing: Deferred[None] | None = None
        if not is_own_loop:
            self._reactor.close_sockets_with_loop()
            if isinstance(client, Clerk):
                self._reactor.call_at_end(client.router.finish_before_exit)
        self._when_dropped = finalize(self, _close_dropped, loop, self.wrapped, self._reactor, os.getpid())
        self._when_dropped.atexit = False

    def close(self) -> Deferred[None]:
        """Close the client, then its reactor.

        Fires when neither has anything left in the loop. It cannot be cancelled.
        """
        if self._closing is None:
            self._when_dropped.detach()
            self._closing = self.wrapped.close().addBoth(_close_reactor, self._reactor, self.loop)
        done: Deferred[None] = Deferred()

        def notify(result: Any) -> Any:
            done.callback(None)
            return result

        self._closing.addBoth(notify)
        return done

    def close_after_fork(self) -> None:
        """Close the connections in a forked child without notifying the servers, since they belong to the parent.

        Nothing else may be changed: parent and child share the loop's selector.
        """
        self._reactor.close_sockets()


def _close_reactor(result: Any, reactor: LoopReactor, loop: asyncio.AbstractEventLoop) -> Deferred[Any]:
    """Close the reactor in the next loop iteration, since it may be calling this function."""
    done: Deferred[Any] = Deferred()

    def close() -> None:
        reactor.close()
        done.callback(result)

    loop.call_soon(close)
    return done


def _close_dropped(loop: asyncio.AbstractEventLoop, client: Any, reactor: LoopReactor, process: int) -> None:
    """Close a client that the program has discarded without calling ``close``, once its leases have ended.

    The keys of a lease must stay as long as it is renewed, and the keys of a released lock must be deleted.
    Python can call this at any place in any thread, so it must not wait for a lock.
    """

    def close() -> None:
        if isinstance(client, Clerk) and client.router.has_leases:
            loop.call_later(LEASES_CHECK_SECONDS, close)
        else:
            client.close().addBoth(_close_reactor, reactor, loop)

    if process == os.getpid():
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(close)


class _LoopCloseHook:
    """Calls a function when a loop is closed.

    A loop has no such hook, but it drops its timers when it closes, and one of them holds the only reference to this
    object. The hook of ``call_at_end`` comes too early: other generators may still make calls, and not every program
    runs it.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Callable[[], None]) -> None:
        self._loop = loop
        self._function = function

    def __del__(self) -> None:
        if self._loop.is_closed():
            self._function()


class LoopReactor(AsyncioSelectorReactor):
    """Reactor of one client on a running event loop.

    Args:
        loop: must be able to watch file descriptors, like every loop on POSIX.
    """

    _registerAsIOThread = False  # True is meant for a process's only reactor

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._until_end: Any = None
        self._hook_timer: Callable[[], asyncio.TimerHandle | None] = lambda: None
        super().__init__(loop)
        self._resolver = Resolver(self)
        self.installNameResolver(self._resolver)
        self.startRunning(installSignalHandlers=False)

    def seconds(self) -> float:
        return seconds_since_boot()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if delay and has_loop_timer(self):
            delayed = ReactorBase.callLater(self, delay, callable, *args, **kwargs)
            advance_loop_timer(self, self._loop)
            return delayed
        call_later: Callable[..., Any] = super().callLater
        if delay:
            return call_later(delay, callable, *args, **kwargs)
        call = UndelayedCall((callable, args, kwargs), self, call_later)
        self._loop.call_soon(call.run)
        return call

    def call_at_end(self, function: Callable[[], Deferred[Any]]) -> None:
        """Call a function when ``asyncio.run`` ends before this reactor is closed, and wait for its result.

        A loop has no hook for its end, but it closes the asynchronous generators that were begun in it.
        """

        async def until_end() -> AsyncGenerator[None]:
            try:
                yield
            except GeneratorExit:
                await function().asFuture(self._loop)

        self._until_end = until_end()
        self._advance_generator()

    def _advance_generator(self) -> None:
        if self._until_end is not None and not self._until_end.ag_running:
            with suppress(StopIteration, StopAsyncIteration):
                self._until_end.asend(None).send(None)

    def installWaker(self) -> None:
        """Do nothing: threads wake the loop by ``call_soon_threadsafe``."""

    def connectTCP(self, host: str, port: int, factory: Any, *args: Any, **kwargs: Any) -> Any:
        return super().connectTCP(host, port, with_tls_clock(factory, self), *args, **kwargs)

    def connectUNIX(self, address: Any, factory: Any, *args: Any, **kwargs: Any) -> Any:
        return super().connectUNIX(address, with_tls_clock(factory, self), *args, **kwargs)  # type: ignore[no-untyped-call]

    def crash(self) -> None:
        """Stop the reactor, but not the loop, which belongs to the program."""
        ReactorBase.crash(self)

    def close_sockets_with_loop(self) -> None:
        """Close all sockets if the loop is closed before this reactor. Garbage collection would be too late."""
        self._hook_timer = ref(self._loop.call_later(NEVER_SECONDS, id, _LoopCloseHook(self._loop, self.close_sockets)))

    def close_sockets(self) -> None:
        """Close all sockets without using the loop, and without notifying their protocols."""
        reactor: Any = self
        for selectable in {*reactor.getReaders(), *reactor.getWriters()}:
            if isinstance(connection := getattr(selectable, "socket", None), socket.socket):
                connection.close()

    def close(self) -> None:
        """Remove all of this reactor's timers and connections from the loop."""
        if (timer := self._hook_timer()) is not None:
            timer.cancel()
        self._advance_generator()
        self.fireSystemEvent("shutdown")
        self._resolver.close()
        cancel_loop_timer(self)
