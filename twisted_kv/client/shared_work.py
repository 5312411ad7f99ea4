"""Work that one caller does on behalf of many concurrent callers."""

from collections.abc import Awaitable, Callable

from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.interfaces import IReactorTime

from twisted_kv.errors import Unavailable


class SharedWork:
    """Lets the first of several concurrent callers do a piece of work while the other callers wait.

    A DeferredLock would resume each caller from within the previous caller, and a hundred nested callers would overflow
    Python's stack. This class resumes them in a loop instead.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._waiting: dict[Deferred[None], None] = {}
        self._is_working = self._is_waking = False

    async def run(self, is_done: Callable[[], bool], work: Callable[[], Awaitable[None]], deadline: float) -> None:
        """Run ``work``, or wait for another caller's work, until ``is_done`` returns True.

        If the work fails, only the caller that ran it gets the error. The next waiting caller then runs its own
        ``work``.

        Raises:
            Unavailable: another caller's work did not finish before the deadline.
        """
        while not is_done():
            if self._is_working:
                waiter: Deferred[None] = Deferred(self._waiting.pop)
                self._waiting[waiter] = None
                try:
                    await waiter.addTimeout(max(0.0, deadline - self._clock.seconds()), self._clock)
                except TimeoutError:
                    raise Unavailable("the call timed out; no server has answered an earlier request") from None
                continue
            self._is_working = True
            try:
                await work()
            except GeneratorExit:
                self._waiting.clear()  # this coroutine is being garbage-collected, and so are the waiters
                raise
            finally:
                self._is_working = False
                self._wake()

    def _wake(self) -> None:
        """Resume the waiters one at a time, until one of them starts working."""
        if self._is_waking:
            return
        self._is_waking = True
        while self._waiting and not self._is_working:
            waiter = next(iter(self._waiting))
            del self._waiting[waiter]
            waiter.callback(None)
        self._is_waking = False
