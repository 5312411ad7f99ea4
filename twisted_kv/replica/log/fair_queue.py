"""Shares the time of a leader among its callers, by start-time fair queueing (Goyal, Vin and Cheng, 1996).

Only a *window* of bytes is in progress at a time, and further requests wait. The request of the caller that has used
least goes first, however many requests the others have sent. The window is as large as the leader can handle without
making requests wait inside it, so it follows the speed of the processor, the disks and the links.

The small requests of a caller do not wait at all, as long as it has few of them in progress.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.constants import KIB, MIB
from twisted_kv.errors import Overloaded
from twisted_kv.memory.request_memory import request_memory
from twisted_kv.scheduling.callers import Share

REQUEST_BYTES: Final = 256
"""The cost of a request besides its bytes."""
SMALL_BYTES: Final = 8 * KIB
"""A caller may have so much in progress outside the window."""
ALL_SMALL_BYTES: Final = 256 * KIB
"""All callers together may have so much in progress outside the window."""
WINDOW_BYTES_MIN: Final = 64 * KIB
WINDOW_BYTES_MAX: Final = 4 * MIB
DELAY_SECONDS: Final = 0.01
"""The window shrinks if a request takes longer than one that runs alone by this time, plus half of that one's time."""
SLOW_SECONDS: Final = 0.04
"""Where a request takes longer than this alone, it may take that time once more, because it often waits for the end of
an earlier save, however small the window is."""
WAIT_SECONDS: Final = 0.5
WAIT_BYTES_PER_SECOND: Final = 2 * MIB
"""A client's request is refused after it has waited for WAIT_SECONDS, and longer according to its size. The client
would soon send it again in any case, and then not know whether it was executed."""
WAITING_BYTES_MAX: Final = 64 * MIB
RETRY_SECONDS: Final = 0.05
_OVERLOADED: Final = "the leader has more requests than it can execute"

Start = Callable[[], "Deferred[Any]"]


class _Waiting:
    """A request that waits. ``start`` is None when it has begun, or was cancelled or refused."""

    def __init__(self, share: Share, cost: int, start: Start, cancel: Callable[[_Waiting], None]) -> None:
        self.share = share
        self.cost = cost
        self.start: Start | None = start
        self.timer: IDelayedCall | None = None
        self.done: Deferred[Any] = Deferred(lambda _: cancel(self))


class FairQueue:
    """The requests of one kind at one member.

    Args:
        window_bytes_max: with 1, one request is in progress at a time.
    """

    def __init__(self, clock: IReactorTime, window_bytes_max: int = WINDOW_BYTES_MAX) -> None:
        self._clock = clock
        self._window_max = window_bytes_max
        self._window = min(WINDOW_BYTES_MIN, window_bytes_max)
        self._running_bytes = self._small_bytes = self._waiting_bytes = 0
        self._alone_seconds = inf
        # The virtual time: what a caller would have used if it had always been waiting.
        self._now = 0
        self._count = 0
        # A heap of (virtual time of its start, its place among equals, a unique number, request).
        self._waiting: list[tuple[int, int, int, _Waiting]] = []
        self._is_starting = False

    def run(self, share: Share, size: int, start: Start, may_refuse: bool = True) -> Deferred[Any]:
        """Call ``start`` now or at the caller's turn, and count the request until the Deferred of that call has fired.

        Returns:
            a Deferred with the same result. It fails with Overloaded if ``start`` was not called.
        Raises:
            whatever ``start`` raises if it is called at once.
        """
        cost = size + REQUEST_BYTES
        if share.small_bytes + cost <= SMALL_BYTES and self._small_bytes < ALL_SMALL_BYTES:
            done = start()
            share.small_bytes += cost
            self._small_bytes += cost
            return done.addBoth(self._end_small, share, cost)
        # A caller saves nothing up while it is idle. But one that was refused keeps its place.
        begins_at = share.used_until if share.kept_number else max(share.used_until, self._now)
        self._count += 1
        number, share.kept_number, share.used_until = share.kept_number or self._count, 0, begins_at + cost
        if not self._waiting_bytes and self._running_bytes < self._window:
            return self._start(begins_at, cost, start)
        request = _Waiting(share, cost, start, self._withdraw)
        self._waiting_bytes += cost
        heapq.heappush(self._waiting, (begins_at, number, self._count, request))
        if may_refuse and request_memory.exceeds(self._waiting_bytes, WAITING_BYTES_MAX):
            self._refuse(request, number)
        elif may_refuse:
            request.timer = self._clock.callLater(
                WAIT_SECONDS + cost / WAIT_BYTES_PER_SECOND, self._refuse, request, number
            )
        return request.done

    def _refuse(self, request: _Waiting, number: int) -> None:
        self._withdraw(request)
        request.share.kept_number = number
        request.done.errback(Overloaded(_OVERLOADED, RETRY_SECONDS))

    def _withdraw(self, request: _Waiting) -> None:
        if request.start is not None:
            self._stop_waiting(request)
            request.share.used_until -= request.cost

    def _stop_waiting(self, request: _Waiting) -> None:
        request.start = None
        self._waiting_bytes -= request.cost
        if request.timer is not None and request.timer.active():
            request.timer.cancel()

    def _start(self, begins_at: int, cost: int, start: Start) -> Deferred[Any]:
        # The others of a larger window may share its log entry, so that its time would let the window grow without end.
        is_alone, began = not self._running_bytes and self._window <= WINDOW_BYTES_MIN, self._clock.seconds()
        done = start()
        self._now = max(self._now, begins_at)
        self._running_bytes += cost
        return done.addBoth(self._end, cost, began, is_alone)

    def _end_small(self, result: Any, share: Share, cost: int) -> Any:
        share.small_bytes -= cost
        self._small_bytes -= cost
        return result

    def _end(self, result: Any, cost: int, began: float, was_alone: bool) -> Any:
        self._running_bytes -= cost
        seconds = self._clock.seconds() - began
        # A lone request may have waited for other work, so this time rises only in steps.
        alone = self._alone_seconds
        self._alone_seconds = alone = min(seconds, 1.25 * alone + DELAY_SECONDS if was_alone else alone)
        if seconds > (1.5 if alone < SLOW_SECONDS else 2.5) * alone + DELAY_SECONDS:
            self._window = max(self._window - cost // 2, WINDOW_BYTES_MIN)
        elif self._waiting_bytes:
            self._window += cost // 2
        self._window = min(self._window, self._window_max)
        if not self._is_starting:
            self._start_waiting()
        return result

    def _start_waiting(self) -> None:
        """Start the requests that fit. One that ends at once must not call this again, or the stack would overflow."""
        self._is_starting = True
        while self._waiting and self._running_bytes < self._window:
            begins_at, _, _, request = heapq.heappop(self._waiting)
            if (start := request.start) is not None:
                self._stop_waiting(request)
                maybeDeferred(self._start, begins_at, request.cost, start).addBoth(_pass_on, request.done)
        self._is_starting = False


def _pass_on(result: Any, done: Deferred[Any]) -> None:
    if not done.called:  # it may have been cancelled
        done.callback(result)
