"""Measures how long the reactor is blocked, during which the server neither responds nor sends heartbeats.

With the server's own loop (reactor_setup), the lag is the longest iteration, which a timer collects periodically. With
any other loop, it is how late that timer fires, so blocks shorter than its interval may be missed.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from twisted_kv.operations.cluster_status.report import MemberStatus

PROBE_SECONDS: Final = 0.02
COLLECT_SECONDS: Final = 0.2
"""The sampling interval if the loop times its own iterations. Frequent wake-ups would waste an idle server's CPU."""
RECENT_SECONDS: Final = 60.0
WARN_SECONDS: Final = 0.25
"""A lag of this length is logged: a longer one may cause an election."""

_log: Final = Logger(__name__)


class ReactorLag:
    """Measures the lag from now on.

    Attributes:
        longest: the longest lag since startup, in seconds.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        take = getattr(clock, "take_longest_iteration", None)
        self._probe_seconds = PROBE_SECONDS if take is None else COLLECT_SECONDS
        self._take_longest_iteration: Callable[[], float] = take or (lambda: 0.0)
        self._take_longest_iteration()  # the start of the process does not count
        self.longest = 0.0
        # The (time, lag) samples that no later sample exceeds. The first is the longest lag of the last minute.
        self._recent: deque[tuple[float, float]] = deque()
        self._due = 0.0
        self._schedule()

    def close(self) -> Deferred[None]:
        """Stop measuring; may be called repeatedly."""
        if self._probe.active():
            self._probe.cancel()
        return succeed(None)

    @property
    def recent(self) -> float:
        """Longest lag of the last minute, in seconds."""
        self._drop_before(self._clock.seconds() - RECENT_SECONDS)
        return self._recent[0][1] if self._recent else 0.0

    def status(self) -> MemberStatus:
        """Return the longest lag of the last minute, and the longest since the start."""
        return MemberStatus(stall_ms=round(self.recent * 1000, 1), stall_longest_ms=round(self.longest * 1000, 1))

    def _schedule(self) -> None:
        self._due = self._clock.seconds() + self._probe_seconds
        self._probe = self._clock.callLater(self._probe_seconds, self._measure)

    def _measure(self) -> None:
        now = self._clock.seconds()
        lag = max(now - self._due, self._take_longest_iteration())
        self.longest = max(self.longest, lag)
        while self._recent and self._recent[-1][1] <= lag:
            self._recent.pop()
        self._recent.append((now, lag))
        self._drop_before(now - RECENT_SECONDS)
        if lag >= WARN_SECONDS:
            _log.warn("The reactor was blocked for {seconds:.2f} s", event="reactor_stalled", seconds=lag)
        self._schedule()

    def _drop_before(self, time: float) -> None:
        while self._recent and self._recent[0][0] < time:
            self._recent.popleft()
