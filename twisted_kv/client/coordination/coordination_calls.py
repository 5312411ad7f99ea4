"""The calls of a Clerk with which programs coordinate: watches, leases, locks and elections."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from math import inf
from typing import Any, Final
from weakref import WeakKeyDictionary

from twisted.internet.defer import Deferred, DeferredList, TimeoutError, ensureDeferred, fail

from twisted_kv.client.calls.bulk_calls import BulkCalls
from twisted_kv.client.calls.leases import RELEASE_SECONDS, Lease, NewLease
from twisted_kv.client.calls.transactions import queue_prefix
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.live_dict import LiveDict
from twisted_kv.client.coordination.locks import Lock, read_first
from twisted_kv.client.coordination.once import Once
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import BadRequest, KVError, Unavailable
from twisted_kv.state_machine.keys.jobs import (
    JOB_CHANGES,
    JOB_RESULTS,
    FinishedJob,
    FinishJob,
    NoJob,
    TakeJob,
    TakenJob,
)
from twisted_kv.state_machine.operations import CHANGE_JOB
from twisted_kv.state_machine.transactions import OLD_SERVERS

OLD_GROUP_SECONDS: Final = 1.0
"""After a group has rejected the operation for jobs, the Clerk uses transactions for so long."""


class CoordinationCalls(BulkCalls):
    """These calls."""

    # While a lease is renewed, its timer refers to it.
    _leases: WeakKeyDictionary[Lease, None]
    _watch_requests: WatchRequests
    _has_old_group_until: float = -inf

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether the Clerk was closed."""

    @abstractmethod
    async def _pause(self, seconds: float) -> None:
        """Wait for some seconds. Raises Closed when the Clerk is closed."""

    # As in range_reader.Routes.

    @abstractmethod
    def leader_of(self, shard: int) -> LeaderClient | None: ...

    @abstractmethod
    async def count_shards(self, deadline: float) -> int: ...

    @abstractmethod
    async def find_again(self, shards: Iterable[int], deadline: float) -> None: ...

    def watch(
        self, prefix: str = "", *, start: str | None = None, end: str | None = None, after: str | None = None
    ) -> KeyWatch:
        """Follow the changes of keys: ``async for change in clerk.watch("jobs/")``.

        Args:
            prefix, start, end: as for items.
            after: the ``position`` of a change, to continue after it; "": begin with the present state; None: with what
                changes from now on.

        Each change of a key is returned once and in order, also after a change of leader or a move of its shard. If the
        servers no longer have all changes, the present state is returned (``Change.resync``).
        """
        return KeyWatch(self, self._clock, prefix, start, end, after)

    def lease(self, ttl: float) -> NewLease:
        """Return a lease, for ``put(lease=)``. Its keys are deleted when this client stops renewing it.

        ``ttl``: seconds that they remain after the last renewal.
        """
        made = NewLease()
        try:
            lease = Lease(self, self._clock, self._random.getrandbits(62) + 1, ttl)
        except KVError as error:
            made.errback(error)
        else:
            self._leases[lease] = None
            made.callback(lease)
        return made

    def lock(self, name: str, *, ttl: float = 10.0, wait: float | None = None, timeout: float | None = None) -> Lock:
        """Return a lock, which one client can hold at a time: ``async with clerk.lock("deploy") as lock``.

        Args:
            name: the same for all who exclude each other.
            ttl: seconds after which others get the lock if this client has died.
            wait: seconds to wait for the others, then Unavailable; None: without a limit.
            timeout: of each call to the servers, in seconds.

        Clients get it in the order in which they asked.
        """
        return Lock(self, self._clock, queue_prefix("lock", name), ttl, wait, timeout=timeout)

    def semaphore(
        self,
        name: str,
        holders_max: int,
        *,
        ttl: float = 10.0,
        wait: float | None = None,
        timeout: float | None = None,
    ) -> Lock:
        """Return a lock that ``holders_max`` clients can hold at a time.

        ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        if not isinstance(holders_max, int) or holders_max < 1:
            raise BadRequest("a semaphore must allow at least one holder")
        return Lock(self, self._clock, queue_prefix("semaphore", name), ttl, wait, "", holders_max, timeout)

    def election(
        self,
        name: str,
        value: str | bytes,
        *,
        ttl: float = 10.0,
        wait: float | None = None,
        timeout: float | None = None,
    ) -> Lock:
        """Return a lock whose holder leads: ``async with clerk.election("scheduler", "node-7") as term``.

        ``value``: what ``leader`` tells others. ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        return Lock(self, self._clock, queue_prefix("election", name), ttl, wait, value, timeout=timeout)

    def once(
        self,
        name: str,
        within: float,
        value: str | bytes = "",
        *,
        ttl: float = 10.0,
        wait: float | None = None,
        timeout: float | None = None,
    ) -> Once:
        """Let one of many clients do something: ``async with clerk.once("nightly", 43200, "web-1") as job``.

        ``job.done_by`` is None for the client that has to do it; for the others, which wait until it is done, it is the
        ``value`` of that client. If the block ends without an error, nobody does it again ``within`` so many seconds of
        its beginning. After an error, or the death of the client, the next one does it.

        ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        return Once(self, self._clock, name, within, value, ttl, wait, timeout)

    def queue(self, name: str, *, ttl: float = 10.0) -> JobQueue:
        """Return a queue of jobs, for any number of workers.

        ``await queue.put("…")`` adds a job. A worker does ``async for job in queue``, and for each ``async with job``,
        with the work in the block. A job whose worker fails, or dies, is done again by the next one.

        Args:
            name: the same for all who use this queue.
            ttl: seconds after which another worker gets the job of one that has died.
        """
        return JobQueue(self, self._clock, name, ttl, self._random.getrandbits)

    async def _change_job(self, prefix: str, change: TakeJob | FinishJob) -> TakenJob | NoJob | FinishedJob | None:
        """Take or finish a job with one request; return None if the group does not know that operation."""
        if self._clock.seconds() < self._has_old_group_until:
            return None
        try:
            return JOB_RESULTS.decode(await self._begin(CHANGE_JOB, prefix, JOB_CHANGES.encode(change), None, None))
        except (BadRequest, Unavailable) as error:
            # For an older server it is a bad request, and a newer one waits for the feature level.
            if isinstance(error, Unavailable) and error.text != OLD_SERVERS:
                raise
        self._has_old_group_until = self._clock.seconds() + OLD_GROUP_SECONDS
        return None

    def live_dict(self, prefix: str = "") -> LiveDict:
        """Return the keys that begin with ``prefix`` as a dictionary that follows every change.

        ``async with clerk.live_dict("config/") as settings`` begins when it has all present keys. It fails with
        Unavailable if no server answers within the timeout of the Clerk.
        """
        return LiveDict(self.watch(prefix, after=""), self.timeout)

    def _finish_revocations(self) -> Deferred[Any]:
        """Fire when the keys of all ended leases are deleted, or after 2 s if the servers do not answer."""
        revoked = DeferredList([lease.revoke() for lease in [*self._leases] if lease.is_ended], consumeErrors=True)
        return revoked.addTimeout(RELEASE_SECONDS, self._clock).addErrback(lambda failure: failure.trap(TimeoutError))

    def leader(self, name: str, *, timeout: float | None = None) -> Deferred[Any]:
        """Fire with the value of the client that leads in the election ``name``, None if there is none."""
        try:
            prefix = queue_prefix("election", name)
        except KVError as error:
            return fail(error)
        return ensureDeferred(self._leader(prefix, timeout))

    async def _leader(self, prefix: str, timeout: float | None) -> Any:
        first = await read_first(self, prefix, timeout)
        return None if first is None else first.value
