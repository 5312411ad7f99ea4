"""Makes timers independent of the wall clock, which can be set forward or back."""

import threading
import time
from collections.abc import Callable
from typing import Any, Final
from weakref import WeakValueDictionary

from twisted.internet.base import DelayedCall
from twisted.python.runtime import seconds as wall_clock
from zope.interface import directlyProvides, providedBy

STEP_CHECK_SECONDS: Final = 0.1
"""A wall clock step delays a timer by at most twice this time, unless another step immediately undoes it."""
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""Linux stops its CLOCK_MONOTONIC while the machine sleeps; macOS and BSD do not. Windows has neither clock."""


def seconds_since_boot() -> float:
    """Return a monotonic time that keeps advancing while the machine sleeps, since leases keep expiring then too."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def with_steady_timers(reactor: Any) -> Any:
    """Return a reactor whose timers ignore the wall clock. The given one belongs to the program, and is not changed."""
    return _views.setdefault(id(reactor), SteadyTimers(reactor)) if reactor.seconds is wall_clock else reactor


class SteadyTimers:
    """A wrapper around a reactor that has its own monotonic clock.

    Each timer is backed by a call in the real reactor. If the wall clock steps forward, that call fires early and is
    rescheduled. If it steps back, the reactor would sleep too long, so a thread watches for steps while there are
    timers.
    """

    def __init__(self, reactor: Any) -> None:
        directlyProvides(self, providedBy(reactor))
        self._reactor = reactor
        self._start = self._offset()
        self._alarms: dict[DelayedCall, Any] = {}
        self._watcher: threading.Thread | None = None
        self._has_no_timers = threading.Event()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def seconds(self) -> float:
        return self._start + seconds_since_boot()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any, **kwargs: Any) -> DelayedCall:
        call = DelayedCall(
            self.seconds() + delay, callable, args, kwargs, self._clear_alarm, self._set_alarm, self.seconds
        )
        self._alarms[call] = self._reactor.callLater(delay, self._on_alarm, call)
        if self._watcher is None or not self._watcher.is_alive():  # twistd forks after it has made its services
            self._has_no_timers = threading.Event()
            self._watcher = threading.Thread(target=self._watch, args=(self._offset(),), name="twisted-kv clock")
            self._watcher.daemon = True
            self._watcher.start()
        return call

    def _offset(self) -> float:
        return float(self._reactor.seconds()) - seconds_since_boot()

    def _clear_alarm(self, call: DelayedCall) -> None:
        self._alarms.pop(call).cancel()
        self._end_unneeded_watcher()

    def _set_alarm(self, call: DelayedCall) -> None:
        if (earlier := self._alarms[call]).active():
            earlier.cancel()
        call.activate_delay()  # a call reports a reset only if that is before the time without its delay
        self._alarms[call] = self._reactor.callLater(max(0.0, call.getTime() - self.seconds()), self._on_alarm, call)

    def _on_alarm(self, call: DelayedCall) -> None:
        if call.getTime() > self.seconds():
            self._set_alarm(call)
            return
        del self._alarms[call]
        call.called = 1
        try:
            call.func(*call.args, **call.kw)
        finally:
            self._end_unneeded_watcher()

    def _on_step(self) -> None:
        for call in [*self._alarms]:
            self._set_alarm(call)

    def _watch(self, offset: float) -> None:
        while not self._has_no_timers.wait(STEP_CHECK_SECONDS):
            if abs(self._offset() - offset) > STEP_CHECK_SECONDS:
                offset = self._offset()
                self._reactor.callFromThread(self._on_step)

    def _end_unneeded_watcher(self) -> None:
        if not self._alarms and self._watcher is not None and self._watcher.is_alive():
            self._has_no_timers.set()
            self._watcher.join()


_views: Final[WeakValueDictionary[int, SteadyTimers]] = WeakValueDictionary()
"""The views by reactor ID, so that all of a reactor's Clerks share one thread."""


def use_steady_clock(reactor: Any, steady: Callable[[], float]) -> None:
    """Make a reactor's clock advance at the rate of the clock ``steady`` from now on.

    It continues from its current time, so existing timers stay correct, as do the dates in the logs of a program that
    shares the reactor.
    """
    offset = reactor.seconds() - steady()
    reactor.seconds = lambda: steady() + offset
