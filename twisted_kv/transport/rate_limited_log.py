"""Logs errors caused by clients at a limited rate, so that they cannot fill the disk, and escapes their text."""

import re
from typing import Any, ClassVar, Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

SHOWN_MAX: Final = 60

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")


class RateLimitedLogger:
    """Logs up to ``burst`` messages at once, and after that ``per_second`` messages per second.

    Each logged message has a ``suppressed`` field with the number of messages that were skipped before it.

    Attributes:
        suppressed: the number of messages skipped since the last line.
        total: the total number of messages.

    >>> from twisted.internet.task import Clock
    >>> RateLimitedLogger(Clock(), burst=0).suppressed
    0
    """

    log: ClassVar[Logger] = Logger(__name__)

    def __init__(self, clock: IReactorTime, burst: int = 10, per_second: float = 0.5) -> None:
        self._clock = clock
        self._burst = burst
        self._per_second = per_second
        self._tokens = float(burst)
        self._filled_at = clock.seconds()
        self.suppressed = 0
        self.total = 0

    def warn(self, message: str, **fields: Any) -> None:
        """Log a warning, or only count it if the limit is reached."""
        if self._allowed():
            self.log.emit(LogLevel.warn, message, suppressed=self._take_suppressed(), **fields)

    def failure(self, message: str, failure: Failure, **fields: Any) -> None:
        """Log an unexpected exception with its traceback, or only count it if the limit is reached."""
        if self._allowed():
            self.log.failure(message, failure, suppressed=self._take_suppressed(), **fields)

    def _allowed(self) -> bool:
        self.total += 1
        now = self._clock.seconds()
        earned = max(0.0, now - self._filled_at) * self._per_second
        self._filled_at = now
        self._tokens = min(float(self._burst), self._tokens + earned)
        if self._tokens < 1:
            self.suppressed += 1
            return False
        self._tokens -= 1
        return True

    def _take_suppressed(self) -> int:
        count, self.suppressed = self.suppressed, 0
        return count


def escape(text: str) -> str:
    r"""Escape control characters and lone surrogates.

    >>> escape("a\nb\x1b[31m")
    'a\\nb\\x1b[31m'
    """
    return _CONTROL.sub(lambda found: found[0].encode("unicode_escape").decode("ascii"), text)


def short_name(name: bytes | str) -> str:
    """Return a client-supplied name for a log line, truncated to SHOWN_MAX characters and escaped."""
    text = name.decode("utf-8", "backslashreplace") if isinstance(name, bytes) else name
    return escape(text if len(text) <= SHOWN_MAX else text[:SHOWN_MAX] + "…")
