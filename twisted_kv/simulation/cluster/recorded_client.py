"""Clerks that record their calls, and the linearizability check on them. Exported by ``twisted_kv.testing``."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from inspect import signature
from random import Random
from typing import Any, Concatenate

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client import clerk
from twisted_kv.client.batching.pending_calls import READ_VERBS
from twisted_kv.client.calls.router import Router
from twisted_kv.client.settings import CLIENT_SETTINGS, ClientSettings
from twisted_kv.errors import KVError
from twisted_kv.interfaces import INetwork
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall, Verb
from twisted_kv.simulation.checkers.linearizability import findings
from twisted_kv.state_machine.commands import Operation
from twisted_kv.state_machine.keys.permissions import keys_written

Value = str | bytes


class Misused(RuntimeError):
    """The test uses the testing API incorrectly. The message explains what to do instead."""


class NotLinearizable(AssertionError):
    """No order of the calls explains the Clerks' results, or the checker gave up."""


class RecordedHistory:
    """The calls made by all Clerks and their results, in chronological order.

    Attributes:
        clerks: the host names of all Clerks.
        unjudged: the keys that ``check`` skips. These are keys that expire, keys on which ``put_hash`` was used with
            non-ASCII bytes, and keys that were changed by unrecorded calls, such as increments and transactions.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._history = CallHistory()
        self._clock = clock
        self._hashed: set[str] = set()
        self._binary: set[str] = set()
        self._unrecorded: set[str] = set()
        self.clerks: list[str] = []

    def __len__(self) -> int:
        return len(self._history)

    @property
    def calls(self) -> Sequence[RecordedCall]:
        """All calls that may have taken effect, in order of invocation. Bytes are shown as Latin-1."""
        return sorted([call for calls in self._history.by_key().values() for call in calls], key=_invoked)

    @property
    def open(self) -> Sequence[RecordedCall]:
        """The calls that have not returned yet."""
        return self._history.open

    @property
    def unjudged(self) -> frozenset[str]:
        return frozenset(self._hashed & self._binary | self._unrecorded)

    def _leave_out(self, keys: Iterable[str]) -> None:
        """Exclude keys from the check, because unrecorded calls change them."""
        self._unrecorded.update(keys)

    def check(self, least: int = 1) -> None:
        """Check that the history of each key is linearizable.

        Args:
            least: the minimum number of calls for the check to be meaningful.

        Raises:
            NotLinearizable: the history is not linearizable, or the checker gave up.
            Misused: the history has fewer than ``least`` calls.
        """
        if len(self) < least:
            raise Misused(
                f"{len(self)} calls were recorded, {least} are needed: there is nothing to check. Only get, put, "
                "append, delete and put_hash are recorded; a program with other calls needs its own asserts"
            )
        for finding in findings(self._history):
            if finding.key not in self.unjudged:
                calls = "".join([f"\n  {call}" for call in self._history.by_key()[finding.key]])
                raise NotLinearizable(f"{finding.key!r}: {finding.verdict.value}: {finding.reason}{calls}")

    def record[T](
        self, client: str, verb: Verb, key: str, value: Value | None, ask: Callable[[], Deferred[T]]
    ) -> Deferred[T]:
        """Record the call that ``ask()`` makes, and its result. Returns the Deferred that ``ask`` returns."""
        if isinstance(value, bytes) and not value.isascii():
            self._binary.add(key)
        if verb == "put_hash":
            self._hashed.add(key)
        call = self._history.begin(client, verb, key, _text(value), self._clock.seconds())
        return ask().addCallbacks(self._on_result, self._on_failure, callbackArgs=(call,), errbackArgs=(call,))

    def _on_result[T](self, result: T, call: RecordedCall) -> T:
        self._history.succeeded(call, result if isinstance(result, bool) else _text(result))
        return result

    def _on_failure(self, failure: Failure, call: RecordedCall) -> Failure:
        definite = isinstance(failure.value, KVError) and failure.value.definite
        if definite or call.verb == "get":
            self._history.failed(call)
        else:
            self._history.unknown(call)
        return failure


def recorded[**P, T](
    verb: Verb, method: Callable[Concatenate[clerk.Clerk, P], Deferred[T]]
) -> Callable[Concatenate[SimulatedClerk, P], Deferred[T]]:
    """Wrap a Clerk's single-key method so that its calls are recorded in the history."""
    parameters = signature(method)

    @wraps(method)
    def call(self: SimulatedClerk, /, *args: P.args, **kwargs: P.kwargs) -> Deferred[T]:
        bound = parameters.bind(self, *args, **kwargs)
        bound.apply_defaults()
        given = bound.arguments
        if given.get("ttl") is not None or given.get("lease") is not None:
            self._history._leave_out([given["key"]])
        # The record must distinguish a missing key from one whose value equals the default.
        default, given["default"] = given.get("default"), None
        asked = self._record(verb, given["key"], given.get("value"), partial(method, *bound.args, **bound.kwargs))
        return asked.addCallback(lambda result: default if result is None else result)

    return call


class SimulatedClerk(clerk.Clerk):
    """A Clerk that records get, put, append, delete and put_hash for the linearizability check.

    Keys written by other calls are not checked.

    Attributes:
        name: the name of the Clerk's simulated host.
    """

    def __init__(
        self,
        name: str,
        history: RecordedHistory,
        controllers: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        settings: ClientSettings = CLIENT_SETTINGS,
    ) -> None:
        super().__init__(controllers, clock, random, network, settings=settings)
        self.name = name
        self._history = history
        self._is_recorded = False

    _overrides_keep_arguments = True

    get = recorded("get", clerk.Clerk.get)
    put = recorded("put", clerk.Clerk.put)
    append = recorded("append", clerk.Clerk.append)
    delete = recorded("delete", clerk.Clerk.delete)
    put_hash = recorded("put_hash", clerk.Clerk.put_hash)

    def _make_router(self, *arguments: Any) -> Router:
        return _ObservedRouter(self._on_write, *arguments)

    def _on_write(self, operation: Operation) -> None:
        if not self._is_recorded:
            self._history._leave_out(keys_written(operation))

    def _record[T](self, verb: Verb, key: str, value: Value | None, ask: Callable[[], Deferred[T]]) -> Deferred[T]:
        self._is_recorded = True
        try:
            return self._history.record(self.name, verb, key, value, ask)
        finally:
            self._is_recorded = False


class _ObservedRouter(Router):
    """A router that reports the keys of every valid write, whichever Clerk method made it."""

    def __init__(self, on_write: Callable[[Operation], None], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._on_write = on_write

    def begin(self, verb: str, key: Any, value: Any, default: Any, timeout: Any, weight: int = 0) -> Deferred[Any]:
        begun = super().begin(verb, key, value, default, timeout, weight)
        if not (verb in READ_VERBS or begun.called):  # An invalid call has failed already.
            self._on_write(Operation(verb, key, value, 0, 0, 0))
        return begun


def _text(value: Any) -> str | None:
    """Return a value as text for the checker. Bytes become Latin-1, so that appending text is appending bytes."""
    if isinstance(value, bytes):
        return value.decode("latin-1")
    return value if isinstance(value, str) else None


def _invoked(call: RecordedCall) -> int:
    return call.invoked
