"""The queue in which commands wait for the log (docs/internals/design.md, "Request scheduling").

There are three ranks, from the highest priority to the lowest:

1. The group's own *system commands*, and commands that reached the front of the queue while they were blocked.
2. *Pieces*, which are the portions of a long operation that has already started. They run in order of arrival.
3. The commands of callers, whose bytes are shared fairly (common/scheduling/fair_order).

Pieces and callers' commands each have a *window*, which limits their bytes in progress. So neither kind can starve the
other, and a small command never waits long. The windows do not adapt to the measured delay, because a leader cannot
tell a slow link from a long queue. The window for pieces is halved while callers are sending commands.

A system command starts immediately, and so does a small command whose caller has few commands in progress. A command
that is *blocked*, for example because a long command has reserved its shard, is skipped and does not count against a
window. Reads have a separate queue.
"""

import heapq
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.fair_order import FairOrder, Share
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.work_queue import Conflicts, never

REQUEST_BYTES: Final = 256
"""The cost of a request besides its bytes."""
SMALL_BYTES: Final = 8 * KIB
"""The bytes that one caller may have in progress outside the window."""
ALL_SMALL_BYTES: Final = 256 * KIB
"""The bytes that all callers together may have in progress outside the window."""
USER_SMALL_BYTES: Final = ALL_SMALL_BYTES // 4
"""The same limit for the callers of one user. While requests are waiting, that limit is SMALL_BYTES."""
WAIT_SECONDS: Final = 0.5
WAIT_BYTES_PER_SECOND: Final = 2 * MIB
"""A caller's request is rejected after it has waited for WAIT_SECONDS, plus an allowance for its size.

Otherwise the client would soon resend it, and would then not know whether it was executed.
"""
WAITING_BYTES_MAX: Final = 64 * MIB
QUIET_WINDOWS: Final = 2
"""After a caller's command, the window of the pieces stays halved for this many windows of bytes."""
RETRY_SECONDS: Final = 0.05
_OVERLOADED: Final = "the leader has more requests than it can execute"
_SYSTEM: Final = 0
_WAS_BLOCKED: Final = 1
_PIECE: Final = 2

Start = Callable[[], "Deferred[Any]"]


class _Waiting:
    """A request in the queue. ``start`` becomes None once the request has started, or was canceled or refused."""

    def __init__(
        self, share: Share | None, cost: int, start: Start, is_blocked: Conflicts, cancel: Callable[[_Waiting], None]
    ) -> None:
        self.share = share
        self.cost = cost
        self.start: Start | None = start
        self.is_blocked = is_blocked
        self.timer: IDelayedCall | None = None
        self.done: Deferred[Any] = Deferred(lambda _: cancel(self))


class FairQueue:
    """The requests that wait at one member.

    Each ``run`` method calls ``start``, now or when the request reaches the front, and returns a Deferred with its
    result. The request counts as in progress until then.

    Args:
        window_bytes: the size of each of the two windows.
    """

    def __init__(self, clock: IReactorTime, window_bytes: int) -> None:
        self._clock = clock
        self._window = window_bytes
        self._running_bytes = self._piece_bytes = self._small_bytes = self._waiting_bytes = 0
        self._halved_for_bytes = 0
        self._count = 0
        # The requests that go before the callers', as a heap of (rank, arrival number, request).
        self._ahead: list[tuple[int, int, _Waiting]] = []
        self._callers: FairOrder[_Waiting] = FairOrder()
        self._is_advancing = self._has_changed = False

    def run_system_command(self, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run a system command, as soon as it is not blocked."""
        return self._add_ahead(_SYSTEM, 0, start, is_blocked) if is_blocked() else start()

    def run_piece(self, size: int, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run the next portion of a long operation that has already started. If ``size`` is 0, ignore the window."""
        done = self._add_ahead(_PIECE, size, start, is_blocked)
        self.advance()
        return done

    def run(self, share: Share, size: int, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run a request of a caller. The Deferred fails with Overloaded if it waits too long.

        Raises:
            whatever ``start`` raises if it is called immediately.
        """
        cost = size + REQUEST_BYTES
        self._halved_for_bytes = QUIET_WINDOWS * self._window
        user = share.user
        if (
            share.small_bytes + cost <= SMALL_BYTES
            and self._small_bytes < ALL_SMALL_BYTES
            and (user is None or user.small_bytes < (SMALL_BYTES if self._waiting_bytes else USER_SMALL_BYTES))
        ):
            done = self.run_system_command(start, is_blocked) if is_blocked() else start()
            share.small_bytes += cost
            self._small_bytes += cost
            if user is not None:
                user.small_bytes += cost
            return done.addBoth(self._end_small, share, cost)
        if not self._waiting_bytes and self._running_bytes < self._window and not is_blocked():
            self._callers.charge(share, cost)
            return self._start(share, cost, start)
        request = _Waiting(share, cost, start, is_blocked, self._withdraw)
        self._callers.add(share, request)
        self._waiting_bytes += cost
        if request_memory.exceeds(self._waiting_bytes, WAITING_BYTES_MAX):
            self._refuse(request)
        else:
            request.timer = self._clock.callLater(WAIT_SECONDS + cost / WAIT_BYTES_PER_SECOND, self._refuse, request)
            self.advance()
        return request.done

    def advance(self) -> None:
        """Start the requests that fit and are not blocked. Call this when a request may have been unblocked."""
        self._has_changed = True
        if self._is_advancing:  # a request ended synchronously; recursing could overflow the stack
            return
        self._is_advancing = True
        try:
            while self._has_changed:
                self._has_changed = False
                self._start_some()
        finally:
            self._is_advancing = False

    def _start_some(self) -> None:
        """Start waiting requests in order of priority, until the callers' window is full or the queue changes."""
        passed = []
        while not self._has_changed:
            if self._ahead:
                rank, number, request = heapq.heappop(self._ahead)
            elif self._callers and self._running_bytes < self._window:
                self._count += 1
                rank, number, request = _WAS_BLOCKED, self._count, self._callers.first()
                self._callers.take(request, request.cost)
                _stop_timer(request)
            else:
                break
            if (start := request.start) is None:
                continue
            piece_window = self._window // 2 if self._halved_for_bytes > 0 else self._window
            is_full = rank == _PIECE and request.cost > 0 and self._piece_bytes >= piece_window
            if is_full or request.is_blocked():
                passed.append((rank, number, request))
            else:
                self._withdraw(request)
                maybeDeferred(self._start, request.share, request.cost, start).addBoth(_pass_on, request.done)
        for each in passed:
            heapq.heappush(self._ahead, each)

    def _add_ahead(self, rank: int, cost: int, start: Start, is_blocked: Conflicts) -> Deferred[Any]:
        request = _Waiting(None, cost, start, is_blocked, self._withdraw)
        self._count += 1
        heapq.heappush(self._ahead, (rank, self._count, request))
        return request.done

    def _refuse(self, request: _Waiting) -> None:
        self._withdraw(request)
        request.done.errback(Overloaded(_OVERLOADED, RETRY_SECONDS))

    def _withdraw(self, request: _Waiting) -> None:
        if request.start is not None and request.share is not None:
            self._waiting_bytes -= request.cost
            self._callers.discard(request)
            _stop_timer(request)
        request.start = None

    def _start(self, share: Share | None, cost: int, start: Start) -> Deferred[Any]:
        done = start()
        if share is None:
            self._piece_bytes += cost
        else:
            self._running_bytes += cost
        return done.addBoth(self._end, share, cost)

    def _end(self, result: Any, share: Share | None, cost: int) -> Any:
        if share is None:
            self._piece_bytes -= cost
            self._halved_for_bytes -= cost
        else:
            self._running_bytes -= cost
        if self._ahead or self._waiting_bytes:
            self.advance()
        return result

    def _end_small(self, result: Any, share: Share, cost: int) -> Any:
        share.small_bytes -= cost
        self._small_bytes -= cost
        if share.user is not None:
            share.user.small_bytes -= cost
        return result


def _stop_timer(request: _Waiting) -> None:
    if request.timer is not None and request.timer.active():
        request.timer.cancel()


def _pass_on(result: Any, done: Deferred[Any]) -> None:
    if not done.called:  # it may have been cancelled
        done.callback(result)
