"""Keeps the entries for one peer in order, and sends each only once, while a large message to it is in transit.

Heartbeats overtake a large message, so the consensus core assumes that the message was lost and resends it. On a slow
link, each duplicate would delay the other messages and cause still more duplicates. Later entries would also overtake
the large message, and the peer would reject them. This module therefore drops the duplicates and delays the later
entries. To the core, it looks like a network that delays and loses messages.
"""

from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.consensus.paxos.messages import Accept, ChosenAnswer
from twisted_kv.consensus.raft.messages import Append
from twisted_kv.consensus.settings import DEFAULTS

WAITING_BYTES_MAX: Final = DEFAULTS.window_bytes
ANSWER_SECONDS: Final = 0.5
"""How long duplicates are still dropped after a message has arrived, while the core waits for the response."""
_ENTRY_TYPES: Final = frozenset({Append, Accept, ChosenAnswer})

type Send = Callable[[Sequence[Any]], Deferred[None] | None]
"""Sends messages to the peer; returns what ``INetwork.send`` does."""


class EntriesInTransit:
    """The large messages to one peer, and the messages with entries that wait behind them."""

    def __init__(self, send: Send, clock: IReactorTime) -> None:
        self._send = send
        self._clock = clock
        self._is_busy = False
        self._waiting: deque[Any] = deque()
        self._waiting_bytes = 0
        # (index, term) of each entry that is waiting or was in a large message → the time until which duplicates are
        # dropped.
        self._on_the_way: dict[tuple[int, int], float] = {}
        self._last_until = 0.0

    def send(self, messages: Sequence[Any]) -> None:
        """Send messages together, except for duplicates and messages that must wait."""
        if self._on_the_way or self._is_busy:
            now = self._clock.seconds()
            if now >= self._last_until and not self._is_busy:
                self._on_the_way.clear()
            messages = [each for each in messages if type(each) not in _ENTRY_TYPES or self._admit(each, now)]
        arrived = self._send(messages) if messages else None
        if arrived is not None and not self._is_busy:
            self._wait_for(arrived, messages)

    def _admit(self, message: Any, now: float) -> bool:
        """Return whether a message with entries may be sent now. If not, it is either queued or dropped."""
        if not message.entries:  # a probe of the peer's log
            return not self._is_busy
        if now < self._on_the_way.get((message.entries[0].index, message.entries[0].term), -inf):
            return False
        if self._is_busy and self._waiting_bytes < WAITING_BYTES_MAX:
            self._waiting.append(message)
            self._waiting_bytes += _size(message)
            self._on_the_way.update(_entries_until([message], inf))
        return not self._is_busy

    def _wait_for(self, arrived: Deferred[None], messages: Sequence[Any]) -> None:
        self._is_busy = True
        self._on_the_way.update(_entries_until(messages, inf))
        arrived.addCallback(self._on_arrived, messages)

    def _on_arrived(self, _: None, messages: Sequence[Any]) -> None:
        """Send the waiting messages, up to the next large one."""
        self._is_busy, now = False, self._clock.seconds()
        self._on_the_way = {entry: until for entry, until in self._on_the_way.items() if now < until}
        self._last_until = now + ANSWER_SECONDS
        self._on_the_way.update(_entries_until(messages, self._last_until))
        while self._waiting and not self._is_busy:
            following = [self._waiting.popleft()]
            self._waiting_bytes -= _size(following[0])
            self._on_the_way.update(_entries_until(following, now))
            if (arrived := self._send(following)) is not None:
                self._wait_for(arrived, following)


def _entries_until(messages: Sequence[Any], until: float) -> dict[tuple[int, int], float]:
    return {
        (entry.index, entry.term): until for each in messages if type(each) in _ENTRY_TYPES for entry in each.entries
    }


def _size(message: Any) -> int:
    return sum([len(command) for entry in message.entries for command in entry.commands])
