"""The leader's queue of requests that wait for the locks of transactions. It is in memory only.

A new lock waits behind all earlier requests that conflict with it, and reads and writes go before waiting locks. So a
key that is locked again and again can still be read and written.

The queue is needed for fairness and for backups; the state machine checks the locks itself.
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

    Args:
        is_paused: returns whether no new lock may be taken.
    """

    def __init__(
        self,
        spanning: SpanningTransactions,
        long_polls: LongPolls,
        is_leader: Callable[[], bool],
        is_paused: Callable[[], bool],
    ) -> None:
        self._spanning = spanning
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._requests: dict[Deferred[Any], Sequence[QueuedCall]] = {}
        # Those that wait; without a timer while they are checked for the first time.
        self._timers: dict[Deferred[Any], IDelayedCall | None] = {}
        self._is_paused = is_paused
        long_polls.observe(self.admit)

    def is_locking(self) -> bool:
        """Return whether a lock is on its way into the log."""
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
        """Admit the calls that take no lock, since they are quick, and then the locks that overtake nothing."""
        calls = [(request, call) for request, some in self._requests.items() for call in some]
        ready: dict[Deferred[Any], None] = {}
        ahead, spanning = FootprintSet(), self._spanning
        for _, call in calls:
            if call.is_admitted and call.locks_for is not None:
                ahead.add(call.footprint)
        for request, call in calls:
            if call.locks_for is None and not call.is_admitted and not ahead.overlaps(call.footprint):
                call.is_admitted = not spanning.is_locked(call.footprint, call.shards, call.is_read)
                if call.is_admitted:
                    ready[request] = None
        for _, call in calls:
            if call.is_admitted and call.locks_for is None:
                ahead.add(call.footprint)
        is_paused = self._is_paused()
        for request, call in calls:
            if call.is_admitted:
                continue
            if call.locks_for is not None and self._may_lock(call, call.locks_for, ahead, is_paused):
                call.is_admitted = True
                ready[request] = None
            ahead.add(call.footprint)
        return [*ready]

    def _may_lock(self, call: QueuedCall, id_: TransactionId, ahead: FootprintSet, is_paused: bool) -> bool:
        if not self._spanning.needs_lock(id_, call.shards):
            return True  # it is answered without a log entry
        if is_paused or ahead.overlaps(call.footprint):
            return False
        return self._spanning.can_lock(id_, call.footprint, call.shards)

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
