"""The calls of a Clerk on keys, of which its transactions, locks and queues are made."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from itertools import chain, islice
from typing import Any, Final, TypeVar, cast

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, fail, succeed

from twisted_kv.client.batching.pending_calls import ENTRY, READ, check_scan, plain_text
from twisted_kv.client.calls.key_scans import KeyIterator, KeyScan, PageRequest
from twisted_kv.client.calls.leases import AnyLease, Lease, NewLease, Seconds
from twisted_kv.client.calls.new_jobs import NewJobs, id_keys
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Append,
    Delete,
    Enqueue,
    Get,
    Increment,
    Is,
    Put,
    Transacted,
    queue_prefix,
)
from twisted_kv.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.entry import Entry
from twisted_kv.errors import Conflict, KVError, WrongType
from twisted_kv.state_machine.commands import Scan, Scanned
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")

TOGETHER_MAX: Final = 1000
"""So many calls begin together; the next ones when these have ended."""


class KeyCalls(ABC):
    """The calls on keys.

    Attributes:
        timeout: of calls for which none is given, in seconds.
    """

    timeout: float = CALL_TIMEOUT_SECONDS

    def __init__(self, router: Router) -> None:
        self._router = router

    @cached_property
    def router(self) -> Router:
        """Sends the requests, for the servers and commands. Subclasses may use this name for something else."""
        return self._router

    @abstractmethod
    def close(self) -> Deferred[None]:
        """End every call."""

    def configuration(self, *, timeout: float | None = None) -> Deferred[Configuration]:
        """Fires with the newest configuration, from the controllers. Fails with Unavailable or Overloaded."""
        return ensureDeferred(self._query_configuration(timeout))

    def get(self, key: str, default: Any = "", *, timeout: float | None = None) -> Deferred[Any]:
        """Read a value (linearizable).

        Args:
            key: 1 to 4,096 bytes of UTF-8, as in every call.
            default: result if the key is absent.
            timeout: seconds, as in every call; above 0 and below 1e9. None: that of the Clerk.

        Fires with the str or bytes that was put. Never fails with OutcomeUnknown.
        """
        return self._router.begin(READ, key, None, default, timeout)

    def entry(self, key: str, *, timeout: float | None = None) -> Deferred[Entry | None]:
        """Read a key with its value, revision and other numbers; linearizable. Fires with None if it is absent."""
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
        """Store a value, replacing any other.

        Args:
            value: str or bytes, within the limit of the cluster (by default 2 MiB), else ValueTooLarge.
            ttl: seconds after which the key is deleted, usually at most a second late; None: never. The next put
                replaces this too; other writes keep it.
            lease: the key is deleted when this lease ends. If it has ended already, the call fails with LeaseLost.
            keep_ttl: the key keeps the time to live or the lease that it has.
            if_revision: only if this is the revision of the key, 0 if it must be absent; else Conflict.

        Fires with None when a majority has it on disk.
        """
        if if_revision is not None:
            return self._change_if(if_revision, Put(key, value, ttl, lease, keep_ttl), timeout)
        if ttl is None and lease is None and not keep_ttl:
            return self._router.begin(PUT, key, value, None, timeout)
        return self._router.transact((), (Put(key, value, ttl, lease, keep_ttl),), (), timeout).addCallback(
            _first_result
        )

    def append(
        self, key: str, value: Value, *, if_revision: int | None = None, timeout: float | None = None
    ) -> Deferred[None]:
        """Append to a value; an absent key is created.

        Args:
            value: str or bytes like the stored value, else WrongType. If the result exceeds the limit of a value, the
                call fails with ValueTooLarge and changes nothing.
            if_revision: as for put.

        Fires with None when a majority has it on disk.
        """
        if if_revision is None:
            return self._router.begin("a", key, value, None, timeout)
        return self._change_if(if_revision, Append(key, value), timeout)

    def delete(self, key: str, *, if_revision: int | None = None, timeout: float | None = None) -> Deferred[bool]:
        """Delete a key; ``if_revision`` as for put.

        Fires with True if it existed, also if the call had to be sent several times.
        """
        if if_revision is None:
            return self._router.begin(DELETE, key, None, None, timeout)
        return self._change_if(if_revision, Delete(key), timeout)

    def increment(
        self, key: str, by: int = 1, *, ttl: Seconds | None = None, timeout: float | None = None
    ) -> Deferred[int]:
        """Add to a number, which is stored as decimal text; an absent key counts as 0. Fires with the sum.

        Args:
            by: a whole number. If the value is no such number the call fails with WrongType, and if the sum has more
                than 64 bits with BadRequest; then it changes nothing.
            ttl: if the key is absent, it is created with this time to live. A present key keeps the one that it has.
        """
        if not isinstance(by, int) or isinstance(by, bool):
            return fail(WrongType(f"an increment must be a whole number, not {type(by).__name__}"))
        if by.bit_length() > 64:  # Python does not convert every number to text
            return fail(WrongType("an increment must be a whole number of at most 64 bits"))
        if ttl is not None:
            add = Increment(key, by)
            done = self._router.transact((Is(key, exists=False),), (Put(key, str(int(by)), ttl),), (add,), timeout)
            return done.addCallback(lambda done: int(by) if done.succeeded else done.results[0])
        return self._router.begin("i", key, str(int(by)), None, timeout).addCallback(int)

    def transact(
        self,
        when: Sequence[Is] = (),
        then: Sequence[AnyStep | Enqueue] = (),
        otherwise: Sequence[AnyStep | Enqueue] = (),
        *,
        timeout: float | None = None,
    ) -> Deferred[Transacted]:
        """Execute steps on any keys, all or none; nobody sees a state in between.

        Args:
            when: conditions; without any, ``then`` is executed.
            then: steps to execute if all conditions hold: Put, Append, Delete, Increment, Get, Enqueue; at most 50,000.
            otherwise: steps to execute if not.

        If a step is refused, the call fails and changes nothing. The request and the results have at most 16 MiB
        each. With keys of several shards, a Get cannot follow a write of its key. Keys with the same tag, such as
        ``{42}/stock`` and ``{42}/cart``, are in one shard.
        """
        try:
            when, then, otherwise = tuple(when), tuple(then), tuple(otherwise)
        except TypeError:
            return fail(WrongType("conditions and steps must be given as lists"))
        if any(isinstance(step, Enqueue) for step in then + otherwise):
            return ensureDeferred(self._transact_with_jobs(when, then, otherwise, timeout))
        return self._router.transact(
            when, cast("Sequence[AnyStep]", then), cast("Sequence[AnyStep]", otherwise), timeout
        )

    def put_hash(self, key: str, value: Value, *, timeout: float | None = None) -> Deferred[Any]:
        """Replace a value by a hash of the old value and the argument, so that a chain of calls can be checked.

        Args:
            value: str or bytes. The new value is text: the decimal 32-bit FNV-1a hash of the old value (nothing if the
                key is absent) followed by ``value``, strings in UTF-8.

        Fires with the old value, "" if the key was absent.
        """
        return self._router.begin("h", key, value, None, timeout)

    def scan(self, shard: int, after: str | None, bytes_max: int, *, timeout: float | None = None) -> Deferred[Scanned]:
        """Read the keys and values of one shard in key order, one chunk per call.

        Args:
            shard: number from 0, else NoSuchShard.
            after: last key of the previous chunk; None for the first chunk.
            bytes_max: approximate size of the chunk; a single value may be larger.

        Fires with a Scanned. Each chunk is linearizable, but writes between two calls are seen in part.
        """
        query = Scan(shard, plain_text(after), bytes_max, self._router.caller, self._router.cluster)
        return ensureDeferred(self._scan(query, timeout))

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> KeyIterator[tuple[str, Any]]:
        """Iterate over keys and values in key order: ``async for key, value in clerk.items("user/")``.

        Args:
            prefix: only keys that begin with it.
            start, end: only keys from ``start`` on and before ``end``.
            reverse: the last keys first.
            limit: so many at most.
            timeout: for each page of 1,000 to 4,000 keys.

        Each page is linearizable for each shard. If the prefix contains a whole tag, such as ``{42}/``, all keys of a
        page are from one moment. A key that exists all the time is returned once, also while shards move.
        """
        return KeyIterator(self._router.read_page, KeyScan("items", prefix, start, end, reverse, limit), timeout)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> KeyIterator[str]:
        """Iterate over keys in order, without their values.

        ``prefix``, ``start``, ``end``, ``reverse``, ``limit``: as for items.
        """
        return KeyIterator(self._router.read_page, KeyScan("keys", prefix, start, end, reverse, limit), timeout)

    def count(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        timeout: float | None = None,
    ) -> Deferred[int]:
        """Count keys. ``prefix``, ``start``, ``end``: as for items. Each shard is counted at its own moment."""
        try:
            request = KeyScan("keys", prefix, start, end, False, None).request
        except KVError as error:
            return fail(error)
        return succeed(0) if request is None else ensureDeferred(self._count(request, timeout))

    def lease(self, ttl: Seconds) -> NewLease:
        """Return a lease, for ``put(lease=)``. Its keys are deleted when this client stops renewing it.

        ``ttl``: seconds that they remain after the last renewal.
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

    def _change_if(self, revision: int, change: AnyStep, timeout: float | None) -> Deferred[Any]:
        when = (Is(change.key, revision=revision),)
        done = self._router.transact(when, (change,), (Get(change.key),), timeout)
        return done.addCallback(_check_conflict, change.key, revision)

    async def _prepare_jobs(self, steps: Iterable[AnyStep | Enqueue], deadline: float) -> NewJobs:
        """Return what names the jobs among some steps, when the jobs that are due before them wait."""
        prefixes = {queue_prefix("queue", step.queue): None for step in steps if isinstance(step, Enqueue)}
        await self._router.due_jobs.before_adding(prefixes, deadline)
        return NewJobs(self._router.unix_time(), self._router.random)

    async def _transact_with_jobs(
        self,
        when: Sequence[Is],
        then: Sequence[AnyStep | Enqueue],
        otherwise: Sequence[AnyStep | Enqueue],
        timeout: float | None,
    ) -> Transacted:
        """Execute a transaction. If it is refused because of ids that are in use, repeat it without their jobs."""
        deadline = self._router.deadline_after(timeout)
        left = partial(self._router.seconds_until, deadline)
        jobs = await self._prepare_jobs([*then, *otherwise], deadline)
        used: set[str] = set()
        while True:
            first, second = (jobs.expand(steps, used) for steps in (then, otherwise))
            if not (when or any(first) or any(second)):
                return Transacted(True, (None,) * len(then), 0)
            try:
                done = await self._router.transact(when, [*chain(*first)], [*chain(*second)], left())
                break
            except WrongType:
                keys = [key for key in id_keys([*then, *otherwise]) if key not in used]
                found = await for_each_key(keys, lambda key: self.entry(key, timeout=left()))
                if not any(found.values()):
                    raise
                used.update(key for key, entry in found.items() if entry)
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


async def for_each_key(keys: Iterable[str], call: Callable[[str], Deferred[T]]) -> dict[str, T]:
    """Make a call for each key. Return the results by key when all have ended."""
    left = iter(keys)
    results: dict[str, T] = {}
    while some := list(islice(left, TOGETHER_MAX)):
        ended: Any = await DeferredList([call(key) for key in some], consumeErrors=True)
        errors = [result.value for succeeded, result in ended if not succeeded]
        if errors:
            # After an unknown outcome the program has more to do than after any other error.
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
