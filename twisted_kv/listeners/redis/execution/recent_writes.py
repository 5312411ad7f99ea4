"""Tracks the recent writes of one user's batches, so that a batch can detect a conflict before it commits.

A transaction that is certain to fail is then not sent. It would lock its keys in several groups for as long as a
successful one, delaying later batches until they are set aside and conflict too.
"""

import math
from collections import deque
from collections.abc import Collection, Iterable, KeysView
from contextlib import suppress
from typing import Final

from twisted.internet.defer import TimeoutError
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.tasks import Occurrence

STALL_SECONDS: Final = 0.1
"""A batch has stalled if it makes no progress for this long plus twice the usual write time."""
WRITES_MAX: Final = 16
"""The number of writes that are remembered. The store itself detects conflicts with earlier ones."""


class BatchWrite:
    """The write of a batch.

    Attributes:
        groups: the groups of the batch's queue.
        ended_at: when it succeeded; infinity while it is in flight, and minus infinity if it failed.
        end: the event that fires when the write ends.
    """

    def __init__(self, keys: frozenset[str], groups: Collection[object], began_at: float) -> None:
        self.keys = keys
        self.groups = groups
        self.began_at = began_at
        self.ended_at = math.inf
        self.end = Occurrence()


class RecentWrites:
    """Remembers the latest writes of batches, and finds the writes that conflict with another batch.

    Attributes:
        stall_seconds: the current stall timeout (see STALL_SECONDS).
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._writes: deque[BatchWrite] = deque(maxlen=WRITES_MAX)
        self.stall_seconds = STALL_SECONDS

    def begin(self, keys: Iterable[str], groups: Collection[object]) -> BatchWrite:
        """Record that a write of these keys has started, and return it. The caller must call ``end`` later."""
        self._writes.append(write := BatchWrite(frozenset(keys), groups, self._clock.seconds()))
        return write

    def end(self, write: BatchWrite, has_succeeded: bool) -> None:
        """End a write."""
        now = self._clock.seconds()
        write.ended_at = now if has_succeeded else -math.inf
        if has_succeeded:  # cap the sample, because a write may have waited for an election
            seconds = min(now - write.began_at, self.stall_seconds)
            self.stall_seconds += (STALL_SECONDS + 2 * seconds - self.stall_seconds) / 4
        write.end.happen()

    def contender(self, keys: KeysView[str], since: float) -> BatchWrite | None:
        """Return the latest write to any of these keys that succeeded after ``since`` or is still in flight.

        A stalled write does not count, since it may wait for a group that these keys do not need.
        """
        stalled = self._clock.seconds() - self.stall_seconds
        for write in reversed(self._writes):
            counts = write.began_at > stalled if write.ended_at == math.inf else write.ended_at > since
            if counts and not keys.isdisjoint(write.keys):
                return write
        return None

    async def has_lost(self, keys: KeysView[str], since: float) -> bool:
        """Return whether another batch wrote any of these keys after ``since``, waiting for a write in flight."""
        write = self.contender(keys, since)
        if write is not None and write.ended_at == math.inf:
            seconds = max(0.0, write.began_at + self.stall_seconds - self._clock.seconds())
            with suppress(TimeoutError):
                await write.end.wait().addTimeout(seconds, self._clock)
            write = self.contender(keys, since)
        return write is not None
