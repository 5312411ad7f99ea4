"""The loop that all simulated clients and operators share, and the Clerks that they call."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple, Protocol

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.calls.transactions import AnyStep, Is
from twisted_kv.client.clerk import Clerk
from twisted_kv.simulation.checkers.history import Verb


class IClerk(Protocol):
    """The Clerk methods that clients use. Each returns a Deferred for the result, which may fail with a KVError."""

    def put(self, key: str, value: str, *, ttl: float | None = ..., timeout: float) -> Deferred[None]: ...
    def append(self, key: str, value: str, *, timeout: float) -> Deferred[None]: ...
    def get(self, key: str, default: Any = "", *, timeout: float) -> Deferred[Any]: ...
    def delete(self, key: str, *, timeout: float) -> Deferred[bool]: ...
    def put_hash(self, key: str, value: str, *, timeout: float) -> Deferred[Any]: ...
    def update(self, key: str, function: Callable[[Any], str], *, timeout: float) -> Deferred[Any]: ...
    def transact(
        self, when: Sequence[Is], then: Sequence[AnyStep], otherwise: Sequence[AnyStep], *, timeout: float
    ) -> Deferred[Any]: ...


class IClosableClerk(IClerk, Protocol):
    """A Clerk that can be closed."""

    def close(self) -> Deferred[None]: ...


def passed_on(name: str, verb: Verb) -> Callable[..., Deferred[Any]]:
    """Return a method that forwards a single-key call to the Clerk. It needs the same permissions as ``verb``."""

    def call(self: ClerkWrapper, key: str, *arguments: Any, **options: Any) -> Deferred[Any]:
        return self._call(verb, key, lambda clerk: getattr(clerk, name)(key, *arguments, **options))

    return call


class ClerkWrapper(ABC):
    """Passes the calls of a client to a Clerk. Subclasses observe them."""

    put = passed_on("put", "put")
    append = passed_on("append", "append")
    get = passed_on("get", "get")
    delete = passed_on("delete", "delete")
    put_hash = passed_on("put_hash", "put_hash")
    update = passed_on("update", "put_hash")

    def transact(
        self, when: Sequence[Is], then: Sequence[AnyStep], otherwise: Sequence[AnyStep], *, timeout: float
    ) -> Deferred[Any]:
        key = then[0].key
        return self._call("put_hash", key, lambda clerk: clerk.transact(when, then, otherwise, timeout=timeout))

    @abstractmethod
    def _call(self, verb: Verb, key: str, call: Callable[[IClerk], Deferred[Any]]) -> Deferred[Any]:
        """Make this call with the Clerk."""


class ReplaceableClerk(ClerkWrapper):
    """A Clerk that can be closed and replaced at any time. All calls of a closed Clerk must return immediately.

    Args:
        make: returns a new Clerk with an id of its own.

    Attributes:
        violations: calls that did not return, as texts.
    """

    def __init__(self, make: Callable[[], IClosableClerk]) -> None:
        self._make = make
        self._clerk = make()
        self._in_flight: dict[Deferred[Any], None] = {}
        self.violations: list[str] = []

    def replace(self) -> None:
        """Close the current Clerk, and use a new one."""
        closing, self._clerk = self._clerk, self._make()
        in_flight = list(self._in_flight)
        closing.close()
        left = sum(call in self._in_flight for call in in_flight)
        if left:
            self.violations.append(
                f"a Clerk was closed with {len(in_flight)} calls in flight, and {left} of them have not returned"
            )

    def _call(self, verb: Verb, key: str, call: Callable[[IClerk], Deferred[Any]]) -> Deferred[Any]:
        result_of_call = call(self._clerk)

        def ended(result: Any) -> Any:
            del self._in_flight[result_of_call]
            return result

        self._in_flight[result_of_call] = None
        return result_of_call.addBoth(ended)


class Actor(ABC):
    """Repeats an action until it is stopped.

    Attributes:
        idle: whether it has not started, or has been stopped and its last call has returned.
        violations: wrong results that it detects itself, as texts.
    """

    def __init__(self, clock: IReactorTime, random: Random) -> None:
        self._clock = clock
        self._random = random
        self._stopping = False
        self.idle = True
        self.violations: list[str] = []

    def start(self) -> None:
        """Start repeating the action."""
        self.idle = False
        ensureDeferred(self._run()).addErrback(lambda failure: self.violations.append(failure.getTraceback()))

    def stop(self) -> None:
        """Make no further call. ``idle`` is True once the last one has returned."""
        self._stopping = True

    async def _run(self) -> None:
        while not self._stopping:
            await self._act()
        self.idle = True

    @abstractmethod
    async def _act(self) -> None:
        """Perform the action once, with a pause before or after it."""


class ClientContext(NamedTuple):
    """The dependencies of a client that creates its own Clerks.

    Attributes:
        name: the client's name in the call history.
        make_clerk: returns a new Clerk.
        timeout: the timeout for each call, in seconds.
    """

    name: str
    clock: IReactorTime
    random: Random
    make_clerk: Callable[[], Clerk]
    timeout: float


class ClerkOwner(Actor):
    """A client that creates and owns its Clerks."""

    def __init__(self, context: ClientContext) -> None:
        super().__init__(context.clock, context.random)
        self._name = context.name
        self._make_clerk = context.make_clerk
        self._timeout = context.timeout
