"""A Clerk's basic calls on keys, on which its transactions, locks and queues are built."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from itertools import chain, islice
from typing import Any, Final, TypeVar, cast

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, fail, succeed

from twisted_kv.client.batching.pending_calls import ENTRY, READ, check_scan, plain_text
from twisted_kv.client.calls.key_scans import KeyIterator, KeyScan, PageRequest
from twisted_kv.client.calls.leases import AnyLease, Lease, NewLease, Seconds
from twisted_kv.client.calls.lock_blocks import is_fenced, transact
from twisted_kv.client.calls.new_counters import transact_with_counters
from twisted_kv.client.calls.new_jobs import NewJobs, prepare_jobs
from twisted_kv.client.calls.queue_layouts import KnownQueues
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.topic_keeps import TopicKeeps
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Append,
    Delete,
    Enqueue,
    Get,
    Increment,
    Is,
    Publish,
    Put,
    PutHash,
    Transacted,
)
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.entry import Entry
from twisted_kv.errors import Conflict, KVError, WrongType
from twisted_kv.state_machine.commands import Scan, Scanned
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")

TOGETHER_MAX: Final = 1000
"""The number of calls that start together. The next batch starts when they have all finished."""


class KeyCalls(ABC):
    """The calls on keys.

    Attributes:
        timeout: the default timeout for calls, in seconds.
    """

    timeout: float = CALL_TIMEOUT_SECONDS

    def __init__(self, router: Router) -> None:
        self._router = router
        self._topic_keeps = TopicKeeps()

    @cached_property
    def router(self) -> Router:
        """The Router, for use by servers and commands. Subclasses may use this name for something else."""
        return self._router

    @cached_property
    def _queue_layout_cache(self) -> KnownQueues:
        return KnownQueues(self._router)

    @abstractmethod
    def close(self) -> Deferred[None]:
        """End every call."""

    def configuration(self, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Fetch the latest configuration from the controllers. Can fail with Unavailable or Overloaded."""
        return ensureDeferred(self._query_configuration(timeout))

    def get(self, key: str, default: Any = "", *, timeout: float | None = None) -> Deferred[Any]:
        """Read the value of a key. The read is linearizable.

        Args:
            key: the key. In every call, it must be 1 to 4,096 bytes long in UTF-8.
            default: the result if the key does not exist.
            timeout: the timeout in seconds. In every call, it must be greater than 0 and less than 1e9, and it defaults
                to the Clerk's timeout.

        Fires with the stored str or bytes. Never fails with OutcomeUnknown.
        """
        return self._router.begin(READ, key, None, default, timeout)

    def entry(self, key: str, *, timeout: float | None = None) -> Deferred[Entry | None]:
        """Read a key's value and metadata, linearizably. Fires with an Entry, or None if the key does not exist."""
        return self._router.begin(ENTRY, key, None, None, timeout).addCallback(_to_entry, key)

    def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: Seconds | None = None,
        lease: AnyLease | None = None,
        keep_ttl: bool = False,
        if_revision: int | None = None,
        timeout: float | None = None,
    ) -> Deferred[None]:
        """Store a value, replacing any existing one.

        Args:
            value: a str or bytes. The call fails with ValueTooLarge if it exceeds the cluster's limit (2 MiB by
                default).
            ttl: the number of seconds after which the key is deleted, usually at most a second late. By default, the
                key never expires. The next ``put`` replaces the time to live; other writes keep it.
            lease: a lease to attach the key to. The key is deleted when the lease ends. The call fails with LeaseLost
                if the lease has already ended.
            keep_ttl: whether to keep the key's current time to live or lease.
            if_revision: the revision that the key must have, or 0 if it must not exist. The call fails with Conflict if
                this condition is not met.

        Fires with None once a majority of the replicas have the write on disk.
        """
        if if_revision is not None:
            return self._change_if(if_revision, Put(key, value, ttl, lease, keep_ttl), timeout)
        if ttl is None and lease is None and not keep_ttl and not is_fenced(self._router):
            return self._router.begin(PUT, key, value, None, timeout)
        return self._change(Put(key, value, ttl, lease, keep_ttl), timeout)

    def append(
        self, key: str, value: Value, *, if_revision: int | None = None, timeout: float | None = None
    ) -> Deferred[None]:
        """Append to a value, creating the key if it does not exist.

        Args:
            value: a str or bytes. The call fails with WrongType if the stored value has the other type. If the result
                would exceed the size limit, the call fails with ValueTooLarge and changes nothing.
            if_revision: the revision that the key must have, as for ``put``.

        Fires with None once a majority of the replicas have the write on disk.
        """
        if if_revision is not None:
            return self._change_if(if_revision, Append(key, value), timeout)
        if is_fenced(self._router):
            return self._change(Append(key, value), timeout)
        return self._router.begin("a", key, value, None, timeout)

    def delete(self, key: str, *, if_revision: int | None = None, timeout: float | None = None) -> Deferred[bool]:
        """Delete a key. ``if_revision`` works as for ``put``.

        Fires with True if the key existed, even if the request had to be retried.
        """
        if if_revision is not None:
            return self._change_if(if_revision, Delete(key), timeout)
        if is_fenced(self._router):
            return self._change(Delete(key), timeout)
        return self._router.begin(DELETE, key, None, None, timeout)

    def increment(
        self, key: str, by: int = 1, *, ttl: Seconds | None = None, timeout: float | None = None
    ) -> Deferred[int]:
        """Add to a number that is stored as decimal text. A missing key counts as 0. Fires with the new value.

        Args:
            by: the integer to add. The call fails with WrongType if the stored value is not an integer, and with
                BadRequest if the sum does not fit in 64 bits. In both cases, it changes nothing.
            ttl: the time to live if this call creates the key. An existing key keeps its time to live.
        """
        if not isinstance(by, int) or isinstance(by, bool):
            return fail(WrongType(f"an increment must be a whole number, not {type(by).__name__}"))
        if by.bit_length() > 64:  # Python refuses to convert huge numbers to text
            return fail(WrongType("an increment must be a whole number of at most 64 bits"))
        if ttl is not None:
            create, add = Put(key, str(int(by)), ttl), Increment(key, by)
            done = transact(self._router, (Is(key, exists=False),), (create,), (add,), timeout)
            return done.addCallback(lambda done: int(by) if done.succeeded else done.results[0])
        if is_fenced(self._router):
            return self._change(Increment(key, by), timeout)
        return self._router.begin("i", key, str(int(by)), None, timeout).addCallback(int)

    def transact(
        self,
        when: Sequence[Is] = (),
        then: Sequence[AnyStep | Enqueue] = (),
        otherwise: Sequence[AnyStep | Enqueue] = (),
        *,
        timeout: float | None = None,
    ) -> Deferred[Transacted]:
        """Execute steps on any keys atomically. Other clients never see an intermediate state.

        Args:
            when: the conditions to check. If there are none, ``then`` is executed.
            then: the steps to execute if all conditions hold: up to 50,000 of Put, Append, Delete, Increment, Get,
                Enqueue and Publish.
            otherwise: the steps to execute if a condition does not hold.

        If a step is rejected, the call fails and changes nothing. The request and the results are each limited to 16
        MiB. If the keys span several shards, a Get cannot follow a write to the same key. Keys with the same tag, such
        as ``{42}/stock`` and ``{42}/cart``, are in the same shard.
        """
        try:
            when, then, otherwise = tuple(when), self._with_keeps(then), self._with_keeps(otherwise)
        except TypeError:
            return fail(WrongType("conditions and steps must be given as lists"))
        has_jobs = False
        for step in then + otherwise:
            if isinstance(step, Enqueue):
                has_jobs = True
            elif isinstance(step, Increment) and step.ttl is not None:
                return ensureDeferred(self._transact_with_counters(when, then, otherwise, timeout))
        if has_jobs:
            return ensureDeferred(self._transact_with_jobs(when, then, otherwise, timeout))
        return transact(
            self._router, when, cast("Sequence[AnyStep]", then), cast("Sequence[AnyStep]", otherwise), timeout
        )

    def put_hash(self, key: str, value: Value, *, timeout: float | None = None) -> Deferred[Any]:
        """Replace a value with a hash of the old value and ``value``, so that a sequence of calls can be verified.

        Args:
            value: a str or bytes. The key is set to the 32-bit FNV-1a hash, as decimal text, of the old value (empty if
                the key does not exist) followed by ``value``. Strings are hashed as UTF-8.

        Fires with the old value, or "" if the key did not exist.
        """
        if is_fenced(self._router):
            return self._change(PutHash(key, value), timeout)
        return self._router.begin("h", key, value, None, timeout)

    def scan(self, shard: int, after: str | None, bytes_max: int, *, timeout: float | None = None) -> Deferred[Scanned]:
        """Read one shard's keys and values in key order, one chunk per call.

        Args:
            shard: the shard number, from 0. The call fails with NoSuchShard if it is out of range.
            after: the last key of the previous chunk, or None for the first chunk.
            bytes_max: the approximate size of the chunk. A single value may exceed it.

        Fires with a Scanned. Each chunk is linearizable, but a scan may see only some of the writes made between calls.
        """
        query = Scan(shard, plain_text(after), bytes_max, self._router.caller, self._router.cluster)
        return ensureDeferred(self._scan(query, timeout))

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> KeyIterator[tuple[str, Any]]:
        """Iterate over keys and values in key order: ``async for key, value in clerk.items("user/")``.

        Args:
            prefix: the prefix that the keys must start with.
            start, end: the range of keys, from ``start`` (inclusive) to ``end`` (exclusive).
            after: the last key of the previous page. The scan continues after it, in the direction of ``reverse``.
                The key need not exist. None or an empty string gives the first page.
            reverse: whether to iterate in descending order.
            limit: the maximum number of keys to return.
            timeout: the timeout for each page of 1,000 to 4,000 keys.

        Each page is linearizable per shard. If the prefix contains a complete tag, such as ``{42}/``, each page is read
        at a single point in time. A key that exists throughout the scan is returned exactly once, even while shards
        move.
        """
        scan = KeyScan("items", prefix, start, end, reverse, limit, self._router.settings, after)
        return KeyIterator(self._router.read_page, scan, timeout)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> KeyIterator[str]:
        """Iterate over keys in order, without their values.

        ``prefix``, ``start``, ``end``, ``after``, ``reverse`` and ``limit`` work as for ``items``.
        """
        scan = KeyScan("keys", prefix, start, end, reverse, limit, self._router.settings, after)
        return KeyIterator(self._router.read_page, scan, timeout)

    def count(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        timeout: float | None = None,
    ) -> Deferred[int]:
        """Count the keys selected by ``prefix``, ``start`` and ``end``, which work as for ``items``.

        Each shard is counted at a different point in time.
        """
        try:
            request = KeyScan("keys", prefix, start, end, False, None).request
        except KVError as error:
            return fail(error)
        return succeed(0) if request is None else ensureDeferred(self._count(request, timeout))

    def lease(self, ttl: Seconds) -> NewLease:
        """Return a lease for use with ``put(lease=)``. Its keys expire once the Clerk stops renewing it.

        ``ttl`` is the number of seconds for which the keys remain after the last renewal.
        """
        made = NewLease()
        try:
            lease = Lease(self._router, self._router.clock, self._router.random.getrandbits(62) + 1, ttl)
        except KVError as error:
            made.errback(error)
        else:
            self._router.leases[lease] = None
            made.callback(lease)
        return made

    def _with_keeps(self, steps: Iterable[AnyStep | Enqueue]) -> tuple[AnyStep | Enqueue, ...]:
        return tuple([self._topic_keeps.complete(step) if type(step) is Publish else step for step in steps])

    def _change(self, change: AnyStep, timeout: float | None) -> Deferred[Any]:
        return transact(self._router, (), (change,), (), timeout).addCallback(_first_result)

    def _change_if(self, revision: int, change: AnyStep, timeout: float | None) -> Deferred[Any]:
        when = (Is(change.key, revision=revision),)
        done = transact(self._router, when, (change,), (Get(change.key),), timeout)
        return done.addCallback(_check_conflict, change.key, revision)

    async def _prepare_jobs(self, steps: Iterable[AnyStep | Enqueue], deadline: float) -> NewJobs:
        return await prepare_jobs(self._router, self._queue_layout_cache, steps, deadline)

    async def _transact_with_counters(
        self,
        when: Sequence[Is],
        then: Sequence[AnyStep | Enqueue],
        otherwise: Sequence[AnyStep | Enqueue],
        timeout: float | None,
    ) -> Transacted:
        left = self._router.countdown(timeout)
        return await transact_with_counters(
            lambda *parts: KeyCalls.transact(self, *parts, timeout=left()), when, then, otherwise
        )

    async def _transact_with_jobs(
        self,
        when: Sequence[Is],
        then: Sequence[AnyStep | Enqueue],
        otherwise: Sequence[AnyStep | Enqueue],
        timeout: float | None,
    ) -> Transacted:
        """Execute a transaction that adds jobs. Retry it if the cached partition count of a queue was outdated."""
        deadline = self._router.deadline_after(timeout)
        while True:
            jobs = await self._prepare_jobs([*then, *otherwise], deadline)
            with jobs.explaining_denial():
                if (done := await self._attempt_with_jobs(jobs, when, then, otherwise, deadline)) is not None:
                    return done

    async def _attempt_with_jobs(
        self,
        jobs: NewJobs,
        when: Sequence[Is],
        then: Sequence[AnyStep | Enqueue],
        otherwise: Sequence[AnyStep | Enqueue],
        deadline: float,
    ) -> Transacted | None:
        """Execute a transaction without the jobs whose IDs are in use. Return None if a layout was outdated."""
        left = partial(self._router.seconds_until, deadline)
        checks, reads = jobs.layout_conditions(), [*map(Get, jobs.layouts)]
        if checks and not all(isinstance(step, Get) for step in otherwise):
            # A failed check would execute the writes of ``otherwise``, so the layouts can only be checked beforehand.
            values = await for_each_key(jobs.layouts, lambda key: self._router.begin(READ, key, None, None, left()))
            if await jobs.correct_layouts(values, deadline):
                return None
            checks, reads = [], []
        while True:
            first, second = jobs.expand(then), jobs.expand(otherwise) if otherwise else []
            if not (when or any(first) or any(second)):
                return Transacted(True, (None,) * len(then), 0)
            try:
                done = await transact(
                    self._router, [*when, *checks], [*chain(*first)], [*chain(*second), *reads], left()
                )
                break
            except WrongType:
                keys = [key for key in jobs.id_keys if key not in jobs.used_ids]
                found = await for_each_key(keys, lambda key: self.entry(key, timeout=left()))
                if not any(found.values()):
                    raise
                jobs.used_ids.update(key for key, entry in found.items() if entry)
        if reads and not done.succeeded:
            values = {entry.key: entry.value for entry in done.results[-len(reads) :] if entry}
            if await jobs.correct_layouts(values, deadline):
                return None
        results = iter(done.results)
        # The first step of a job is a put, whose result is None.
        firsts = [[*islice(results, len(part)), None][0] for part in (first if done.succeeded else second)]
        return Transacted(done.succeeded, tuple(firsts), done.revision)

    async def _query_configuration(self, timeout: float | None) -> Configuration:
        return await self._router.fetch_configuration(self._router.deadline_after(timeout))

    async def _scan(self, scan: Scan, timeout: float | None) -> Scanned:
        invalid = check_scan(scan)
        if invalid is not None:
            raise invalid
        return await self._router.reader.scan(scan, self._router.deadline_after(timeout))

    async def _count(self, request: PageRequest, timeout: float | None) -> int:
        return await self._router.reader.count(request, self._router.deadline_after(timeout))


def share_topic_keeps(source: KeyCalls, clerk: KeyCalls) -> None:
    """Make a Clerk use the retentions that ``source`` is given."""
    clerk._topic_keeps = source._topic_keeps


async def for_each_key(keys: Iterable[str], call: Callable[[str], Deferred[T]]) -> dict[str, T]:
    """Make a call for each key. Return the results by key when all calls have finished."""
    left = iter(keys)
    results: dict[str, T] = {}
    while some := list(islice(left, TOGETHER_MAX)):
        ended: Any = await DeferredList([call(key) for key in some], consumeErrors=True)
        errors = [result.value for succeeded, result in ended if not succeeded]
        if errors:
            # Prefer an unknown outcome, because it requires more of the caller than any other error.
            raise min(errors, key=lambda error: isinstance(error, KVError) and error.definite)
        results.update(zip(some, [result for _, result in ended], strict=True))
    return results


def _to_entry(stored: Any, key: str) -> Entry | None:
    return None if stored is None else Entry(*stored)


def _first_result(done: Transacted) -> Any:
    return done.results[0]


def _check_conflict(done: Transacted, key: str, revision: int) -> Any:
    if done.succeeded:
        return done.results[0]
    (entry,) = done.results
    present = "it is absent" if entry is None else f"its revision is {entry.revision}"
    raise Conflict(f"{key!r} does not have revision {revision}: {present}", entry)
