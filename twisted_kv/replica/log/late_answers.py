"""Tells the consensus core when a follower that a call is waiting for is late (consensus/trailing).

Source: the retransmission timeout of RFC 6298. The time only decides when more messages are sent.
"""

from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.common.scheduling.tasks import Timer

LATE_SECONDS_MIN: Final = 0.002


class LateAnswers:
    """Times the followers' answers, and calls ``on_late`` if one takes much longer than usual."""

    def __init__(self, clock: IReactorTime, on_late: Callable[[], None]) -> None:
        self._clock = clock
        self._on_late = on_late
        self._timer = Timer(clock)
        self._awaited = 0
        self._since = self._usual = self._deviation = 0.0

    def update(self, awaited: int) -> None:
        """Record the core's ``awaited_answer``."""
        if awaited == self._awaited:
            return
        now = self._clock.seconds()
        if self._awaited:
            self._add_sample(now - self._since)
        self._awaited, self._since = awaited, now
        # A running timer is not restarted, because most answers arrive in time, and that would cost as much as a check.
        if awaited and not self._timer.is_running:
            self._timer.start(self._limit, self._check, 0)

    def stop(self) -> None:
        """Stop the timer."""
        self._awaited = 0
        self._timer.stop()

    @property
    def _limit(self) -> float:
        return max(LATE_SECONDS_MIN, self._usual + 4 * self._deviation)

    def _add_sample(self, seconds: float) -> None:
        seconds = min(seconds, TICK_SECONDS)
        self._deviation += (abs(seconds - self._usual) - self._deviation) / 4
        self._usual += (seconds - self._usual) / 8

    def _check(self, overdue: int) -> None:
        if not self._awaited:
            return
        if (left := self._since + self._limit - self._clock.seconds()) > 1e-6:
            self._timer.start(left, self._check, 0)
        elif overdue != self._awaited:  # this process may have been busy, so first read what has arrived
            self._timer.start(1e-4, self._check, self._awaited)
        else:
            self._on_late()
