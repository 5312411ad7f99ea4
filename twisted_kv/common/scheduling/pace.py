"""Token buckets, which limit the rate of a user's requests and of a throttled group's writes."""

from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import KIB
from twisted_kv.errors import Overloaded

SMALL_WRITE_BYTES: Final = 4 * KIB
RETRY_SECONDS_MAX: Final = 0.5


class Pace:
    """A token bucket whose tokens are seconds: a request costs its size divided by the rate.

    A request may start while the balance is positive, and is then charged in full. A large request therefore never
    starves, and later requests wait until the debt is paid.
    """

    def __init__(self, clock: IReactorTime, burst_seconds: float) -> None:
        self._clock = clock
        self._balance = self._burst_seconds = burst_seconds
        self._refilled_at = clock.seconds()

    def balance(self) -> float:
        """Return the seconds that are left. A negative number is the time until the next request may start."""
        now = self._clock.seconds()
        self._balance = min(self._burst_seconds, self._balance + max(0.0, now - self._refilled_at))
        self._refilled_at = now
        return self._balance

    def charge(self, seconds: float) -> None:
        """Subtract from the balance. A negative number is a refund."""
        self._balance = self.balance() - seconds

    def reset(self) -> None:
        """Forget all charges."""
        self._balance = self._burst_seconds


class WritePace:
    """Limits the bytes that a leader logs. Small and large writes each get the rate, so locks never wait for bulk data.

    Args:
        reason: the text of the error for a write that must wait.
    """

    def __init__(self, clock: IReactorTime, burst_seconds: float, reason: str) -> None:
        self._small, self._large = Pace(clock, burst_seconds), Pace(clock, burst_seconds)
        self._burst_seconds = burst_seconds
        self._reason = reason

    def admit(self, size: int, bytes_per_second: float) -> None:
        """Count a write, or raise Overloaded if it must not be logged yet."""
        pace = self._large if size > SMALL_WRITE_BYTES else self._small
        if (balance := pace.balance()) < 0:
            raise Overloaded(self._reason, min(self._burst_seconds - balance, RETRY_SECONDS_MAX))
        pace.charge(size / bytes_per_second)

    def reset(self) -> None:
        """Forget all writes."""
        self._small.reset()
        self._large.reset()
