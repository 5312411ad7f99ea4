"""Counts the long polls that are pending on one connection: watches, and waits for locked or reserved keys.

A server rejects all calls on a connection that has too many pending calls. A canceled poll still counts, because the
server keeps it until it times out. Polls may therefore use only part of that limit, and additional polls are sent on
another connection.
"""

from collections import OrderedDict
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.common.constants import KIB
from twisted_kv.transport.broker import LIMITS

POLLS_MAX: Final = LIMITS.calls_max // 2
POLL_BYTES_MIN: Final = 2 * KIB
"""A smaller request counts as this size, so that one limit covers both the number of polls and their bytes."""

assert LIMITS.call_bytes_max // 8 >= POLLS_MAX * POLL_BYTES_MIN, "large writes need the rest"


class PendingPolls:
    """The polls of one connection."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        # Each poll's size, and the time by which the server will have answered it, oldest first.
        self._polls: OrderedDict[object, tuple[int, float]] = OrderedDict()
        self._bytes = 0

    def is_full(self) -> bool:
        """Return whether the next poll needs another connection."""
        now = self._clock.seconds()
        while self._polls and next(iter(self._polls.values()))[1] < now:
            self._bytes -= self._polls.popitem(last=False)[1][0]
        return self._bytes >= POLLS_MAX * POLL_BYTES_MIN

    def add(self, answer: Deferred[bytes], size: int, poll_seconds: float) -> Deferred[bytes]:
        """Count a poll until the server no longer holds it, and return its Deferred."""
        poll, size = object(), max(size, POLL_BYTES_MIN)
        self._polls[poll] = size, self._clock.seconds() + poll_seconds
        self._bytes += size
        return answer.addBoth(self._on_result, poll)

    def _on_result(self, result: Any, poll: object) -> Any:
        if poll in self._polls and not (isinstance(result, Failure) and result.type is CancelledError):
            self._bytes -= self._polls.pop(poll)[0]
        return result
