"""Lets the functions of transactions take turns on keys that many clients change.

While an attempt has its turn, the leader delays the writes of others to its keys, so the attempt is likely to commit.
Turns are in the memory of the leader only, and end after a time. A turn that is lost costs another attempt, and never
a wrong result: every commit checks what its function has read. So a turn is ended before another call would time out
because of it.

A turn after a conflict covers all keys of the last attempt, and is taken in the order of the gids, like locks. A turn
on a single busy key is not, so two rules prevent a deadlock: locks do not wait for it, and a commit with a turn waits
for another turn only if it writes a key that the other attempt reads.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import count, islice
from operator import attrgetter
from typing import Any, Final

from twisted.internet.defer import Deferred

from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue, QueuedCall
from twisted_kv.replica.handlers.long_poll import POLLS_MAX, LongPolls
from twisted_kv.scheduling.deadlines import Deadlines
from twisted_kv.state_machine.commands import LOCKED, Done, Outcome
from twisted_kv.state_machine.commit_commands import (
    OVERLOAD_MIN,
    OVERLOADED_TURN,
    TURN_SECONDS_MAX,
    TakeTurn,
    contended,
)
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, Footprint, FootprintSet

TURNS_MAX = POLLS_MAX
"""Further requests get no turn. Tests lower it."""
TIMEOUT_SHARE: Final = 1 / 3
"""A waiting call ends a turn that has lasted this part of the time that the call has left."""
UNPOLLED_SECONDS: Final = 0.25
"""The same time for a client that is too old to send long polls, and whose timeout is therefore unknown."""
LOCK_SECONDS_LEFT: Final = 2.0
"""Assumed for a lock that waits for a turn, since the timeout of its client is not known."""
OVERLOAD_SECONDS: Final = 1.0
"""A call that gets its turn sooner is not told about its contenders, because counting them can scan the whole queue."""
_NO_TURN: Final = Done(None)
_RANK: Final = attrgetter("rank")


@dataclass(slots=True, eq=False)
class _Turn:
    """One request of an attempt.

    Attributes:
        rank: when its call began, and a serial number. The lowest rank goes first.
        decided: fires when it is reserved, or has ended without that.
        blocked: the waiting turns that are examined again when it ends, instead of the whole queue.
        read: the part of its keys that the attempt reads.
        reserved_at: since when it delays others.
        delayed_at: when a write first met it. Readers then no longer join it, so that the write gets through.
        has_polled: whether a long poll has waited for it.
    """

    request: TakeTurn
    access: Access
    rank: tuple[float, int]
    decided: Deferred[None] = field(default_factory=Deferred)
    blocked: dict[_Turn, None] = field(default_factory=dict)
    blocker: _Turn | None = None
    keys: AccessSet = field(init=False)
    read: FootprintSet = field(default_factory=FootprintSet)
    is_reserved: bool = False
    reserved_at: float = 0.0
    delayed_at: float | None = None
    has_polled: bool = False
    has_ended: bool = False

    def __post_init__(self) -> None:
        self.keys = AccessSet(self.access)
        self.read.add(Footprint(self.request.read, self.access.used.ranges))

    def wait_for(self, blocker: _Turn | None) -> None:
        if self.blocker is not None:
            del self.blocker.blocked[self]
        self.blocker = blocker
        if blocker is not None:
            blocker.blocked[self] = None

    def delays(self, call: QueuedCall) -> bool:
        """Return whether a write or a lock must wait for the end of this turn."""
        if (call.locks_for is not None or call.is_reservation) and not self.request.delays_locks:
            return False
        if call.turn:  # this attempt may be waiting for the turn of that one, in a later group
            return self.read.overlaps(call.access.written)
        return self.keys.excludes(call.access)

    def excludes(self, other: _Turn) -> bool:
        if other.request.number == self.request.number:
            return False
        if self.delayed_at is None:
            return self.keys.excludes(other.access)
        return self.keys.used.overlaps(other.access.used)


class Turns:
    """The turns that one member of a group has given, and the requests that wait for one.

    Attributes:
        reserved: the number of an attempt → its turns that delay others.
    """

    def __init__(self, queue: LockQueue, ages: LockAges, long_polls: LongPolls, is_leader: Callable[[], bool]) -> None:
        self._queue = queue
        self._ages = ages
        self._long_polls = long_polls
        self._is_leader = is_leader
        self._waiting: list[_Turn] = []
        self._ready: deque[_Turn] = deque()
        self._is_resuming = False
        self._reserved_keys = AccessSet()
        self._count = 0
        self._serials = count()
        self._of_attempt: dict[int, list[_Turn]] = {}
        self._deadlines: Deadlines[_Turn] = Deadlines(long_polls.clock, lambda turn: self._end([turn]))
        self.reserved: dict[int, list[_Turn]] = {}
        long_polls.observe(self._end_if_deposed)

    def mark(self, call: QueuedCall) -> QueuedCall:
        """Note in a write or a lock that arrives now for which turns it must wait; return it."""
        if call.turn not in self.reserved and self._reserved_keys.excludes(call.access):
            now = self._long_polls.clock.seconds()
            call.behind = turns = [turn for turn in self._all_reserved() if turn.delays(call)]
            for turn in turns:
                if turn.delayed_at is None:
                    turn.delayed_at = now
                elif not turn.has_polled and now - turn.delayed_at > UNPOLLED_SECONDS:
                    self._end([turn])
        call.has_turn = call.turn != 0 and not call.behind
        return call

    def hold(
        self, calls: Sequence[QueuedCall], seconds: float, seconds_left: float, execute: Callable[[], Deferred[Any]]
    ) -> Deferred[Any]:
        """Run marked calls as LockQueue.run does, and end the turns for which they have too little time left."""
        turns: dict[Any, None] = {turn: None for call in calls for turn in call.behind}
        for turn in turns:
            turn.has_polled |= seconds > 0
        return self._end_while(self._queue.run(calls, seconds, execute), turns, seconds_left)

    def _end_while(self, waiting: Deferred[Any], turns: Iterable[_Turn], seconds_left: float) -> Deferred[Any]:
        """End each turn when it has lasted too long for a call, unless the call no longer waits then."""
        clock = self._long_polls.clock
        ends = [(turn.reserved_at + TIMEOUT_SHARE * seconds_left - clock.seconds(), turn) for turn in turns]
        timers = [clock.callLater(max(0.0, wait), self._end, [turn]) for wait, turn in ends if wait < TURN_SECONDS_MAX]

        def cancel(result: Any) -> Any:
            for timer in timers:
                if timer.active():
                    timer.cancel()
            return result

        return waiting.addBoth(cancel) if timers else waiting

    async def take(
        self,
        request: TakeTurn,
        access: Access,
        shards: Collection[int],
        seconds: float,
        seconds_left: float,
        after_commands: Callable[[], Deferred[Any]],
    ) -> Outcome:
        """Wait for a turn for at most ``seconds``, and return the outcome of the request.

        Args:
            seconds_left: until the call times out. It ends only much longer turns, or slow functions would disturb
                each other until none commits.
            after_commands: fires when the commands that are in the log now have been applied.
        """
        if self._count >= TURNS_MAX or self._long_polls.is_closed or self._ages.is_behind_old_lock(access):
            return _NO_TURN
        polls, began = self._long_polls, self._long_polls.clock.seconds()
        call = QueuedCall(access, shards, is_turn=True, has_turn=request.number in self.reserved)
        turn = _Turn(request, access, (began - request.age, next(self._serials)))
        self._count += 1
        insort(self._waiting, turn, key=_RANK)
        self._of_attempt.setdefault(request.number, []).append(turn)
        self._deadlines.add(turn, began + seconds)
        self._reserve([turn])
        has_waited = not turn.is_reserved
        others = self._all_reserved() if has_waited else []
        longer = [each for each in others if each.request.seconds > 2 * request.seconds and each.excludes(turn)]
        try:
            await self._end_while(turn.decided, longer, seconds_left)
            if turn.is_reserved and not turn.has_ended:
                # The writes that came earlier must be over before the attempt reads.
                await self._queue.run([call], began + seconds - polls.clock.seconds(), after_commands)
        finally:
            if not call.is_admitted:
                self._end([turn])
        if not call.is_admitted:
            return contended("", OVERLOAD_MIN) if self._is_overloaded(turn) else LOCKED
        if not turn.has_ended:
            self._deadlines.add(turn, polls.clock.seconds() + min(request.seconds, TURN_SECONDS_MAX))
        is_old = polls.clock.seconds() - turn.rank[0] > OVERLOAD_SECONDS
        return OVERLOADED_TURN if has_waited and is_old and self._is_overloaded(turn) else Done(has_waited)

    def _is_overloaded(self, turn: _Turn) -> bool:
        return len([*islice(filter(turn.excludes, self._waiting), OVERLOAD_MIN)]) == OVERLOAD_MIN

    def end(self, number: int) -> None:
        """End the turns of an attempt."""
        if number in self.reserved:
            self._end([*self.reserved[number]])

    def _all_reserved(self) -> list[_Turn]:
        return [turn for turns in self.reserved.values() for turn in turns]

    def _end_if_deposed(self) -> None:
        if self._count and (self._long_polls.is_closed or not self._is_leader()):
            self._end(self._waiting + self._all_reserved())

    def _end(self, turns: list[_Turn]) -> None:
        turns = [turn for turn in turns if not turn.has_ended]
        for turn in turns:
            turn.has_ended = True
            self._count -= 1
            if turn.is_reserved:
                self._deadlines.drop(turn)
                self._reserved_keys.remove(turn.access)
                _remove(self.reserved, turn)
            else:
                self._stop_waiting(turn)
        if not self._count:
            self._deadlines.stop()
        self._reserve([each for turn in turns for each in turn.blocked], turns)

    def _stop_waiting(self, turn: _Turn) -> None:
        del self._waiting[bisect_left(self._waiting, turn.rank, key=_RANK)]
        _remove(self._of_attempt, turn)
        self._deadlines.drop(turn)
        turn.wait_for(None)

    def _reserve(self, candidates: list[_Turn], ended: Sequence[_Turn] = ()) -> None:
        """Give their turn to those that conflict with no other turn, and with no request of an older call."""
        left, given = deque(sorted(candidates, key=_RANK)), []
        while left:
            turn = left.popleft()
            if turn.is_reserved:
                continue
            turn.wait_for(self._find_blocker(turn))
            if turn.blocker is None:
                self._stop_waiting(turn)
                turn.is_reserved, turn.reserved_at = True, self._long_polls.clock.seconds()
                self._reserved_keys.add(turn.access)
                self.reserved.setdefault(turn.request.number, []).append(turn)
                given.append(turn)
                left += self._of_attempt.get(turn.request.number, ())
        if any(each.is_reserved for each in ended):
            self._queue.admit()
        self._ready += (*ended, *given)
        self._resume_ready()

    def _resume_ready(self) -> None:
        if self._is_resuming:  # each request may end its turn at once, which would nest as deeply as the queue is long
            return
        self._is_resuming = True
        try:
            while self._ready:
                if not (decided := self._ready.popleft().decided).called:
                    decided.callback(None)
        finally:
            self._is_resuming = False

    def _find_blocker(self, turn: _Turn) -> _Turn | None:
        # An attempt that has a turn may be the reason why the older ones wait.
        if turn.request.number not in self.reserved:
            for index in reversed(range(bisect_left(self._waiting, turn.rank, key=_RANK))):
                if self._waiting[index].keys.excludes(turn.access):
                    return self._waiting[index]
        if not self._reserved_keys.used.overlaps(turn.access.used):
            return None
        return next((other for other in self._all_reserved() if other.excludes(turn)), None)


def _remove(by_attempt: dict[int, list[_Turn]], turn: _Turn) -> None:
    by_attempt[turn.request.number].remove(turn)
    if not by_attempt[turn.request.number]:
        del by_attempt[turn.request.number]
