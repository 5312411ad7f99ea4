"""Pauses in which a leader takes no new locks and copies no shards, so that a backup contains no half transaction.

If all groups are paused and have no locks, every transaction is complete or absent in all of them. That stays true
until a lock is taken or a shard arrives. A pause is only in the leader's memory, so its end reports whether it lasted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import Handlers, IRequestReplica, unchanged
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import Done, Read
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.protocol import ADM_PAUSE, PAUSE_REQUESTS

PAUSE_SECONDS: Final = 10.0
"""A pause ends by itself after this time, in case its backup was killed."""
DRAIN_SECONDS: Final = 3.0
"""Long enough for a transaction to be aborted and its locks to be released."""


class _Pause(NamedTuple):
    """A pause in one term of this leader.

    Attributes:
        arrivals: how many shards had arrived when no lock was left; None before that moment.
    """

    term: int
    until: float
    arrivals: int | None = None


class BackupPauses(Handlers):
    """The pauses of one member of a group.

    Args:
        is_locking: returns whether a lock is on its way into the log.
    """

    def __init__(
        self,
        node: int,
        gid: int,
        replica: Callable[[], IRequestReplica | None],
        machine: GroupMachine,
        long_polls: LongPolls,
        is_locking: Callable[[], bool],
        counts: Stats | None = None,
    ) -> None:
        super().__init__(node, replica, counts, lambda: machine.cluster)
        self._gid = gid
        self._machine = machine
        self._long_polls = long_polls
        self._is_locking = is_locking
        self._pauses: dict[int, _Pause] = {}
        self._copying = 0

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        return {ADM_PAUSE: self._handler(ADM_PAUSE, self.pause)}

    def is_paused(self) -> bool:
        """Return whether no lock may be taken, and no shard be copied."""
        return bool(self._pauses and self._present())

    @contextmanager
    def copying(self) -> Iterator[None]:
        """Let a new pause wait for a chunk that is being copied, which may be the last one of its shard."""
        self._copying += 1
        try:
            yield
        finally:
            self._copying -= 1
            if self._pauses:
                self._long_polls.check()

    def pause(self, body: bytes) -> Deferred[Any]:
        """Handle ADM_PAUSE."""
        request = PAUSE_REQUESTS.decode(body)
        wrong = self._wrong_server(self._gid, request.gid) or self._wrong_cluster(request.cluster)
        if refused := wrong or self._refer_to_leader():
            return refused
        if not request.ends:
            return ensureDeferred(self._begin(request.number))
        pause = self._end(request.number)
        return self._answer(Done(pause is not None and pause.arrivals == self._machine.arrivals))

    async def _begin(self, number: int) -> Any:
        pause = _Pause(self._term(), self._long_polls.clock.seconds() + PAUSE_SECONDS)
        self._present()[number] = pause
        # The log of a new leader can contain locks that it has not applied yet.
        confirmed = await self._read(Read(()), unchanged)
        if confirmed == ():
            await self._long_polls.wait_until(lambda: self._is_drained() and not self._copying, DRAIN_SECONDS)
            if self._is_drained() and number in self._present():
                self._pauses[number] = pause._replace(arrivals=self._machine.arrivals)
                return Done(True)
        self._end(number)
        return confirmed or Done(False)

    def _end(self, number: int) -> _Pause | None:
        pause = self._present().pop(number, None)
        self._long_polls.check()
        return pause

    def _is_drained(self) -> bool:
        return not self._is_locking() and not self._machine.spanning.has_locks

    def _present(self) -> dict[int, _Pause]:
        """Return the pauses, after deleting those that are over. In another term, other leaders may have locked."""
        now, term = self._long_polls.clock.seconds(), self._term()
        self._pauses = {key: pause for key, pause in self._pauses.items() if pause.term == term and now < pause.until}
        return self._pauses

    def _term(self) -> int:
        """Return the term in which this member leads; -1 if it does not."""
        replica = self._replica()
        return replica.standing.term if replica is not None and replica.is_leader else -1
