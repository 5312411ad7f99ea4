"""Prepares the reactor of a server: a monotonic clock, and fewer steps for events and for calls without a delay."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.base import ReactorBase

from twisted_kv.undelayed_call import UndelayedCall

_USED_BY_POLL: Final = ("_poller", "_selectables", "_doReadOrWrite")


def prepare_reactor(reactor: Any) -> None:
    """To be called before the first ``callLater``: timers must not follow the wall clock, which can be set."""
    reactor.seconds = time.monotonic
    # Other reactors, such as that for asyncio, have their own loop.
    if type(reactor).callLater is ReactorBase.callLater and "callLater" not in vars(reactor):
        calls = UndelayedCalls(reactor)
        reactor.callLater, reactor.runUntilCurrent, reactor.timeout = calls.call_later, calls.run, calls.timeout
        reactor.stop = calls.stop
        # These names are private to Twisted. Without one of them, its own method is used.
        if type(reactor).__name__ == "EPollReactor" and all(hasattr(reactor, name) for name in _USED_BY_POLL):
            reactor.doIteration = partial(_poll, reactor)


def _poll(reactor: Any, timeout: float | None) -> None:
    """Serve the connections that are ready. Twisted would set up a context of its old log for each event."""
    selectables = reactor._selectables
    for descriptor, event in reactor._poller.poll(-1 if timeout is None else timeout, len(selectables)):
        if (selectable := selectables.get(descriptor)) is not None:  # else an earlier event has closed it
            reactor._doReadOrWrite(selectable, descriptor, event)


class UndelayedCalls:
    """Runs calls without a delay when the reactor would: after the timers that are due, and before it waits again."""

    def __init__(self, reactor: Any) -> None:
        self._call_later = reactor.callLater
        self._run_timers = reactor.runUntilCurrent
        self._timeout = reactor.timeout
        self._stop = reactor.stop
        self._calls: list[UndelayedCall] = []

    def call_later(self, delay: float, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        """Replaces ``callLater``."""
        if delay:
            return self._call_later(delay, function, *arguments, **keywords)
        call = UndelayedCall((function, arguments, keywords))
        self._calls.append(call)
        return call

    def run(self) -> None:
        """Replaces ``runUntilCurrent``. Calls that are added meanwhile wait until the connections have been served."""
        calls, self._calls = self._calls, []
        self._run_timers()
        for each in calls:
            each.run()

    def timeout(self) -> float | None:
        """Replaces ``timeout``."""
        return 0 if self._calls else self._timeout()

    def stop(self) -> None:
        """Replaces ``stop``, which the reactor notices only after its timers: so it must not wait before those."""
        self._stop()
        self.call_later(0, lambda: None)
