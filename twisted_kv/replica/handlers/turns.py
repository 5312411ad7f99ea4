"""Handles requests for turns, which let transaction functions take turns on keys that many clients change.

While an attempt has its turn, the lock queue delays other writes to its keys, so the attempt is likely to commit. Turns
exist only in the leader's memory, and expire after a while. Losing a turn costs another attempt, but never causes a
wrong result, because every commit checks what its function has read.
"""

from typing import Any, Final

from twisted.internet.defer import Deferred, succeed

from twisted_kv.common.constants import LOCK_POLL_SECONDS
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.conflicts import CallKind, shards_used
from twisted_kv.replica.handlers.group_base import GroupBase
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.turn_index import QueuedTurn
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import LOCKED, Done, Outcome
from twisted_kv.state_machine.commit_commands import (
    OVERLOAD_MIN,
    OVERLOADED_TURN,
    TURN_SECONDS_MAX,
    TakeTurn,
    contended,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.keys.footprints import Access, Footprint
from twisted_kv.state_machine.slices import KEY_WORK, Work

LONG_WAIT_SECONDS: Final = 1.0
"""Only a call that has waited longer is told whether its key is overloaded, because that can scan the whole queue."""
_NO_TURN: Final = Done(None)


class TurnHandlers(GroupBase):
    """Answers TakeTurn for one member of a group."""

    _machine: GroupMachine

    def __init__(self, context: HandlerContext, machine: GroupMachine, queue: LockQueue, ages: LockAges) -> None:
        super().__init__(context, machine)
        self._queue = queue
        self._ages = ages

    async def take(self, request: TakeTurn, caller: str, seconds: float, seconds_left: float) -> Any:
        """Handle a request for a turn. ``request.seconds`` is the length of the turn, and 0 ends it.

        Args:
            seconds: how long the request may wait in the lock queue.
            seconds_left: the time until the client stops asking.
        """
        if referred := self._refer_to_leader():
            return await referred
        if not request.seconds > 0 or not request.age >= 0:
            self._queue.end_turn(request.number)
            return self._outcomes((_NO_TURN,))
        turn = await run_in_slices(self._make_turn(request, caller), self._clock, self._settings.machine)
        is_full = len(self._queue.turns) >= self._queue.settings.turns_max or self._long_polls.is_closed
        if turn is None or is_full or self._ages.is_behind_old_lock(turn.access):
            return self._outcomes((_NO_TURN,))
        try:
            await self._queue.run([turn], seconds, lambda: turn.is_admitted and self._after_commands(), seconds_left)
        finally:
            self._queue.begin_turn(turn)
        return self._outcomes((self._outcome_of(turn),))

    def _outcome_of(self, turn: QueuedTurn) -> Outcome:
        turns = self._queue.turns
        if not turn.is_admitted:
            return contended("", OVERLOAD_MIN) if turns.has_contenders(turn, OVERLOAD_MIN) else LOCKED
        has_waited_long = turn.was_parked and self._clock.seconds() - turn.rank[0] > LONG_WAIT_SECONDS
        return (
            OVERLOADED_TURN if has_waited_long and turns.has_contenders(turn, OVERLOAD_MIN) else Done(turn.was_parked)
        )

    def _make_turn(self, request: TakeTurn, caller: str) -> Work[QueuedTurn | None]:
        """Return the queue entry for a turn, or None if the caller lacks a permission or the group is unconfigured."""
        users = self._machine.users
        for may, keys, ranges in (
            (users.may_read, request.read, request.read_ranges),
            (users.may_write, request.written, request.written_ranges),
        ):
            for key in (*keys, *[common_prefix(*bounds) for bounds in ranges]):
                if not may(caller, key):
                    return None
                yield KEY_WORK
        if not self._machine.configuration.num:
            return None
        written = Footprint(frozenset(request.written), request.written_ranges)
        used = Footprint(frozenset(request.read + request.written), request.read_ranges + request.written_ranges)
        turn = QueuedTurn(
            CallKind.TURN if request.delays_locks else CallKind.HOT_TURN,
            Access(used, written),
            shards_used(used, len(self._machine.configuration.shards)),
            turn=request.number,
            age=request.age,
            seconds=min(request.seconds, TURN_SECONDS_MAX),
        )
        turn.read.add(Footprint(request.read, used.ranges))
        return turn

    def _after_commands(self) -> Deferred[Any]:
        """Fire when the commands that are in the log now have been applied, so that the attempt reads their results."""
        replica = self._replica()
        if replica is None:
            return succeed(None)
        index = replica.last_waiting_index
        return self._long_polls.wait_until(lambda: replica.applied >= index or not self._is_leader(), LOCK_POLL_SECONDS)
