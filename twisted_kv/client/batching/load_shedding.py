"""Measures how fast a group answers one client, and refuses calls that could not be answered in time.

A rejected call reports when to retry. Without this limit, an overlong queue would time out as a whole, leaving the
outcomes of its writes unknown. No call is rejected while the queue is short or the rate is unknown.
"""

from collections import deque
from math import ldexp
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.budget import queue_seconds

QUEUE_CALLS_MIN: Final = 64
"""Shorter queues are neither measured nor limited: their rate depends on the caller, not on the group."""
SAMPLE_SECONDS_MIN: Final = 0.3
SAMPLE_CALLS_MIN: Final = 32
SAMPLES_MAX: Final = 5
SAMPLES_MIN: Final = 2
"""One sample may contain a pause, such as an election; the next one begins after it."""
RETRY_SECONDS_MIN: Final = 0.1
RETRY_SECONDS_MAX: Final = 10.0
"""A longer estimate is caused by a disturbance, such as a process pause, and does not predict when that ends."""
VALID_SECONDS: Final = 10.0
"""A request time older than this is ignored. Otherwise a Clerk could keep giving up early and never measure again."""


class RequestTime:
    """How long the last request of one queue took. For writes, this is the Clerk's only estimate of commit time.

    Attributes:
        sharing: the number of requests that were in flight together, and so shared that time.
        was_large: whether the request exceeded the usual size of a batch.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._seconds = self._measured_at = 0.0
        self._is_of_backlog = False
        self.sharing = 1
        self.was_large = False

    @property
    def seconds(self) -> float:
        """The duration, or 0 if no request has ended recently."""
        return self._seconds if self._clock.seconds() < self._measured_at + VALID_SECONDS else 0.0

    @property
    def aged_seconds(self) -> float:
        """The duration, halved for every VALID_SECONDS that have passed since it was measured."""
        return ldexp(self._seconds, -int(max(0.0, self._clock.seconds() - self._measured_at) // VALID_SECONDS))

    @property
    def backlog_seconds(self) -> float:
        """The duration, or 0 if the queue has been empty since then."""
        return self._seconds if self._is_of_backlog else 0.0

    def record(self, seconds: float, sharing: int) -> None:
        """Record a request that has just ended."""
        self._seconds, self._measured_at = seconds, self._clock.seconds()
        self._is_of_backlog, self.sharing = True, sharing

    def end_backlog(self) -> None:
        """Note that the queue is empty or has lost its route. Conditions may differ in the next backlog."""
        self._is_of_backlog = False


class QueueEstimator:
    """Estimates the queueing time of calls of one kind to one group.

    Attributes:
        waiting: the number of calls that have no result yet.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.waiting = 0
        self._measuring = False
        self._sample_start = 0.0
        self._sample_calls = 0
        # (answered calls, seconds) of the latest samples.
        self._samples: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        # The totals over all samples, or 0 until there are enough samples.
        self._calls_sum = 0
        self._seconds_sum = 0.0

    @property
    def wait_seconds(self) -> float | None:
        """Estimated seconds that a new call would wait; None if the queue is short or the rate unknown."""
        return self.waiting * self._seconds_sum / self._calls_sum if self._measuring and self._calls_sum else None

    def retry_after(self, deadline: float) -> float | None:
        """Return None if a call with this deadline is accepted, else the seconds after which to retry."""
        if self.waiting < QUEUE_CALLS_MIN:
            self._measuring = False
            return None
        if not self._measuring:
            # Samples of an earlier queue are outdated: the group may have been slow then.
            self._measuring, self._sample_start, self._sample_calls = True, self._clock.seconds(), 0
            self._samples.clear()
            self._calls_sum = 0
        if not self._calls_sum:
            return None
        wait = self.waiting * self._seconds_sum / self._calls_sum
        wait_max = queue_seconds(deadline - self._clock.seconds())
        if wait <= wait_max:
            return None
        # All rejected calls will be retried, so wait until half of the allowed queue has drained, not just one slot.
        return min(max(RETRY_SECONDS_MIN, wait - wait_max / 2), RETRY_SECONDS_MAX)

    def count_answers(self, calls: int) -> None:
        """Count answered calls."""
        self._sample_calls += calls
        if not self._measuring or self._sample_calls < SAMPLE_CALLS_MIN:
            return
        now = self._clock.seconds()
        if now - self._sample_start >= SAMPLE_SECONDS_MIN:
            self._samples.append((self._sample_calls, now - self._sample_start))
            self._sample_start, self._sample_calls = now, 0
            if len(self._samples) >= SAMPLES_MIN:
                self._calls_sum = sum([calls for calls, _ in self._samples])
                self._seconds_sum = sum([seconds for _, seconds in self._samples], 0.0)
