"""The Clerk: the calls on one key (calls/key_calls), those on many keys, and those with which programs coordinate.

The calls on many keys begin together, so each group gets them in one request. With ``atomic`` they are one transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar, Final, TypeVar

from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.calls.bulk import BulkWriter, checked_changes, read_many
from twisted_kv.client.calls.key_calls import KeyCalls, for_each_key
from twisted_kv.client.calls.leases import AnyLease, Seconds, to_ms
from twisted_kv.client.calls.optimistic import (
    Tx,
    TxFunction,
    begin_attempts,
    given_keys,
    listed_keys,
    run_attempts,
    store_update,
)
from twisted_kv.client.calls.prefix_deletion import delete_prefixes
from twisted_kv.client.calls.router import Router
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Delete,
    Get,
    Put,
    encode_transaction,
    queue_prefix,
)
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.live_dict import LiveDict
from twisted_kv.client.coordination.locks import Lock, read_holders
from twisted_kv.client.coordination.once import Once
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.entry import Entry
from twisted_kv.errors import BadRequest, KVError, NotAuthorized, WrongType, by_name
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.scheduling.tasks import Occurrence
from twisted_kv.state_machine.operations import DELETE, PUT, check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    Step,
    Transaction,
)

T = TypeVar("T")

_ABSENT: Final[Any] = object()
_BUFFERS: Final = (bytearray, memoryview)


class Clerk(KeyCalls):
    """Client of one cluster; any number of calls can be in flight.

    Args:
        controllers: Twisted client endpoint strings of controllers, at least one.
        random: source of session ids and retry delays. Seed it from the system except in a simulation: two Clerks with
            the same ids would get each other's results.
        network: is not closed by this object.
        caller: user on whose behalf a server calls (state_machine/users); servers replace it in requests of clients.
        own_cluster: returns the cluster of the server that calls, if it knows it; then no other one is used.

    A subclass may override every method, also in the compiled build: the methods call each other through ``self``.

    Every call returns a Deferred. If it is cancelled, the call is not sent again, but an attempt that was already sent
    may still take effect, once. Every call can fail with

    - BadRequest or a subclass: the request is invalid; nothing happened;
    - OutcomeUnknown (never a get): the write took effect once or never, or will later;
    - Unavailable, Overloaded: it did not and will not take effect;
    - Closed: the same, since this Clerk was closed;
    - NotAuthorized: the user lacks the right; nothing happened.
    """

    _log_system: ClassVar[str] = "twisted_kv.client.clerk.Clerk"

    _overrides_keep_arguments = False
    """Whether the methods of a subclass accept only the keys and values that those of this class do."""

    def __init__(
        self,
        controllers: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        caller: str = "",
        own_cluster: Callable[[], str] = lambda: "",
    ) -> None:
        arguments = controllers, clock, random, network, caller, own_cluster, lambda: self.timeout, self._log_system
        super().__init__(self._make_router(*arguments))
        self._watch_requests = WatchRequests(self._router, clock)
        self._is_connected, self._is_closing = True, False
        self._disconnected = Occurrence()

    def _make_router(self, *arguments: Any) -> Router:
        return Router(*arguments)

    @cached_property
    def watch_requests(self) -> WatchRequests:
        """Sends the requests of watches. As with ``router``, subclasses may use this name."""
        return self._watch_requests

    @cached_property
    def caller(self) -> str:
        """The user on whose behalf a server calls; "" for a client."""
        return self._router.caller

    @property
    def cluster(self) -> str:
        """The id of the cluster; "" until it is known."""
        return self._router.cluster

    @property
    def is_closed(self) -> bool:
        """Whether the Clerk was closed."""
        return self._is_closing

    def close(self) -> Deferred[None]:
        """End every call, and give back all leases and locks. Fires when the client has left nothing in the reactor.

        If the servers do not answer, that takes 2 to 4 s; then the keys of the leases end with their times to live.
        """
        if not self._is_closing:
            self._is_closing = True
            ensureDeferred(self._close())
        return self._disconnected.wait() if self._is_connected else succeed(None)

    async def _close(self) -> None:
        await self._router.finish_shielded()
        given_back = [lease.give_back() for lease in [*self._router.leases]]
        self._router.end_calls()
        self._watch_requests.close()
        self._router.reader.close()
        await self._router.wait_briefly(given_back)
        self._router.close()
        self._is_connected = False
        self._disconnected.happen()

    # Transactions, and calls on many keys.

    def transaction(self, function: TxFunction[T], *, timeout: float | None = None) -> Deferred[T]:
        """Run a function that reads and writes any keys, as if no other client ran meanwhile.

        Args:
            function: gets a Tx, and reads and writes with it. If a key that it has read was changed meanwhile, it is
                called again, so it should have no other effects. Other writers of its keys then wait for it.
            timeout: for all attempts together.

        Fires with the result of the function when its writes are committed. If the function raises an exception,
        nothing is written. Fails with Conflict if no attempt succeeded in time. The limits are those of ``transact``.

        The function is not interrupted at the timeout, but every later call of its Tx fails with Unavailable. An
        attempt that will be repeated can see values that never existed together; if these keep it in a loop, a read
        raises Conflict. The keys of a scan do not count towards the limit of conditions.
        """
        return ensureDeferred(self._transaction(function, timeout))

    def update(
        self, key: str, function: Callable[[Any], Value | None], *, timeout: float | None = None
    ) -> Deferred[Any]:
        """Read a value, compute a new one, and store it if nobody changed it meanwhile; repeat until that is so.

        The key keeps its time to live or lease.

        Args:
            function: gets the value, None if the key is absent, and returns the new one; None deletes the key. It may
                be called several times.

        Fires with the new value.
        """

        async def change(tx: Tx) -> Any:
            return store_update(tx, key, await tx.get(key, None), function)

        return ensureDeferred(self._transaction(change, timeout, key))

    async def _transaction(self, function: Callable[[Tx], Any], timeout: float | None, key: str | None = None) -> Any:
        attempts = begin_attempts(self, function, timeout, key)
        return await run_attempts(lambda: Tx(attempts), function)

    def get_many(
        self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None
    ) -> Deferred[dict[str, Any]]:
        """Read many keys. Fires with a dict of those that exist.

        Each value is linearizable. With ``atomic`` all are of one moment, within the limits of ``transact``.
        ``timeout``: for each request, which has up to some hundred keys.
        """
        return ensureDeferred(self._get_many(keys, atomic, timeout))

    def put_many(
        self,
        values: Mapping[str, Value],
        *,
        ttl: Seconds | None = None,
        lease: AnyLease | None = None,
        atomic: bool = False,
        timeout: float | None = None,
    ) -> Deferred[None]:
        """Store many values: ``put_many({"a": "1", "b": "2"})``. ``ttl`` and ``lease``: as for put.

        Each value is stored exactly once. If a key or a value is invalid, or the user may not write a key, none is
        stored. After another failure some may be stored: the error is then not ``definite``, and its text has their
        number. With ``atomic`` all or none are stored, within the limits of ``transact``. ``timeout``: for each
        request, which has up to some hundred keys.
        """
        given: Any = values
        if not isinstance(given, Mapping):
            return fail(WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}"))
        if atomic:
            stored = self._change_together(values, lambda key: Put(key, values[key], ttl, lease), timeout)
            return ensureDeferred(stored).addCallback(lambda _: None)
        return ensureDeferred(self._put_many(dict(values), ttl, lease, timeout))

    def delete_many(self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None) -> Deferred[int]:
        """Delete many keys. Fires with the number of those that existed. ``atomic`` and errors: as for put_many."""
        if atomic:
            return ensureDeferred(self._change_together(keys, Delete, timeout)).addCallback(sum)
        return ensureDeferred(self._delete_many(keys, timeout))

    def delete_prefix(self, prefix: str, *, everything: bool = False, timeout: float | None = None) -> Deferred[int]:
        """Delete all keys that begin with ``prefix``, without reading them. Fires with their number.

        The keys of each shard are deleted at one moment, so the call is atomic if the prefix contains a whole tag.
        Otherwise a failed call may have deleted the keys of some shards, and its error is then not ``definite``.
        The call can be repeated.

        Args:
            everything: allows the empty prefix, which deletes all keys of the store, also those of locks and queues.
            timeout: for each shard, until its leader has begun. It then limits how long the leader may be silent.
        """
        if prefix == "" and everything is not True:
            return fail(BadRequest("the empty prefix would delete all keys: pass everything=True if you want that"))
        return ensureDeferred(delete_prefixes(self, [prefix], timeout))

    def exists(self, key: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Fire with whether there is such a key, without reading its value; linearizable."""
        refused = check_key(key)
        if refused is not None:
            return fail(by_name(refused.error, refused.text))
        read = Transaction((), (Step(READ_STEP, str.__str__(key), lacks_values=True),))
        return self._router.read_steps(key, read, timeout).addCallback(lambda result: result.results[0] is not None)

    def touch(self, key: str, ttl: Seconds | None, *, timeout: float | None = None) -> Deferred[bool]:
        """Let a key expire ``ttl`` seconds from now; None: never. Fires with False if there is no such key.

        The value is written again, so a watch returns a change. The key does not end with a lease any more.
        """

        async def put_again(tx: Tx) -> bool:
            value = await tx.get(key, None)
            if value is not None:
                tx.put(key, value, ttl=ttl)
            return value is not None

        return ensureDeferred(self._transaction(put_again, timeout, key))

    def _overrides(self, name: str) -> bool:
        """Return whether a program has replaced a method. The calls on many keys must then use it for each key."""
        return getattr(getattr(self, name), "__func__", None) is not getattr(KeyCalls, name)

    async def _get_many(self, keys: Iterable[str], atomic: bool, timeout: float | None) -> dict[str, Any]:
        given = given_keys(keys)
        if atomic:
            found = await self._get_together([*given], timeout)
        elif self._overrides("get"):
            found = await for_each_key(given, lambda key: self.get(given[key], _ABSENT, timeout=timeout))
        else:
            found = await read_many(self._router, [*given], timeout)
        return {given[key]: value for key, value in found.items() if value is not _ABSENT}

    async def _put_many(
        self, values: dict[str, Any], ttl: Seconds | None, lease: AnyLease | None, timeout: float | None
    ) -> None:
        def put(key: str) -> Deferred[None]:
            return self.put(key, values[key], ttl=ttl, lease=lease, timeout=timeout)

        if self._overrides_keep_arguments or not self._overrides("put"):
            if ttl is not None and values:
                to_ms(ttl)
            if ttl is not None or lease is not None:  # ``put`` then accepts these types, too
                values = values | {key: bytes(each) for key, each in values.items() if isinstance(each, _BUFFERS)}
            values = await checked_changes(self._router, values, PUT, timeout)
        single = put if lease is not None or self._overrides("put") else None
        await BulkWriter(self._router, timeout, single).write_all(values, ttl)

    async def _delete_many(self, given: Iterable[str], timeout: float | None) -> int:
        keys: dict[str, Any] = dict.fromkeys(listed_keys(given))
        if self._overrides_keep_arguments or not self._overrides("delete"):
            keys = await checked_changes(self._router, keys, DELETE, timeout)
        single = partial(self.delete, timeout=timeout) if self._overrides("delete") else None
        return await BulkWriter(self._router, timeout, single).write_all(keys)

    async def _get_together(self, keys: list[str], timeout: float | None) -> dict[str, Any]:
        if not keys:
            return {}
        first, transaction, _ = encode_transaction((), [Get(key) for key in keys], (), self._router.value_bytes_max)
        found = (await self._router.read_steps(first, transaction, timeout)).results
        return {key: Entry(*entry).value for key, entry in zip(keys, found, strict=True) if entry is not None}

    async def _change_together(
        self, keys: Iterable[str], step_of: Callable[[str], AnyStep], timeout: float | None
    ) -> Sequence[Any]:
        steps = [step_of(key) for key in listed_keys(keys)]
        return (await self.transact((), steps, timeout=timeout)).results if steps else ()

    # Coordination.

    def watch(
        self,
        prefix: str = "",
        *,
        key: str | None = None,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
    ) -> KeyWatch:
        """Follow the changes of keys: ``async for change in clerk.watch("jobs/")``.

        Args:
            prefix, start, end: as for items.
            key: exactly this key, in place of those three.
            after: the ``position`` of a change, to continue after it; "": begin with the present state; None: with what
                changes from now on.

        Each change of a key is returned once and in order, also after a change of leader or a move of its shard. If the
        servers no longer have all changes, the present state is returned (``Change.resync``). Changes that are made
        meanwhile follow after it, except those of a key that was both created and deleted in that time.

        If the servers refuse the watch, ``started`` and the wait for the next change fail; with threads, only the
        latter. A watch that the program drops without closing it ends within two minutes.
        """
        if key is not None:
            if (refused := check_key(key)) is not None:
                raise by_name(refused.error, refused.text)
            if prefix or start is not None or end is not None:
                raise BadRequest("a watch of one key cannot have a prefix, a start or an end")
            prefix, end = key, key + "\0"
        return KeyWatch(self._watch_requests, prefix, start, end, after)

    def lock(
        self, name: str, *, ttl: Seconds = 10.0, wait: Seconds | None = None, timeout: float | None = None
    ) -> Lock:
        """Return a lock, which one client can hold at a time: ``async with clerk.lock("deploy") as lock``.

        Args:
            name: the same for all who exclude each other.
            ttl: seconds after which others get the lock if this client has died.
            wait: seconds to wait for the others, then LockHeld; None: without a limit.
            timeout: of each call to the servers, in seconds.

        Clients get it in the order in which they asked. ``lock.holders()`` shows them by host and process id.
        """
        prefix = queue_prefix("lock", name)
        return Lock(self, self._watch_requests, prefix, ttl, wait, self._router.process_name(), timeout=timeout)

    def semaphore(
        self,
        name: str,
        holders_max: int,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
    ) -> Lock:
        """Return a lock that ``holders_max`` clients can hold at a time.

        ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        if not isinstance(holders_max, int) or holders_max < 1:
            raise BadRequest("a semaphore must allow at least one holder")
        prefix = queue_prefix("semaphore", name)
        return Lock(self, self._watch_requests, prefix, ttl, wait, self._router.process_name(), holders_max, timeout)

    def election(
        self,
        name: str,
        value: str | bytes,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
    ) -> Lock:
        """Return a lock whose holder leads: ``async with clerk.election("scheduler", "node-7") as term``.

        ``value``: what ``leader`` tells others. ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        return Lock(self, self._watch_requests, queue_prefix("election", name), ttl, wait, value, timeout=timeout)

    def once(
        self,
        name: str,
        within: Seconds,
        value: str | bytes = "",
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
    ) -> Once:
        """Let one of many clients do something: ``async with clerk.once("nightly", 43200, "web-1") as job``.

        ``job.done_by`` is None for the client that has to do it; for the others, which wait until it is done, it is the
        ``value`` of that client. If the block ends without an error, nobody does it again ``within`` so many seconds of
        its beginning. After an error, or the death of the client, the next one does it.

        ``name``, ``ttl``, ``wait`` and ``timeout`` are those of ``lock``.
        """
        return Once(self, self._watch_requests, name, within, value, ttl, wait, timeout)

    def queue(self, name: str, *, ttl: Seconds = 10.0, attempts_max: int | None = None) -> JobQueue:
        """Return a queue of jobs, for any number of workers.

        ``await queue.put("…")`` adds a job. A worker does ``async for job in queue``, and for each ``async with job``,
        with the work in the block. A job whose worker fails, or dies, is done again by the next one.

        Args:
            name: the same for all who use this queue.
            ttl: seconds after which another worker gets the job of one that has died.
            attempts_max: the workers that use this object keep a job as failed when it has begun so often without
                being finished. None: they repeat it for ever.
        """
        return JobQueue(self, self._watch_requests, name, ttl, attempts_max)

    def live_dict(self, prefix: str = "") -> LiveDict:
        """Return the keys that begin with ``prefix`` as a dictionary that follows every change.

        ``async with clerk.live_dict("config/") as settings`` begins when it has all present keys. It fails with
        Unavailable if no server answers within the timeout of the Clerk, and with NotAuthorized if it would be empty
        and the user may not read the prefix.
        """
        return LiveDict(self.watch(prefix, after=""), self.timeout, partial(self._check_readable, prefix))

    async def _check_readable(self, prefix: str) -> None:
        if prefix and self._router.may_lack_rights:
            try:
                await Clerk.exists(self, prefix)
            except NotAuthorized as error:
                raise NotAuthorized(f"the keys that begin with {prefix!r} cannot be read: {error.text}") from None

    def leader(self, name: str, *, timeout: float | None = None) -> Deferred[Any]:
        """Fire with the value of the client that leads in the election ``name``, None if there is none."""
        try:
            prefix = queue_prefix("election", name)
        except KVError as error:
            return fail(error)
        return ensureDeferred(self._leader(prefix, timeout))

    async def _leader(self, prefix: str, timeout: float | None) -> Any:
        return next(iter((await read_holders(self._router, prefix, 1, timeout)).values), None)
