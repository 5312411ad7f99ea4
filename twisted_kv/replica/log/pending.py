"""The commands and reads that are waiting for an entry to be applied.

A command is registered by (index, position), with the term in which it was proposed. If an entry of another term is
applied at that index, the command was overwritten and never executed. All calls end when leadership is lost.
"""

import heapq
from typing import Any

from twisted.internet.defer import Deferred

from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.consensus.types import NOBODY, NodeID, Ticket
from twisted_kv.replica.stats import Stats


class Overwritten(Exception):
    """The command was not executed: it never reached the log, or another leader's entry replaced it."""


class LeadershipLost(Exception):
    """The command is in the log, and this replica will not learn whether it is executed."""

    def __init__(self, leader: NodeID = NOBODY) -> None:
        super().__init__(leader)
        self.leader = leader


class ReadAbandoned(Exception):
    """The leadership was lost before the read was answered; nothing was read."""

    def __init__(self, leader: NodeID = NOBODY) -> None:
        super().__init__(leader)
        self.leader = leader


class PendingCommands:
    """Commands whose outcome a caller waits for. The fair queue limits them (proposals)."""

    def __init__(self, counts: Stats | None = None) -> None:
        self._stats = counts or Stats()
        self._pending: dict[tuple[int, int], tuple[int, Deferred[Any]]] = {}

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def last_index(self) -> int:
        """The index of the newest of these commands; 0 if there is none."""
        return next(reversed(self._pending), (0, 0))[0]

    def add(self, ticket: Ticket) -> Deferred[Any]:
        """Return a Deferred of the state machine's reply; it fails with Overwritten or LeadershipLost.

        Cancelling it does not cancel the command."""
        position = (ticket.index, ticket.position)

        def forget(_: Deferred[Any]) -> None:
            self._pending.pop(position, None)

        done: Deferred[Any] = FastDeferred(forget)
        self._pending[position] = (ticket.term, done)
        return done

    def settle(self, index: int, term: int, replies: list[Any]) -> None:
        """Answer the commands of an applied entry with these replies, one per command."""
        for position, reply in enumerate(replies):
            waiting = self._pending.pop((index, position), None)
            if waiting is None:
                continue
            expected_term, done = waiting
            if expected_term == term:
                done.callback(reply)
            else:
                self._stats.overwritten += 1
                done.errback(Overwritten())

    def abandon(self, leader: NodeID) -> None:
        """Fail all commands with LeadershipLost."""
        released, self._pending = self._pending, {}
        self._stats.abandoned += len(released)
        for _, done in released.values():
            if not done.called:  # the failure of another one may have cancelled it
                done.errback(LeadershipLost(leader))


class PendingReads:
    """Reads that wait first for a quorum to confirm the leader, and then for their log index to be applied."""

    def __init__(self) -> None:
        self._tokens = 0
        self._unconfirmed: dict[int, tuple[Any, Deferred[Any]]] = {}
        self._confirmed: dict[int, tuple[Any, Deferred[Any]]] = {}
        # A heap of (index, token) of the confirmed reads, and of some that were cancelled.
        self._order: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._unconfirmed) + len(self._confirmed)

    def next_token(self) -> int:
        """Return a new number by which to identify a read."""
        self._tokens += 1
        return self._tokens

    def add(self, token: int, query: Any) -> Deferred[Any]:
        """Return a Deferred of the state machine's answer; it fails with ReadAbandoned."""

        def forget(_: Deferred[Any]) -> None:
            if self._unconfirmed.pop(token, None) is None:
                self._confirmed.pop(token, None)
                if not self._confirmed:
                    self._order.clear()

        done: Deferred[Any] = Deferred(forget)
        self._unconfirmed[token] = (query, done)
        return done

    def confirm(self, token: int, index: int) -> None:
        """Record that the read may be answered once ``index`` is applied."""
        waiting = self._unconfirmed.pop(token, None)
        if waiting is not None:
            self._confirmed[token] = waiting
            heapq.heappush(self._order, (index, token))

    def take_ready(self, applied: int) -> list[tuple[Any, Deferred[Any]]]:
        """Remove and return the (query, Deferred) pairs that can be answered at this applied index."""
        due = []
        while self._order and self._order[0][0] <= applied:
            _, token = heapq.heappop(self._order)
            waiting = self._confirmed.pop(token, None)
            if waiting is not None:
                due.append(waiting)
        return due

    def abandon(self, leader: NodeID) -> None:
        """Fail all unconfirmed reads, because leadership is lost. Confirmed reads remain valid."""
        released, self._unconfirmed = self._unconfirmed, {}
        for _, done in released.values():
            if not done.called:
                done.errback(ReadAbandoned(leader))

    def fail_all(self) -> None:
        """Fail all reads, even confirmed ones, because this replica has stepped down or stopped applying entries."""
        confirmed, self._confirmed, self._order = self._confirmed, {}, []
        self.abandon(NOBODY)
        for _, done in confirmed.values():
            if not done.called:
                done.errback(ReadAbandoned())
