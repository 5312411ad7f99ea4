"""A call of a reactor without a delay.

Each request has such calls, which wait for the other requests of the same turn. As timers, they would cost a tenth of
a read, since Twisted and asyncio keep all timers in heaps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.logger import Logger

_log: Final = Logger()


class UndelayedCall:
    """The part of IDelayedCall that is used of a call without a delay."""

    __slots__ = ("_call",)

    def __init__(self, call: tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]) -> None:
        self._call: Any = call

    def active(self) -> bool:
        """Return whether it has neither run nor been cancelled."""
        return self._call is not None

    def getTime(self) -> float:
        """Return a time that has passed."""
        return 0.0

    def cancel(self) -> None:
        """Do not run it."""
        self._call = None

    def run(self) -> None:
        """Call the function, unless this was cancelled. An exception is logged."""
        if self._call is not None:
            (function, arguments, keywords), self._call = self._call, None
            try:
                function(*arguments, **keywords)
            except BaseException:
                _log.failure("A call of the reactor failed", event="call_failed")
