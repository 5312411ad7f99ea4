"""Makes the servers retain a space's history, so that its clients can watch from any revision they have seen.

Servers record a shard's changes only while it is watched (replica/handlers/watch_handlers), so each listener in use
watches a key that never changes.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.client.shared_work import SharedWork
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.errors import KVError
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, ShardPosition
from twisted_kv.state_machine.configuration import shard_of


class HistoryKeeper:
    """Watches a key continuously after the first call to ``start``.

    Args:
        router: returns a Clerk's router.
        key: a key in the shard that never changes.
    """

    log = Logger(__name__)

    def __init__(self, router: Callable[[], KeyRouter], clock: IReactorTime, key: str) -> None:
        self._router = router
        self._clock = clock
        self._bounds: Final = (key, f"{key}\0")
        self._starting = SharedWork(clock)
        self._watching: Deferred[None] | None = None

    async def start(self) -> None:
        """Start watching if necessary, and return once all later changes will be recorded.

        Raises:
            Unavailable: no server has answered.
        """
        if self._watching is None:
            deadline = self._clock.seconds() + CALL_TIMEOUT_SECONDS
            await self._starting.run(lambda: self._watching is not None, self._start, deadline)

    def close(self) -> None:
        """Stop watching."""
        if self._watching is not None:
            self._watching.cancel()

    async def _start(self) -> None:
        shards = await self._router().count_shards(self._clock.seconds() + CALL_TIMEOUT_SECONDS)
        shard = shard_of(self._bounds[0], shards)
        page = await self._next(ShardPosition(shard, FROM_NOW_ON))
        watching = self._watching = ensureDeferred(self._watch(shard, page))
        watching.addBoth(self._on_ended)

    async def _watch(self, shard: int, page: ChangesPage) -> None:
        while True:
            page = await self._next(*page.positions or (ShardPosition(shard, FROM_NOW_ON),))

    async def _next(self, position: ShardPosition) -> ChangesPage:
        return await next_changes(self._router(), self._clock, self._bounds, (position,))

    def _on_ended(self, result: Any) -> None:
        """Clear the ended watch, so that the next ``start`` creates a new one."""
        self._watching = None
        if isinstance(result, Failure) and not result.check(CancelledError, KVError):
            self.log.failure("Bug: the watch of a space has failed", result, event="etcd_broke")
