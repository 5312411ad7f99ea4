"""``Clerk.transaction``: runs a function, and commits its writes if the keys that it has read are still unchanged.

The clients for asyncio and threads run the function themselves, and use ``attempts.Attempts`` for everything else.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from inspect import isasyncgenfunction, isawaitable, iscoroutine, isgeneratorfunction
from operator import call
from typing import Any, TypeVar, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed

from twisted_kv.client.batching.pending_calls import plain_text
from twisted_kv.client.calls.attempts import Attempts
from twisted_kv.client.calls.key_scans import KeyIterator, KeyScan, PageRequest
from twisted_kv.client.calls.leases import AnyLease
from twisted_kv.client.calls.transactions import AnyStep, Append, Delete, Enqueue, Increment, Put
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")


class TransactionWrites:
    """The writes of a transaction. They are collected, and executed together when its function has returned.

    Args:
        run: calls a function in the Clerk's reactor, and returns the result of its Deferred as this kind of Clerk does.
    """

    def __init__(self, attempts: Attempts, run: Callable[[Callable[[], Deferred[Any]]], Any] = call) -> None:
        self._attempts = attempts
        self._attempt = attempts.present
        self._run = run
        self._has_ended = False

    def put(
        self, key: str, value: Value, *, ttl: float | None = None, lease: AnyLease | None = None, keep_ttl: bool = False
    ) -> None:
        """Store a value. ``ttl``, ``lease``, ``keep_ttl``: as for ``Clerk.put``."""
        self._add(Put(key, value, ttl, lease, keep_ttl))

    def append(self, key: str, value: Value) -> None:
        """Append to a value; an absent key is created."""
        self._add(Append(key, value))

    def delete(self, key: str) -> None:
        """Delete a key."""
        self._add(Delete(key))

    def increment(self, key: str, by: int = 1) -> None:
        """Add to a number. Unless the function also reads the key, this causes no conflict."""
        self._add(Increment(key, by))

    def enqueue(self, queue: str, value: Value) -> None:
        """Add a job to the queue of this name."""
        self._add(Enqueue(queue, value))

    def _read_page(self, request: PageRequest, timeout: None = None) -> Any:
        """Return the next page of a scan, through ``run``."""
        return self._request(lambda: self._attempts.read_page(self._attempt, request))

    def _request(self, begin: Callable[[], Awaitable[T]]) -> Deferred[T]:
        """Make a read in the Clerk's reactor. Another kind of Clerk gets what its ``run`` makes of the Deferred."""

        async def request() -> T:
            self._check_running()
            return await begin()

        return cast("Deferred[T]", self._run(lambda: ensureDeferred(request())))

    def _end(self, commits: bool) -> Any:
        """End this attempt, with its writes or without. Return through ``run`` whether it was valid."""
        self._has_ended = True
        return self._run(lambda: ensureDeferred(self._attempts.end(self._attempt, commits)))

    def _add(self, step: AnyStep | Enqueue) -> None:
        self._check_running()
        self._attempts.timeout()
        self._attempt.add(step)

    def _check_running(self) -> None:
        if self._has_ended:
            raise BadRequest("this transaction has ended: use it only until its function returns")


class Tx(TransactionWrites):
    """What the function of ``Clerk.transaction`` reads and writes with. Reads see its earlier writes."""

    # The Tx of the other Clerks borrow these methods, so they may use only TransactionWrites.

    def get(self, key: str, default: Any = "") -> Deferred[Any]:
        """Read a value; ``default`` if the key is absent."""

        async def read() -> Any:
            return (await self._attempts.read(self._attempt, listed_keys([key]))).get(key, default)

        return self._request(read)

    def get_many(self, keys: Iterable[str]) -> Deferred[dict[str, Any]]:
        """Read many keys at once. Fires with a dict of those that exist."""

        async def read() -> dict[str, Any]:
            given = given_keys(keys)
            return {given[key]: value for key, value in (await self._attempts.read(self._attempt, [*given])).items()}

        return self._request(read)

    def items(
        self,
        prefix: str,
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> KeyIterator[tuple[str, Any]]:
        """Iterate over keys and values in key order: ``async for key, value in tx.items("booking/{ann}/")``.

        The prefix must contain a whole tag. ``start``, ``end``, ``reverse``, ``limit``: as for ``Clerk.items``. The
        function runs again if another client adds, changes or deletes a key in the part of the range that was read.
        """
        return KeyIterator(self._read_page, KeyScan("items", prefix, start, end, reverse, limit), None)

    def keys(
        self,
        prefix: str,
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> KeyIterator[str]:
        """Iterate over keys in order, as ``items`` does. A changed value does not make the function run again."""
        return KeyIterator(self._read_page, KeyScan("keys", prefix, start, end, reverse, limit), None)

    def count(self, prefix: str, *, start: str | None = None, end: str | None = None) -> Deferred[int]:
        """Count keys without reading them. The arguments are those of ``items``. Fires with their number.

        The function runs again only if that number changes.
        """
        request = KeyScan("keys", prefix, start, end, False, None).request
        return self._request(lambda: succeed(0) if request is None else self._attempts.count(self._attempt, request))


TxFunction = Callable[[Tx], Awaitable[T]]


async def run_attempts(make: Callable[[], TransactionWrites], function: Callable[[Any], Any]) -> Any:
    """Run a function with one new attempt after the other, until one is valid."""
    while True:
        attempt = make()
        try:
            result = function(attempt)
            if isawaitable(result):
                result = await result
        except CancelledError:
            raise
        except Exception:
            if await attempt._end(commits=False):
                raise
        else:
            if await attempt._end(commits=True):
                return result


def store_update(tx: TransactionWrites, key: str, old: Any, function: Callable[[Any], Any]) -> Any:
    """Write what the function of ``Clerk.update`` makes of a value; return that."""
    new = function(old)
    if iscoroutine(new):
        new.close()
        raise WrongType("the function of an update must not be async: it returns the new value")
    if new is not None:
        tx.put(key, new, keep_ttl=True)
    elif old is not None:
        tx.delete(key)
    return new


def check_function(function: object) -> None:
    """Raise WrongType unless this can be the function of a transaction."""
    if not callable(function):
        raise WrongType(f"transaction takes a function, not {type(function).__name__}: it may have to call it again")
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise WrongType("the function of a transaction contains yield, so a call would not run it; use await")


def listed_keys(keys: Iterable[str]) -> list[str]:
    """Return the different keys of an iterable, as plain text. The errors are those of ``given_keys``."""
    return [*given_keys(keys)]


def given_keys(keys: Iterable[str]) -> dict[str, str]:
    """Return the plain text of each key of an iterable → the key as it was given, such as a member of an enumeration.

    Raises:
        WrongType: it is none, or a single key.
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise WrongType(f"keys are given as a list or another iterable, not {type(keys).__name__}")
    try:
        return {plain_text(key): key for key in keys}
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        raise WrongType(f"a key is text: {error}") from None
