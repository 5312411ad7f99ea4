"""Reserves the coordinating group's own keys in a transaction, instead of locking them through the log.

The coordinating group executes its steps together with the decision (Conclude). A reservation is taken in the same
group order as the lock that it replaces, so it cannot cause a deadlock. It delays only locks and turns. Any number of
transactions can reserve the same key, and ordinary reads and writes do not wait.

Reservations exist only in the leader's memory. Correctness does not depend on them, because Conclude checks the locks
itself.
"""

from collections.abc import Collection

from twisted.internet.defer import Deferred, succeed

from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall
from twisted_kv.replica.handlers.group_writes import GroupWrites
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.state_machine.commit_commands import LockWait, TransactionId
from twisted_kv.state_machine.group.extents import extent_of
from twisted_kv.state_machine.keys.footprints import access_of, blind_writes
from twisted_kv.state_machine.outcomes import Done, Outcome
from twisted_kv.state_machine.transactions import Transaction


class Reservations:
    """The reservations of one member of a group.

    Args:
        keys: sorts and counts the keys in ranges.
    """

    def __init__(self, queue: LockQueue, keys: GroupWrites) -> None:
        self._queue = queue
        self._keys = keys
        self._calls: dict[TransactionId, QueuedCall] = {}

    async def count_keys(self, part: Transaction) -> int:
        """Return how many keys these steps visit. Ranges in a shard that a long command has reserved are skipped."""
        extent = extent_of(part)
        await self._keys.prepare([extent])
        return extent.keys

    def reserve(
        self, id_: TransactionId, part: Transaction, shards: Collection[int], turn: int, wait: LockWait
    ) -> Deferred[Outcome]:
        """Reserve the keys of ``part``, waiting as ``wait`` allows. Fire with Done, or a locked key's outcome."""
        access = access_of(part.when + part.then + part.otherwise)
        call = QueuedCall(CallKind.RESERVATION, access, shards, blind=blind_writes(part), turn=turn, age=wait.age)

        def answer() -> Deferred[Outcome]:
            if not call.is_admitted:
                return succeed(self._queue.explain(call))
            self._calls[id_] = call
            self._queue.reserve(call)
            return succeed(Done())

        if self._queue.admit_if_free(call) or not wait.seconds:
            return answer()
        return self._queue.run([call], wait.seconds, answer, self._queue.settings.limit_lock(wait.seconds_left))

    def release(self, id_: TransactionId) -> None:
        """End a transaction's reservation and its turn, if it has a reservation."""
        if (call := self._calls.pop(id_, None)) is not None:
            self._queue.release(call)
            self._queue.end_turn(call.turn)
