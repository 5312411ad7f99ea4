"""Starts and stops work in the background: timers, regular checks, running tasks, and callers that wait for an event.

Stopping is always allowed, also twice or before the start. The few timers that every put or get passes use the reactor
directly, which saves calls.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

T = TypeVar("T")

ROUNDING_SECONDS: Final = 1e-6
"""A time this close counts as reached, since a timer's delay and the clock are rounded separately."""


class CancelledUnsent(CancelledError):
    """A call was cancelled before its request could reach the server."""


class Timer:
    """At most one delayed call."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._call: IDelayedCall | None = None

    @property
    def is_running(self) -> bool:
        """Whether its call is still to come."""
        return self._call is not None and self._call.active()

    @property
    def due(self) -> float | None:
        """The time of the call that is still to come; None if there is none."""
        return self._call.getTime() if self._call is not None and self._call.active() else None

    def start(self, seconds: float, function: Callable[..., object], *arguments: object) -> None:
        """Call a function after a delay, and cancel the pending call.

        A negative delay counts as zero: a deadline can pass while the caller computes the time that is left.
        """
        self.stop()
        self._call = self._clock.callLater(max(0.0, seconds), function, *arguments)

    def stop(self) -> None:
        """Cancel the call that is still to come."""
        if self._call is not None and self._call.active():
            self._call.cancel()
        self._call = None


class Periodic:
    """Calls a function every so many seconds.

    Unlike Twisted's LoopingCall it goes on after an exception of the function, and it counts each interval from the
    call before. So a number of calls is never reached early after a pause of the process.
    """

    def __init__(self, clock: IReactorTime, seconds: float, function: Callable[[], object]) -> None:
        self._timer = Timer(clock)
        self._seconds = seconds
        self._function = function

    @property
    def is_running(self) -> bool:
        """Whether it was started, and not stopped since."""
        return self._timer.is_running

    def start(self, now: bool = False) -> None:
        """Call the function after each interval; with ``now`` also at once."""
        self._timer.start(self._seconds, self.start, True)
        if now:
            self._function()

    def stop(self) -> None:
        """Make no further calls. The function itself may call this."""
        self._timer.stop()


class RunningTasks:
    """The Deferreds that their owner must cancel when it stops. Each is forgotten when it fires."""

    def __init__(self) -> None:
        self._running: dict[Deferred[Any], None] = {}

    def add(self, running: Deferred[T]) -> Deferred[T]:
        """Add a Deferred and return it. Its callbacks get a cancellation like any other failure."""
        self._running[running] = None
        return running.addBoth(self._forget, running)

    def start(self, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Run a coroutine for which a cancellation is a normal end."""
        return self.add(Deferred.fromCoroutine(work)).addErrback(_ignore_cancellation)

    def cancel(self) -> None:
        """Cancel those that run now, the oldest first."""
        for running in [*self._running]:
            running.cancel()

    def _forget(self, result: Any, running: Deferred[Any]) -> Any:
        del self._running[running]
        return result


def _ignore_cancellation(failure: Failure) -> Any:
    return None if isinstance(failure.value, CancelledError) else failure


class Occurrence:
    """Fires a Deferred for each caller that waits. It can be awaited again after it has happened."""

    def __init__(self) -> None:
        self._observers: dict[Deferred[Any], None] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits."""
        return bool(self._observers)

    def wait(self) -> Deferred[Any]:
        """Return a new Deferred that fires when it happens next. It can be cancelled."""
        observer: Deferred[Any] = Deferred(self._observers.pop)
        self._observers[observer] = None
        return observer

    def happen(self, result: object = None) -> None:
        """Fire the Deferreds of all that wait with a result, which can be a Failure."""
        observers, self._observers = self._observers, {}
        for observer in [*observers]:
            if observer in observers:  # else the program has cancelled it because of one before
                observer.callback(result)
