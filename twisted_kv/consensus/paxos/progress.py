"""The leader's replication state for one peer.

Source: Ongaro's thesis §10.2.1 (pipelining). A slow peer fills only its own window, and later requests what was chosen
without it.
"""

from twisted_kv.consensus.progress import PeerProgress


class Progress(PeerProgress):
    """One peer's replication state in the leader's ballot.

    Attributes:
        accepted_up_to: the slot up to which the peer has accepted all proposals.
        last_saved: the highest slot that the peer has acknowledged as saved.
        resent_up_to: the slot up to which missing proposals have been resent.
        owed_up_to: the last slot that was proposed while the peer was a trailing voter.
        compacted_up_to: the peer's last compacted slot.
    """

    __slots__ = (
        "_is_unreachable",
        "_place",
        "accepted_up_to",
        "compacted_up_to",
        "last_saved",
        "owed_up_to",
        "resent_up_to",
    )

    def __init__(self, next: int) -> None:
        super().__init__(next)
        self.accepted_up_to = 0
        self.last_saved = 0
        self.resent_up_to = self.owed_up_to = 0
        self.compacted_up_to = 0
        self._place = (0, 0)
        self._is_unreachable = False

    @property
    def saved_up_to(self) -> int:
        return self.accepted_up_to

    def has_room(self, messages_max: int, bytes_max: int) -> bool:
        """Return whether more may be sent before the peer answers."""
        return not self._is_unreachable and self._has_room(messages_max, bytes_max)

    def on_sent(self, last: int, size: int) -> None:
        """Record a message that ends with slot ``last`` and has ``size`` bytes of entries."""
        self._add_in_flight(last, size)

    def on_accepted(self, last: int, accepted_up_to: int) -> None:
        """Record the answer to the message that ended with slot ``last``. Earlier messages have arrived or are lost."""
        self.accepted_up_to = max(self.accepted_up_to, accepted_up_to)
        self.last_saved = max(self.last_saved, last, accepted_up_to)
        self._remove_answered(last)

    def on_heartbeat_ack(self, accepted_up_to: int, unanswered: int) -> bool:
        """Record an answer to a heartbeat. Return whether proposals or answers may have been lost.

        That is the case if nothing has changed since the previous answer.

        Args:
            accepted_up_to: the slot up to which the peer has accepted all proposals.
            unanswered: the lowest open slot that was sent and not acknowledged, or 0.
        """
        self.accepted_up_to = max(self.accepted_up_to, accepted_up_to)
        self._is_unreachable = False
        place = (self._in_flight[0][0] if self._in_flight else 0, unanswered)
        stuck = place == self._place != (0, 0)
        self._place = (0, 0) if stuck else place
        return stuck

    def resend_from(self, next: int) -> None:
        """Resend proposals, starting from slot ``next``."""
        self.next = next
        self._clear_in_flight()

    def on_unreachable(self) -> None:
        """Send nothing until the peer answers a heartbeat."""
        self._is_unreachable = True
