"""A call of a reactor without a delay.

Each request has such calls, which wait for the other requests of the same iteration. As timers, they would cost a tenth
of a read, since Twisted and asyncio keep all timers in heaps.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.logger import Logger

_log: Final = Logger()


class UndelayedCall:
    """An IDelayedCall. A program that embeds a service shares its reactor, and may postpone such a call.

    Args:
        call: the function, its arguments and its keywords.
        clock: the reactor.
        call_later: makes a real timer.
    """

    __slots__ = ("_call", "_call_later", "_clock", "_is_cancelled", "_timer")

    def __init__(self, call: tuple[Callable[..., Any], Any, Any], clock: Any, call_later: Callable[..., Any]) -> None:
        self._call: Any = call
        self._call_later = call_later
        self._clock = clock
        self._is_cancelled = False
        self._timer: Any = None

    @property
    def is_due(self) -> bool:
        """Whether it waits to be run, and is no timer."""
        return self._call is not None

    def active(self) -> bool:
        """Return whether it has neither run nor been cancelled."""
        return self._call is not None or (self._timer is not None and self._timer.active())

    def getTime(self) -> float:
        """Return the present time, unless it was postponed."""
        return float(self._clock.seconds() if self._timer is None else self._timer.getTime())

    def cancel(self) -> None:
        """Do not run it. Raises AlreadyCalled or AlreadyCancelled."""
        if self._call is None:
            self._as_timer().cancel()
        self._call, self._is_cancelled = None, True

    def delay(self, secondsLater: float) -> None:
        """Run it so much later."""
        self._as_timer().delay(secondsLater)

    def reset(self, secondsFromNow: float) -> None:
        """Run it after so long."""
        self._as_timer().reset(secondsFromNow)

    def run(self) -> None:
        """Call the function, unless this was cancelled or postponed. An exception is logged."""
        if self._call is not None:
            (function, arguments, keywords), self._call = self._call, None
            try:
                function(*arguments, **keywords)
            except BaseException:
                _log.failure("A call of the reactor failed", event="call_failed")

    def _as_timer(self) -> Any:
        if self._call is not None:
            (function, arguments, keywords), self._call = self._call, None
            self._timer = self._call_later(0, partial(function, *arguments, **keywords))
        if self._timer is None:
            raise AlreadyCancelled if self._is_cancelled else AlreadyCalled
        return self._timer
