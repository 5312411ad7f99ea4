"""``Clerk.transaction``: runs a function, and commits its writes if the keys that it has read are still unchanged.

This is optimistic concurrency control (Kung and Robinson, 1981). The function takes no locks, and runs again after a
conflict. The clients for asyncio and threads run the function themselves, and use ``Attempts`` for everything else.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from inspect import isasyncgenfunction, isawaitable, isgeneratorfunction
from operator import call
from typing import Any, Final, Protocol, TypeVar, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.calls.leases import AnyLease
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Append,
    Delete,
    Enqueue,
    Increment,
    Is,
    Put,
    Transacted,
    encode_transaction,
)
from twisted_kv.constants import VALUE_BYTES_CEILING
from twisted_kv.entry import Entry
from twisted_kv.errors import BadRequest, Conflict, Unavailable, WrongType, by_name
from twisted_kv.state_machine.commands import Refused
from twisted_kv.state_machine.operations import OPERATIONS
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")

PAUSE_SECONDS: Final = 0.004
PAUSE_SECONDS_MAX: Final = 0.25
"""The pause after a conflict is random, up to a limit that doubles from the first of these to the second."""


class AttemptCalls(Protocol):
    """What the attempts need of the Clerk."""

    def _read_entries(self, keys: Sequence[str], timeout: float) -> Deferred[dict[str, Entry | None]]: ...

    def _still_hold(self, when: Sequence[Is], timeout: float) -> Deferred[bool]: ...

    def _pause_up_to(self, seconds: float) -> Deferred[None]: ...

    def transact(
        self, when: Sequence[Is], then: Sequence[AnyStep | Enqueue], *, timeout: float
    ) -> Deferred[Transacted]: ...


class TransactionWrites:
    """The writes of a transaction. They are collected, and executed together when its function has returned.

    Args:
        run: calls a function in the Clerk's reactor, and returns the result of its Deferred as this kind of Clerk does.
    """

    def __init__(self, attempts: Attempts, run: Callable[[Callable[[], Deferred[Any]]], Any] = call) -> None:
        self._attempts = attempts
        self._run = run
        self._steps: list[AnyStep | Enqueue] = []
        self._entries: dict[str, Entry | None] = {}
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

    def _read(self, keys: Iterable[str]) -> Any:
        """Return the values of the keys that exist, through ``run``. Each key is fetched once."""
        return self._run(lambda: ensureDeferred(self._attempts.read(self, keys)))

    def _end(self, commits: bool) -> Any:
        """End this attempt, with its writes or without. Return through ``run`` whether it was valid."""
        self._has_ended = True
        return self._run(lambda: ensureDeferred(self._attempts.end(self, self._steps if commits else ())))

    def _add(self, step: AnyStep | Enqueue) -> None:
        self._check_running()
        self._steps.append(step)

    def _check_running(self) -> None:
        if self._has_ended:
            raise BadRequest("this transaction has ended: use it only until its function returns")

    def _value_of(self, key: str) -> Value | None:
        """Return the value of a key that was read, after the writes so far."""
        entry = self._entries[key]
        value = None if entry is None else entry.value
        if steps := [step for step in self._steps if not isinstance(step, Enqueue) and step.key == key]:
            for step in encode_transaction((), steps, (), VALUE_BYTES_CEILING)[1].then:
                value, outcome = OPERATIONS[step.verb].execute(value, step.argument, VALUE_BYTES_CEILING)
                if isinstance(outcome, Refused):
                    raise by_name(outcome.error, f"{quote(key)}: {outcome.text}")
        return value


class Attempts:
    """The attempts of one call of ``transaction``, until its deadline."""

    def __init__(self, clerk: AttemptCalls, clock: IReactorTime, deadline: float) -> None:
        self._clerk = clerk
        self._clock = clock
        self._deadline = deadline
        self._count = 0
        self._left_at_start = self._left

    @property
    def _left(self) -> float:
        return self._deadline - self._clock.seconds()

    def _timeout(self) -> float:
        """Return the timeout for the next request; raise Unavailable if no time is left."""
        if (left := self._left) <= 0:
            raise Unavailable(
                "the timeout of the transaction has passed; nothing was written. The time of its function counts too"
            )
        return left

    async def read(self, attempt: TransactionWrites, given: Iterable[str]) -> dict[str, Any]:
        """Return the values of the keys that exist, as this attempt sees them."""
        attempt._check_running()
        keys = listed_keys(given)
        if new := [key for key in keys if key not in attempt._entries]:
            # Another read of the same key may have returned meanwhile.
            attempt._entries = await self._clerk._read_entries(new, self._timeout()) | attempt._entries
        return {key: value for key in keys if (value := attempt._value_of(key)) is not None}

    async def end(self, attempt: TransactionWrites, steps: Sequence[AnyStep | Enqueue]) -> bool:
        """Commit the steps of an attempt. Return False, after a pause, if it must be repeated.

        An attempt without writes is validated too: its result or its exception may come from values that never
        existed together.
        """
        when = [Is(key, revision=0 if entry is None else entry.revision) for key, entry in attempt._entries.items()]
        if steps:
            is_valid = bool(await self._clerk.transact(when, steps, timeout=self._timeout()))
        else:
            is_valid = len(when) < 2 or await self._clerk._still_hold(when, self._timeout())
        if is_valid:
            return True
        self._count += 1
        pause = min(PAUSE_SECONDS * 2 ** min(self._count, 16), PAUSE_SECONDS_MAX)
        # An attempt that the deadline cuts short would have an unknown outcome.
        if self._left < pause + 3 * (self._left_at_start - self._left):
            raise Conflict(
                f"other clients changed the keys that the transaction read during each of its {self._count} attempts; "
                "nothing was written. Try again, or give it a longer timeout"
            )
        await self._clerk._pause_up_to(pause)
        self._left_at_start = self._left
        return False


class Tx(TransactionWrites):
    """What the function of ``Clerk.transaction`` reads and writes with. Reads see its earlier writes."""

    def get(self, key: str, default: Any = "") -> Deferred[Any]:
        """Read a value; ``default`` if the key is absent."""
        return self.get_many([key]).addCallback(lambda values: values.get(key, default))

    def get_many(self, keys: Iterable[str]) -> Deferred[dict[str, Any]]:
        """Read many keys at once. Fires with a dict of those that exist."""
        return cast("Deferred[dict[str, Any]]", self._read(keys))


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


def check_function(function: object) -> None:
    """Raise WrongType unless this can be the function of a transaction."""
    if not callable(function):
        raise WrongType(f"transaction takes a function, not {type(function).__name__}: it may have to call it again")
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise WrongType("the function of a transaction contains yield, so a call would not run it; use await")


def listed_keys(keys: Iterable[str]) -> list[str]:
    """Return the different keys of an iterable.

    Raises:
        WrongType: it is none, or a single key.
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise WrongType(f"keys are given as a list or another iterable, not {type(keys).__name__}")
    try:
        return [*dict.fromkeys(keys)]
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        raise WrongType(f"a key is text: {error}") from None
