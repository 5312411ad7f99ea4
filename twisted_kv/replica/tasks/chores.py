"""Runs a leader's coroutines for transactions and locks, at most one for each kind of work and subject."""

from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

_log: Final = Logger(__name__)


class Chores:
    """The running coroutines of one owner."""

    def __init__(self) -> None:
        self._running: dict[tuple[str, Hashable], Deferred[Any]] = {}

    def start(self, work: Callable[..., Coroutine[Any, Any, Any]], subject: Hashable, *arguments: Any) -> None:
        """Call ``work`` with the subject and the arguments, unless it is already running for this subject."""
        key = (work.__name__, subject)
        if key not in self._running:
            running = self._running[key] = ensureDeferred(work(subject, *arguments))
            running.addBoth(self._on_ended, key)

    def _on_ended(self, result: object, key: tuple[str, Hashable]) -> None:
        del self._running[key]
        if isinstance(result, Failure) and not result.check(CancelledError):
            _log.failure("A task failed: {chore}", result, event="chore_broke", chore=key[0])

    def cancel(self) -> None:
        """Cancel all of them."""
        for running in [*self._running.values()]:
            running.cancel()
