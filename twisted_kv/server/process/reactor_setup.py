"""Prepares a server's reactor: gives it a monotonic clock, and a faster path for calls without a delay."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from twisted.internet.base import ReactorBase
from twisted.internet.error import ReactorNotRunning

from twisted_kv.adapters.steady_clock import use_steady_clock
from twisted_kv.common.scheduling.twisted_internals import can_poll, poll
from twisted_kv.common.scheduling.undelayed_call import UndelayedCall

QUIET_POLLS: Final = 8
"""Requests count as arriving alone after this many consecutive polls have found only one connection ready."""
CHAINED_SECONDS_MAX: Final = 0.002
"""The time limit for running calls without a delay back to back, without polling.

Such calls also run the slices of long work, and connections must be served between slices.
"""


def prepare_reactor(reactor: Any) -> None:
    """Patch the reactor's clock and loop methods. Only for a process that runs nothing but a server."""
    use_steady_clock(reactor, time.monotonic)
    # Other reactors, such as that for asyncio, have their own loop.
    if type(reactor).callLater is ReactorBase.callLater and "callLater" not in vars(reactor):
        loop = ServerLoop(reactor)
        reactor.callLater, reactor.runUntilCurrent, reactor.timeout = loop.call_later, loop.run, loop.timeout
        reactor.stop, reactor.getDelayedCalls = loop.stop, loop.delayed_calls
        if can_poll(reactor):
            reactor.doIteration, reactor.take_longest_iteration = loop.poll, loop.take_longest_iteration


class ServerLoop:
    """A faster implementation of ``callLater(0, …)``.

    The calls run when the reactor would run them: after the timers that are due, and before the next poll.

    A request passes through several such calls. Each delays it by one iteration, so that others can join its batch.
    While requests arrive alone, none would join, so the calls run back to back.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._call_later = reactor.callLater
        self._run_timers = reactor.runUntilCurrent
        self._timeout = reactor.timeout
        self._stop = reactor.stop
        self._timers = reactor.getDelayedCalls
        self._calls: list[UndelayedCall] = []
        self._running: list[UndelayedCall] = []
        self._quiet_polls = 0
        self._iteration_began = time.monotonic()
        self._longest_iteration = 0.0

    def call_later(self, delay: float, callable: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Replaces ``callLater``."""
        if delay:
            return self._call_later(delay, callable, *arguments, **keywords)
        call = UndelayedCall((callable, arguments, keywords), self._reactor, self._call_later)
        self._calls.append(call)
        return call

    def delayed_calls(self) -> list[Any]:
        """Replaces ``getDelayedCalls``."""
        return [*self._timers(), *[call for call in self._running + self._calls if call.is_due]]

    def poll(self, timeout: float | None) -> None:
        """Replaces ``doIteration``."""
        now = time.monotonic()
        if now - self._iteration_began > self._longest_iteration:
            self._longest_iteration = now - self._iteration_began
        ready, self._iteration_began = poll(self._reactor, timeout, time.monotonic)
        if timeout is not None and self._iteration_began > now + timeout:  # the process was frozen, or had no CPU
            self._iteration_began = now + timeout
        if ready:
            self._quiet_polls = self._quiet_polls + 1 if ready == 1 else 0

    def take_longest_iteration(self) -> float:
        """Return the longest time without a poll since the previous call, in seconds (reactor_lag)."""
        now = time.monotonic()
        longest = max(self._longest_iteration, now - self._iteration_began)
        self._iteration_began, self._longest_iteration = now, 0.0
        return longest

    def run(self) -> None:
        """Replaces ``runUntilCurrent``."""
        self._running, self._calls = self._calls, []
        until = time.monotonic() + CHAINED_SECONDS_MAX if self._running and self._quiet_polls >= QUIET_POLLS else 0.0
        self._run_timers()
        while self._running:
            for each in self._running:
                each.run()
            if not until or time.monotonic() > until:
                break
            self._running, self._calls = self._calls, []

    def timeout(self) -> float | None:
        """Replaces ``timeout``."""
        return 0 if self._calls else self._timeout()

    def stop(self) -> None:
        """Replaces ``stop``. The reactor notices a stop only after running its timers, so make it skip the wait."""
        with suppress(ReactorNotRunning):  # a second signal arrived during the shutdown
            self._stop()
        self.call_later(0, lambda: None)
