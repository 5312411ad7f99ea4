"""Slows writes down while a member that is catching up from a snapshot falls too far behind.

The leader keeps only a limited amount of log for such a member (retention). Near that limit, writes are throttled so
that the remaining allowance lasts until the member is expected to have caught up.

Writes are slowed down only while the member makes progress. A member that is stalled, or that restarts its transfer and
gets no further than before, does not affect them.
"""

from collections.abc import Sequence
from typing import Final

from twisted.logger import Logger

from twisted_kv.common.constants import KIB
from twisted_kv.common.scheduling.pace import WritePace
from twisted_kv.replica.log.retention import GIVEN_UP_FROM, Lag, LogRetention, TransferId
from twisted_kv.replica.member_parts import MemberParts

_log: Final = Logger(__name__)

# A member's lag, in multiples of its budget. Throttling starts at SLOWED_FROM, and aims to keep the lag below
# KEPT_TIMES. The lowest rate, or one large command, can exceed that.
SLOWED_FROM: Final = 2
KEPT_TIMES: Final = 4
SLOWED_UNTIL: Final = 1 / 16
"""Throttling ends here at the latest, because a distant member may never reach the latest checkpoint of a tiny log."""
assert SLOWED_UNTIL < SLOWED_FROM < KEPT_TIMES < GIVEN_UP_FROM

BYTES_PER_SECOND_MIN: Final = 32 * KIB
"""The lowest rate, for small and for large commands each. A minority must not be able to stop the group."""
BURST_SECONDS: Final = 0.2


class CatchUpThrottle:
    """Limits the rate of writes according to the lag of the members for which the log is kept."""

    def __init__(self, parts: MemberParts, retention: LogRetention) -> None:
        self._log_fields = parts.log_fields
        self._clock = parts.clock
        self._retention = retention
        self._slowed_for: set[TransferId] = set()
        self._pace = WritePace(parts.clock, BURST_SECONDS, "writes are slowed down until a member has caught up")

    def throttle_write(self, size: int) -> None:
        """Count a command of this size, or raise Overloaded if it must not be appended now."""
        if not self._retention.has_transfers:
            return
        self._retention.update()
        now, lags = self._clock.seconds(), self._retention.lags()
        self._update_slowed(lags)
        if rates := [_rate(lag, now) for lag in lags if lag.is_advancing and lag.transfer in self._slowed_for]:
            self._pace.admit(size, min(rates))
        else:
            self._pace.reset()

    def _update_slowed(self, lags: Sequence[Lag]) -> None:
        """Start or stop throttling for each transfer. Between the two thresholds, the previous decision stays."""
        self._slowed_for &= {lag.transfer for lag in lags if lag.size >= SLOWED_UNTIL * lag.budget}
        for lag in lags:
            if lag.is_advancing and lag.size > SLOWED_FROM * lag.budget and lag.transfer not in self._slowed_for:
                self._slowed_for.add(lag.transfer)
                _log.warn(
                    "Writes are slowed down for a member that lacks {size} bytes of the log",
                    event="writes_slowed",
                    size=lag.size,
                    **self._log_fields,
                )


def _rate(lag: Lag, now: float) -> float:
    """Return the allowed write rate in bytes per second. It applies separately to small and to large commands."""
    # The longer it takes beyond the expected time, the slower the writes, until the member is faster than they are.
    seconds = max(lag.expected_at - now, (now - lag.transfer.began_at) / 2, 1.0)
    return max(BYTES_PER_SECOND_MIN, (KEPT_TIMES * lag.budget - lag.size) / seconds / 2)
