"""Detects whether a space's group has a leader. etcd clients can ask to fail immediately if it has none.

The probe is one read per second. It also makes the Clerk find a new leader if the leader that serves its watches stops
responding.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.errors import KVError
from twisted_kv.listeners.etcd.errors import NO_LEADER, EtcdError

PROBE_SECONDS: Final = 1.0
NO_LEADER_SECONDS: Final = 3.0
"""The leader counts as lost after this long without a response. An election takes less time."""


class LeaderProbe:
    """Reads periodically after the first call to ``start``.

    Args:
        read: reads from the leader with the given timeout. None is the default, which allows for a server's startup.

    Attributes:
        is_lost: whether the last read has failed.
    """

    def __init__(self, read: Callable[[float | None], Awaitable[object]], clock: IReactorTime) -> None:
        self._read = read
        self._clock = clock
        self._probing = RunningTasks()
        self._may_start = True
        self._streams = RunningTasks()
        self.is_lost = False

    def start(self) -> None:
        """Start probing, unless already started."""
        if self._may_start:
            self._may_start = False
            self._probing.start(self._probe())

    def close(self) -> None:
        """Stop reading."""
        self._may_start = False
        self._probing.cancel()

    def check(self) -> None:
        """Raise the error "no leader" if there is none."""
        if self.is_lost:
            raise EtcdError(*NO_LEADER)

    async def run_with_leader[T](self, stream: Coroutine[Any, Any, T]) -> T:
        """Run a stream or a read to its end, but abort it with the error "no leader" as soon as the leader is lost."""
        try:
            return await self._streams.add(Deferred.fromCoroutine(stream))
        except CancelledError:
            self.check()
            raise

    async def _probe(self) -> None:
        timeout = None
        while True:
            try:
                await self._read(timeout)
                self.is_lost = False
            except KVError:
                self.is_lost = True
                self._streams.cancel()
            timeout = NO_LEADER_SECONDS
            await deferLater(self._clock, PROBE_SECONDS / 10 if self.is_lost else PROBE_SECONDS)
