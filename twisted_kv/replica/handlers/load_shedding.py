"""Limits the requests that a leader accepts to what it can execute within QUEUE_SECONDS.

The others are refused before they are decoded, which is cheap. Without a limit an overloaded leader would answer after
its clients have given up, and spend its time on their retries. The size of a request stands for its cost.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.constants import ELECTION_TICKS, KIB, TICK_SECONDS

QUEUE_SECONDS: Final = 0.3
"""Shorter than the election timeout: all of it may be executed in one reactor turn, in which no heartbeat is sent. Also
well below the timeout of clients."""
BYTES_MIN: Final = 128 * KIB
"""Accepted however slow the leader is."""
SAMPLE_SECONDS: Final = 0.2
SAMPLES_MAX: Final = 10
RETRY_SECONDS_MIN: Final = 0.05

assert QUEUE_SECONDS < ELECTION_TICKS * TICK_SECONDS


class LoadLimiter:
    """Measures the throughput of one leader and decides which requests it accepts.

    Attributes:
        waiting: bytes of accepted requests that are not answered.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.waiting = 0
        self._answered = 0
        self._since = 0.0
        # (bytes answered, seconds) of the last periods in which requests were always waiting: long ones, and short ones
        # with large requests.
        self._samples: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)

    def retry_after(self, size: int) -> float | None:
        """Return after how many seconds a request of this size should be repeated; None: it is accepted now."""
        if not self.waiting or self.waiting + size <= BYTES_MIN:
            return None
        if not self._samples:
            return QUEUE_SECONDS
        seconds = sum([seconds for _, seconds in self._samples], 0.0)
        rate = sum([answered for answered, _ in self._samples]) / seconds
        if self.waiting + size <= rate * QUEUE_SECONDS:
            return None
        return min(max(RETRY_SECONDS_MIN, self.waiting / (rate or 1.0)), QUEUE_SECONDS)

    def start(self, size: int) -> None:
        """Count an accepted request."""
        if not self.waiting:
            self._answered, self._since = 0, self._clock.seconds()
        self.waiting += size

    def finish(self, size: int) -> None:
        """Count its answer, or its failure."""
        self.waiting -= size
        self._answered += size
        now = self._clock.seconds()
        seconds = now - self._since
        # A large request is answered sooner, and the others are refused meanwhile. Without this sample the leader would
        # be idle until they are repeated, and never be measured. A few small requests do not show its throughput.
        is_large = not self.waiting and seconds > 0 and self._answered >= BYTES_MIN // 2
        if seconds >= SAMPLE_SECONDS or is_large:
            self._samples.append((self._answered, seconds))
            self._answered, self._since = 0, now
