"""The blocking view of a Clerk for values of one type (client/typed_clerk)."""

# The Clerk imports this module, so its type is Any here.
# mypy: warn-return-any=False

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar, Unpack, cast, overload

from twisted_kv.adapters.blocking_collections import JobQueue, LiveDict
from twisted_kv.adapters.blocking_topics import Topic
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.optimistic import TransactionWrites
from twisted_kv.client.typed_clerk import ItemsOptions, PutManyOptions, PutOptions, QueueOptions, TypedEntry, TypedView

T = TypeVar("T")
D = TypeVar("D")


class TypedClerk(TypedView[T]):
    """A view of a Clerk for values of one type: ``users = clerk.typed(User)``.

    The arguments are the same as for the Clerk's calls. A call fails with WrongType if a given or stored value does not
    match the type.
    """

    def __init__(self, clerk: Any, kind: Any) -> None:
        super().__init__(kind)
        self._clerk = clerk

    @overload
    def get(self, key: str, *, timeout: float | None = None) -> T | None: ...
    @overload
    def get(self, key: str, default: D, *, timeout: float | None = None) -> T | D: ...
    def get(self, key: str, default: Any = None, *, timeout: float | None = None) -> Any:
        """Read the value of a key, or ``default`` if the key does not exist."""
        return self._value_of(self._clerk.get(key, None, timeout=timeout), key, default)

    def entry(self, key: str, *, timeout: float | None = None) -> TypedEntry[T] | None:
        """Read a key's value and metadata."""
        return self._entry_of(self._clerk.entry(key, timeout=timeout))

    def put(self, key: str, value: T, **options: Unpack[PutOptions]) -> None:
        """Store a value."""
        must_read = self._must_read(key, options)
        stored = self._clerk.get(key, None, timeout=options.get("timeout")) if must_read else None
        self._clerk.put(key, self.encode(value, stored), **options)

    def update(self, key: str, function: Callable[[T | None], T | None], *, timeout: float | None = None) -> T | None:
        """Replace a value with ``function(value)`` atomically. None stands for a key that does not exist."""
        updated = self._clerk.update(key, self._on_stored(key, function), timeout=timeout)
        return self._value_of(updated, key)

    def get_many(self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None) -> dict[str, T]:
        """Read the values of the keys that exist."""
        return self._decode_all(self._clerk.get_many(keys, atomic=atomic, timeout=timeout))

    def put_many(self, values: Mapping[str, T], **options: Unpack[PutManyOptions]) -> None:
        """Store many values."""
        keys = self._keys_to_read(values)
        stored = self._clerk.get_many(keys, timeout=options.get("timeout")) if keys else {}
        self._clerk.put_many(self._encode_all(values, stored), **options)

    def items(self, prefix: str = "", **options: Unpack[ItemsOptions]) -> Iterator[tuple[str, T]]:
        """Iterate over keys and values in key order."""
        return ((key, self._value_of(stored, key)) for key, stored in self._clerk.items(prefix, **options))

    def get_in(self, tx: TransactionWrites, key: str) -> T | None:
        """Read the value of a key in a transaction, or None if the key does not exist."""
        return self._value_in(cast(Any, tx).get(key, None), tx, key)

    def live_dict(self, prefix: str = "") -> LiveDict[T]:
        """Return a live dictionary. Each access decodes the value again, so changing the result affects nothing."""
        return self._clerk.live_dict(prefix).with_codec(self._codec)

    def queue(self, name: str, **options: Unpack[QueueOptions]) -> JobQueue[T]:
        """Return a job queue. A worker marks a job as failed, and skips it, if its value does not match the type.

        Jobs are validated in the Clerk's background thread, so validators must not make blocking calls.
        """
        return self._clerk.queue(name, **options).with_codec(self._codec)

    def topic(self, name: str, *, keep: Seconds | None = None) -> Topic[T]:
        """Return a topic. Reading an event's ``value`` raises WrongType if it does not match the type."""
        return self._clerk.topic(name, keep=keep).with_codec(self._codec)
