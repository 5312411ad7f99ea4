"""Pauses a leader's locking and shard copying, so that a backup contains no partial transaction.

Once every group has been free of locks, each transaction is either complete or absent in all groups. That stays true
until a lock is taken or a shard arrives. The leader counts both events, and the backup compares the counts before and
after its snapshots. Correctness depends only on that comparison. A pause merely makes equal counts more likely, so it
need not be logged.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import HandlerContext, Handlers, unchanged
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.state_machine.commands import Done, Read
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.protocol import ADM_PAUSE, PAUSE_REQUESTS, PauseRequest

PAUSE_SECONDS: Final = 10.0
"""A pause ends by itself after this time, in case its backup was killed."""
DRAIN_SECONDS: Final = 3.0
"""Long enough for a transaction to be aborted and its locks to be released."""
CHECK_SECONDS: Final = 0.1


class BackupPauses:
    """The pauses of one member of a group.

    Attributes:
        copying_count: the number of shard chunks that are being copied.
    """

    def __init__(self, long_polls: LongPolls) -> None:
        self._long_polls = long_polls
        self._ends: dict[int, float] = {}
        self.copying_count = 0

    def is_paused(self) -> bool:
        """Return whether no lock may be taken, and no shard may be copied."""
        if self._ends:
            now = self._long_polls.clock.seconds()
            self._ends = {number: end for number, end in self._ends.items() if now < end}
        return bool(self._ends)

    def begin(self, number: int) -> None:
        """Begin the pause of one backup."""
        self._ends[number] = self._long_polls.clock.seconds() + PAUSE_SECONDS

    def end(self, number: int) -> None:
        """End the pause of one backup, if it has one."""
        self._ends.pop(number, None)
        self._long_polls.check()

    @contextmanager
    def copying(self) -> Iterator[None]:
        """Mark a shard chunk as being copied. A new pause waits for it, because it may complete its shard."""
        self.copying_count += 1
        try:
            yield
        finally:
            self.copying_count -= 1
            # The garbage collector must not resume other coroutines when it frees a killed simulated server.
            if self._ends and not isinstance(sys.exception(), GeneratorExit):
                self._long_polls.check()


class PauseHandlers(Handlers):
    """Answers ADM_PAUSE for one member of a group."""

    def __init__(
        self, context: HandlerContext, machine: GroupMachine, pauses: BackupPauses, queue: LockQueue, ages: LockAges
    ) -> None:
        super().__init__(context)
        self._machine = machine
        self._pauses = pauses
        self._queue = queue
        self._ages = ages

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {ADM_PAUSE: self._handler(ADM_PAUSE, self._checked(PAUSE_REQUESTS, self.pause))}

    def pause(self, request: PauseRequest) -> Deferred[Any]:
        """Handle ADM_PAUSE. A member ends its pause even if it is no longer the leader."""
        if request.ends:
            self._pauses.end(request.number)
        if refused := self._refer_to_leader():
            return refused
        return self._counts(self._term()) if request.ends else ensureDeferred(self._begin(request.number))

    async def _begin(self, number: int) -> Any:
        if self._ages.has_silent_coordinator():  # that lock will stay, so a pause would only stop other transactions
            return Done(False)
        term = self._term()
        self._pauses.begin(number)
        # The log of a new leader can contain locks that it has not applied yet.
        confirmed = await self._read(Read(()), unchanged)
        if confirmed == ():
            for _ in range(round(DRAIN_SECONDS / CHECK_SECONDS)):
                await self._long_polls.wait_until(
                    lambda: self._is_drained() and not self._pauses.copying_count, CHECK_SECONDS
                )
                if self._ages.has_silent_coordinator():
                    break
            if self._is_drained():
                return await self._counts(term)
        self._pauses.end(number)
        return confirmed or Done(False)

    def _is_drained(self) -> bool:
        return not self._queue.is_locking() and not self._machine.cross_shard.has_locks

    def _counts(self, term: int) -> Deferred[Any]:
        """Answer with the numbers of locks taken and shards received.

        They are comparable only within a term, because a follower can skip entries by installing a snapshot.
        """
        return self._answer(Done((term, self._machine.cross_shard.locked, self._machine.arrivals)))

    def _term(self) -> int:
        replica = self._replica()
        assert replica is not None
        return replica.soft_state.term
