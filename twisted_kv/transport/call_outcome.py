"""Decides what the failure of a call means: a request that was sent completely may have been executed."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent


class CallOutcome:
    """The state of one call.

    Attributes:
        request_sent: whether the request was sent completely.
        answer: the Deferred that a timeout cancels; None until it is made.
        timeout: seconds without progress after which the call fails.
        began_at, progressed_at: when it was made; the second one moves on when a large answer is announced.
        ends_at: it fails then whatever its progress.
        timed_out_after: seconds after which a timeout has cancelled it, or None.

    Args:
        name: the endpoint, for messages.
        connection_error: returns the error of a call that waits for a connection; None: there is one.
    """

    def __init__(
        self,
        name: str,
        connection_error: Callable[[], NotSent | None],
        now: float = 0.0,
        timeout: float = inf,
        seconds_max: float = inf,
    ) -> None:
        self._name = name
        self._connection_error = connection_error
        self.request_sent = False
        self.answer: Deferred[Any] | None = None
        self.timeout = timeout
        self.began_at = self.progressed_at = now
        self.ends_at = now + seconds_max
        self.timed_out_after: float | None = None

    def on_failed(self, failure: Failure) -> Failure:
        """Return the failure of a call: a definite error of the server means that it was not executed."""
        error = failure.value
        if not isinstance(error, KVError):
            return failure
        if isinstance(error, NotAuthorized):
            return Failure(CallNotAuthorized(error.text))
        text = f"{self._name}: {error.described()}"
        return Failure(NotSent(text, is_connected=True) if error.definite else LostAnswer(text))

    def on_timeout(self, result: Any, seconds: float) -> Any:
        """Convert a timeout; without a connection, name the cause and not the time."""
        if not isinstance(result, Failure) or not result.check(CancelledError):
            return result
        within = f"within {max(0.01, round(seconds, 2)):g} s"
        if self.request_sent:
            raise LostAnswer(f"{self._name}: no answer {within}")
        raise self._connection_error() or NotSent(f"{self._name}: not all was sent {within}", is_connected=True)
