"""Decides which commands on several groups share a batch.

A coordinator that fails blocks all keys of its transactions. A batch must therefore be coordinated by a group that each
of its clients needs anyway, which is called its *anchor*. Few anchors mean few, large batches.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.tasks import Timer

ANCHORED: Final = "anchored"
"""A queue whose name consists of this and a group's leader is for the commands with that anchor."""


class Anchors:
    """Chooses anchors for the commands that arrive in one reactor iteration.

    Args:
        count_waiting: returns how many clients already wait in the queue with a name.
    """

    def __init__(self, clock: IReactorTime, count_waiting: Callable[[frozenset[object]], int]) -> None:
        self._count_waiting = count_waiting
        self._timer = Timer(clock)
        self._waiting: list[tuple[Collection[object], Deferred[frozenset[object]]]] = []

    def choose(self, leaders: Collection[object]) -> Deferred[frozenset[object]]:
        """Fire with the name of a queue for commands that need the groups with these leaders."""
        chosen: Deferred[frozenset[object]] = Deferred()
        self._waiting.append((leaders, chosen))
        if not self._timer.is_running:
            self._timer.start(0, self.flush)
        return chosen

    def flush(self) -> None:
        """Give the waiting commands their anchors, starting with the group that most of them need."""
        self._timer.stop()
        waiting, self._waiting = self._waiting, []
        counts = Counter(leader for leaders, _ in waiting for leader in leaders)
        counts.update({leader: self._count_waiting(frozenset((ANCHORED, leader))) for leader in counts})
        while waiting:
            anchor = max(counts, key=counts.__getitem__)
            taken = [each for each in waiting if anchor in each[0]]
            waiting = [each for each in waiting if anchor not in each[0]]
            counts.subtract(leader for leaders, _ in taken for leader in leaders)
            del counts[anchor]
            for _, chosen in taken:
                if not chosen.called:  # it may have been canceled
                    chosen.callback(frozenset((ANCHORED, anchor)))
