"""A listener's background tasks."""

from collections.abc import Callable, Coroutine
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.errors import KVError

RETRY_SECONDS: Final = 0.5


class ListenerTasks:
    """Runs background tasks, and cancels them when the listener closes.

    Args:
        now: returns the ms since 1970.
        make_clerk: returns a new Clerk with the permissions of the server.
    """

    log = Logger(__name__)

    def __init__(
        self,
        clock: IReactorTime,
        now: Callable[[], int],
        make_clerk: Callable[[], Clerk],
        run_in_thread: Callable[[Callable[[], Any]], Deferred[Any]],
    ) -> None:
        self.clock = clock
        self.now = now
        self.run_in_thread = run_in_thread
        self._make_clerk = make_clerk
        self._clerk: Clerk | None = None
        self._tasks = RunningTasks()
        self._is_closed = False

    def clerk(self) -> Clerk:
        """Return the Clerk with the permissions of the server."""
        if self._clerk is None:
            if self._is_closed:
                raise closed_error()
            self._clerk = self._make_clerk()
        return self._clerk

    def start(self, task: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> None:
        """Run a task, restarting it after any store error."""
        if not self._is_closed:
            self._tasks.add(ensureDeferred(self._repeat(task, arguments))).addErrback(self._on_failed)

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``."""
        if self._is_closed:  # a call of the Clerk can turn a cancellation into another error
            raise CancelledError
        await deferLater(self.clock, seconds)

    def close(self) -> Deferred[None]:
        """End all tasks, and close the Clerk."""
        self._is_closed = True
        self._tasks.cancel()
        return succeed(None) if self._clerk is None else self._clerk.close()

    async def _repeat(self, task: Callable[..., Coroutine[Any, Any, None]], arguments: tuple[Any, ...]) -> None:
        while True:
            try:
                return await task(*arguments)
            except KVError:
                await self.sleep(RETRY_SECONDS)

    def _on_failed(self, failure: Failure) -> None:
        if not self._is_closed:
            self.log.failure("Bug in a task of the listener for Redis clients", failure, event="redis_broke")
