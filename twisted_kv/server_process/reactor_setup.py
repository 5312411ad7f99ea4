"""Prepares the reactor of a server: a monotonic clock, and a cheap way for calls without a delay.

Each request has such calls, which wait for the other requests of the same turn. As timers, they would cost a tenth of
a read, since Twisted keeps all timers in one heap.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.base import ReactorBase
from twisted.logger import Logger

_log: Final = Logger()


def prepare_reactor(reactor: Any) -> None:
    """To be called before the first ``callLater``: timers must not follow the wall clock, which can be set."""
    reactor.seconds = time.monotonic
    # Other reactors, such as that for asyncio, have their own loop.
    if type(reactor).callLater is ReactorBase.callLater and "callLater" not in vars(reactor):
        calls = UndelayedCalls(reactor)
        reactor.callLater, reactor.runUntilCurrent, reactor.timeout = calls.call_later, calls.run, calls.timeout
        reactor.stop = calls.stop


class UndelayedCall:
    """The part of IDelayedCall that is used of a call without a delay."""

    __slots__ = ("call",)

    def __init__(self, call: tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]) -> None:
        self.call: Any = call

    def active(self) -> bool:
        """Return whether it has neither run nor been cancelled."""
        return self.call is not None

    def getTime(self) -> float:
        """Return a time that has passed."""
        return 0.0

    def cancel(self) -> None:
        """Do not run it."""
        self.call = None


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
            if each.call is not None:
                (function, arguments, keywords), each.call = each.call, None
                try:
                    function(*arguments, **keywords)
                except BaseException:
                    _log.failure("A call of the reactor failed", event="call_failed")

    def timeout(self) -> float | None:
        """Replaces ``timeout``."""
        return 0 if self._calls else self._timeout()

    def stop(self) -> None:
        """Replaces ``stop``, which the reactor notices only after its timers: so it must not wait before those."""
        self._stop()
        self.call_later(0, lambda: None)
