"""A cheap replacement for a reactor's delayed call with a delay of zero.

Every request uses such calls to wait for other requests in the same iteration. As timers, they would cost a tenth of a
read, because Twisted and asyncio keep all timers in heaps.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.logger import Logger

_log: Final = Logger(__name__)


class UndelayedCall:
    """An IDelayedCall with no delay. A program that embeds a service shares its reactor, and may postpone the call.

    Args:
        call: the function, its arguments and its keyword arguments.
        clock: the reactor.
        call_later: creates a real timer.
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
        """Whether the call is waiting to run and has not been converted to a timer."""
        return self._call is not None

    def active(self) -> bool:
        """Return whether the call has neither run nor been cancelled."""
        return self._call is not None or (self._timer is not None and self._timer.active())

    def getTime(self) -> float:
        """Return the current time, or the scheduled time if the call was postponed."""
        return float(self._clock.seconds() if self._timer is None else self._timer.getTime())

    def cancel(self) -> None:
        """Cancel the call. Raises AlreadyCalled or AlreadyCancelled."""
        if self._call is None:
            self._as_timer().cancel()
        self._call, self._is_cancelled = None, True

    def delay(self, secondsLater: float) -> None:
        """Postpone the call by ``secondsLater``."""
        self._as_timer().delay(secondsLater)

    def reset(self, secondsFromNow: float) -> None:
        """Reschedule the call for ``secondsFromNow``."""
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
