"""Keeps the timers of a reactor from following the wall clock, which can be set."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""Linux stops its CLOCK_MONOTONIC while the machine sleeps; macOS and BSD do not. Windows has neither clock."""


def seconds_since_boot() -> float:
    """Return a time that also passes while the machine sleeps, as the leases of its programs do."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def use_steady_clock(reactor: Any, steady: Callable[[], float]) -> None:
    """Let the clock of a reactor advance like another one from now on.

    It goes on from its present time. So the timers that exist stay right, and so do the dates in the logs of a program
    that shares the reactor.
    """
    offset = reactor.seconds() - steady()
    reactor.seconds = lambda: steady() + offset
