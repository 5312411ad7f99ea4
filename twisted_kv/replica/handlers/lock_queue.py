"""The leader's queue of requests that wait for the locks of transactions. It is in memory only.

Locks and other calls alternate. When a key becomes free, all reads and writes that wait for it go first. Then the lock
that has waited longest goes, before the reads and writes that have come since. A request that waits for an old lock
delays nobody, since it may wait for as long as a group is down.

A reservation (replica/handlers/reservations) waits in line with the locks. When it is admitted, the other reservations
of its keys join it, and locks wait until all are released.

The queue is needed for fairness and for backups; the state machine checks the locks itself.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.long_poll import POLLS_MAX, LongPolls
from twisted_kv.scheduling.tasks import Timer
from twisted_kv.state_machine.commit_commands import TransactionId, contended
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, Footprint, FootprintSet
from twisted_kv.state_machine.outcomes import LOCKED, Outcome

AGE_SECONDS_MAX: Final = 0.5
"""A transaction gets credit for up to this much time that it has waited at its coordinator shard. Without that credit,
a coordinator shard with many callers would get the key no more often than a coordinator shard with one."""
_COPIED_NAMES_MAX: Final = 100
_NO_KEYS: Final = Footprint()


class ITurn(Protocol):
    """The turn of an attempt (replica/handlers/turns)."""

    has_ended: bool


@dataclass(slots=True)
class QueuedCall:
    """One call of a request.

    Attributes:
        locks_for: the transaction for which it takes a lock; None: it takes none.
        is_turn: whether it begins a turn, for which it waits like a lock.
        is_reservation: whether it reserves its keys.
        blind: the ``blind_writes`` of a lock or a reservation.
        turn: the number of the attempt to which it belongs; 0: none.
        has_turn: whether that attempt has a turn. It then passes the waiting calls, which may wait for this turn.
        age: how long its transaction has waited at its coordinator shard.
        since: its position in the queue, which is its arrival minus its age.
        behind: the turns of others for which it waits.
        is_next: whether it is a lock or a turn that has reached the head of the queue. Reads and writes that come later
            wait for it, unless it cannot begin for another reason, such as the pause of a backup.
        is_admitted: whether it is executed now.
    """

    access: Access
    shards: Collection[int] = ()
    locks_for: TransactionId | None = None
    is_turn: bool = False
    is_reservation: bool = False
    blind: Footprint = _NO_KEYS
    turn: int = 0
    has_turn: bool = False
    age: float = 0.0
    since: float = 0.0
    behind: Sequence[ITurn] = ()
    is_next: bool = False
    is_admitted: bool = False
    own_set: AccessSet | None = None

    @property
    def is_behind_turn(self) -> bool:
        return any(not turn.has_ended for turn in self.behind)

    @property
    def is_quick(self) -> bool:
        """Whether it leaves nothing for which other reads and writes must wait."""
        return self.locks_for is None and not self.is_turn


class _Calls:
    """The accesses of some calls. Those of a large call are not copied, since this is built after each log entry."""

    def __init__(self, *others: AccessSet) -> None:
        self._sets = [AccessSet(), *others]

    def add(self, call: QueuedCall) -> None:
        if len(call.access.used.names) <= _COPIED_NAMES_MAX:
            self._sets[0].add(call.access)
        else:
            call.own_set = call.own_set or AccessSet(call.access)
            self._sets.append(call.own_set)

    def excludes(self, call: QueuedCall) -> bool:
        return any(each.excludes(call.access) for each in self._sets)


class LockQueue:
    """The requests that wait, and those that were admitted and are not answered yet.

    Args:
        is_paused: returns whether no further transaction may take locks.
    """

    def __init__(
        self,
        cross_shard: CrossShardTransactions,
        ages: LockAges,
        long_polls: LongPolls,
        is_leader: Callable[[], bool],
        is_paused: Callable[[], bool],
    ) -> None:
        self._cross_shard = cross_shard
        self._ages = ages
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._requests: dict[Deferred[Any], Sequence[QueuedCall]] = {}
        # Those for locks or turns.
        self._lasting: dict[Deferred[Any], None] = {}
        # Those that wait; without a timer while they are checked for the first time.
        self._timers: dict[Deferred[Any], IDelayedCall | None] = {}
        self._is_paused = is_paused
        self._next_pass = Timer(long_polls.clock)
        self._ready: OrderedDict[Deferred[Any], None] = OrderedDict()
        self._is_starting = False
        self._reserved = AccessSet()
        self._reserved_blind = FootprintSet()
        self._reservations = 0
        long_polls.observe(self.admit)

    def is_locking(self) -> bool:
        """Return whether a lock is on its way into the log, or a part is reserved."""
        return self._reservations > 0 or any(call.is_admitted and call.locks_for for call in self._lasting_calls())

    def admit_at_once(self, call: QueuedCall) -> bool:
        """Admit a reservation if nothing conflicts with it. This costs much less than ``run``."""
        own = AccessSet(call.access)
        is_wanted = any(own.excludes(other.access) for other in self._lasting_calls())
        call.is_admitted = not is_wanted and self._is_free(call, _Calls())
        return call.is_admitted

    def reserve(self, call: QueuedCall) -> None:
        """Keep locks away from the keys of an admitted call."""
        self._reserved.add(call.access)
        self._reserved_blind.add(call.blind)
        self._reservations += 1

    def release(self, call: QueuedCall) -> None:
        """Undo ``reserve``."""
        self._reserved.remove(call.access)
        self._reserved_blind.remove(call.blind)
        self._reservations -= 1
        self._admit_soon()

    def explain(self, call: QueuedCall) -> Outcome:
        """Return the outcome of a call that was not admitted, with the most contended of its first keys."""
        others = [other for other in self._lasting_calls() if other is not call]
        contenders: dict[str, int] = {}
        for key in [each for each in islice(call.access.used.names, _COPIED_NAMES_MAX) if isinstance(each, str)]:
            alone = Footprint((key,))
            access = Access.exclusive(alone) if key in call.access.written.names else Access(alone)
            writers = [each for each in others if key in each.access.written.names]
            if writers or self._reserved.excludes(access) or self._cross_shard.is_locked(access, call.shards):
                contenders[key] = (
                    1 + self._reserved_blind.count(key) + sum([key in each.blind.names for each in writers])
                )
        hottest = max(contenders, key=contenders.__getitem__, default=None)
        return LOCKED if hottest is None else contended(hottest, contenders[hottest])

    def _lasting_calls(self) -> list[QueuedCall]:
        return [call for request in self._lasting for call in self._requests[request]]

    def run(self, calls: Sequence[QueuedCall], seconds: float, execute: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        """Execute a request when one of its calls is admitted, or after ``seconds``; fire with its result.

        Its other calls then leave the queue. The admitted ones stay until the result, so that no lock overtakes them.
        """
        request: Deferred[Any] = Deferred()
        request.addCallback(lambda _: execute()).addBoth(self._leave, request)
        self._requests[request], self._timers[request] = calls, None
        now = self._long_polls.clock.seconds()
        for call in calls:
            # A call that overtook the turn for which it waits would block that turn.
            call.since = now if call.behind else now - min(call.age, AGE_SECONDS_MAX)
        if calls and not calls[0].is_quick:
            self._lasting[request] = None
        if seconds > 0 and len(self._timers) <= POLLS_MAX and not self._long_polls.is_closed:
            self._timers[request] = self._long_polls.clock.callLater(seconds, self._start, request)
            self._admit_soon()
        else:
            self.admit()
            self._start(request)
        return request

    def admit(self) -> None:
        """Execute the requests whose turn it is."""
        self._next_pass.stop()
        if not self._timers:
            return
        is_leading = self._is_leader() and not self._long_polls.is_closed
        self._ready.update(dict.fromkeys(self._find_ready() if is_leading else self._timers))
        if self._is_starting:  # each request may call this method, which would nest as deeply as the queue is long
            return
        self._is_starting = True
        try:
            while self._ready:
                self._start(self._ready.popitem(last=False)[0])
        finally:
            self._is_starting = False

    def _admit_soon(self) -> None:
        """Each pass examines the whole queue, so all changes in one iteration of the reactor share one."""
        if self._timers and not self._next_pass.is_running and not self._long_polls.is_closed:
            self._next_pass.start(0, self.admit)

    def _find_ready(self) -> list[Deferred[Any]]:
        """Admit the calls that can begin now, and return their requests.

        Reads and writes go first, unless they conflict with a lock that is next. Then a lock is admitted if it
        conflicts neither with them nor with a call that has waited longer.
        """
        calls = [(request, call) for request, some in self._requests.items() for call in some]
        calls.sort(key=lambda each: (not each[1].is_next, each[1].since))
        locking, quick, waiting = _Calls(), _Calls(self._reserved), _Calls()
        for _, call in calls:
            if call.is_next and call.is_admitted:
                locking.add(call)
        ready = self._admit_quick(calls, locking)
        for _, call in calls:
            if call.is_quick and call.is_admitted:
                quick.add(call)
        for request, call in calls:
            if call.is_admitted:
                continue
            if not call.is_quick and self._may_begin(call, locking, waiting):
                call.is_next = True
                if not quick.excludes(call):
                    call.is_admitted = True
                    ready[request] = None
            if call is not calls[-1][1] and (call.is_admitted or not self._ages.is_behind_old_lock(call.access)):
                (locking if call.is_admitted else waiting).add(call)
        return [*ready]

    def _admit_quick(self, calls: list[tuple[Deferred[Any], QueuedCall]], locking: _Calls) -> dict[Deferred[Any], None]:
        """Admit the reads, writes and reservations that can begin now, and return their requests."""
        ready: dict[Deferred[Any], None] = {}
        following, older, reserving, nobody = _Calls(), _Calls(), _Calls(), _Calls()
        has_reservations = any(call.is_reservation for _, call in calls)
        for request, call in calls:
            if call.is_admitted:
                continue
            if not call.is_quick:
                if (call.is_next or has_reservations) and self._may_begin(call, locking, nobody):
                    (following if call.is_next else older).add(call)
                continue
            if call.is_reservation and not call.has_turn and older.excludes(call) and not reserving.excludes(call):
                continue
            if not following.excludes(call) and self._is_free(call, locking):
                call.is_admitted = True
                ready[request] = None
                if call.is_reservation:
                    reserving.add(call)
        return ready

    def _may_begin(self, call: QueuedCall, locking: _Calls, waiting: _Calls) -> bool:
        if call.locks_for is not None:
            if not self._cross_shard.needs_lock(call.locks_for, call.shards):
                # It is answered without a log entry. But its vote cannot read a held shard.
                return self._cross_shard.shard_table.held.isdisjoint(call.shards)
            if self._cross_shard.has_lock(call.locks_for, call.shards):
                return self._is_free(call, locking)  # the waiting calls may wait for the locks that it has
            if self._is_paused():
                return False
        return (call.has_turn or call.is_next or not waiting.excludes(call)) and self._is_free(call, locking)

    def _is_free(self, call: QueuedCall, locking: _Calls) -> bool:
        if call.is_behind_turn or locking.excludes(call) or (call.is_reservation and self._is_paused()):
            return False
        return not self._cross_shard.is_locked(call.access, call.shards, call.locks_for)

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
        self._lasting.pop(request, None)
        timer = self._timers.pop(request, None)
        if timer is not None:  # the request was cancelled
            timer.cancel()
        self._admit_soon()
        return result
