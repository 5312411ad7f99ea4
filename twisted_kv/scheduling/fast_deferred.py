"""A Deferred whose callbacks run in compiled code (setup.py), for the results that every call needs."""

from __future__ import annotations

from typing import Any, Final

from twisted.internet import defer
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

# These names are private to Twisted. Without one of them, it is an ordinary Deferred.
_KINDS: Final[list[type]] = getattr(defer, "_DEFERRED_SUBCLASSES", [])
_IS_FAST: Final = bool(_KINDS) and all(
    hasattr(Deferred(), name) for name in ("_callbacks", "_canceller", "_runCallbacks", "_runningCallbacks")
)


class FastDeferred(Deferred[Any]):
    """Runs callbacks itself as long as their results are plain values. Twisted does the rest."""

    def callback(self, result: Any) -> None:
        if self.called or self.paused or self.debug or not _IS_FAST or isinstance(result, Failure):
            Deferred.callback(self, result)
            return
        self.called = self._runningCallbacks = True
        self._canceller = None
        self.result = result
        callbacks: list[Any] = self._callbacks
        while callbacks:
            function, arguments, keywords = callbacks[0][0]
            if not callable(function):  # another Deferred waits for this one
                break
            del callbacks[0]
            try:
                # Python would copy the keywords even if there are none.
                result = function(result, *arguments, **keywords) if keywords else function(result, *arguments)
            except BaseException:
                result = Failure()  # type: ignore[no-untyped-call]
            if result is not None and (type(result) in _KINDS or isinstance(result, Failure)):
                callbacks.insert(0, ((_second, (result,), {}), None))
                break
            self.result = result
        self._runningCallbacks = False
        if callbacks:
            # If a callback has paused it, Twisted would run the next ones all the same, but would not begin with them.
            callbacks.insert(0, ((self._pause_again, (self.paused,), {}), None))
            self.paused = 0
            self._runCallbacks()

    def _pause_again(self, result: Any, paused: int) -> Any:
        self.paused = paused
        return result


def _second(_: Any, result: Any) -> Any:
    return result
