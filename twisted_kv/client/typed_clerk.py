"""A view of a Clerk that stores values of one type as JSON (docs/programming/keys.md).

``TypedView`` has the parts that are the same for every kind of Clerk. The adapters have the asyncio and blocking views.
"""

# The Clerk imports this module, so its type is Any here.
# mypy: warn-return-any=False

from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from inspect import iscoroutine
from typing import Any, Final, Generic, TypedDict, TypeVar, Unpack, overload
from weakref import WeakKeyDictionary

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.leases import AnyLease, Seconds
from twisted_kv.client.calls.optimistic import TransactionWrites, Tx
from twisted_kv.client.calls.value_codecs import Originals, codec_for
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.live_dict import LiveDict
from twisted_kv.client.coordination.topics import Topic
from twisted_kv.common.entry import Entry
from twisted_kv.errors import WrongType
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")
D = TypeVar("D")

_ORIGINALS: Final[WeakKeyDictionary[TransactionWrites, Originals]] = WeakKeyDictionary()
"""The values that each running transaction has read with ``get_in``."""


class ExpiryOptions(TypedDict, total=False):
    """The keyword arguments that all puts have."""

    ttl: Seconds | None
    lease: AnyLease | None


class TxPutOptions(ExpiryOptions, total=False):
    """The keyword arguments of ``Tx.put``."""

    keep_ttl: bool


class PutOptions(TxPutOptions, total=False):
    """The keyword arguments of ``Clerk.put``."""

    if_revision: int | None
    timeout: float | None


class PutManyOptions(ExpiryOptions, total=False):
    """The keyword arguments of ``Clerk.put_many``."""

    atomic: bool
    timeout: float | None


class ItemsOptions(TypedDict, total=False):
    """The keyword arguments of ``Clerk.items``."""

    start: str | None
    end: str | None
    after: str | None
    reverse: bool
    limit: int | None
    timeout: float | None


class QueueOptions(TypedDict, total=False):
    """The keyword arguments of ``Clerk.queue``."""

    ttl: Seconds
    attempts_max: int | None
    failed_ttl: Seconds | None
    partitions: int | None


class TypedEntry(Entry, Generic[T], frozen=True):
    """An Entry whose value has been decoded."""

    value: T


class TypedView(Generic[T]):
    """Converts the arguments and results of a Clerk's calls.

    A put that may be part of a read-modify-write first reads the key, to keep its unknown fields.
    """

    def __init__(self, kind: Any) -> None:
        self._codec = codec_for(kind)
        # The key and revision of the latest entry that had no unknown fields.
        self._fully_known: tuple[str, int] | None = None

    def encode(self, value: T, replaces: Value | None = None) -> str:
        """Return the JSON text in which a value is stored, for example for a Put step. Raises WrongType.

        ``replaces`` is the text that is stored now. Its fields that the type does not declare are kept.
        """
        return self._codec.encode(value, replaces)

    def decode(self, stored: Value) -> T:
        """Return the value that some JSON text stands for, for example a watched change. Raises WrongType."""
        return self._codec.decode_unnamed(stored)

    def put_in(self, tx: TransactionWrites, key: str, value: T, **options: Unpack[TxPutOptions]) -> None:
        """Store a value in a transaction, like ``Tx.put``."""
        tx.put(key, self._encode_in(tx, key, value), **options)

    def enqueue_in(
        self,
        tx: TransactionWrites,
        queue: str,
        value: T,
        *,
        delay: Seconds = 0.0,
        id: str | None = None,
        priority: int = 0,
    ) -> None:
        """Add a job in a transaction, like ``Tx.enqueue``."""
        stored = self._codec.encode_changed(value, "", _ORIGINALS.get(tx) or Originals())
        tx.enqueue(queue, stored, delay=delay, id=id, priority=priority)

    def publish_in(self, tx: TransactionWrites, topic: str, value: T, *, keep: Seconds | None = None) -> None:
        """Add an event in a transaction, like ``Tx.publish``."""
        tx.publish(topic, self._codec.encode_changed(value, "", _ORIGINALS.get(tx) or Originals()), keep=keep)

    def _value_of(self, stored: Value | None, key: str, default: Any = None) -> Any:
        if stored is None:
            self._codec.note(key, is_newer=False)
            return default
        return self._codec.decode(stored, key)

    def _value_in(self, stored: Value | None, tx: TransactionWrites, key: str) -> Any:
        if stored is None:
            return None
        return self._codec.decode_original(stored, key, _ORIGINALS.setdefault(tx, Originals()))

    def _encode_in(self, tx: TransactionWrites, key: Any, value: T) -> str:
        originals, attempt = _ORIGINALS.get(tx) or Originals(), tx._attempt
        if not isinstance(key, str):  # the transaction rejects it
            return self.encode(value)
        if key not in attempt.entries:
            is_scanned = self._codec.may_all_be_newer and any(
                start <= key and (end is None or key < end) for start, end in attempt.scans.listed
            )
            if (is_scanned or key in self._codec.newer_keys) and key not in attempt.written:
                raise WrongType(
                    f"the value of {quote(key)} may have fields that this program does not know; to keep them, read "
                    "it with get_in in the same transaction"
                )
        elif (stored := attempt.value_of(key)) is None:
            originals.by_key.pop(key, None)
        elif key not in originals.by_key:  # it may have been read with ``tx.get``
            with suppress(WrongType):  # a value of another type is overwritten
                self._codec.decode_original(stored, key, originals)
        return self._codec.encode_changed(value, key, originals)

    def _entry_of(self, entry: Entry | None) -> TypedEntry[T] | None:
        if entry is None:
            return None
        value = self._value_of(entry.value, entry.key)
        self._fully_known = None if self._codec.may_be_newer(entry.key) else (entry.key, entry.revision)
        return TypedEntry(**msgspec.structs.asdict(entry) | {"value": value})

    def _must_read(self, key: str, options: PutOptions) -> bool:
        """Return whether a put must first read its key. A revision may come from another process, as in a web form."""
        revision = options.get("if_revision")
        if revision is None:
            return self._codec.may_be_newer(key)
        return revision != 0 and self._codec.has_fields and (key, revision) != self._fully_known

    def _keys_to_read(self, values: Mapping[str, T]) -> list[str]:
        """Return the keys that ``put_many`` must first read."""
        given: Any = values
        if not isinstance(given, Mapping):
            raise WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}")
        return [*filter(self._codec.may_be_newer, values)]

    def _decode_all(self, found: Mapping[str, Value]) -> dict[str, T]:
        return {key: self._value_of(stored, key) for key, stored in found.items()}

    def _encode_all(self, values: Mapping[str, T], stored: Mapping[str, Value]) -> dict[str, str]:
        return {key: self.encode(value, stored.get(key)) for key, value in values.items()}

    def _on_stored(self, key: str, function: Callable[[T | None], T | None]) -> Callable[[Any], Any]:
        """Return the function of an ``update`` for stored values."""

        def change(stored: Value | None) -> Any:
            originals = Originals()
            new: Any = function(None if stored is None else self._codec.decode_original(stored, key, originals))
            if new is None or iscoroutine(new):  # the Clerk rejects a coroutine
                return new
            return self._codec.encode_changed(new, key, originals)

        return change


class DecodedItems(AsyncIterator[tuple[str, T]]):
    """Decodes the values of a scan. It is not a generator, which a Twisted program could not finalize."""

    def __init__(self, view: TypedView[T], items: AsyncIterable[tuple[str, Any]]) -> None:
        self._view = view
        self._items = aiter(items)

    async def __anext__(self) -> tuple[str, T]:
        key, stored = await anext(self._items)
        return key, self._view._value_of(stored, key)


class TypedClerk(TypedView[T]):
    """A view of a Clerk for values of one type: ``users = clerk.typed(User)``.

    The arguments are the same as for the Clerk's calls. A call fails with WrongType if a given or stored value does not
    match the type.
    """

    def __init__(self, clerk: Any, kind: Any) -> None:
        super().__init__(kind)
        self._clerk = clerk

    @overload
    def get(self, key: str, *, timeout: float | None = None) -> Deferred[T | None]: ...
    @overload
    def get(self, key: str, default: D, *, timeout: float | None = None) -> Deferred[T | D]: ...
    def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> Deferred[Any]:
        """Read the value of a key, or ``default`` if the key does not exist."""
        return self._clerk.get(key, None, timeout=timeout).addCallback(self._value_of, key, default)

    def entry(self, key: str, *, timeout: float | None = None) -> Deferred[TypedEntry[T] | None]:
        """Read a key's value and metadata."""
        return self._clerk.entry(key, timeout=timeout).addCallback(self._entry_of)

    def put(self, key: str, value: T, **options: Unpack[PutOptions]) -> Deferred[None]:
        """Store a value."""

        async def put() -> None:
            must_read = self._must_read(key, options)
            stored = await self._clerk.get(key, None, timeout=options.get("timeout")) if must_read else None
            await self._clerk.put(key, self.encode(value, stored), **options)

        return ensureDeferred(put())

    def update(
        self, key: str, function: Callable[[T | None], T | None], *, timeout: float | None = None
    ) -> Deferred[T | None]:
        """Replace a value with ``function(value)`` atomically. None stands for a key that does not exist."""
        updated = self._clerk.update(key, self._on_stored(key, function), timeout=timeout)
        return updated.addCallback(self._value_of, key)

    def get_many(
        self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None
    ) -> Deferred[dict[str, T]]:
        """Read the values of the keys that exist."""
        return self._clerk.get_many(keys, atomic=atomic, timeout=timeout).addCallback(self._decode_all)

    def put_many(self, values: Mapping[str, T], **options: Unpack[PutManyOptions]) -> Deferred[None]:
        """Store many values."""

        async def put_many() -> None:
            keys = self._keys_to_read(values)
            stored = await self._clerk.get_many(keys, timeout=options.get("timeout")) if keys else {}
            await self._clerk.put_many(self._encode_all(values, stored), **options)

        return ensureDeferred(put_many())

    def items(self, prefix: str = "", **options: Unpack[ItemsOptions]) -> AsyncIterator[tuple[str, T]]:
        """Iterate over keys and values in key order."""
        return DecodedItems(self, self._clerk.items(prefix, **options))

    def get_in(self, tx: Tx, key: str) -> Deferred[T | None]:
        """Read the value of a key in a transaction, or None if the key does not exist."""
        return tx.get(key, None).addCallback(self._value_in, tx, key)

    def live_dict(self, prefix: str = "") -> LiveDict[T]:
        """Return a live dictionary. Each access decodes the value again, so changing the result affects nothing."""
        return self._clerk.live_dict(prefix).with_codec(self._codec)

    def queue(self, name: str, **options: Unpack[QueueOptions]) -> JobQueue[T]:
        """Return a job queue. A worker marks a job as failed, and skips it, if its value does not match the type."""
        return self._clerk.queue(name, **options).with_codec(self._codec)

    def topic(self, name: str, *, keep: Seconds | None = None) -> Topic[T]:
        """Return a topic. Reading an event's ``value`` raises WrongType if it does not match the type."""
        return self._clerk.topic(name, keep=keep).with_codec(self._codec)
