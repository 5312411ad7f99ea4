"""An open loop on Twisted: calls are made at a fixed rate, independently of earlier ones.

Latencies count from the time at which a call was due, so a load that falls behind does not hide delays.
"""

from array import array
from collections import Counter
from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

ITERATION_SECONDS: Final = 0.002


class CallLog:
    """Times and errors of calls of one kind.

    Attributes:
        at: time of each answer, in seconds of ``perf_counter``, ascending.
        latencies_us: of the same answers.
        errors: name of the class → number of failed calls.
        first_errors: name of the class → text of the first error.
        error_latencies_us: of the failed calls.
        retry_after: values of this field in errors that have it, in seconds.
    """

    def __init__(self) -> None:
        self.at = array("d")
        self.latencies_us = array("q")
        self.errors: Counter[str] = Counter()
        self.first_errors: dict[str, str] = {}
        self.error_latencies_us = array("q")
        self.retry_after: list[float] = []

    def record(self, due: float, call: Deferred[Any]) -> Deferred[Any]:
        """Record the outcome of a call that was due at this time; fires with whether it succeeded."""
        return call.addCallbacks(self._answered, self._failed, callbackArgs=(due,), errbackArgs=(due,))

    def between(self, begins: float, ends: float) -> list[int]:
        """Return the latencies of calls answered in this interval, ascending."""
        pairs = zip(self.at, self.latencies_us, strict=True)
        return sorted(latency for at, latency in pairs if begins <= at < ends)

    def longest_gap(self, begins: float, ends: float) -> float:
        """Return the longest time without an answer in this interval, in seconds."""
        latest, longest = begins, 0.0
        for at in self.at:
            if begins < at < ends:
                longest, latest = max(longest, at - latest), at
        return max(longest, ends - latest)

    def _answered(self, _: Any, due: float) -> bool:
        now = perf_counter()
        self.at.append(now)
        self.latencies_us.append(int(1_000_000 * (now - due)))
        return True

    def _failed(self, failure: Failure, due: float) -> bool:
        name = failure.type.__name__ if failure.type is not None else "?"
        self.errors[name] += 1
        self.first_errors.setdefault(name, failure.getErrorMessage())
        self.error_latencies_us.append(int(1_000_000 * (perf_counter() - due)))
        retry_after = getattr(failure.value, "retry_after", None)
        if retry_after is not None:
            self.retry_after.append(retry_after)
        return False


class OpenLoop:
    """Makes calls at a fixed rate until it is stopped.

    Args:
        issue: makes one call; gets its number and the time at which it is due.

    Attributes:
        issued: number of calls made.
        late: highest delay of a call behind its time, in seconds, caused by the load process itself.
    """

    def __init__(self, reactor: Any, rate: float, issue: Callable[[int, float], object]) -> None:
        self._reactor = reactor
        self._rate = rate
        self._issue = issue
        self._stopped = False
        self.issued = 0
        self.late = 0.0

    async def run(self) -> None:
        """Make calls until ``stop``."""
        started = perf_counter()
        while not self._stopped:
            now = perf_counter()
            while (due := started + self.issued / self._rate) <= now:
                self.late = max(self.late, now - due)
                self._issue(self.issued, due)
                self.issued += 1
            await deferLater(self._reactor, ITERATION_SECONDS)

    def stop(self) -> None:
        """Make no more calls."""
        self._stopped = True
