"""Helpers that start and stop background work: timers, periodic checks, running tasks, and waits for events.

Stopping is always safe, even twice or before starting. The few timers on the path of every put or get use the reactor
directly, to save function calls.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

ROUNDING_SECONDS: Final = 1e-6
"""A deadline this close counts as reached, because a timer's delay and the clock are rounded separately."""


class CancelledUnsent(CancelledError):
    """A call was cancelled before its request could reach the server."""


class Timer:
    """Holds at most one delayed call."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._call: IDelayedCall | None = None

    @property
    def is_running(self) -> bool:
        """Whether a call is pending."""
        return self._call is not None and self._call.active()

    @property
    def due(self) -> float | None:
        """The time of the pending call, or None if there is none."""
        return self._call.getTime() if self._call is not None and self._call.active() else None

    def start(self, seconds: float, function: Callable[..., object], *arguments: object) -> None:
        """Call a function after a delay, replacing any pending call.

        A negative delay counts as zero, because a deadline can pass while the caller computes the remaining time.
        """
        self.stop()
        self._call = self._clock.callLater(max(0.0, seconds), function, *arguments)

    def stop(self) -> None:
        """Cancel the pending call, if any."""
        if self._call is not None and self._call.active():
            self._call.cancel()
        self._call = None


class Periodic:
    """Calls a function at a fixed interval.

    Unlike Twisted's LoopingCall, it continues after the function raises an exception, and it measures each interval
    from the previous call. A count of calls is therefore never reached early after the process was paused.
    """

    def __init__(self, clock: IReactorTime, seconds: float, function: Callable[[], object]) -> None:
        self._timer = Timer(clock)
        self._seconds = seconds
        self._function = function

    @property
    def is_running(self) -> bool:
        """Whether it has been started and not stopped."""
        return self._timer.is_running

    def start(self, now: bool = False) -> None:
        """Call the function after each interval, and also immediately if ``now`` is true."""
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

    def add[T](self, running: Deferred[T]) -> Deferred[T]:
        """Add a Deferred and return it. Its callbacks get a cancellation like any other failure."""
        self._running[running] = None
        return running.addBoth(self._forget, running)

    def start(self, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Run a coroutine, ignoring its cancellation."""
        return self.add(Deferred.fromCoroutine(work)).addErrback(_ignore_cancellation)

    def cancel(self) -> None:
        """Cancel the currently running Deferreds, oldest first."""
        for running in [*self._running]:
            running.cancel()

    def _forget(self, result: Any, running: Deferred[Any]) -> Any:
        del self._running[running]
        return result


def _ignore_cancellation(failure: Failure) -> Any:
    return None if isinstance(failure.value, CancelledError) else failure


class Occurrence:
    """An event that fires a Deferred for each waiting caller. It can be awaited again after it has happened."""

    def __init__(self) -> None:
        self._observers: dict[Deferred[Any], None] = {}

    @property
    def is_awaited(self) -> bool:
        """Whether any caller is waiting."""
        return bool(self._observers)

    def wait(self) -> Deferred[Any]:
        """Return a new, cancelable Deferred that fires the next time the event happens."""
        observer: Deferred[Any] = Deferred(self._observers.pop)
        self._observers[observer] = None
        return observer

    def happen(self, result: object = None) -> None:
        """Fire all waiting Deferreds with ``result``, which can be a Failure."""
        observers, self._observers = self._observers, {}
        for observer in [*observers]:
            if observer in observers:  # otherwise, an earlier observer's callback has canceled it
                observer.callback(result)
