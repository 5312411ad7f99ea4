"""Keeps the entries for one peer in order, and sends each only once, while a large message to it is in transit.

Heartbeats overtake that message, so the core takes it for lost and repeats it. On a slow link each copy would delay
the others, which causes still more copies. Later entries would overtake it too, and be refused. To a core, what happens
here is a network that delays and loses messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred

from twisted_kv.consensus.paxos.messages import Accept, ChosenAnswer
from twisted_kv.consensus.raft.messages import Append
from twisted_kv.consensus.settings import DEFAULTS

WAITING_BYTES_MAX: Final = DEFAULTS.window_bytes
_ENTRY_TYPES: Final = frozenset({Append, Accept, ChosenAnswer})

Send = Callable[[Sequence[Any]], "Deferred[None] | None"]
"""Sends messages to the peer; returns what ``INetwork.send`` does."""


class EntriesInTransit:
    """A large message, and the messages with entries that wait behind it.

    Args:
        messages: the content of the large message.
        on_end: called when nothing is in transit any more.
    """

    def __init__(self, messages: Sequence[Any], send: Send, on_end: Callable[[], object]) -> None:
        self._send = send
        self._on_end = on_end
        self._in_transit = messages
        self._waiting: deque[Any] = deque()
        self._waiting_bytes = 0

    def hold(self, messages: Sequence[Any]) -> list[Any]:
        """Keep or drop the messages with entries; return the others, which may overtake."""
        passing = []
        for message in messages:
            if type(message) not in _ENTRY_TYPES:
                passing.append(message)
            elif self._waiting_bytes < WAITING_BYTES_MAX and not self._is_repeated(message):
                self._waiting.append(message)
                self._waiting_bytes += _size(message)
        return passing

    def on_arrived(self, _: object = None) -> None:
        """Send the waiting messages, up to the next large one."""
        while self._waiting:
            self._in_transit = [self._waiting.popleft()]
            self._waiting_bytes -= _size(self._in_transit[0])
            arrived = self._send(self._in_transit)
            if arrived is not None:
                arrived.addCallback(self.on_arrived)
                return
        self._on_end()

    def _is_repeated(self, message: Any) -> bool:
        """Return whether its first entry is on its way. Without one it asks what has arrived, which is too early."""
        if not message.entries:
            return True
        first = message.entries[0]
        return any(
            entry.index == first.index and entry.term == first.term
            for each in (*self._in_transit, *self._waiting)
            for entry in getattr(each, "entries", ())
        )


def _size(message: Any) -> int:
    return sum([len(command) for entry in message.entries for command in entry.commands])
