"""The queue in which commands wait for the log (docs/internals/design.md, "Request scheduling").

Three ranks go in this order:

1. The *system commands* of the group, and the commands whose turn has come while they were blocked.
2. The *pieces* of work that has begun, in the order of their arrival.
3. The commands of callers. That of the caller that has used least goes first, however many the others have sent. This
   is start-time fair queueing (Goyal, Vin and Cheng, 1996).

Pieces and callers each have a *window*: only so many bytes of them are in progress. So neither can stop the other, and
a small command waits behind little. The windows do not follow the measured delay, because a leader cannot tell a slow
link from a long queue. The window of the pieces is halved while callers send commands.

A system command starts at once, and so does a small command of a caller that has few of them in progress. A command
that is *blocked*, for example by a held shard, is passed over and takes no room in a window. Reads have a queue of
their own.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.constants import KIB, MIB
from twisted_kv.errors import Overloaded
from twisted_kv.memory.request_memory import request_memory
from twisted_kv.replica.log.work_queue import Conflicts, never
from twisted_kv.scheduling.callers import Share

REQUEST_BYTES: Final = 256
"""The cost of a request besides its bytes."""
SMALL_BYTES: Final = 8 * KIB
"""A caller may have so much in progress outside the window."""
ALL_SMALL_BYTES: Final = 256 * KIB
"""All callers together may have so much in progress outside the window."""
WAIT_SECONDS: Final = 0.5
WAIT_BYTES_PER_SECOND: Final = 2 * MIB
"""A caller's request is refused after it has waited for WAIT_SECONDS, and longer according to its size. The client
would soon send it again in any case, and then not know whether it was executed."""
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
    """A request that waits. ``start`` is None when it has begun, or was cancelled or refused."""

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

    The methods that take a function ``start`` call it now or at the request's turn, and count the request until the
    Deferred of that call has fired. They return a Deferred with the same result.

    Args:
        window_bytes: of the callers, and of the pieces.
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
        """Run a command of the group itself."""
        return self._add(_SYSTEM, None, 0, start, is_blocked).done if is_blocked() else start()

    def run_piece(self, size: int, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run a command of work that has begun. With the size 0, it needs no room in the window."""
        request = self._add(_PIECE, None, size, start, is_blocked)
        self.advance()
        return request.done

    def run(self, share: Share, size: int, start: Start, is_blocked: Conflicts = never) -> Deferred[Any]:
        """Run a request of a caller. The Deferred fails with Overloaded if its turn has not come in time.

        Raises:
            whatever ``start`` raises if it is called at once.
        """
        cost = size + REQUEST_BYTES
        self._halved_for_bytes = QUIET_WINDOWS * self._window
        if share.small_bytes + cost <= SMALL_BYTES and self._small_bytes < ALL_SMALL_BYTES:
            done = self.run_system_command(start, is_blocked) if is_blocked() else start()
            share.small_bytes += cost
            self._small_bytes += cost
            return done.addBoth(self._end_small, share, cost)
        # A caller saves nothing up while it is idle. But one that was refused keeps its position.
        begins_at = share.used_until if share.kept_number else max(share.used_until, self._now)
        number, share.kept_number, share.used_until = share.kept_number or self._count + 1, 0, begins_at + cost
        if not self._waiting_bytes and self._running_bytes < self._window and not is_blocked():
            return self._start(begins_at, share, cost, start)
        request = self._add(_CALLER, share, cost, start, is_blocked, begins_at, number)
        if request_memory.exceeds(self._waiting_bytes, WAITING_BYTES_MAX):
            self._refuse(request, share, number)
        else:
            seconds = WAIT_SECONDS + cost / WAIT_BYTES_PER_SECOND
            request.timer = self._clock.callLater(seconds, self._refuse, request, share, number)
            self.advance()
        return request.done

    def advance(self) -> None:
        """Start the requests that fit and are not blocked. The owner calls this when a cause of blocking has ended."""
        self._has_changed = True
        if self._is_advancing:  # a request has ended at once; a recursion would overflow the stack
            return
        self._is_advancing = True
        try:
            while self._has_changed:
                self._has_changed = False
                self._start_some()
        finally:
            self._is_advancing = False

    def _start_some(self) -> None:
        """Go through the waiting requests in their order, until something changes."""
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
        self._waiting_bytes += 0 if share is None else cost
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
                request.share.used_until -= request.cost

    def _stop_waiting(self, request: _Waiting) -> None:
        request.start = None
        self._waiting_bytes -= 0 if request.share is None else request.cost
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
        return result


def _stop_timer(request: _Waiting) -> None:
    if request.timer is not None and request.timer.active():
        request.timer.cancel()


def _pass_on(result: Any, done: Deferred[Any]) -> None:
    if not done.called:  # it may have been cancelled
        done.callback(result)
