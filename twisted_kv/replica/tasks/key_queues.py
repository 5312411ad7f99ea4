"""The queues in which a coordinator's transactions wait for a contended key in another group.

Transactions on the same key can only run one at a time. The first few in the queue ask for the lock, so that it is
never idle. The rest wait here, where they hold no lock, send no request and are not aborted. Additional callers
therefore cost almost nothing.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import islice

from twisted.internet.defer import Deferred

from twisted_kv.state_machine.commit_commands import TransactionId


class KeyQueues:
    """The queues of one leader. A transaction is in at most one of them.

    Args:
        active_max: how many transactions at the front of a queue proceed.
    """

    def __init__(self, seconds: Callable[[], float], active_max: int) -> None:
        self._active_max = active_max
        self._seconds = seconds
        # Key → the times at which the last few transactions finished with it.
        self._departures: dict[str, deque[float]] = {}
        self._queues: dict[str, dict[TransactionId, Deferred[None]]] = {}
        self._keys: dict[TransactionId, str] = {}

    def length(self, key: str) -> int:
        """Return the number of transactions in the queue of a key."""
        return len(self._queues.get(key, ()))

    def longest(self, keys: Iterable[str]) -> str | None:
        """Return the key with the longest queue, or None if none of the keys has a queue."""
        if not self._queues:
            return None
        return max([key for key in keys if key in self._queues], key=self.length, default=None)

    def members(self, key: str) -> list[TransactionId]:
        """Return the transactions in the queue of a key, from its front."""
        return [*self._queues.get(key, ())]

    def seconds_each(self, key: str) -> float | None:
        """Return the recent average interval between transactions served for a key, or None if it is unknown."""
        times = self._departures.get(key, deque())
        return (self._seconds() - times[0]) / (len(times) - 1) if len(times) > self._active_max else None

    def key_of(self, id_: TransactionId) -> str | None:
        """Return the key in whose queue a transaction is."""
        return self._keys.get(id_)

    def join(self, id_: TransactionId, key: str) -> Deferred[None]:
        """Add a transaction, which must not already be queued, to a key's queue.

        The Deferred fires when the transaction may proceed, or when it is removed from the queue.
        """
        queue = self._queues.setdefault(key, {})
        queue[id_], self._keys[id_] = Deferred(), key
        if len(queue) <= self._active_max:
            queue[id_].callback(None)
        return queue[id_]

    def leave(self, id_: TransactionId, was_served: bool = False) -> None:
        """Remove a transaction from its queue, if any. It counts toward ``seconds_each`` only if ``was_served``."""
        if (key := self._keys.pop(id_, None)) is None:
            return
        queue = self._queues[key]
        proceeding = [queue.pop(id_), *islice(queue.values(), self._active_max)]
        if not queue:
            del self._queues[key]
            self._departures.pop(key, None)
        elif was_served:
            self._departures.setdefault(key, deque(maxlen=2 * self._active_max)).append(self._seconds())
        for each in proceeding:
            if not each.called:
                each.callback(None)
