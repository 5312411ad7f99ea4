"""The leader's one queue of calls that wait for keys. It is in memory only (docs/internals/overload.md).

The table in ``conflicts`` says which calls wait for which. Shared and exclusive calls alternate. When a key becomes
free, all reads and writes that wait for it go first. Then the lock or turn that has waited longest goes, before the
reads and writes that have arrived since. A call that waits for an old lock delays no other call, because it may wait
for as long as a group is down.

The parts of batches do not wait here. They are refused while an earlier call waits (part_gate).

The queue provides fairness, and lets a backup pause locks. Correctness does not depend on it: the state machine checks
the locks itself, and every commit checks what its function has read.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import count, islice
from math import inf
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.common.constants import LOCK_POLL_SECONDS, LONG_POLLS_MAX
from twisted_kv.common.scheduling.budget import turn_wait_seconds
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.replica.contention_settings import QueueSettings
from twisted_kv.replica.handlers.conflicts import COPIED_NAMES_MAX, EXCLUSIVE, WAITS_FOR, CallKind, CallSet, QueuedCall
from twisted_kv.replica.handlers.intents import Intents
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.turn_index import QueuedTurn, TurnIndex
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import Access, Footprint

Request = Deferred[Any]
_Line = list[tuple[Request, QueuedCall]]


def limit_poll(seconds: float) -> float:
    """Return how long a request may wait in the queue, given the time that it has asked for."""
    return min(seconds, LOCK_POLL_SECONDS) if seconds > 0 else 0.0


class LockQueue:
    """The requests that wait, and the admitted requests that have not left yet.

    Args:
        is_paused: returns whether transactions may take no new locks.

    Attributes:
        turns: the waiting and the admitted turns.
        batch_count: the number of batches whose locks or decisions are on their way into the log.
    """

    def __init__(
        self,
        cross_shard: CrossShardTransactions,
        ages: LockAges,
        intents: Intents,
        long_polls: LongPolls,
        is_leader: Callable[[], bool],
        is_paused: Callable[[], bool],
        settings: QueueSettings,
    ) -> None:
        self.settings = settings
        self._cross_shard = cross_shard
        self._ages = ages
        self._long_polls = long_polls
        self._clock = long_polls.clock
        self._is_leader = is_leader
        self.is_paused = is_paused
        self.intents = intents
        self.batch_count = 0
        # The requests that a pass examines, and the subset that wants locks or turns.
        self._requests: dict[Request, Sequence[QueuedCall]] = {}
        self._exclusive: dict[Request, None] = {}
        # The requests that wait. One that cannot wait has no timer, and is examined once.
        self._timers: dict[Request, IDelayedCall | None] = {}
        self._next_pass = Timer(self._clock)
        self._ready: OrderedDict[Request, None] = OrderedDict()
        self._is_starting = False
        self.turns = TurnIndex()
        self._serials = count()
        self._waiting_turns: dict[Request, QueuedTurn] = {}
        self._request_of: dict[QueuedTurn, Request] = {}
        self._turn_ends: Deadlines[QueuedTurn] = Deadlines(self._clock, lambda turn: self._end_turns([turn]))
        long_polls.observe(self.admit)

    # ── requests ───────────────────────────────────────────────────────────────────────────────────

    def enter(self, calls: Sequence[QueuedCall], seconds: float, seconds_left: float = inf) -> Request:
        """Queue a request. Return a Deferred that fires when one of its calls is admitted, or after ``seconds``.

        Its other calls then leave the queue. The admitted ones stay until ``leave``, so that no lock overtakes them.

        Args:
            seconds_left: the time until its first call times out. Turns that would delay it too long are shortened.
        """
        request: Request = Deferred()
        now, self._timers[request] = self._clock.seconds(), None
        for call in calls:
            call.deadline = now + seconds_left
        if calls and isinstance(turn := calls[0], QueuedTurn):
            turn.rank = now - turn.age, next(self._serials)
            self._waiting_turns[request], self._request_of[turn] = turn, request
            self._line_up_turns(self.turns.add(turn))
        else:
            for call in calls:  # a call that overtook a turn with its credit would keep that turn waiting
                credit = 0.0 if self.turns.keys.excludes(call.access) else min(call.age, self.settings.age_seconds_max)
                call.since = now - credit
            self._line_up(request, calls)
        if seconds > 0 and len(self._requests) <= LONG_POLLS_MAX and not self._long_polls.is_closed:
            self._timers[request] = self._clock.callLater(seconds, self._start, request)
            for call in calls if self.turns.heads else ():
                self._shorten_turns(call, self.turns.delaying(call), now + seconds)
            self._admit_soon()
        else:
            self.admit()
            self._start(request)
        return request

    def leave(self, request: Request) -> None:
        """Remove a request that has been answered or canceled. An admitted turn stays until it ends."""
        self._stop_waiting(request)
        self._requests.pop(request, None)
        self._exclusive.pop(request, None)
        self._admit_soon()

    def run(
        self, calls: Sequence[QueuedCall], seconds: float, execute: Callable[[], Any], seconds_left: float = inf
    ) -> Deferred[Any]:
        """Call ``execute`` between ``enter`` and ``leave``, and return a Deferred of its result."""

        def leave(result: Any) -> Any:
            self.leave(request)
            return result

        request = self.enter(calls, seconds, seconds_left)
        return request.addCallback(lambda _: execute()).addBoth(leave)

    def wanted_key(self, access: Access) -> str:
        """Return one of a refused call's first keys for its error text, preferably a locked one, or ""."""
        keys = [each for each in islice(access.used.names, COPIED_NAMES_MAX) if isinstance(each, str)]
        keys += [start for start, _ in access.used.ranges]
        if len(keys) > 1:
            shards = shards_of(keys, len(self._cross_shard.group_state.applied.configuration.shards))
            for key, shard in zip(keys, shards, strict=True):
                alone = Footprint((key,))
                wanted = Access.exclusive(alone) if key in access.written.names else Access(alone)
                if self._cross_shard.is_locked(wanted, (shard,)) or self.turns.keys.excludes(wanted):
                    return key
        return keys[0] if keys else ""

    def calls_in_line(self) -> list[QueuedCall]:
        """Return the calls that later calls must wait for, apart from admitted turns."""
        calls = [call for some in self._requests.values() for call in some]
        return [
            call
            for call in calls
            if (not isinstance(call, QueuedTurn) if call.is_admitted else self._keeps_position(call))
        ]

    def is_locking(self) -> bool:
        """Return whether a lock or a batch is on its way into the log."""
        return self.batch_count > 0 or any(call.is_admitted and call.locks_for for call in self._exclusive_calls())

    def is_stuck(self, access: Access) -> bool:
        """Return whether a call probably waits for a group that is down."""
        return self._ages.has_silent_coordinator() and self._ages.is_behind_old_lock(access)

    def _exclusive_calls(self) -> list[QueuedCall]:
        return [call for request in self._exclusive for call in self._requests[request]]

    def _line_up(self, request: Request, calls: Sequence[QueuedCall]) -> None:
        self._requests[request] = calls
        if calls and calls[0].kind in EXCLUSIVE:
            self._exclusive[request] = None

    def _start(self, request: Request) -> None:
        if request in self._timers:
            self._stop_waiting(request)
            self._requests[request] = [call for call in self._requests.get(request, ()) if call.is_admitted]
            request.callback(None)

    def _stop_waiting(self, request: Request) -> None:
        timer = self._timers.pop(request, None)
        if timer is not None and timer.active():
            timer.cancel()
        if (turn := self._waiting_turns.pop(request, None)) is not None:
            del self._request_of[turn]
            if not turn.is_admitted:
                self._line_up_turns(self.turns.remove(turn))

    # ── turns ──────────────────────────────────────────────────────────────────────────────────────

    def begin_turn(self, turn: QueuedTurn) -> None:
        """Start counting the length of an admitted turn, unless it has already ended."""
        if turn in self._turn_ends.waiting:
            self._turn_ends.add(turn, min(turn.ends_by, self._clock.seconds() + turn.seconds))

    def end_turn(self, number: int) -> None:
        """End the admitted turns of an attempt."""
        if number in self.turns.heads:
            self._end_turns(self.turns.heads[number])
            self.admit()

    def _end_turns(self, turns: Iterable[QueuedTurn]) -> None:
        for turn in [each for each in turns if each.is_admitted]:
            self._turn_ends.drop(turn)
            self._line_up_turns(self.turns.remove(turn))
        if not self.turns:
            self._turn_ends.stop()
        self._admit_soon()

    def _line_up_turns(self, heads: Iterable[QueuedTurn]) -> None:
        for turn in heads:
            turn.since = self._clock.seconds()
            self._line_up(self._request_of[turn], [turn])

    def _shorten_turns(self, call: QueuedCall, turns: Iterable[QueuedTurn], until: float) -> None:
        """Shorten turns that would make a call time out. The call's poll lasts ``until`` that time.

        A waiting turn shortens only much longer ones. Otherwise slow functions would interrupt each other forever.
        """
        seconds = turn_wait_seconds(call.deadline - self._clock.seconds())
        for turn in turns:
            may_shorten = not isinstance(call, QueuedTurn) or turn.seconds > 2 * call.seconds
            if may_shorten and (time := turn.admitted_at + seconds) <= until:
                turn.ends_by = min(turn.ends_by, time)
                self._turn_ends.add(turn, min(time, self._turn_ends.waiting.get(turn, time)))

    # ── admission ──────────────────────────────────────────────────────────────────────────────────

    def admit(self) -> None:
        """Start the requests that need not wait any longer. On a member that does not lead, that is all of them."""
        if not self._timers and not self.turns.heads:
            self._next_pass.stop()
            return
        if self._is_leader() and not self._long_polls.is_closed:
            self._ready.update(dict.fromkeys(self._find_ready() if self._timers else ()))
        else:
            self._end_turns(self.turns.all_heads())
            self._ready.update(dict.fromkeys(self._timers))
        self._next_pass.stop()
        if self._is_starting:  # each request may call this method, which would nest as deeply as the queue is long
            return
        self._is_starting = True
        try:
            while self._ready:
                self._start(self._ready.popitem(last=False)[0])
        finally:
            self._is_starting = False

    def _admit_soon(self) -> None:
        """Schedule a pass. Each examines the whole queue, so all changes in one reactor iteration share one."""
        if self._timers and not self._next_pass.is_running and not self._long_polls.is_closed:
            self._next_pass.start(0, self.admit)

    def _find_ready(self) -> list[Request]:
        """Admit the calls that can begin now, and return their requests.

        Shared calls go first, unless they would delay an exclusive call that is next. Then an exclusive call is
        admitted if it neither conflicts with them nor would delay a call that has waited longer.
        """
        line = [(request, call) for request, some in self._requests.items() for call in some]
        line.sort(key=lambda each: (not each[1].is_next, each[1].since))
        locking, shared, waiting = CallSet(), CallSet(), CallSet()
        for _, call in line:
            if call.is_admitted and call.kind is CallKind.LOCK:
                locking.add(call)
        ready = self._admit_shared(line, locking)
        for _, call in line:
            if call.is_admitted and call.kind not in EXCLUSIVE:
                shared.add(call)
        for request, call in line:
            if call.is_admitted:
                continue
            if call.kind in EXCLUSIVE and self._may_begin(call, locking, waiting):
                call.is_next = True
                if not shared.delays(call):
                    self._admit_exclusive(call, locking)
                    ready[request] = None
                    continue
            if call is not line[-1][1] and self._keeps_position(call):
                waiting.add(call)
        if new_turns := {self._waiting_turns[request] for request in ready if request in self._waiting_turns}:
            for request, call in line:
                if not call.is_admitted and (timer := self._timers.get(request)) is not None:
                    self._shorten_turns(
                        call, filter(new_turns.__contains__, self.turns.delaying(call)), timer.getTime()
                    )
        return [*ready]

    def _keeps_position(self, call: QueuedCall) -> bool:
        """Return whether later calls wait for a waiting call. Behind a hot turn, it could cause a deadlock."""
        if self.turns.heads and any(turn.kind is CallKind.HOT_TURN for turn in self.turns.delaying(call)):
            return False
        return not self._ages.is_behind_old_lock(call.access)

    def _admit_shared(self, line: _Line, locking: CallSet) -> dict[Request, None]:
        """Admit the reads and writes that can begin now, and return their requests."""
        ready: dict[Request, None] = {}
        next_calls, nobody = CallSet(), CallSet()
        for request, call in line:
            if call.is_admitted:
                continue
            if call.kind in EXCLUSIVE:
                if call.is_next and self._may_begin(call, locking, nobody):
                    next_calls.add(call)
            elif not next_calls.is_delayed_by(call) and self._is_free(call, locking):
                call.is_admitted, ready[request] = True, None
        return ready

    def _admit_exclusive(self, call: QueuedCall, locking: CallSet) -> None:
        call.is_admitted = True
        if isinstance(call, QueuedTurn):
            call.admitted_at = self._clock.seconds()
            self._turn_ends.add(call, call.admitted_at + LOCK_POLL_SECONDS + call.seconds)  # until ``begin_turn``
        else:
            locking.add(call)

    def _may_begin(self, call: QueuedCall, locking: CallSet, waiting: CallSet) -> bool:
        """Return whether an exclusive call can begin as soon as the running shared calls have ended."""
        if call.locks_for is not None:
            if not self._cross_shard.needs_lock(call.locks_for, call.shards):
                # It is answered without a log entry, but its vote cannot read a held shard.
                return self._cross_shard.shard_table.held.isdisjoint(call.shards)
            if self._cross_shard.has_lock(call.locks_for, call.shards):
                return self._is_free(call, locking)  # the waiting calls may be waiting for the locks that it has
            if self.is_paused() or (not call.turn and self.intents.precede(call)):
                return False
        # Likewise, an attempt that has a turn passes the waiting calls.
        has_turn = call.turn != 0
        if isinstance(call, QueuedTurn):
            has_turn = any(each.is_admitted for each in self.turns.heads[call.turn])
        return (has_turn or call.is_next or not waiting.is_delayed_by(call)) and self._is_free(call, locking)

    def _is_free(self, call: QueuedCall, locking: CallSet) -> bool:
        """Return whether no lock or turn is in a call's way."""
        if locking.delays(call):
            return False
        if self.turns.heads and CallKind.TURN in WAITS_FOR[call.kind] and any(self.turns.delaying(call)):
            return False
        return not self._cross_shard.is_locked(call.access, call.shards, call.locks_for)
