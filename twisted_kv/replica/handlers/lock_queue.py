"""The leader's queue of requests that wait for the locks of transactions. It is in memory only.

A new lock waits behind all earlier requests that conflict with it, so a key that is locked again and again can still be
read and written. The queue is needed for fairness and for backups; the state machine checks the locks itself.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.replica.handlers.long_poll import HELD_MAX, LongPolls
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.group.spanning_transactions import SpanningTransactions
from twisted_kv.state_machine.keys.footprints import Footprint, FootprintSet


@dataclass(slots=True)
class QueuedCall:
    """One call of a request.

    Attributes:
        locks_for: the transaction for which it takes a lock; None: it takes none.
        is_admitted: whether it is its turn.
    """

    footprint: Footprint
    shards: Collection[int]
    is_read: bool = False
    locks_for: TransactionId | None = None
    is_admitted: bool = False


class LockQueue:
    """The requests that wait, and those that were admitted and are not answered yet.

    Attributes:
        is_paused: returns whether no new lock may be taken.
    """

    def __init__(self, spanning: SpanningTransactions, long_polls: LongPolls, is_leader: Callable[[], bool]) -> None:
        self._spanning = spanning
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._requests: dict[Deferred[Any], Sequence[QueuedCall]] = {}
        # Those that wait; without a timer while they are checked for the first time.
        self._timers: dict[Deferred[Any], IDelayedCall | None] = {}
        self.is_paused: Callable[[], bool] = bool
        long_polls.observe(self.admit)

    @property
    def is_locking(self) -> bool:
        """Whether a lock is on its way into the log."""
        return any(call.is_admitted and call.locks_for for calls in self._requests.values() for call in calls)

    def run(self, calls: Sequence[QueuedCall], seconds: float, execute: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        """Execute a request when one of its calls is admitted, or after ``seconds``; fire with its result.

        Its other calls then leave the queue. The admitted ones stay until the result, so that no lock overtakes them.
        """
        request: Deferred[Any] = Deferred()
        request.addCallback(lambda _: execute()).addBoth(self._leave, request)
        self._requests[request], self._timers[request] = calls, None
        self.admit()
        if request in self._timers and seconds > 0 and len(self._timers) <= HELD_MAX:
            self._timers[request] = self._long_polls.clock.callLater(seconds, self._start, request)
        else:
            self._start(request)
        return request

    def admit(self) -> None:
        """Execute the requests whose turn it is."""
        if not self._timers:
            return
        is_leading = self._is_leader() and not self._long_polls.is_closed
        for request in self._find_ready() if is_leading else [*self._timers]:
            self._start(request)

    def _find_ready(self) -> list[Deferred[Any]]:
        earlier, locking, is_paused = FootprintSet(), FootprintSet(), self.is_paused()
        ready: dict[Deferred[Any], None] = {}
        for request, calls in self._requests.items():
            is_waiting = request in self._timers
            for call in calls:
                if is_waiting and self._may_go(call, earlier, locking, is_paused):
                    call.is_admitted = True
                    ready[request] = None
                earlier.add(call.footprint)
                if call.is_admitted and call.locks_for is not None:
                    locking.add(call.footprint)
        return [*ready]

    def _may_go(self, call: QueuedCall, earlier: FootprintSet, locking: FootprintSet, is_paused: bool) -> bool:
        footprint, spanning = call.footprint, self._spanning
        if call.locks_for is None:
            return not locking.overlaps(footprint) and not spanning.is_locked(footprint, call.shards, call.is_read)
        if not spanning.needs_lock(call.locks_for, call.shards):
            return True
        if is_paused or earlier.overlaps(footprint):
            return False
        return spanning.can_lock(call.locks_for, footprint, call.shards)

    def _start(self, request: Deferred[Any]) -> None:
        if request not in self._timers:
            return
        timer = self._timers.pop(request)
        if timer is not None and timer.active():
            timer.cancel()
        self._requests[request] = [call for call in self._requests[request] if call.is_admitted]
        request.callback(None)

    def _leave(self, result: Any, request: Deferred[Any]) -> Any:
        del self._requests[request]
        timer = self._timers.pop(request, None)
        if timer is not None:  # the request was cancelled
            timer.cancel()
        self.admit()
        return result
