"""Decides which parts of a batch must let other calls go first (docs/internals/two-phase-commit.md).

A batch never waits in the lock queue. Instead, a part is refused, and is tried again in a later batch, if its keys are
wanted by a waiting read or write, or by an older turn, lock or intent. This provides only fairness: the state machine
checks the locks itself.
"""

from math import inf

from twisted_kv.replica.handlers.conflicts import EXCLUSIVE, CallKind, CallSet, QueuedCall
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.state_machine.batch_commands import BatchPart, Obstacle
from twisted_kv.state_machine.keys.footprints import Access, AccessSet, Footprint, FootprintSet, access_of


def is_behind_turn(queue: LockQueue, access: Access, turn: int, since: float) -> bool:
    """Return whether a transaction that began at ``since`` must wait for the turn of a call that began earlier."""
    delaying = queue.turns.delaying(QueuedCall(CallKind.LOCK, access, turn=turn))
    return any(each.rank[0] <= since for each in delaying)


class PartGate:
    """Examines the parts of one batch, oldest first.

    Args:
        coordinator: the gid of the batch's coordinator.
    """

    def __init__(self, queue: LockQueue, coordinator: int, now: float) -> None:
        self._queue = queue
        self._coordinator = coordinator
        self._now = now
        # The intents and the waiting calls, youngest first. Those older than the current part are moved into the sets.
        self._intents = queue.intents.of_others(coordinator)
        self._calls = sorted(queue.calls_in_line(), key=_position_of, reverse=True)
        self._older_intents, self._older_calls, self._taken = AccessSet(), CallSet(), AccessSet()
        self._is_open = not (self._intents or self._calls or queue.turns.heads)

    def find_obstacle(self, part: BatchPart) -> Obstacle | None:
        """Return why a part must wait, or None if it may be locked."""
        if self._is_open:
            return None
        access, since = access_of(part.transaction.outer_parts), self._now - part.age
        if not part.is_late and self._queue.turns.heads and is_behind_turn(self._queue, access, part.turn, since):
            return Obstacle("blocked", self._queue.wanted_key(access))
        while self._intents and self._intents[-1].rank < (part.birth, self._coordinator):
            self._older_intents.add(self._intents.pop().access)
        while self._calls and _position_of(self._calls[-1]) < since:
            self._older_calls.add(self._calls.pop())
        # The keys that an earlier part has taken stay locked for as long anyway.
        rest = Access(_without(access.used, self._taken.used), _without(access.written, self._taken.written))
        # The others may be waiting for a part's turn, so such a part passes them.
        if not part.turn and (
            self._older_intents.excludes(rest) or self._older_calls.delays(QueuedCall(CallKind.LOCK, rest))
        ):
            return Obstacle("busy", self._queue.wanted_key(rest))
        self._taken.add(access)
        return None


def _position_of(call: QueuedCall) -> float:
    return call.since if call.kind in EXCLUSIVE and not call.is_admitted else -inf


def _without(footprint: Footprint, taken: FootprintSet) -> Footprint:
    return Footprint([name for name in footprint.names if name not in taken], footprint.ranges)
