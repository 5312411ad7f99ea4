"""The leader's replication state for one peer.

Source: Raft §5.3 (nextIndex, matchIndex), thesis §10.2.1 (pipelining).
"""

import enum

from twisted_kv.consensus.progress import PeerProgress


class ReplicationMode(enum.Enum):
    """How entries are sent to a peer."""

    PROBE = "probe"
    """One message at a time, until the last matching entry is found."""

    STREAM = "stream"
    """Several messages in flight, within a window."""

    SNAPSHOT = "snapshot"
    """No entries, because the peer must fetch a snapshot first."""


class Progress(PeerProgress):
    """One peer's replication state in the leader's term.

    Attributes:
        match: the highest index known to match and to be saved on the peer. It never decreases.
        paused: whether a probe or snapshot offer is awaiting an answer.
    """

    __slots__ = ("_oldest_in_flight", "match", "mode", "paused")

    def __init__(self, next: int) -> None:
        super().__init__(next)
        self.match = 0
        self.mode = ReplicationMode.PROBE
        self.paused = False
        self._oldest_in_flight = 0

    @property
    def saved_up_to(self) -> int:
        return self.match

    def may_send(self, last: int, messages_max: int, bytes_max: int) -> bool:
        """Return whether to send an append now. ``last`` is the leader's last index."""
        if self.mode is ReplicationMode.STREAM:
            return self.next <= last and self._has_room(messages_max, bytes_max)
        return not self.paused

    def on_sent(self, last: int, size: int) -> None:
        """Record an append that ends at index ``last`` and has ``size`` bytes of entries."""
        if self.mode is ReplicationMode.STREAM:
            self._add_in_flight(last, size)
        else:
            self.paused = True

    def on_ack(self, index: int, boundary: int) -> bool:
        """Record that the peer has saved everything up to ``index``. Return whether ``match`` advanced.

        Args:
            boundary: the last compacted index of the leader's log. A peer that needs a snapshot gets entries again only
                when it has reached this.
        """
        news = index > self.match
        if news:
            self.match = index
            self.next = max(self.next, index + 1)
            self._remove_answered(index)
        if self.mode is ReplicationMode.PROBE or (self.mode is ReplicationMode.SNAPSHOT and self.match >= boundary):
            self._set_mode(ReplicationMode.STREAM)
        return news

    def is_current_refusal(self, prev_index: int) -> bool:
        """Return whether a refusal of ``prev_index`` is current, as opposed to late or duplicated."""
        if self.mode is ReplicationMode.STREAM:
            return prev_index > self.match
        return self.mode is ReplicationMode.PROBE and prev_index == self.next - 1

    def probe(self, next: int) -> None:
        """Find the last matching entry, starting from ``next``."""
        self._set_mode(ReplicationMode.PROBE)
        self.next = max(next, self.match + 1)

    def await_snapshot(self) -> None:
        """Send no entries until the peer has installed a snapshot."""
        self._set_mode(ReplicationMode.SNAPSHOT)
        self.paused = True

    def on_unreachable(self) -> None:
        """Assume that all messages in flight are lost, and probe again when the peer answers."""
        if self.mode is ReplicationMode.STREAM:
            self.probe(self.match + 1)
            self.paused = True

    def on_heartbeat_ack(self) -> bool:
        """Record an answer to a heartbeat. Return whether appends may have been lost.

        That is the case if the oldest append in flight was already in flight at the previous answer.
        """
        self.paused = False
        oldest = self._in_flight[0][0] if self._in_flight else 0
        stuck = oldest != 0 and oldest == self._oldest_in_flight
        self._oldest_in_flight = oldest
        return stuck

    def _set_mode(self, mode: ReplicationMode) -> None:
        self.mode = mode
        self.paused = False
        self.next = self.match + 1 if mode is ReplicationMode.STREAM else self.next
        self._clear_in_flight()
        self._oldest_in_flight = 0
