"""Lets a leader involve only a majority in each call (docs/internals/consensus.md).

The other voters *trail*. They get no read rounds, and get their entries in batches. This only delays messages, so
it cannot affect safety, and it needs no clock: every tick sends what was held back.

The leader chooses by a *race*. After each heartbeat interval it sends one call to all voters, and keeps the ones that
complete its quorum. The owner can start a race sooner, with ``AnswerLate``.
"""

from collections.abc import Mapping
from typing import Final

from twisted_kv.consensus.progress import PeerProgress
from twisted_kv.consensus.types import NodeID

LATE_TICKS: Final = 40
"""For this long, the leader does not rely on a voter that was late."""
HELD_ENTRIES_MAX: Final = 64
_NOBODY: Final[frozenset[NodeID]] = frozenset()


class TrailingVoters:
    """A leader's choice of the voters that its calls do not wait for.

    Attributes:
        nodes: the trailing voters, or no one during a race.
        released: the index up to which trailing voters may get entries.
        lack_round: the former trailing voters that have not been sent the newest read round.
    """

    __slots__ = ("_held_bytes", "_late", "_late_ticks", "_race", "lack_round", "nodes", "released")

    def __init__(self) -> None:
        self.nodes = self.lack_round = self._late = _NOBODY
        self.released = self._held_bytes = self._late_ticks = 0
        # The last index and the read round of the call that decides the race.
        self._race: tuple[int, int] | None = None

    def holds_back(self, node: NodeID, index: int) -> bool:
        """Return whether an entry must not be sent to a peer yet."""
        return index > self.released and node in self.nodes

    def on_entry(self, last: int, size: int, bytes_max: int) -> None:
        """Count a new entry, and release the held ones if they fill a message."""
        self._held_bytes += size
        if self._held_bytes >= bytes_max or last - self.released >= HELD_ENTRIES_MAX:
            self.release(last)

    def release(self, last: int) -> None:
        """Stop holding back the entries up to ``last``."""
        self.released, self._held_bytes = last, 0

    def on_tick(self, last: int) -> None:
        """Release the held entries, and count down the time for which late voters are not relied on."""
        self.release(last)
        self._late_ticks = max(0, self._late_ticks - 1)
        if not self._late_ticks:
            self._late = _NOBODY

    def on_call(self, last: int, round: int) -> None:
        """Record that an entry or a read round is about to be sent."""
        if not self.nodes and self._race is None:
            self._race = last, round

    def on_answer(self, peers: Mapping[NodeID, PeerProgress], others: tuple[NodeID, ...], needed: int) -> None:
        """End the race if the ``needed`` number of other voters has answered its call."""
        if self._race is not None:
            last, round = self._race
            first = [node for node in others if peers[node].saved_up_to >= last and peers[node].round >= round]
            if len(first) >= needed:
                self._race = None
                if self._late.isdisjoint(first):
                    self.nodes = frozenset(others).difference(first[:needed])

    def involve_all(self, late: frozenset[NodeID] = _NOBODY, ticks: int = LATE_TICKS) -> None:
        """Start a race. If one of the ``late`` voters wins within ``ticks``, another race follows."""
        self.lack_round |= self.nodes
        self.nodes = _NOBODY
        if late:
            self._late, self._late_ticks = late, ticks
