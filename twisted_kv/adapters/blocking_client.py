"""Blocking clients: every call waits for its result, in any number of threads, over one background thread.

Ctrl-C immediately ends a waiting call and cancels it. After a fork the client has its own connections and sessions.
Arguments, timeouts and retries are handled by the wrapped Deferred client.
"""

import sys
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps
from operator import methodcaller
from queue import Empty, SimpleQueue
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeForm, TypeVar, Unpack, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, maybeDeferred, succeed
from twisted.python.failure import Failure

import twisted_kv
from twisted_kv.adapters import background_loop
from twisted_kv.adapters.asyncio_reactor import C_co, LoopClient
from twisted_kv.adapters.blocking_collections import JobQueue, LiveDict
from twisted_kv.adapters.blocking_coordination import Lease, Lock, Once, Watch
from twisted_kv.adapters.blocking_topics import Topic
from twisted_kv.adapters.blocking_typed import TypedClerk
from twisted_kv.adapters.client_base import ClientBase
from twisted_kv.adapters.signatures import ClerkOptions, ClientOptions, copied_from, copy_signature
from twisted_kv.adapters.thread_queues import is_patched, make_queue
from twisted_kv.client.calls import optimistic
from twisted_kv.client.calls.key_scans import KeyIterator, PageRequest
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.lock_blocks import OPEN_BLOCKS
from twisted_kv.client.coordination import locks
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.errors import Closed
from twisted_kv.state_machine.commands import RangePage
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.endpoints import Endpoints

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
L = TypeVar("L", bound=Lock)

INTERRUPT_SECONDS: Final = 0.25
"""A waiting thread wakes up this often, so that it can receive an exception raised in it by another thread.

Dramatiq enforces time limits in this way.
"""


class BlockingClient(ClientBase[C_co]):
    """Base of the blocking clients."""

    def _reset(self) -> None:
        super()._reset()
        self._thread: background_loop.LoopThread | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """End all calls, in every thread, and close all connections."""
        thread = self._thread
        if thread is not None:
            thread.check_caller()
        self._closed = True
        if thread is None or thread.belongs_to_parent or sys.is_finalizing():
            return
        done: SimpleQueue[None] = make_queue(thread.is_greenlet)
        if thread.run(partial(self._close_client, thread, done.put)):
            done.get()
        background_loop.release(self, thread)

    def _start(self, call: Callable[[Any], Deferred[T]]) -> Future[T]:
        """Start a call of the Deferred client. Cancelling the Future cancels the call."""
        future: Future[T] = Future()
        running = _Running(self, call, partial(self._settle, future))
        try:
            if is_patched() and not self._usable_thread().is_greenlet:  # a greenlet could not wait for the Future
                raise RuntimeError("gevent patched threading while a Clerk was in use: call patch_all() earlier")
            self._begin(running)
        except Closed as error:  # the thread that delivers results may have ended
            future.set_exception(error)
        future.add_done_callback(lambda done: running.cancel() if done.cancelled() else None)
        return future

    def _call(self, call: Callable[[Any], Deferred[T]]) -> T:
        """Call a function with the Deferred client in the background thread, and wait for its result.

        An interrupt, such as Ctrl-C, cancels the call. A signal handler can make another one meanwhile: unlike a
        Future, this queue needs no lock that the interrupted thread may hold.
        """
        if self._thread is not None:
            self._thread.check_caller()
        results: SimpleQueue[T | Failure] = make_queue(self._usable_thread().is_greenlet)
        running = _Running(self, call, results.put)
        try:
            self._begin(running)
            result = _next_result(results)
        except BaseException:
            running.cancel()
            raise
        if isinstance(result, Failure):
            assert result.value is not None
            raise result.value
        return result

    def _begin(self, running: _Running[Any]) -> None:
        """Begin a call in the background thread. Raises Closed if that is impossible."""
        if not self._usable_thread().run(running.begin):
            raise closed_error()

    def _usable_thread(self) -> background_loop.LoopThread:
        """Return the background thread. Raises Closed if no call can be made."""
        if sys.is_finalizing():  # the background thread does not run any more, and no other one can start
            raise Closed("Python is ending: call the store earlier, for example in atexit")
        if self._closed:
            raise closed_error()
        return self._acquire_thread()

    def _settle(self, future: Future[T], result: T | Failure) -> None:
        """Set a Future's result in the results thread, because the thread that waits for it may hold its lock."""
        if self._thread is None or sys.is_finalizing():
            set_result(future, result)
        else:
            self._thread.deliver(partial(set_result, future, result))

    def _close_after_fork(self) -> None:
        """Close the connections in a forked child; they belong to the parent."""
        if self._client is not None:
            self._client.close_after_fork()

    def _before_exit(self, done: Callable[[object], None]) -> None:
        """Call ``done``. Only a Clerk has anything to do when the process exits."""
        done(None)

    def _acquire_thread(self) -> background_loop.LoopThread:
        if self._thread is None or self._thread.belongs_to_parent:
            self._thread = background_loop.acquire(self)
        return self._thread

    # Called in the background thread.

    def _open_client(self) -> LoopClient[C_co]:
        loop = self._acquire_thread().loop
        if self._closed:
            raise closed_error()
        if self._client is None or self._client.loop is not loop:
            self._client = LoopClient(loop, self._make_client, is_own_loop=True)
        return self._client

    def _close_client(self, thread: background_loop.LoopThread, done: Callable[[None], object]) -> None:
        if self._client is None or self._client.loop is not thread.loop:
            done(None)
        else:
            self._client.close().addBoth(lambda _: done(None))


class _Running(Generic[T]):
    """A call in the background thread.

    Args:
        client: the client, which is kept alive while the call runs.
        on_result: called with the result, in the background thread.
    """

    def __init__(
        self,
        client: BlockingClient[Any],
        call: Callable[[Any], Deferred[T]],
        on_result: Callable[[T | Failure], object],
    ) -> None:
        self._client = client
        self._call = call
        self._on_result = on_result
        self._deferred: Deferred[Any] | None = None
        self._is_cancelled = False
        self._blocks = OPEN_BLOCKS.get()

    def begin(self) -> None:
        """Make the call, in the background thread."""
        if self._is_cancelled:
            self._on_result(Failure(CancelledError()))  # type: ignore[no-untyped-call]
            return
        with OPEN_BLOCKS.set(self._blocks):
            self._deferred = maybeDeferred(lambda: self._call(self._client._open_client().wrapped))
        self._deferred.addBoth(self._on_result)

    def cancel(self) -> None:
        """Cancel the call, from any thread."""
        self._is_cancelled = True
        if self._client._thread is not None:
            self._client._thread.run(self._cancel_deferred)

    def _cancel_deferred(self) -> None:
        if self._deferred is not None:
            self._deferred.cancel()


def _next_result(results: SimpleQueue[T]) -> T:
    while True:
        try:
            return results.get(timeout=INTERRUPT_SECONDS)
        except Empty:
            continue


def set_result(future: Future[T], result: T | Failure) -> None:
    """Give a Future its result, unless it was cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    if isinstance(result, Failure):
        future.set_exception(result.value)
    else:
        future.set_result(result)


def as_future(
    method: Callable[Concatenate[C_co, P], Deferred[T]],
) -> Callable[Concatenate[Futures, P], Future[T]]:
    """Return a method that starts a call of the Deferred client and returns a Future."""

    def call(self: Futures, /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return self.client._start(lambda wrapped: method(wrapped, *args, **kwargs))

    return copy_signature(call, method, "Future[{}]")


def as_list_future(
    method: Callable[Concatenate[C_co, P], KeyIterator[T]],
) -> Callable[Concatenate[Futures, P], Future[list[T]]]:
    """Return a method that starts to read all keys of a scan and returns a Future of the list."""

    def call(self: Futures, /, *args: P.args, **kwargs: P.kwargs) -> Future[list[T]]:
        return self.client._start(lambda wrapped: ensureDeferred(_read_all(method(wrapped, *args, **kwargs))))

    return copy_signature(call, method, "Future[list[{}]]")


async def _read_all(found: KeyIterator[T]) -> list[T]:
    return [item async for item in found]


def as_blocking(
    method: Callable[Concatenate[C_co, P], Deferred[T]],
) -> Callable[Concatenate[BlockingClient[C_co], P], T]:
    """Return a method that calls the Deferred client and waits for the result."""

    def call(self: BlockingClient[C_co], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._call(lambda wrapped: method(wrapped, *args, **kwargs))

    return copy_signature(call, method)


def with_listed_keys(method: F) -> F:
    """Wrap a method so that the caller's thread iterates ``keys``, since iterating may use a store or database."""

    @wraps(method)
    def call(self: Any, /, keys: Any, **kwargs: Any) -> Any:
        is_many = isinstance(keys, Iterable) and not isinstance(keys, str | bytes)
        return method(self, [*keys] if is_many else keys, **kwargs)

    return cast(F, call)


def read_page(clerk: Clerk, request: PageRequest, *, timeout: float | None = None) -> RangePage:
    """Read a page of a scan (client/calls/key_scans)."""
    page: RangePage = clerk._call(lambda wrapped: wrapped.router.read_page(request, timeout=timeout))
    return page


def _iterate(found: KeyIterator[T], read: Callable[..., Any]) -> Iterator[T]:
    while found.scan.request is not None:
        yield from found.scan.take(read(found.scan.request, timeout=found.timeout))


def as_iterator(
    method: Callable[Concatenate[C_co, P], KeyIterator[T]],
) -> Callable[Concatenate[Clerk, P], Iterator[T]]:
    """Return a method that exposes a scan of the Deferred client to a ``for`` loop."""

    def call(self: Clerk, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        found = method(self._validator, *args, **kwargs)  # type: ignore[arg-type]  # the class of this Clerk
        return _iterate(found, partial(read_page, self))

    return copy_signature(call, method, "Iterator[{}]")


def as_lock(method: Callable[Concatenate[C_co, P], locks.Lock], kind: type[L]) -> Callable[Concatenate[Clerk, P], L]:
    """Return a method that creates a blocking lock of class ``kind``."""

    def call(self: Clerk, /, *args: P.args, **kwargs: P.kwargs) -> L:
        method(self._validator, *args, **kwargs)  # type: ignore[arg-type]  # the class of this Clerk
        return kind(self, lambda wrapped: method(wrapped, *args, **kwargs))

    return copy_signature(call, method)


def as_tx_read(method: Callable[Concatenate[Any, P], Deferred[T]]) -> Callable[Concatenate[Tx, P], T]:
    """Wrap a transaction's read method. It already blocks, because the Tx was given ``Clerk._call``."""

    def call(self: Tx, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return cast(T, method(self, *args, **kwargs))

    return copy_signature(call, method)


def as_tx_scan(method: Callable[Concatenate[Any, P], KeyIterator[T]]) -> Callable[Concatenate[Tx, P], Iterator[T]]:
    """Wrap a transaction's scan method for use in a ``for`` loop."""

    def call(self: Tx, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        found = method(self, *args, **kwargs)
        return _iterate(found, found.read_page)

    return copy_signature(call, method, "Iterator[{}]")


class Tx(optimistic.TransactionWrites):
    """The object that ``Clerk.transaction`` passes to its function. Reads see the transaction's earlier writes."""

    get = as_tx_read(optimistic.Tx.get)
    exists = as_tx_read(optimistic.Tx.exists)
    get_many = with_listed_keys(as_tx_read(optimistic.Tx.get_many))
    items = as_tx_scan(optimistic.Tx.items)
    keys = as_tx_scan(optimistic.Tx.keys)
    count = as_tx_read(optimistic.Tx.count)


TxFunction = Callable[[Tx], T]


class Futures:
    """The calls of a Clerk without waiting for results: each returns a concurrent.futures.Future at once.

    ``items`` and ``keys`` give a list. Calls that return at once are only in the Clerk: watch, lease, lock, semaphore,
    election.

    Calls in flight are independent of each other. Cancelling a Future cancels its call, but an attempt that was already
    sent may still take effect, once. The function of an ``update`` runs in the background thread: it must be short, and
    cannot wait for other calls. So does that of a ``transaction``, which is a coroutine function for a twisted_kv.Tx.
    """

    def __init__(self, client: BlockingClient[Any]) -> None:
        self.client = client

    get = as_future(twisted_kv.Clerk.get)
    put = as_future(twisted_kv.Clerk.put)
    append = as_future(twisted_kv.Clerk.append)
    delete = as_future(twisted_kv.Clerk.delete)
    put_hash = as_future(twisted_kv.Clerk.put_hash)
    entry = as_future(twisted_kv.Clerk.entry)
    increment = as_future(twisted_kv.Clerk.increment)
    update = as_future(twisted_kv.Clerk.update)
    transact = as_future(twisted_kv.Clerk.transact)
    transaction = as_future(twisted_kv.Clerk.transaction)
    get_many = with_listed_keys(as_future(twisted_kv.Clerk.get_many))
    put_many = as_future(twisted_kv.Clerk.put_many)
    delete_many = with_listed_keys(as_future(twisted_kv.Clerk.delete_many))
    delete_prefix = as_future(twisted_kv.Clerk.delete_prefix)
    exists = as_future(twisted_kv.Clerk.exists)
    touch = as_future(twisted_kv.Clerk.touch)
    items = as_list_future(twisted_kv.Clerk.items)
    keys = as_list_future(twisted_kv.Clerk.keys)
    count = as_future(twisted_kv.Clerk.count)
    leader = as_future(twisted_kv.Clerk.leader)
    scan = as_future(twisted_kv.Clerk.scan)
    configuration = as_future(twisted_kv.Clerk.configuration)


class Clerk(BlockingClient[twisted_kv.Clerk]):
    """A thread-safe, blocking client for one cluster. Concurrent calls are batched into shared requests.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as for twisted_kv.Clerk.
        options: the keyword arguments of twisted_kv.Clerk.

    All clients in a process share one background thread, which runs from the first call until the last client is
    closed. It does not keep the process alive. Signal handlers and Future callbacks may make blocking calls. Ctrl-C
    cancels the call and raises KeyboardInterrupt immediately. Python prints a warning if the process
    forks after making a call.

    A Clerk can be pickled, and keeps working in every process after a fork. Its locks, leases and watches stay with the
    process that created them.

    The function passed to ``update`` runs in the calling thread and may use the Clerk. Functions passed to
    ``futures.update`` and ``futures.transaction`` run in the background thread and must not use it.
    ``futures.transaction`` takes an ``async def`` function. ``futures`` does not support watches, leases, locks or
    queues.
    """

    def __init__(self, controllers: Endpoints | None = None, **options: Unpack[ClerkOptions]) -> None:
        super().__init__(twisted_kv.Clerk, controllers, options)

    @property
    def futures(self) -> Futures:
        """Non-blocking versions of the calls: ``clerk.futures.put("k", "v")`` returns a Future."""
        return Futures(self)

    get = as_blocking(twisted_kv.Clerk.get)
    put = as_blocking(twisted_kv.Clerk.put)
    append = as_blocking(twisted_kv.Clerk.append)
    delete = as_blocking(twisted_kv.Clerk.delete)
    put_hash = as_blocking(twisted_kv.Clerk.put_hash)
    entry = as_blocking(twisted_kv.Clerk.entry)
    increment = as_blocking(twisted_kv.Clerk.increment)
    transact = as_blocking(twisted_kv.Clerk.transact)
    get_many = with_listed_keys(as_blocking(twisted_kv.Clerk.get_many))
    put_many = as_blocking(twisted_kv.Clerk.put_many)
    delete_many = with_listed_keys(as_blocking(twisted_kv.Clerk.delete_many))
    delete_prefix = as_blocking(twisted_kv.Clerk.delete_prefix)
    exists = as_blocking(twisted_kv.Clerk.exists)
    touch = as_blocking(twisted_kv.Clerk.touch)
    items = as_iterator(twisted_kv.Clerk.items)
    keys = as_iterator(twisted_kv.Clerk.keys)
    count = as_blocking(twisted_kv.Clerk.count)
    lock = as_lock(twisted_kv.Clerk.lock, Lock)
    semaphore = as_lock(twisted_kv.Clerk.semaphore, Lock)
    election = as_lock(twisted_kv.Clerk.election, Lock)
    once = as_lock(twisted_kv.Clerk.once, Once)
    leader = as_blocking(twisted_kv.Clerk.leader)
    scan = as_blocking(twisted_kv.Clerk.scan)
    configuration = as_blocking(twisted_kv.Clerk.configuration)

    def _before_exit(self, done: Callable[[object], None]) -> None:
        if self._client is not None:
            with suppress(Closed):
                self._begin(_Running(self, lambda wrapped: wrapped.router.finish_before_exit(), done))
                return
        done(None)

    @copied_from(twisted_kv.Clerk.update)
    def update(self, key: str, function: Callable[[Any], Value | None], *, timeout: float | None = None) -> Any:
        # Run in this thread. In the event loop's thread, ``function`` would delay all other calls, and could make none.
        def change(tx: Tx) -> Any:
            old = tx.get(key, None)
            # A subclass that overrides this method has adapted the key and the function already.
            if self._overrides("entry") and not self._overrides("update"):
                old = optimistic.read_again_with(tx, key, self.entry)
            return optimistic.store_update(tx, key, old, function)

        return self._transaction(change, timeout, key)

    def _overrides(self, name: str) -> bool:
        return getattr(getattr(self, name), "__func__", None) is not getattr(Clerk, name)

    @copied_from(twisted_kv.Clerk.transaction)
    def transaction(self, function: TxFunction[T], *, timeout: float | None = None) -> T:
        return self._transaction(function, timeout)

    def _transaction(self, function: TxFunction[T], timeout: float | None, key: str | None = None) -> T:
        attempts = self._call(lambda wrapped: succeed(optimistic.begin_attempts(wrapped, function, timeout, key)))
        make = partial(Tx, attempts, lambda call: self._call(lambda _: call()))
        return optimistic.run_blocking_attempts(make, function)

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
        begin = methodcaller("watch", prefix, key=key, start=start, end=end, after=after)
        return self._call(lambda client: succeed(Watch(self, client, begin(client))))

    @copied_from(twisted_kv.Clerk.live_dict, "LiveDict")
    def live_dict(self, prefix: str = "") -> LiveDict:
        return LiveDict(self, methodcaller("live_dict", prefix))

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
        return JobQueue(self, methodcaller("queue", name, **options))  # can be pickled

    @copied_from(twisted_kv.Clerk.topic, "Topic")
    def topic(self, name: str, *, keep: Seconds | None = None) -> Topic[Any, Value]:
        self._validator.topic(name, keep=keep)
        return Topic(self, name, methodcaller("topic", name, keep=keep))  # can be pickled

    def typed(self, kind: TypeForm[T]) -> TypedClerk[T]:
        """Return a view of this Clerk that stores values of one type as JSON: ``users = clerk.typed(User)``.

        Args:
            kind: a dataclass, a msgspec Struct, a pydantic model, or another type that msgspec can decode, such as
                ``list[User]``.
        """
        return TypedClerk(self, kind)

    @copied_from(twisted_kv.Clerk.lease)
    def lease(self, ttl: Seconds) -> Lease:
        lease: Lease = self._call(lambda client: client.lease(ttl).addCallback(partial(Lease, self, client)))
        return lease


class ControllerClerk(BlockingClient[twisted_kv.ControllerClerk]):
    """A blocking client for administering one cluster.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as for twisted_kv.Clerk.
        options: the keyword arguments of twisted_kv.ControllerClerk.
    """

    def __init__(self, controllers: Endpoints | None = None, **options: Unpack[ClientOptions]) -> None:
        super().__init__(twisted_kv.ControllerClerk, controllers, options)

    join = as_blocking(twisted_kv.ControllerClerk.join)
    leave = as_blocking(twisted_kv.ControllerClerk.leave)
    move = as_blocking(twisted_kv.ControllerClerk.move)
    readdress = as_blocking(twisted_kv.ControllerClerk.readdress)
    set_user = as_blocking(twisted_kv.ControllerClerk.set_user)
    edit_user = as_blocking(twisted_kv.ControllerClerk.edit_user)
    remove_user = as_blocking(twisted_kv.ControllerClerk.remove_user)
    set_quota = as_blocking(twisted_kv.ControllerClerk.set_quota)
    remove_quota = as_blocking(twisted_kv.ControllerClerk.remove_quota)
    quotas = as_blocking(twisted_kv.ControllerClerk.quotas)
    users = as_blocking(twisted_kv.ControllerClerk.users)
    audit = as_blocking(twisted_kv.ControllerClerk.audit)
    query = as_blocking(twisted_kv.ControllerClerk.query)
    probe = as_blocking(twisted_kv.ControllerClerk.probe)
    owner = as_blocking(twisted_kv.ControllerClerk.owner)
