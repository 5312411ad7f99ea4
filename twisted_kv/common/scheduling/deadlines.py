"""Tracks many deadlines with a single reactor timer.

Most items are removed before their deadline, which should cost only a dictionary update. Items are therefore put in a
heap only when the timer fires, and the heap is discarded when most of its items are gone.
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from operator import itemgetter

from twisted.internet.interfaces import IDelayedCall, IReactorTime


class Deadlines[T]:
    """A set of items, each with a deadline.

    Args:
        on_expired: called with each item that reaches its deadline, after the item is removed.

    Attributes:
        waiting: the deadline of each item, as a time on ``clock``.
    """

    def __init__(self, clock: IReactorTime, on_expired: Callable[[T], object]) -> None:
        self._clock = clock
        self._on_expired = on_expired
        self._timer: IDelayedCall | None = None
        self._due = 0.0
        # Entries of (deadline, arrival number, item). Unless the heap is empty, it has all waiting items and some
        # removed ones.
        self._heap: list[tuple[float, int, T]] = []
        self._count = 0
        self.waiting: dict[T, float] = {}

    def add(self, item: T, deadline: float) -> None:
        """Add an item or change its deadline."""
        self.waiting[item] = deadline
        if self._heap:
            self._count += 1
            heappush(self._heap, (deadline, self._count, item))
        if self._timer is None or deadline < self._due:
            self._schedule(deadline)

    def drop(self, item: T) -> bool:
        """Remove an item. Return whether it was present."""
        was_present = self.waiting.pop(item, None) is not None
        if self._heap and len(self._heap) > 2 * len(self.waiting):
            self._heap = []
        return was_present

    def stop(self) -> None:
        """Cancel the timer. Deadlines have no effect until the next ``add``."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self, due: float) -> None:
        self.stop()
        self._due = due
        self._timer = self._clock.callLater(max(0.0, due - self._clock.seconds()), self._expire)

    def _expire(self) -> None:
        """Remove the expired items. The timer may also fire for an item that was removed long ago."""
        self._timer = None
        now, waiting, heap = self._clock.seconds(), self.waiting, self._heap
        if not heap or len(heap) > 2 * len(waiting):
            heap = self._heap = [(deadline, number, item) for number, (item, deadline) in enumerate(waiting.items())]
            self._count = len(heap)
            heapify(heap)
        expired = []
        while heap and (heap[0][0] <= now or waiting.get(heap[0][2]) != heap[0][0]):
            expired.append(heappop(heap))
        due = heap[0][0] if heap else None
        for deadline, _, item in sorted(expired, key=itemgetter(1)):
            if waiting.get(item) == deadline and self.drop(item):
                self._on_expired(item)
        if due is not None and waiting and not self._is_scheduled_by(due):
            self._schedule(due)

    def _is_scheduled_by(self, due: float) -> bool:
        return self._timer is not None and self._due <= due
