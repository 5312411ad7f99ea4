"""Clients that repeatedly read and write keys.

As in the public Raft courses, a ``SingleWriterClient`` is the only writer of its key, so it knows what each read must
return; a ``RandomClient`` uses shared keys, and only the linearizability checker can check its results. Other clients
add large values, deletions, expiry, scans, calls on many keys and transactions. Subclasses of ``Client`` may share a
Clerk, which may be closed and replaced during their calls.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.calls.key_scans import PageRequest
from twisted_kv.client.calls.transactions import Append, Delete, Get, Is
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall, Verb
from twisted_kv.simulation.workloads.actor import Actor, ClerkOwner, ClientContext, IClerk
from twisted_kv.simulation.world.world import between, chance, one_of, weighted
from twisted_kv.state_machine.transactions import TRANSACT, Condition, Step, Transaction

CALLS_PER_KEY_MAX: Final = 300
UNKNOWN_PER_KEY_MAX: Final = 4
"""A key is replaced after this number of calls, or of calls with an unknown outcome, because both slow the
linearizability check down."""

CANCEL_SECONDS: Final = (0.01, 0.1)
"""The possible delays before a call is canceled. They are short enough to fall within an attempt in most cases."""

LAB_MIX: Final[Mapping[Verb, float]] = {"append": 0.5, "put": 0.05, "get": 0.45}
FULL_MIX: Final[Mapping[Verb, float]] = {"append": 0.35, "put": 0.1, "get": 0.4, "delete": 0.05, "put_hash": 0.1}

KEY_FORMATS: Final = ("{{key{}}}/{}", "{{}}key{}/{}", "{{key{}/{}")

LARGE_VALUE_CHARACTERS: Final = (300_000, 700_000)
LARGE_KEYS: Final = 2
LARGE_PUT_SHARE: Final = 0.4
"""Share of puts; the other calls are reads."""

SHORT_LIVED_KEYS_MAX: Final = 8
CREATE_SHARE: Final = 0.5
"""Share of calls that create a key, unless there are ``SHORT_LIVED_KEYS_MAX`` keys."""
SHORT_LIVED_MIX: Final[Mapping[Verb, float]] = {"delete": 0.6, "put_hash": 0.25, "get": 0.15}
SHORT_LIVED_VALUE_CHARACTERS: Final = 60
"""The size of these values. A few of them exceed the smallest chunk of a moving shard (nemesis/random_limits.py)."""

KEY_TTL_SECONDS: Final = (0.2, 1.0, 3.0)
EXPIRING_PUTS_MAX: Final = 4

KEYS_PER_PAGE: Final = 3
SCAN_PAUSE_SECONDS: Final = (0.0, 0.2)

BULK_PREFIX: Final = "bulk/"
BULK_KEYS: Final = 4

TRANSACTION_KEYS: Final = "abcd"
TRANSACTION_TTL_MS: Final = (100, 1000, 3000)
"""All keys expire, so that none is left at the end."""
TRANSACTION_PAUSE_SECONDS: Final = (0.0, 0.3)
REFUSED_SHARE: Final = 0.1
INNER_SHARE: Final = 0.2


def with_reads(mix: Mapping[Verb, float], reads: float | None) -> Mapping[Verb, float]:
    """Return the mix with this share of reads, and the other operations in proportion. None leaves it unchanged.

    >>> with_reads({"append": 0.5, "put": 0.5, "get": 1.0}, 0.2)
    {'append': 0.4, 'put': 0.4, 'get': 0.2}
    """
    if reads is None:
        return mix
    others = sum(weight for verb, weight in mix.items() if verb != "get")
    return {verb: reads if verb == "get" else weight * (1 - reads) / others for verb, weight in mix.items()}


class Client(Actor):
    """Makes calls in a loop. Subclasses choose the calls.

    Args:
        pause_seconds: (least, most) time between two calls.
        timeout: the timeout for each call, in seconds.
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

    # Optional hooks for subclasses.

    def succeeded(self, call: RecordedCall) -> None:
        """Called after a call with a known result."""

    def unsettled(self, call: RecordedCall) -> None:
        """Called after a call with an unknown outcome."""

    def token(self) -> str:
        """Return a token that is unique in this run, and cannot be formed by concatenating other tokens."""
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


class SharedKeys:
    """The pool of keys that several clients share. Each key is replaced with a fresh one after some calls.

    The new key is in the same shard if its tag is valid. Some keys have an empty or incomplete hash tag, which does not
    determine the shard.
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
    """Runs random operations on random shared keys.

    Args:
        concurrent_calls: the maximum number of concurrent calls, each on a different key.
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
            # The condition is never true, so the branch with the different effect must never run.
            when, then, otherwise = (Is(key, version=-1),), (Delete(key),), (Append(key, argument), Get(key))
            changed = self._clerk.transact(when, then, otherwise, timeout=self._timeout)
        return changed.addCallback(lambda _: None)


class LargeValueClient(Client):
    """Puts and reads values of several hundred kilobytes, which are sent in several messages."""

    _generation = 0

    def choose(self) -> tuple[Verb, str, str | None]:
        key = f"{{{self.name}.{self._generation}}}/{one_of(self._random, range(LARGE_KEYS))}"
        if self._random.random() < LARGE_PUT_SHARE:
            return "put", key, self.token() + "x" * int(between(self._random, *LARGE_VALUE_CHARACTERS))
        return "get", key, None

    def unsettled(self, call: RecordedCall) -> None:
        # Each unknown outcome makes the linearizability check slower, so other keys are used from now on.
        self._generation += 1


class ShortLivedKeyClient(Client):
    """Creates keys in one shard, and deletes them again.

    Each key is created once, perhaps read or replaced, and deleted permanently. Other clients use the same shard. So
    there are always keys that are deleted while their shard moves, and must not exist at the new owner.

    Args:
        tag: the tag in all its keys, which determines their shard.
    """

    def __init__(self, *arguments: Any, tag: str, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._tag = tag
        self._count = 0
        self._existing_keys: dict[str, None] = {}

    def choose(self) -> tuple[Verb, str, str | None]:
        count = len(self._existing_keys)
        if not count or (count < SHORT_LIVED_KEYS_MAX and self._random.random() < CREATE_SHARE):
            self._count += 1
            key = f"{{{self._tag}}}/{self.name}/{self._count}"
            self._existing_keys[key] = None
            return "put", key, self._value()
        key = one_of(self._random, list(self._existing_keys))
        verb = weighted(self._random, SHORT_LIVED_MIX)
        if verb == "delete":
            del self._existing_keys[key]
        return verb, key, self._value() if verb == "put_hash" else None

    def _value(self) -> str:
        return self.token().ljust(SHORT_LIVED_VALUE_CHARACTERS, ".")


class ExpiringKeyClient(Client):
    """Puts a series of keys, up to ``EXPIRING_PUTS_MAX`` times each, and reads them back.

    A key that is read before its time to live is over must exist. These calls are not in the history, since no client
    deletes the keys.

    Args:
        tag: the tag in all its keys, which determines their shard.
        drift: the fraction by which a server's clock may run fast.
        jumped: returns the total number of seconds by which server clocks have jumped ahead so far.
    """

    def __init__(
        self, *arguments: Any, tag: str, drift: float, jumped: Callable[[], float] = lambda: 0.0, **named: Any
    ) -> None:
        super().__init__(*arguments, **named)
        self._tag = tag
        self._drift = drift
        self._jumped = jumped
        self._count = 0
        self._lives_until = 0.0

    def choose(self) -> tuple[Verb, str, str | None]:
        self._count += 1
        return "put", f"{{{self._tag}}}/{self.name}/{self._count}", self.token()

    async def _act(self) -> None:
        _, key, value = self.choose()
        for puts in range(one_of(self._random, range(1, EXPIRING_PUTS_MAX + 1))):
            ttl = one_of(self._random, KEY_TTL_SECONDS)
            is_stored = await self._put(key, value or "", ttl, is_first=not puts)
            await deferLater(self._clock, between(self._random, 0.0, 1.2 * ttl))
            if not is_stored or not await self._check(key) or self._stopping:
                return

    async def _put(self, key: str, value: str, ttl: float, is_first: bool) -> bool:
        """Put a key with a time to live. Return whether the key certainly exists afterwards."""
        until = self._fastest_time() + ttl * (1 - self._drift)
        try:
            await self._clerk.put(key, value, ttl=ttl, timeout=self._timeout)
        except KVError, CancelledError:
            # The put may have been executed, or may still be, in which case the key has the new time to live.
            self._lives_until = min(self._lives_until, until)
            return not is_first
        self._lives_until = until
        return True

    async def _check(self, key: str) -> bool:
        """Read the key; return whether it exists."""
        try:
            value = await self._clerk.get(key, None, timeout=self._timeout)
        except KVError, CancelledError:
            return True
        now = self._fastest_time()
        if value is None and now < self._lives_until:
            self.violations.append(f"{key} is gone at {now:.3f} s, and must exist until {self._lives_until:.3f} s")
        return value is not None

    def _fastest_time(self) -> float:
        """Return the latest time that a server's clock can show: the current time plus all clock jumps so far."""
        return self._clock.seconds() + self._jumped()


class ScanningClient(ClerkOwner):
    """Reads scan pages, which followers may serve. Each page is recorded as a get of the shared keys that it covers."""

    def __init__(self, context: ClientContext, history: CallHistory, keys: SharedKeys) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        self._history = history
        self._keys = keys

    async def _act(self) -> None:
        names = sorted({self._keys.pick(self._random) for _ in range(KEYS_PER_PAGE)})
        calls = [self._history.begin(self._name, "get", name, None, self._clock.seconds()) for name in names]
        # A later page of a scan, whose first page was full.
        request = PageRequest(
            (names[0], None), chance(self._random, 0.5), CLIENT_SETTINGS.page_keys, "items", is_continued=True
        )
        try:
            page = await self._clerk.router.read_page(request, timeout=self._timeout)
        except KVError, CancelledError:
            found = None
        else:
            # With more keys, the page would end before some of these.
            found = dict(zip(page.keys, page.values, strict=True)) if page.rest is None else None
        for call in calls:
            if found is None:
                self._history.failed(call)
            else:
                self._history.succeeded(call, found.get(call.key))
        await deferLater(self._clock, between(self._random, *SCAN_PAUSE_SECONDS))


class BulkClient(ClerkOwner):
    """Writes, deletes and reads many keys in one call.

    The shared keys among them are in the history. The others, of which most are in the same shards, are checked by the
    reference model.
    """

    def __init__(self, context: ClientContext, history: CallHistory, keys: SharedKeys) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        self._history = history
        self._keys = keys
        self._count = 0

    async def _act(self) -> None:
        kind = one_of(self._random, ("put", "get", "expire", "delete"))
        shared = sorted({self._keys.pick(self._random) for _ in range(2)})
        own = [f"{BULK_PREFIX}{key.partition('/')[0]}/{number}" for key in shared for number in range(BULK_KEYS)]
        self._count += 1
        value, timeout = f"<{self._name}.{self._count}>", self._timeout
        with suppress(KVError):
            if kind == "put":
                values = dict.fromkeys(own + shared, value)
                await self._record("put", shared, value, partial(self._clerk.put_many, values, timeout=timeout))
            elif kind == "get":
                await self._record("get", shared, None, partial(self._clerk.get_many, own + shared, timeout=timeout))
            elif kind == "expire":
                ttl = one_of(self._random, KEY_TTL_SECONDS)
                await self._clerk.put_many(dict.fromkeys(own[1:], value), ttl=ttl, timeout=timeout)
            else:
                await self._clerk.delete_many(own[:-1], timeout=timeout)
        await deferLater(self._clock, between(self._random, *TRANSACTION_PAUSE_SECONDS))

    async def _record(self, verb: Verb, keys: list[str], value: str | None, ask: Callable[[], Deferred[Any]]) -> None:
        calls = [self._history.begin(self._name, verb, key, value, self._clock.seconds()) for key in keys]
        try:
            found = await ask() or {}
        except KVError as error:
            for call in calls:
                if verb == "get" or error.definite:
                    self._history.failed(call)
                else:
                    self._history.unknown(call)
                    self._keys.unsettled(call.key)
        else:
            for call in calls:
                self._history.succeeded(call, found.get(call.key))


class TransactionClient(ClerkOwner):
    """Executes random transactions over ranges of keys.

    The reference model checks their results where they are executed, so this client need not know them.

    Args:
        prefix: the prefix of all its keys, which contains a tag.
    """

    def __init__(self, context: ClientContext, prefix: str) -> None:
        super().__init__(context)
        self._clerk = self._make_clerk()
        self._prefix = prefix

    async def _act(self) -> None:
        with suppress(KVError, CancelledError):
            await self._clerk.router.execute(self._prefix, self._draw_transaction(INNER_SHARE), self._timeout)
        await deferLater(self._clock, between(self._random, *TRANSACTION_PAUSE_SECONDS))

    def _draw_transaction(self, inner_share: float) -> Transaction:
        facts: Any = ("version", "created", "lease")
        when = [
            Condition(*self._draw_key(), one_of(self._random, facts), one_of(self._random, ("=", ">")), 1, end=end)
            for end in self._draw_ends()
        ]
        then, otherwise = ([self._draw_step(inner_share) for _ in TRANSACTION_KEYS] for _ in range(2))
        if chance(self._random, REFUSED_SHARE):
            # Bytes cannot be appended to text, so nothing is changed.
            (key,) = self._draw_key()
            then += [Step("p", key, "text", None, TRANSACTION_TTL_MS[0]), Step("a", key, None, b"bytes")]
        return Transaction(tuple(when), tuple(then), tuple(otherwise))

    def _draw_step(self, inner_share: float) -> Step:
        (key,), (end,) = self._draw_key(), self._draw_ends(1)
        tells_old = chance(self._random, 0.5)
        if chance(self._random, inner_share):
            return Step(TRANSACT, key, steps=self._draw_transaction(0.0))
        match one_of(self._random, "ppgd"):
            case "p":
                return Step("p", key, "text", None, one_of(self._random, TRANSACTION_TTL_MS), tells_old=tells_old)
            case "g":
                return Step("g", key, end=end)
        return Step("d", key, end=end, tells_old=tells_old)

    def _draw_key(self) -> tuple[str]:
        return (self._prefix + one_of(self._random, TRANSACTION_KEYS),)

    def _draw_ends(self, count: int | None = None) -> list[str]:
        """Return ``count`` range ends, or by default up to two."""
        number = int(3 * self._random.random()) if count is None else count
        return [self._prefix + one_of(self._random, TRANSACTION_KEYS) + "~" for _ in range(number)]
