"""Holds requests until a condition is true or a timeout expires, so that clients need not poll often."""

from collections.abc import Callable

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.common.constants import LONG_POLLS_MAX


class LongPolls:
    """The long polls of one member."""

    def __init__(self, clock: IReactorTime) -> None:
        self.clock = clock
        self._polls: dict[Deferred[bool], IDelayedCall] = {}
        self._conditions: dict[Deferred[bool], Callable[[], bool]] = {}
        self._observers: list[Callable[[], None]] = []
        self._closers: list[Callable[[], None]] = []
        self._closed = False

    def __len__(self) -> int:
        return len(self._polls)

    @property
    def is_closed(self) -> bool:
        """Whether the member is stopping."""
        return self._closed

    def wait_until(self, is_ready: Callable[[], bool] | None, seconds: float) -> Deferred[bool]:
        """Fire with True when ``is_ready()`` is true or the timeout expires, or with False if the member stops.

        Without ``is_ready``, the request waits for ``release`` instead, and costs nothing meanwhile.
        """
        if self._closed or (is_ready is not None and is_ready()) or len(self._polls) >= LONG_POLLS_MAX:
            return succeed(not self._closed)
        waiting: Deferred[bool] = Deferred(self._forget)
        self._polls[waiting] = self.clock.callLater(seconds, self.release, waiting)
        if is_ready is not None:
            self._conditions[waiting] = is_ready
        return waiting

    def observe(self, observer: Callable[[], None]) -> None:
        """Call ``observer`` after each state change, and when the member stops."""
        self._observers.append(observer)

    def on_close(self, function: Callable[[], None]) -> None:
        """Call a function when the member stops."""
        self._closers.append(function)

    def check(self) -> None:
        """Check all conditions again, after a state change."""
        for observer in self._observers:
            observer()
        for waiting, is_ready in list(self._conditions.items()):
            if is_ready():
                self.release(waiting)

    def close(self) -> None:
        """Answer all requests."""
        self._closed = True
        for waiting in list(self._polls):
            self.release(waiting)
        for observer in self._observers + self._closers:
            observer()

    def release(self, waiting: Deferred[bool]) -> None:
        """Answer a long poll, if it is still waiting."""
        if waiting in self._polls:
            self._forget(waiting)
            waiting.callback(not self._closed)

    def _forget(self, waiting: Deferred[bool]) -> None:
        late = self._polls.pop(waiting)
        self._conditions.pop(waiting, None)
        if late.active():
            late.cancel()
