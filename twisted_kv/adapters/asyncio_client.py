"""Clients for asyncio: every call is a coroutine on the running event loop.

A client belongs to the loop of its first call, and cancelling a task cancels its call. Arguments, timeouts and retries
are handled by the wrapped Deferred client.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeForm, TypeVar, Unpack

from twisted.internet.defer import Deferred

import twisted_kv
from twisted_kv.adapters.asyncio_collections import JobQueue, LiveDict
from twisted_kv.adapters.asyncio_coordination import Lock, NewLease, Once, Watch, pass_result, to_future
from twisted_kv.adapters.asyncio_reactor import C_co, LoopClient
from twisted_kv.adapters.asyncio_topics import Topic
from twisted_kv.adapters.asyncio_typed import TypedClerk
from twisted_kv.adapters.client_base import ClientBase
from twisted_kv.adapters.signatures import ClerkOptions, ClientOptions, copied_from, copy_signature
from twisted_kv.client.calls import optimistic
from twisted_kv.client.calls.key_scans import KeyIterator, PageRequest
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.coordination import locks
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.state_machine.commands import RangePage
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.endpoints import Endpoints

P = ParamSpec("P")
T = TypeVar("T")
L = TypeVar("L", bound=Lock)


class AsyncioClient(ClientBase[C_co]):
    """Base of the asyncio clients."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End all calls and close all connections. Afterward, the client has nothing left in the event loop."""
        client = None if self._client is None or self._client.loop.is_closed() else self._check_loop(self._client)
        self._closed = True
        if client is not None:
            await client.close().asFuture(client.loop)

    def _open_client(self) -> LoopClient[C_co]:
        if self._closed:
            raise closed_error()
        if self._client is None or self._client.loop.is_closed():
            self._client = LoopClient(asyncio.get_running_loop(), self._make_client)
        return self._check_loop(self._client)

    def _check_loop(self, client: LoopClient[C_co]) -> LoopClient[C_co]:
        if client.loop is not asyncio.get_running_loop():
            raise RuntimeError("this Clerk belongs to the event loop of its first call: use one per loop")
        return client


def as_coroutine(
    method: Callable[Concatenate[C_co, P], Deferred[T]],
) -> Callable[Concatenate[AsyncioClient[C_co], P], Coroutine[Any, Any, T]]:
    """Return a coroutine method that calls the given method of the Deferred client."""

    async def call(self: AsyncioClient[C_co], /, *args: P.args, **kwargs: P.kwargs) -> T:
        client = self._open_client()
        future: asyncio.Future[T] = client.loop.create_future()
        deferred = method(client.wrapped, *args, **kwargs).addBoth(pass_result, future)
        try:
            return await future
        except asyncio.CancelledError:
            deferred.cancel()
            raise
        finally:
            del future  # its exception refers to this frame, which would be a reference cycle

    return copy_signature(call, method)


async def _read_page(clerk: Clerk, request: PageRequest, *, timeout: float | None = None) -> RangePage:
    return await to_future(clerk._open_client().wrapped.router.read_page(request, timeout=timeout))


def as_async_iterator(
    method: Callable[Concatenate[C_co, P], KeyIterator[T]],
) -> Callable[Concatenate[Clerk, P], AsyncIterator[T]]:
    """Return a method that exposes a scan of the Deferred client to ``async for``."""

    def call(self: Clerk, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        found = method(self._validator, *args, **kwargs)  # type: ignore[arg-type]  # the class of this Clerk
        return KeyIterator(partial(_read_page, self), found.scan, found.timeout)

    return copy_signature(call, method, "AsyncIterator[{}]")


def as_lock(method: Callable[Concatenate[C_co, P], locks.Lock], kind: type[L]) -> Callable[Concatenate[Clerk, P], L]:
    """Return a method that creates an asyncio lock of class ``kind``."""

    def call(self: Clerk, /, *args: P.args, **kwargs: P.kwargs) -> L:
        method(self._validator, *args, **kwargs)  # type: ignore[arg-type]  # the class of this Clerk
        return kind(lambda: method(self._open_client().wrapped, *args, **kwargs))  # type: ignore[arg-type]

    return copy_signature(call, method)


def _start(_: Any, call: Callable[[], Deferred[Any]]) -> Deferred[Any]:
    return call()


_await: Callable[[Clerk, Callable[[], Deferred[Any]]], Awaitable[Any]] = as_coroutine(_start)


def as_tx_read(
    method: Callable[Concatenate[Any, P], Deferred[T]],
) -> Callable[Concatenate[Tx, P], Coroutine[Any, Any, T]]:
    """Wrap a transaction's read method as a coroutine method."""

    async def call(self: Tx, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await method(self, *args, **kwargs)

    return copy_signature(call, method)


def as_tx_scan(method: Callable[Concatenate[Any, P], KeyIterator[T]]) -> Callable[Concatenate[Tx, P], AsyncIterator[T]]:
    """Wrap a transaction's scan method for use with ``async for``."""

    def call(self: Tx, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[T]:
        return method(self, *args, **kwargs)

    return copy_signature(call, method, "AsyncIterator[{}]")


class Tx(optimistic.TransactionWrites):
    """The object that ``Clerk.transaction`` passes to its function. Reads see the transaction's earlier writes."""

    get = as_tx_read(optimistic.Tx.get)
    exists = as_tx_read(optimistic.Tx.exists)
    get_many = as_tx_read(optimistic.Tx.get_many)
    items = as_tx_scan(optimistic.Tx.items)
    keys = as_tx_scan(optimistic.Tx.keys)
    count = as_tx_read(optimistic.Tx.count)


TxFunction = Callable[[Tx], Awaitable[T]]


class Clerk(AsyncioClient[twisted_kv.Clerk]):
    """An asyncio client for one cluster. It supports any number of concurrent calls.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as for twisted_kv.Clerk.
        options: the keyword arguments of twisted_kv.Clerk.

    A Clerk can be created anywhere. It is bound to the event loop of its first call until that loop is closed, and a
    call from another loop raises RuntimeError. uvloop is supported. The function passed to ``update`` must not be a
    coroutine. If the program discards a Clerk without closing it, the Clerk is closed as soon as it holds no leases.
    """

    def __init__(self, controllers: Endpoints | None = None, **options: Unpack[ClerkOptions]) -> None:
        super().__init__(twisted_kv.Clerk, controllers, options)

    get = as_coroutine(twisted_kv.Clerk.get)
    put = as_coroutine(twisted_kv.Clerk.put)
    append = as_coroutine(twisted_kv.Clerk.append)
    delete = as_coroutine(twisted_kv.Clerk.delete)
    put_hash = as_coroutine(twisted_kv.Clerk.put_hash)
    entry = as_coroutine(twisted_kv.Clerk.entry)
    increment = as_coroutine(twisted_kv.Clerk.increment)
    update = as_coroutine(twisted_kv.Clerk.update)
    transact = as_coroutine(twisted_kv.Clerk.transact)
    get_many = as_coroutine(twisted_kv.Clerk.get_many)
    put_many = as_coroutine(twisted_kv.Clerk.put_many)
    delete_many = as_coroutine(twisted_kv.Clerk.delete_many)
    delete_prefix = as_coroutine(twisted_kv.Clerk.delete_prefix)
    exists = as_coroutine(twisted_kv.Clerk.exists)
    touch = as_coroutine(twisted_kv.Clerk.touch)
    items = as_async_iterator(twisted_kv.Clerk.items)
    keys = as_async_iterator(twisted_kv.Clerk.keys)
    count = as_coroutine(twisted_kv.Clerk.count)
    lock = as_lock(twisted_kv.Clerk.lock, Lock)
    semaphore = as_lock(twisted_kv.Clerk.semaphore, Lock)
    election = as_lock(twisted_kv.Clerk.election, Lock)
    once = as_lock(twisted_kv.Clerk.once, Once)
    leader = as_coroutine(twisted_kv.Clerk.leader)
    scan = as_coroutine(twisted_kv.Clerk.scan)
    configuration = as_coroutine(twisted_kv.Clerk.configuration)

    @copied_from(twisted_kv.Clerk.transaction)
    async def transaction(self, function: TxFunction[T], *, timeout: float | None = None) -> T:
        attempts = optimistic.begin_attempts(self._open_client().wrapped, function, timeout)
        result: T = await optimistic.run_attempts(partial(Tx, attempts, partial(_await, self)), function)
        return result

    @copied_from(twisted_kv.Clerk.watch, "Watch")
    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
    ) -> Watch:
        return Watch(self._open_client().wrapped.watch(prefix, key=key, start=start, end=end, after=after), self)

    @copied_from(twisted_kv.Clerk.live_dict, "LiveDict")
    def live_dict(self, prefix: str = "") -> LiveDict:
        return LiveDict(self._open_client().wrapped.live_dict(prefix), self)

    @copied_from(twisted_kv.Clerk.queue, "JobQueue")
    def queue(
        self,
        name: str,
        *,
        ttl: Seconds = 10.0,
        attempts_max: int | None = None,
        failed_ttl: Seconds | None = None,
        partitions: int | None = None,
    ) -> JobQueue[Any, Value]:
        options: dict[str, Any] = {
            "ttl": ttl,
            "attempts_max": attempts_max,
            "failed_ttl": failed_ttl,
            "partitions": partitions,
        }
        self._validator.queue(name, **options)
        return JobQueue(lambda: self._open_client().wrapped.queue(name, **options))

    @copied_from(twisted_kv.Clerk.topic, "Topic")
    def topic(self, name: str, *, keep: Seconds | None = None) -> Topic[Any, Value]:
        self._validator.topic(name, keep=keep)
        return Topic(name, lambda: self._open_client().wrapped.topic(name, keep=keep))

    def typed(self, kind: TypeForm[T]) -> TypedClerk[T]:
        """Return a view of this Clerk that stores values of one type as JSON: ``users = clerk.typed(User)``.

        Args:
            kind: a dataclass, a msgspec Struct, a pydantic model, or another type that msgspec can decode, such as
                ``list[User]``.
        """
        return TypedClerk(self, kind)

    @copied_from(twisted_kv.Clerk.lease)
    def lease(self, ttl: Seconds) -> NewLease:
        return NewLease(lambda: self._open_client().wrapped.lease(ttl))


class ControllerClerk(AsyncioClient[twisted_kv.ControllerClerk]):
    """An asyncio client for administering one cluster.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as for twisted_kv.Clerk.
        options: the keyword arguments of twisted_kv.ControllerClerk.
    """

    def __init__(self, controllers: Endpoints | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(twisted_kv.ControllerClerk, controllers, options)

    join = as_coroutine(twisted_kv.ControllerClerk.join)
    leave = as_coroutine(twisted_kv.ControllerClerk.leave)
    move = as_coroutine(twisted_kv.ControllerClerk.move)
    readdress = as_coroutine(twisted_kv.ControllerClerk.readdress)
    set_user = as_coroutine(twisted_kv.ControllerClerk.set_user)
    edit_user = as_coroutine(twisted_kv.ControllerClerk.edit_user)
    remove_user = as_coroutine(twisted_kv.ControllerClerk.remove_user)
    set_quota = as_coroutine(twisted_kv.ControllerClerk.set_quota)
    remove_quota = as_coroutine(twisted_kv.ControllerClerk.remove_quota)
    quotas = as_coroutine(twisted_kv.ControllerClerk.quotas)
    users = as_coroutine(twisted_kv.ControllerClerk.users)
    audit = as_coroutine(twisted_kv.ControllerClerk.audit)
    query = as_coroutine(twisted_kv.ControllerClerk.query)
    probe = as_coroutine(twisted_kv.ControllerClerk.probe)
    owner = as_coroutine(twisted_kv.ControllerClerk.owner)
