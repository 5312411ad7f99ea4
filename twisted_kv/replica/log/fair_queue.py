"""The queue in which commands wait for the log (docs/internals/design.md, "Request scheduling").

There are three ranks, from the highest priority to the lowest:

1. The group's own *system commands*, and commands that reached the front of the queue while they were blocked.
2. *Pieces*, which are the portions of a long operation that has already started. They run in order of arrival.
3. The commands of callers. The caller that has used the least goes first, however many commands the other callers have
   sent. This is start-time fair queueing (Goyal, Vin and Cheng, 1996). The callers of one user together get as much
   as a single caller.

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
from twisted_kv.common.scheduling.callers import Share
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
_PIECE: Final = 1
_CALLER: Final = 2

Start = Callable[[], "Deferred[Any]"]


class _Waiting:
    """A request in the queue. ``start`` becomes None once the request has started, or was canceled or refused.

    ``charge`` is the virtual time that it has added to its share.
    """

    def __init__(
        self, share: Share | None, cost: int, start: Start, is_blocked: Conflicts, cancel: Callable[[_Waiting], None]
    ) -> None:
        self.share = share
        self.cost = cost
        self.charge = 0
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
        # The virtual time: what a caller would have used if it had always been waiting.
        self._now = 0
        self._count = 0
        # A heap of (rank, virtual time of its start, its position among equals, a unique number, request).
        self._waiting: list[tuple[int, int, int, int, _Waiting]] = []
        self._is_advancing = self._has_changed = False

    def run_system_command(self, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run a system command, as soon as it is not blocked."""
        return self._add(_SYSTEM, None, 0, start, is_blocked).done if is_blocked() else start()

    def run_piece(self, size: int, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run the next portion of a long operation that has already started. If ``size`` is 0, ignore the window."""
        request = self._add(_PIECE, None, size, start, is_blocked)
        self.advance()
        return request.done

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
        # An idle caller accumulates no credit, but one whose request was rejected keeps its position.
        begins_at = share.used_until if share.kept_number else max(share.used_until, self._now)
        charge = cost * share.weight
        number, share.kept_number, share.used_until = share.kept_number or self._count + 1, 0, begins_at + charge
        if not self._waiting_bytes and self._running_bytes < self._window and not is_blocked():
            return self._start(begins_at, share, cost, start)
        request = self._add(_CALLER, share, cost, start, is_blocked, begins_at, number)
        request.charge = charge
        if request_memory.exceeds(self._waiting_bytes, WAITING_BYTES_MAX):
            self._refuse(request, share, number)
        else:
            seconds = WAIT_SECONDS + cost / WAIT_BYTES_PER_SECOND
            request.timer = self._clock.callLater(seconds, self._refuse, request, share, number)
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
        waiting, passed = self._waiting, []
        while waiting and not self._has_changed:
            rank, begins_at, number, count, request = waiting[0]
            if rank == _CALLER and self._running_bytes >= self._window:
                break
            heapq.heappop(waiting)
            if (start := request.start) is None:
                continue
            _stop_timer(request)
            piece_window = self._window // 2 if self._halved_for_bytes > 0 else self._window
            is_full = rank == _PIECE and request.cost > 0 and self._piece_bytes >= piece_window
            if is_full or request.is_blocked():
                passed.append((_PIECE if rank == _PIECE else _SYSTEM, begins_at, number, count, request))
            else:
                self._stop_waiting(request)
                started = maybeDeferred(self._start, begins_at, request.share, request.cost, start)
                started.addBoth(_pass_on, request.done)
        for each in passed:
            heapq.heappush(waiting, each)

    def _add(
        self,
        rank: int,
        share: Share | None,
        cost: int,
        start: Start,
        is_blocked: Conflicts,
        at: int = 0,
        position: int = 0,
    ) -> _Waiting:
        request = _Waiting(share, cost, start, is_blocked, self._withdraw)
        self._count += 1
        if share is not None:
            self._waiting_bytes += cost
            share.add_pending(cost)
        heapq.heappush(self._waiting, (rank, at, position, self._count, request))
        return request

    def _refuse(self, request: _Waiting, share: Share, number: int) -> None:
        self._withdraw(request)
        share.kept_number = number
        request.done.errback(Overloaded(_OVERLOADED, RETRY_SECONDS))

    def _withdraw(self, request: _Waiting) -> None:
        if request.start is not None:
            self._stop_waiting(request)
            if request.share is not None:
                request.share.used_until -= request.charge

    def _stop_waiting(self, request: _Waiting) -> None:
        request.start = None
        if request.share is not None:
            self._waiting_bytes -= request.cost
            request.share.add_pending(-request.cost)
        _stop_timer(request)

    def _start(self, begins_at: int, share: Share | None, cost: int, start: Start) -> Deferred[Any]:
        done = start()
        self._now = max(self._now, begins_at)
        self._count_running(share, cost)
        return done.addBoth(self._end, share, cost)

    def _count_running(self, share: Share | None, cost: int) -> None:
        if share is None:
            self._piece_bytes += cost
        else:
            self._running_bytes += cost
            share.add_pending(cost)

    def _end(self, result: Any, share: Share | None, cost: int) -> Any:
        self._count_running(share, -cost)
        if share is None:
            self._halved_for_bytes -= cost
        if self._waiting:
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
