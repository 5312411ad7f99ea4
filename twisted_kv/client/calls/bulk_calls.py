"""Calls on many keys, and others that are made of the calls on one key.

The calls on many keys begin together, so each group gets them in one request. With ``atomic`` they are one transaction.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final, TypeVar, cast

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, fail

from twisted_kv.client.batching.pending_calls import deadline_after
from twisted_kv.client.calls.attempts import Attempts, too_many_conflicts
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import AnyLease
from twisted_kv.client.calls.optimistic import Tx, TxFunction, check_function, listed_keys, run_attempts, store_update
from twisted_kv.client.calls.range_reader import Routes
from twisted_kv.client.calls.transactions import AnyStep, Delete, Enqueue, Get, Put, encode_transaction
from twisted_kv.client.calls.turns import HotKeys, Turn
from twisted_kv.entry import Entry
from twisted_kv.errors import KVError, Unavailable, WrongType, by_name
from twisted_kv.state_machine.commands import PageAt, ReadAt
from twisted_kv.state_machine.commit_commands import TakeTurn
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import READ_STEP, Condition, Step, Transaction

T = TypeVar("T")

TOGETHER_MAX: Final = 1000
"""So many calls begin together; the next ones when these have ended."""
_ABSENT: Final[Any] = object()


class BulkCalls(KeyCalls):
    """These calls."""

    _hot_keys: HotKeys

    @abstractmethod
    def _pause_up_to(self, seconds: float) -> Deferred[None]:
        """Wait for a random time, or until ``close``."""

    def transaction(self, function: TxFunction[T], *, timeout: float | None = None) -> Deferred[T]:
        """Run a function that reads and writes any keys, as if no other client ran meanwhile.

        Args:
            function: gets a Tx, and reads and writes with it. If a key that it has read was changed meanwhile, it is
                called again, so it should have no other effects. Other writers of its keys then wait for it.
            timeout: for all attempts together.

        Fires with the result of the function when its writes are committed. If the function raises an exception,
        nothing is written. Fails with Conflict if no attempt succeeded in time. The limits are those of ``transact``.
        """
        return ensureDeferred(self._transaction(function, timeout))

    def update(
        self, key: str, function: Callable[[Any], Value | None], *, timeout: float | None = None
    ) -> Deferred[Any]:
        """Read a value, compute a new one, and store it if nobody changed it meanwhile; repeat until that is so.

        The key keeps its time to live or lease.

        Args:
            function: gets the value, None if the key is absent, and returns the new one; None deletes the key. It may
                be called several times.

        Fires with the new value.
        """

        async def change(tx: Tx) -> Any:
            return store_update(tx, key, await tx.get(key, None), function)

        return ensureDeferred(self._transaction(change, timeout, key))

    async def _transaction(self, function: Callable[[Tx], Any], timeout: float | None, key: str | None = None) -> Any:
        attempts = self._begin_attempts(function, timeout, key)
        return await run_attempts(lambda: Tx(attempts), function)

    def _begin_attempts(self, function: object, timeout: float | None, key: str | None = None) -> Attempts:
        """``key``: the call is an update of this key, and then does not fail with Conflict."""
        check_function(function)

        def give_up(attempts: int) -> KVError:
            if key is None:
                return too_many_conflicts(attempts)
            return Unavailable(
                f"other clients changed {key!r} during every attempt, until the call timed out; try again"
            )

        code: Any = getattr(getattr(function, "func", function), "__code__", type(function))  # also that of a partial
        return Attempts(self, self._clock, deadline_after(self._clock, timeout, self.timeout), code, give_up)

    def _read_entries(self, keys: Sequence[str], timeout: float) -> Deferred[dict[str, Entry | None]]:
        deadline = self._clock.seconds() + timeout
        return self._for_each(keys, lambda key: self.entry(key, timeout=self._seconds_until(deadline)))

    async def _read_range(self, query: ReadAt, timeout: float) -> PageAt:
        return await self._reader.read_at(query, self._clock.seconds() + timeout)

    async def _commit(
        self, when: Sequence[Condition], steps: Sequence[AnyStep | Enqueue], turn: int, timeout: float
    ) -> bool:
        """Execute steps if the conditions hold; return whether they do."""
        if steps:
            return bool(await self._transact(when, self._without_jobs(steps), (), timeout, turn))
        key, transaction, _ = encode_transaction(when, (), (), self._value_bytes_max)
        return (await self._read_steps(key, transaction, timeout)).succeeded

    def _new_turn(self, seconds: float, delays_locks: bool, began: float) -> Turn:
        request = TakeTurn(1 + self._random.getrandbits(62), seconds, delays_locks=delays_locks)
        return Turn(cast(Routes, self), self._clock, request, began)

    def get_many(
        self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None
    ) -> Deferred[dict[str, Any]]:
        """Read many keys. Fires with a dict of those that exist.

        Each value is linearizable. With ``atomic`` all are of one moment, within the limits of ``transact``.
        ``timeout``: for each thousand keys.
        """
        if atomic:
            return ensureDeferred(self._get_together(keys, timeout))
        found = self._for_each(keys, lambda key: self.get(key, _ABSENT, timeout=timeout))
        return found.addCallback(lambda values: {key: values[key] for key in values if values[key] is not _ABSENT})

    def put_many(
        self,
        values: Mapping[str, Value],
        *,
        ttl: float | None = None,
        lease: AnyLease | None = None,
        atomic: bool = False,
        timeout: float | None = None,
    ) -> Deferred[None]:
        """Store many values: ``put_many({"a": "1", "b": "2"})``. ``ttl`` and ``lease``: as for put.

        Each value is stored exactly once. If the call fails, some may be stored and others not. With ``atomic`` all or
        none are stored, within the limits of ``transact``. ``timeout``: for each thousand keys.
        """
        given: Any = values
        if not isinstance(given, Mapping):
            return fail(WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}"))
        if atomic:
            stored = self._change_together(values, lambda key: Put(key, values[key], ttl, lease), timeout)
            return ensureDeferred(stored).addCallback(lambda _: None)
        options: dict[str, Any] = {"ttl": ttl, "lease": lease, "timeout": timeout}
        return self._for_each(values, lambda key: self.put(key, values[key], **options)).addCallback(lambda _: None)

    def delete_many(self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None) -> Deferred[int]:
        """Delete many keys. Fires with the number of those that existed. ``atomic`` and errors: as for put_many."""
        if atomic:
            return ensureDeferred(self._change_together(keys, Delete, timeout)).addCallback(sum)
        existed = self._for_each(keys, lambda key: self.delete(key, timeout=timeout))
        return existed.addCallback(lambda answers: sum(answers.values()))

    def exists(self, key: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Fire with whether there is such a key, without reading its value; linearizable."""
        refused = check_key(key)
        if refused is not None:
            return fail(by_name(refused.error, refused.text))
        read = Transaction((), (Step(READ_STEP, str.__str__(key), lacks_values=True),))
        return self._read_steps(key, read, timeout).addCallback(lambda result: result.results[0] is not None)

    def touch(self, key: str, ttl: float | None, *, timeout: float | None = None) -> Deferred[bool]:
        """Let a key expire ``ttl`` seconds from now; None: never. Fires with False if there is no such key.

        The value is written again, so a watch returns a change. The key does not end with a lease any more.
        """

        async def put_again(tx: Tx) -> bool:
            value = await tx.get(key, None)
            if value is not None:
                tx.put(key, value, ttl=ttl)
            return value is not None

        return ensureDeferred(self._transaction(put_again, timeout, key))

    def _for_each(self, keys: Iterable[str], call: Callable[[str], Deferred[T]]) -> Deferred[dict[str, T]]:
        """Make a call for each key. Fires with the results by key when all have ended."""
        return ensureDeferred(self._call_for_each(keys, call))

    async def _get_together(self, given: Iterable[str], timeout: float | None) -> dict[str, Any]:
        keys = listed_keys(given)
        if not keys:
            return {}
        first, transaction, _ = encode_transaction((), [Get(key) for key in keys], (), self._value_bytes_max)
        found = (await self._read_steps(first, transaction, timeout)).results
        return {key: Entry(*entry).value for key, entry in zip(keys, found, strict=True) if entry is not None}

    async def _change_together(
        self, keys: Iterable[str], step_of: Callable[[str], AnyStep], timeout: float | None
    ) -> Sequence[Any]:
        steps = [step_of(key) for key in listed_keys(keys)]
        return (await self.transact((), steps, timeout=timeout)).results if steps else ()

    async def _call_for_each(self, given: Iterable[str], call: Callable[[str], Deferred[T]]) -> dict[str, T]:
        keys = iter(listed_keys(given))
        results: dict[str, T] = {}
        while some := list(islice(keys, TOGETHER_MAX)):
            ended: Any = await DeferredList([call(key) for key in some], consumeErrors=True)
            errors = [result.value for succeeded, result in ended if not succeeded]
            if errors:
                # After an unknown outcome the program has more to do than after any other error.
                raise min(errors, key=lambda error: isinstance(error, KVError) and error.definite)
            results.update(zip(some, [result for _, result in ended], strict=True))
        return results
