"""The calls of a Clerk on keys. ``clerk.Clerk`` sends them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.pending_calls import ENTRY, READ, check_scan, deadline_after, plain_text
from twisted_kv.client.calls.key_scans import KeyIterator, KeyScan, PageRequest
from twisted_kv.client.calls.leases import AnyLease, Lease
from twisted_kv.client.calls.range_reader import RETRY_SECONDS, RangeReader
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Append,
    Delete,
    Enqueue,
    Get,
    Is,
    Put,
    Transacted,
    decode_result,
    encode_transaction,
    steps_to_add,
)
from twisted_kv.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.entry import Entry
from twisted_kv.errors import Conflict, KVError, OutcomeUnknown, Unavailable, WrongType, by_name
from twisted_kv.interfaces import Random
from twisted_kv.state_machine.commands import RangePage, Scan, Scanned, Usage
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.keys.transaction_checks import check_spanning_limits
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACT_SPANNING,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Condition,
    Transaction,
    TransactionResult,
)

_SECONDS_LEFT_MIN: Final = 1e-3


class ShardCalls(ABC):
    """The calls. ``key`` is any key of the shard; of a spanning transaction, that of the shard that has its session.

    Attributes:
        timeout: of calls for which none is given, in seconds.
    """

    timeout: float = CALL_TIMEOUT_SECONDS
    caller: str
    cluster: str
    _clock: IReactorTime
    _reader: RangeReader

    @abstractmethod
    def _begin(self, verb: str, key: str, value: Value | None, default: Any, timeout: float | None) -> Deferred[Any]:
        """Start a call on one key."""

    @property
    @abstractmethod
    def known_shards(self) -> int:
        """The number of shards of the cluster; 0 before the first configuration."""

    @abstractmethod
    async def count_shards(self, deadline: float) -> int:
        """Return the number of shards of the cluster."""

    def _execute(self, key: str, transaction: Transaction, timeout: float | None = None) -> Deferred[TransactionResult]:
        """Execute a transaction."""
        done = self._send_transaction(key, transaction, TRANSACTIONS.encode(transaction), timeout)
        return done.addCallback(TRANSACTION_RESULTS.decode)

    def _send_transaction(
        self, key: str, transaction: Transaction, encoded: bytes, timeout: float | None
    ) -> Deferred[bytes]:
        """Send a transaction with the verb that its keys need. Within one shard, older servers can execute it."""
        keys = {key, *[part.key for part in transaction.parts()]}
        if len(keys) > 1 and not self.known_shards:
            return ensureDeferred(self._send_when_configured(key, transaction, encoded, timeout))
        if len(keys) == 1 or len({*shards_of([*keys], self.known_shards)}) == 1:
            return self._begin(TRANSACT, key, encoded, None, timeout)
        if refused := finish(check_spanning_limits(transaction, len(encoded), self.known_shards)):
            return fail(by_name(refused.error, refused.text))
        return self._begin(TRANSACT_SPANNING, key, encoded, None, timeout)

    async def _send_when_configured(
        self, key: str, transaction: Transaction, encoded: bytes, timeout: float | None
    ) -> bytes:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        await self.count_shards(deadline)
        return await self._send_transaction(key, transaction, encoded, self._seconds_until(deadline))

    def _seconds_until(self, deadline: float) -> float:
        return max(_SECONDS_LEFT_MIN, deadline - self._clock.seconds())

    def _read_steps(
        self, key: str, transaction: Transaction, timeout: float | None = None
    ) -> Deferred[TransactionResult]:
        """Execute a transaction that only reads; linearizable. It needs no log entry if one group has all its keys."""
        return ensureDeferred(self._read(key, transaction, timeout)).addCallback(TRANSACTION_RESULTS.decode)

    def _change_lease(self, key: str, change: LeaseChange, timeout: float | None = None) -> Deferred[int | bool | None]:
        """Grant, renew or revoke a lease in one shard."""
        return self._begin(CHANGE_LEASE, key, LEASE_CHANGES.encode(change), None, timeout)

    async def _read(self, key: str, transaction: Transaction, timeout: float | None) -> bytes:
        """As ``_read_steps``, but the result stays encoded."""
        deadline, encoded = deadline_after(self._clock, timeout, self.timeout), TRANSACTIONS.encode(transaction)
        result = await self._reader.read_steps([key, *[part.key for part in transaction.parts()]], encoded, deadline)
        while result is None:
            try:
                result = await self._send_transaction(key, transaction, encoded, self._seconds_until(deadline))
            except OutcomeUnknown:  # it has no effect in any case
                if self._seconds_until(deadline) <= RETRY_SECONDS:
                    raise Unavailable("the read timed out: a group does not answer, or a key is locked") from None
        return result


class KeyCalls(ShardCalls):
    """The calls on keys."""

    _random: Random
    _value_bytes_max: int

    @abstractmethod
    def close(self) -> Deferred[None]:
        """End every call."""

    @abstractmethod
    async def _query_configuration(self, timeout: float | None) -> Configuration: ...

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
        return self._begin(READ, key, None, default, timeout)

    def entry(self, key: str, *, timeout: float | None = None) -> Deferred[Entry | None]:
        """Read a key with its value, revision and other numbers; linearizable. Fires with None if it is absent."""
        return self._begin(ENTRY, key, None, None, timeout).addCallback(_to_entry, key)

    def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: float | None = None,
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
            return self._begin("p", key, value, None, timeout)
        return self._transact((), (Put(key, value, ttl, lease, keep_ttl),), (), timeout).addCallback(_first_result)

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
            return self._begin("a", key, value, None, timeout)
        return self._change_if(if_revision, Append(key, value), timeout)

    def delete(self, key: str, *, if_revision: int | None = None, timeout: float | None = None) -> Deferred[bool]:
        """Delete a key; ``if_revision`` as for put.

        Fires with True if it existed, also if the call had to be sent several times.
        """
        if if_revision is None:
            return self._begin("d", key, None, None, timeout)
        return self._change_if(if_revision, Delete(key), timeout)

    def increment(self, key: str, by: int = 1, *, timeout: float | None = None) -> Deferred[int]:
        """Add to a number, which is stored as decimal text; an absent key counts as 0. Fires with the sum.

        Args:
            by: a whole number. If the value is no such number the call fails with WrongType, and if the sum has more
                than 64 bits with BadRequest; then it changes nothing.
        """
        if not isinstance(by, int) or isinstance(by, bool):
            return fail(WrongType(f"an increment must be a whole number, not {type(by).__name__}"))
        if by.bit_length() > 64:  # Python does not convert every number to text
            return fail(WrongType("an increment must be a whole number of at most 64 bits"))
        return self._begin("i", key, str(int(by)), None, timeout).addCallback(int)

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
        try:
            first, second = self._without_jobs(then), self._without_jobs(otherwise)
        except KVError as error:
            return fail(error)
        done = self._transact(when, first, second, timeout)
        has_jobs = len(first) + len(second) > len(then) + len(otherwise)
        return done.addCallback(_one_result_per_step, then, otherwise) if has_jobs else done

    def _without_jobs(self, steps: Sequence[AnyStep | Enqueue]) -> list[AnyStep]:
        """Replace each Enqueue by its steps. Jobs of one age are taken in the order of their names."""
        numbers = iter(sorted([self._random.getrandbits(64) for step in steps if isinstance(step, Enqueue)]))
        parts = [steps_to_add(step, next(numbers)) if isinstance(step, Enqueue) else (step,) for step in steps]
        return [part for some in parts for part in some]

    def put_hash(self, key: str, value: Value, *, timeout: float | None = None) -> Deferred[Any]:
        """Replace a value by a hash of the old value and the argument, so that a chain of calls can be checked.

        Args:
            value: str or bytes. The new value is text: the decimal 32-bit FNV-1a hash of the old value (nothing if the
                key is absent) followed by ``value``, strings in UTF-8.

        Fires with the old value, "" if the key was absent.
        """
        return self._begin("h", key, value, None, timeout)

    def scan(self, shard: int, after: str | None, bytes_max: int, *, timeout: float | None = None) -> Deferred[Scanned]:
        """Read the keys and values of one shard in key order, one chunk per call.

        Args:
            shard: number from 0, else NoSuchShard.
            after: last key of the previous chunk; None for the first chunk.
            bytes_max: approximate size of the chunk; a single value may be larger.

        Fires with a Scanned. Each chunk is linearizable, but writes between two calls are seen in part.
        """
        query = Scan(shard, plain_text(after), bytes_max, self.caller, self.cluster)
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
        return KeyIterator(self._read_page, KeyScan("items", prefix, start, end, reverse, limit), timeout)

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
        return KeyIterator(self._read_page, KeyScan("keys", prefix, start, end, reverse, limit), timeout)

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

    def _read_page(self, request: PageRequest, *, timeout: float | None = None) -> Deferred[RangePage]:
        """Read a page of a scan (client/calls/key_scans), for ``items`` and ``keys``."""
        return ensureDeferred(self._request_page(request, timeout))

    def _change_if(self, revision: int, change: AnyStep, timeout: float | None) -> Deferred[Any]:
        when = (Is(change.key, revision=revision),)
        done = self._transact(when, (change,), (Get(change.key),), timeout)
        return done.addCallback(_check_conflict, change.key, revision)

    def _transact(
        self,
        when: Sequence[Is | Condition],
        then: Sequence[AnyStep],
        otherwise: Sequence[AnyStep],
        timeout: float | None,
        turn: int = 0,
    ) -> Deferred[Transacted]:
        try:
            key, transaction, encoded = encode_transaction(when, then, otherwise, self._value_bytes_max, turn)
        except KVError as error:
            return fail(error)
        puts = [step for step in (*then, *otherwise) if isinstance(step, Put)]
        leased = [(step.lease.wrapped, step.key) for step in puts if step.lease is not None]
        if leased:
            done = ensureDeferred(
                self._transact_leased(leased, partial(self._send_transaction, key, transaction, encoded), timeout)
            )
        else:
            done = self._send_transaction(key, transaction, encoded, timeout)
        return done.addCallback(decode_result, then, otherwise)

    async def _transact_leased(
        self, leased: Sequence[tuple[Lease, str]], send: Callable[[float], Deferred[bytes]], timeout: float | None
    ) -> bytes:
        deadline = deadline_after(self._clock, timeout, self.timeout)
        for lease, leased_key in leased:
            await lease.include(leased_key, deadline)
        return await send(self._seconds_until(deadline))

    async def _scan(self, scan: Scan, timeout: float | None) -> Scanned:
        invalid = check_scan(scan)
        if invalid is not None:
            raise invalid
        return await self._reader.scan(scan, deadline_after(self._clock, timeout, self.timeout))

    async def _request_page(self, request: PageRequest, timeout: float | None) -> RangePage:
        return await self._reader.page(request, deadline_after(self._clock, timeout, self.timeout))

    async def _read_usage(self, prefix: str | None, timeout: float | None) -> Usage:
        return await self._reader.usage(prefix, deadline_after(self._clock, timeout, self.timeout))

    async def _count(self, request: PageRequest, timeout: float | None) -> int:
        return await self._reader.count(request, deadline_after(self._clock, timeout, self.timeout))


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


def _one_result_per_step(
    done: Transacted, then: Sequence[AnyStep | Enqueue], otherwise: Sequence[AnyStep | Enqueue]
) -> Transacted:
    """Remove the second result of each Enqueue, which was sent as two steps."""
    found, results = iter(done.results), []
    for step in then if done.succeeded else otherwise:
        results.append(next(found))
        if isinstance(step, Enqueue):
            next(found)
    return Transacted(done.succeeded, tuple(results), done.revision)
