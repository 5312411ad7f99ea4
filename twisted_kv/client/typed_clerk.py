"""A view of a Clerk that stores values of one type as JSON (docs/programming/keys.md).

``TypedView`` has the parts that are the same for every kind of Clerk. The adapters have the asyncio and blocking views.
"""

# The Clerk imports this module, so its type is Any here.
# mypy: warn-return-any=False

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Mapping
from inspect import iscoroutine
from typing import Any, Generic, TypedDict, TypeVar, Unpack, overload

import msgspec
from twisted.internet.defer import Deferred, maybeDeferred

from twisted_kv.client.calls.leases import AnyLease, Seconds
from twisted_kv.client.calls.optimistic import TransactionWrites, Tx
from twisted_kv.client.calls.value_codecs import codec_for
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.live_dict import LiveDict
from twisted_kv.entry import Entry
from twisted_kv.errors import WrongType
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")
D = TypeVar("D")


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
    """Converts the arguments and results of a Clerk's calls."""

    def __init__(self, kind: Any) -> None:
        self._codec = codec_for(kind)

    def encode(self, value: T) -> str:
        """Return the JSON text in which a value is stored, for example for a Put step. Raises WrongType."""
        return self._codec.encode(value)

    def decode(self, stored: Value) -> T:
        """Return the value that some JSON text stands for, for example a watched change. Raises WrongType."""
        return self._codec.decode(stored)

    def put_in(self, tx: TransactionWrites, key: str, value: T, **options: Unpack[TxPutOptions]) -> None:
        """Store a value in a transaction, like ``Tx.put``."""
        tx.put(key, self.encode(value), **options)

    def enqueue_in(
        self, tx: TransactionWrites, queue: str, value: T, *, delay: Seconds = 0.0, id: str | None = None
    ) -> None:
        """Add a job in a transaction, like ``Tx.enqueue``."""
        tx.enqueue(queue, self.encode(value), delay=delay, id=id)

    def _value_of(self, stored: Value | None, key: str, default: Any = None) -> Any:
        return default if stored is None else self._codec.decode(stored, key)

    def _entry_of(self, entry: Entry | None) -> TypedEntry[T] | None:
        if entry is None:
            return None
        return TypedEntry(**msgspec.structs.asdict(entry) | {"value": self._value_of(entry.value, entry.key)})

    def _decode_all(self, found: Mapping[str, Value]) -> dict[str, T]:
        return {key: self._value_of(stored, key) for key, stored in found.items()}

    def _encode_all(self, values: Mapping[str, T]) -> dict[str, str]:
        given: Any = values
        if not isinstance(given, Mapping):
            raise WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}")
        return {key: self.encode(value) for key, value in values.items()}

    def _on_stored(self, key: str, function: Callable[[T | None], T | None]) -> Callable[[Any], Any]:
        """Return the function of an ``update`` for stored values."""

        def change(stored: Value | None) -> Any:
            new: Any = function(self._value_of(stored, key))
            return new if new is None or iscoroutine(new) else self.encode(new)  # the Clerk rejects a coroutine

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
        return maybeDeferred(lambda: self._clerk.put(key, self.encode(value), **options))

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
        return maybeDeferred(lambda: self._clerk.put_many(self._encode_all(values), **options))

    def items(self, prefix: str = "", **options: Unpack[ItemsOptions]) -> AsyncIterator[tuple[str, T]]:
        """Iterate over keys and values in key order."""
        return DecodedItems(self, self._clerk.items(prefix, **options))

    def get_in(self, tx: Tx, key: str) -> Deferred[T | None]:
        """Read the value of a key in a transaction, or None if the key does not exist."""
        return tx.get(key, None).addCallback(self._value_of, key)

    def live_dict(self, prefix: str = "") -> LiveDict[T]:
        """Return a live dictionary. Each access decodes the value again, so changing the result affects nothing."""
        return self._clerk.live_dict(prefix).with_codec(self._codec)

    def queue(self, name: str, **options: Unpack[QueueOptions]) -> JobQueue[T]:
        """Return a job queue. A worker marks a job as failed, and skips it, if its value does not match the type."""
        return self._clerk.queue(name, **options).with_codec(self._codec)
