"""Client side of a session: numbers the writes to one shard and limits how many are in flight.

A session belongs to one shard and moves with it. A write gets its sequence number before it is first sent and keeps it
in every retry, so servers recognise a repeat. The floor is the lowest number whose result the client still needs;
servers discard results below it and refuse late copies of those writes. Source: Ongaro's thesis §6.3, extended to
several calls in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted_kv.client.batching.pending_calls import Call
from twisted_kv.constants import SESSION_RESULTS_MAX

SEQUENCES_IN_FLIGHT_MAX: Final = SESSION_RESULTS_MAX // 2
"""Numbers from the floor on that may be assigned: half of the results that a server stores."""


class Session:
    """The session of one client in one shard.

    Args:
        nonce: 16 random bytes; a repeated request to open with the same nonce returns the same session.
        send: sends a call from ``waiting`` that now has a sequence number.

    Attributes:
        number: assigned by the servers; 0 until then.
        opening: whether a request to open is queued or in flight.
        waiting: calls without a sequence number.
    """

    __slots__ = ("_floor", "_in_flight", "_next_sequence", "_send", "nonce", "number", "opening", "shard", "waiting")

    def __init__(self, shard: int, nonce: bytes, send: Callable[[Call], None]) -> None:
        self.shard = shard
        self.nonce = nonce
        self.number = 0
        self.opening = False
        self.waiting: deque[Call] = deque()
        self._send = send
        self._next_sequence = 1
        self._floor = 1
        self._in_flight: dict[int, Call] = {}

    @property
    def floor(self) -> int:
        """The lowest sequence number whose result is still needed."""
        while self._floor < self._next_sequence and self._floor not in self._in_flight:
            self._floor += 1
        return self._floor

    def assign_sequence(self, call: Call) -> bool:
        """Assign the next sequence number to the call; return False if too many are in flight."""
        sequence = self._next_sequence
        # The stored floor may be too low, never too high.
        is_full = sequence - self._floor >= SEQUENCES_IN_FLIGHT_MAX and sequence - self.floor >= SEQUENCES_IN_FLIGHT_MAX
        if is_full or not self.number:
            return False
        self._next_sequence = sequence + 1
        self._in_flight[sequence] = call
        call.session = self
        call.sequence = sequence
        return True

    def set_number(self, number: int) -> None:
        """Store the number that the servers assigned, and send the waiting calls."""
        self.opening = False
        self.number = number
        self._send_waiting()

    def remove(self, call: Call) -> None:
        """Remove a call whose result is no longer needed."""
        del self._in_flight[call.sequence]
        if self.waiting:
            self._send_waiting()

    def take_waiting(self) -> list[Call]:
        """Remove and return the calls without a sequence number, to send them elsewhere."""
        waiting = [call for call in self.waiting if not call.settled]
        self.waiting.clear()
        return waiting

    def _send_waiting(self) -> None:
        while self.waiting:
            if self.waiting[0].settled:
                self.waiting.popleft()
            elif self.assign_sequence(self.waiting[0]):
                self._send(self.waiting.popleft())
            else:
                return
