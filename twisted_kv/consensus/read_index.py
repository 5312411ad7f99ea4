"""Linearizable reads without log entries (ReadIndex, Ongaro's thesis §6.4).

All reads that are waiting when a round of heartbeats starts share that round. Only answers to heartbeats sent *after*
the reads arrived confirm them, because an earlier answer does not prove that no other leader has been elected since.
The caller starts a round only once an entry of its own term is committed. There are no lease reads, because they would
rely on clocks.
"""

from collections import deque

from twisted_kv.consensus.types import ReadIndex


class ReadQueue:
    """A leader's reads, either waiting or in a round. Each new leader starts with an empty queue.

    Attributes:
        round: the number of the newest round, which heartbeats carry.
    """

    __slots__ = ("_rounds", "_waiting", "round")

    def __init__(self) -> None:
        self.round = 0
        self._waiting: list[int] = []
        self._rounds: deque[tuple[int, int, list[int]]] = deque()

    @property
    def is_confirming(self) -> bool:
        """Whether a round is waiting for a quorum."""
        return bool(self._rounds)

    def add(self, token: int) -> None:
        """Add a read to the next round."""
        self._waiting.append(token)

    def start_round(self, commit: int) -> bool:
        """Start a round for all waiting reads, which will read at ``commit``. Return False if there are none."""
        if not self._waiting:
            return False
        self.round += 1
        self._rounds.append((self.round, commit, self._waiting))
        self._waiting = []
        return True

    def confirm(self, round: int) -> list[ReadIndex]:
        """Remove and return the reads of a round that a quorum has answered, and of all earlier rounds."""
        confirmed = []
        while self._rounds and self._rounds[0][0] <= round:
            _, index, tokens = self._rounds.popleft()
            confirmed += [ReadIndex(token, index) for token in tokens]
        return confirmed
