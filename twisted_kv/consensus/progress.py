"""The per-peer state that both cores' leaders keep: the messages in flight, and when the peer last answered."""

from collections import deque


class PeerProgress:
    """The replication state of one peer.

    Attributes:
        next: the index of the next entry to send.
        round: the newest read round that the peer has answered.
        silent_ticks: the number of ticks since the peer's last message.
    """

    __slots__ = ("_in_flight", "_in_flight_bytes", "next", "round", "silent_ticks")

    def __init__(self, next: int) -> None:
        self.next = next
        self.round = 0
        self.silent_ticks = 0
        self._in_flight: deque[tuple[int, int]] = deque()
        self._in_flight_bytes = 0

    @property
    def saved_up_to(self) -> int:
        """The index up to which the peer has saved all entries."""
        raise NotImplementedError

    def _has_room(self, messages_max: int, bytes_max: int) -> bool:
        return len(self._in_flight) < messages_max and self._in_flight_bytes < bytes_max

    def _add_in_flight(self, last: int, size: int) -> None:
        self.next = last + 1
        self._in_flight.append((last, size))
        self._in_flight_bytes += size

    def _remove_answered(self, last: int) -> None:
        while self._in_flight and self._in_flight[0][0] <= last:
            self._in_flight_bytes -= self._in_flight.popleft()[1]

    def _clear_in_flight(self) -> None:
        self._in_flight.clear()
        self._in_flight_bytes = 0
