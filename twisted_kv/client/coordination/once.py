"""Work that only one of many clients does within a period, such as a nightly job that cron starts on every machine.

A lock excludes other clients only while it is held, so a later client would repeat the work. The client that has done
the work therefore leaves a key with a time to live. If it fails or dies, it leaves no key, and the next client does the
work.
"""

from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import Seconds, in_seconds, to_ms
from twisted_kv.client.calls.lock_blocks import unfenced
from twisted_kv.client.calls.transactions import Is, Put, Transacted, queue_prefix
from twisted_kv.client.coordination.locks import Lock
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.common.entry import Entry
from twisted_kv.errors import LeaseLost
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

WAITERS_SECONDS: Final = 10.0
"""If less than this remains of the period when the work ends, a second key notifies the waiting clients."""
DONE_SECONDS_MIN: Final = 1.0
"""The first key's minimum time to live, which must be positive even if the work outlasted the period."""


class Once(Lock):
    """A job that only one client should run: ``async with clerk.once("nightly", 43200, "web-1") as job``.

    Args:
        within: the number of seconds, from the start of the work, during which no client repeats it.
        value: the value that other clients see if this client does the work.

    Attributes:
        done_by: the value of the client that did the work, or None if this client should do it now.
    """

    def __init__(
        self,
        clerk: KeyCalls,
        watch_requests: WatchRequests,
        name: str,
        within: Seconds,
        value: Any,
        ttl: Seconds,
        wait: Seconds | None,
        timeout: float | None = None,
        fence: bool = True,
    ) -> None:
        super().__init__(clerk, watch_requests, queue_prefix("once", name), ttl, wait, value, 1, timeout, fence)
        to_ms(within, "the argument within")
        self.done_by: Any = None
        self._within = in_seconds(within)
        self._done_key = self._prefix.removesuffix("/")
        self._waiters_key = f"{self._done_key}-waiters"
        self._begun_at = 0.0

    async def __aexit__(self, *error: object) -> None:
        self.leave_block()
        try:
            if error[0] is None:
                await self.finish()
        finally:
            await self.release()

    def finish(self) -> Deferred[None]:
        """Mark the job as done until its ``within`` period ends. Has no effect if another client ran the job.

        Fails with LeaseLost if this client could not renew its lock, so that the next client may have started the work.
        During an outage, this call is retried for as long as the lock lasts.
        """
        return ensureDeferred(self._finish())

    async def _acquire(self) -> None:
        self.done_by = await self._read_done_by()
        if self.done_by is not None:
            return
        await super()._acquire()
        self._begun_at = self._clock.seconds()
        try:
            self.done_by = await self._read_done_by()
        except BaseException:
            self.release()
            raise
        if self.done_by is not None:
            await self.release()

    async def _finish(self) -> None:
        if not self.token or self.lease is None:
            return
        lease, held = self.lease, Is(self._key_of(self.lease), created=self.token)
        if self._block is not None and self._block.writes:
            await self._block.written.wait()

        def put() -> Deferred[Transacted]:
            left = self._within - (self._clock.seconds() - self._begun_at)
            steps = [Put(self._done_key, self._value, max(left, min(self._within, DONE_SECONDS_MIN)))]
            if left < WAITERS_SECONDS:
                steps.append(Put(self._waiters_key, self._value, WAITERS_SECONDS))
            return unfenced(lambda: self._clerk.transact([held], steps, timeout=self._timeout))

        with suppress(LeaseLost):
            # Keep retrying during an outage, for as long as no other client can start the work.
            done = await self._repeat(put, lease, ends_at=None, has_waited=True)
            if done.succeeded:
                return
        raise LeaseLost("the lock was lost before the work was stored as done, so another client may do it again")

    async def _read_done_by(self) -> Any:
        read = Transaction((), (Step(READ_STEP, self._done_key), Step(READ_STEP, self._waiters_key)))
        results = (await self._router.read_steps(self._prefix, read, self._timeout)).results
        done, for_waiters = (stored and Entry(*stored) for stored in results)
        if done is None and for_waiters is not None and 0 < self.token < for_waiters.revision:
            done = for_waiters
        return None if done is None else done.value
