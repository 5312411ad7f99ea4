"""Clients for simulations. They call again and again, and record every result in the history.

As in the public Raft courses, an ``SingleWriterClient`` is the only writer of its key, so it knows what each read must
return; a ``RandomClient`` uses shared keys, and only the linearizability checker can check its results. All clients may
share a Clerk, which may be closed and replaced during their calls. An ``Administrator`` changes the configuration.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.transactions import AnyStep, Append, Delete, Get, Is
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall, Verb
from twisted_kv.simulation.world.world import between, chance, one_of, weighted

CALLS_PER_KEY_MAX: Final = 300
UNKNOWN_PER_KEY_MAX: Final = 4
"""A key is replaced after this number of calls, or of calls with an unknown outcome, because both slow the
linearizability check down."""

CANCEL_SECONDS: Final = (0.01, 0.1)
"""A call that is cancelled is cancelled within one of these times, usually during an attempt."""
FAVOURITE_SHARE: Final = 0.6
FAVOURITE_PAUSE_FACTOR: Final = 0.3
"""An ``Administrator`` with favourites: the share of changes that move one of them, and the factor for its pauses."""

OLD_QUERY_SHARE: Final = 0.3
"""Share of changes before which an ``Administrator`` also queries an old configuration."""

LAB_MIX: Final[Mapping[Verb, float]] = {"append": 0.5, "put": 0.05, "get": 0.45}
FULL_MIX: Final[Mapping[Verb, float]] = {"append": 0.35, "put": 0.1, "get": 0.4, "delete": 0.05, "put_hash": 0.1}


def with_reads(mix: Mapping[Verb, float], reads: float | None) -> Mapping[Verb, float]:
    """Return the mix with this share of reads, and the other operations in proportion. None: no change.

    >>> with_reads({"append": 0.5, "put": 0.5, "get": 1.0}, 0.2)
    {'append': 0.4, 'put': 0.4, 'get': 0.2}
    """
    if reads is None:
        return mix
    others = sum(weight for verb, weight in mix.items() if verb != "get")
    return {verb: reads if verb == "get" else weight * (1 - reads) / others for verb, weight in mix.items()}


class IClerk(Protocol):
    """The calls of a Clerk that clients use. Each returns a Deferred that fires with the result or fails with a
    KVError."""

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


class IControllerClerk(Protocol):
    """The calls of a ControllerClerk that an ``Administrator`` uses."""

    def join(self, groups: Mapping[int, Sequence[str]], *, timeout: float) -> Deferred[Any]: ...
    def leave(self, gids: Iterable[int], *, timeout: float) -> Deferred[Any]: ...
    def move(self, shard: int, gid: int, *, timeout: float) -> Deferred[Any]: ...
    def query(self, num: int = -1, *, timeout: float) -> Deferred[Any]: ...


def passed_on(name: str, verb: Verb) -> Callable[..., Deferred[Any]]:
    """Return a method that passes a call on one key to the Clerk. ``verb``: a call that needs the same permissions."""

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
    """A Clerk that can be closed and replaced at any time. All calls of a closed Clerk must return at once.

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
    """Does the same again and again, until it is stopped.

    Attributes:
        idle: it does nothing now: it was not started, or was stopped and its last call has returned.
        violations: wrong results that it detects itself, as texts.
    """

    def __init__(self, clock: IReactorTime, random: Random) -> None:
        self._clock = clock
        self._random = random
        self._stopping = False
        self.idle = True
        self.violations: list[str] = []

    def start(self) -> None:
        """Start."""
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
        """Do it once, with a pause before or after it."""


class Client(Actor):
    """Makes one call after the other. Subclasses choose the calls.

    Args:
        pause_seconds: (least, most) time between two calls.
        timeout: of each call, in seconds.
        cancels: share of the calls that are cancelled.
    """

    def __init__(
        self,
        name: str,
        clerk: IClerk,
        history: CallHistory,
        clock: IReactorTime,
        random: Random,
        pause_seconds: tuple[float, float] = (0.0, 0.05),
        timeout: float = 10.0,
        cancels: float = 0.0,
    ) -> None:
        super().__init__(clock, random)
        self.name = name
        self._clerk = clerk
        self._history = history
        self._pause_seconds = pause_seconds
        self._timeout = timeout
        self._cancels = cancels
        self._tokens = 0

    @abstractmethod
    def choose(self) -> tuple[Verb, str, str | None]:
        """Return the next call: verb, key and argument."""

    def choices(self) -> Sequence[tuple[Verb, str, str | None]]:
        """Return several calls to make at the same time, each with another key."""
        return [self.choose()]

    # Not every client needs these two.

    def succeeded(self, call: RecordedCall) -> None:
        """Called after a call with a known result."""

    def unsettled(self, call: RecordedCall) -> None:
        """Called after a call with an unknown outcome."""

    def token(self) -> str:
        """Return a text that is unique in this run, and cannot result from other texts that are appended to each
        other."""
        self._tokens += 1
        return f"<{self.name}.{self._tokens}>"

    async def _act(self) -> None:
        calls = [ensureDeferred(self._call(*choice)) for choice in self.choices()]
        for call in calls:
            await call
        # Concurrent calls have longer pauses, so that the number of calls stays the same.
        await deferLater(self._clock, sum(between(self._random, *self._pause_seconds) for _ in calls))

    async def _call(self, verb: Verb, key: str, argument: str | None) -> None:
        call = self._history.begin(self.name, verb, key, argument, self._clock.seconds())
        result_of_call = self._start_call(verb, key, argument or "")
        if chance(self._random, self._cancels):
            seconds = between(self._random, 0.0, one_of(self._random, CANCEL_SECONDS))
            self._clock.callLater(seconds, result_of_call.cancel)
        try:
            result = await result_of_call
        except (KVError, CancelledError) as error:
            if verb == "get" or (isinstance(error, KVError) and error.definite):
                self._history.failed(call)
            else:
                self._history.unknown(call)
                self.unsettled(call)
        else:
            self._history.succeeded(call, result)
            self.succeeded(call)

    def _start_call(self, verb: Verb, key: str, argument: str) -> Deferred[Any]:
        arguments = {"get": (None,), "delete": ()}.get(verb, (argument,))
        call: Deferred[Any] = getattr(self._clerk, verb)(key, *arguments, timeout=self._timeout)
        return call


class SingleWriterClient(Client):
    """Appends to a key that no other client writes, and reads it; the result of each read is known.

    After a call with an unknown outcome, it uses another key.
    """

    _generation = 0
    _calls = 0
    _value: str | None = None

    def choose(self) -> tuple[Verb, str, str | None]:
        if self._calls == CALLS_PER_KEY_MAX:
            self._take_another_key()
        self._calls += 1
        key = f"{{{self.name}}}/{self._generation}"
        if self._random.random() < 0.5:
            return "append", key, self.token()
        return "get", key, None

    def succeeded(self, call: RecordedCall) -> None:
        if call.verb == "append":
            self._value = (self._value or "") + (call.argument or "")
        elif call.result != self._value:
            self.violations.append(f"{self.name} read {call.result!r} from {call.key}, and had written {self._value!r}")

    def unsettled(self, call: RecordedCall) -> None:
        self._take_another_key()

    def _take_another_key(self) -> None:
        self._generation += 1
        self._calls, self._value = 0, None


KEY_FORMATS: Final = ("{{key{}}}/{}", "{{}}key{}/{}", "{{key{}/{}")


class SharedKeys:
    """The keys that several clients use. Each of them is replaced after some time.

    The new key is in the same shard if its tag is valid. Some keys have an empty tag or an incomplete one, which does
    not count.
    """

    def __init__(self, count: int) -> None:
        self._keys = [_SharedKey(place, 0) for place in range(count)]

    @property
    def names(self) -> Sequence[str]:
        """The current keys."""
        return [key.name for key in self._keys]

    def pick(self, random: Random) -> str:
        """Return one of the keys, drawn at random."""
        place = one_of(random, range(len(self._keys)))
        key = self._keys[place]
        if key.calls >= CALLS_PER_KEY_MAX or key.unknown >= UNKNOWN_PER_KEY_MAX:
            key = self._keys[place] = _SharedKey(place, key.generation + 1)
        key.calls += 1
        return key.name

    def unsettled(self, name: str) -> None:
        """Count a call with an unknown outcome."""
        for key in self._keys:
            key.unknown += key.name == name


class _SharedKey:
    def __init__(self, place: int, generation: int) -> None:
        self.generation = generation
        self.name = KEY_FORMATS[place % len(KEY_FORMATS)].format(place, generation)
        self.calls = 0
        self.unknown = 0


class RandomClient(Client):
    """Calls any operation with any shared key.

    Args:
        concurrent_calls: number of concurrent calls, if there are as many keys.
        conditional: share of the appends that are made by an update or a transaction, with the same effect.
    """

    def __init__(
        self,
        *arguments: Any,
        keys: SharedKeys,
        mix: Mapping[Verb, float] = LAB_MIX,
        concurrent_calls: int = 1,
        conditional: float = 0.0,
        **named: Any,
    ) -> None:
        super().__init__(*arguments, **named)
        self._conditional = conditional
        self._keys = keys
        self._mix = mix
        self._concurrent_calls = concurrent_calls

    def choices(self) -> Sequence[tuple[Verb, str, str | None]]:
        chosen = {choice[1]: choice for choice in (self.choose() for _ in range(self._concurrent_calls))}
        return list(chosen.values())

    def choose(self) -> tuple[Verb, str, str | None]:
        key = self._keys.pick(self._random)
        verb = weighted(self._random, self._mix)
        return verb, key, None if verb in ("get", "delete") else self.token()

    def unsettled(self, call: RecordedCall) -> None:
        self._keys.unsettled(call.key)

    def _start_call(self, verb: Verb, key: str, argument: str) -> Deferred[Any]:
        if verb != "append" or not chance(self._random, self._conditional):
            return super()._start_call(verb, key, argument)
        if chance(self._random, 0.5):
            changed = self._clerk.update(key, lambda old: (old or "") + argument, timeout=self._timeout)
        else:
            # The other branch would have another effect. Its condition never holds.
            when, then, otherwise = (Is(key, version=-1),), (Delete(key),), (Append(key, argument), Get(key))
            changed = self._clerk.transact(when, then, otherwise, timeout=self._timeout)
        return changed.addCallback(lambda _: None)


class Administrator(Actor):
    """Joins groups, lets them leave and moves shards, one change after the other. At times all groups leave.

    Args:
        groups: gid → endpoints of every group, joined or not.
        shards: number of shards.
        favourites: shards that it moves often; may be empty.
    """

    def __init__(
        self,
        clerk: IControllerClerk,
        groups: Mapping[int, Sequence[str]],
        shards: int,
        clock: IReactorTime,
        random: Random,
        pause_seconds: tuple[float, float],
        timeout: float = 10.0,
        favourites: Sequence[int] = (),
    ) -> None:
        super().__init__(clock, random)
        self._clerk = clerk
        self._groups = groups
        self._shards = shards
        self._pause_seconds = pause_seconds
        self._timeout = timeout
        self._favourites = favourites
        self._pause_factor = FAVOURITE_PAUSE_FACTOR if favourites else 1.0
        self.changes = 0

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *self._pause_seconds) * self._pause_factor)
        # After an error, the next change begins with a query, which shows whether this one was made.
        with suppress(KVError):
            await self._change()
            self.changes += 1

    async def _change(self) -> None:
        newest = await self._clerk.query(-1, timeout=self._timeout)
        if self._random.random() < OLD_QUERY_SHARE:
            old_num = one_of(self._random, (0, int(self._random.random() * (newest.num + 1))))
            await self._clerk.query(old_num, timeout=self._timeout)
        joined = sorted(newest.groups)
        others = [gid for gid in sorted(self._groups) if gid not in joined]
        if len(joined) > 1 and self._favourites and self._random.random() < FAVOURITE_SHARE:
            shard = one_of(self._random, self._favourites)
            targets = [gid for gid in joined if gid != newest.shards[shard]]
            await self._clerk.move(shard, one_of(self._random, targets), timeout=self._timeout)
            return
        drawn = self._random.random()
        if others and (not joined or drawn < 0.4):
            chosen = [gid for gid in others if self._random.random() < 0.5] or [one_of(self._random, others)]
            await self._clerk.join({gid: self._groups[gid] for gid in chosen}, timeout=self._timeout)
        elif drawn < 0.75:
            leaving = [gid for gid in joined if self._random.random() < 0.4] or [one_of(self._random, joined)]
            await self._clerk.leave(leaving, timeout=self._timeout)
        else:
            shard = one_of(self._random, range(self._shards))
            await self._clerk.move(shard, one_of(self._random, joined), timeout=self._timeout)
