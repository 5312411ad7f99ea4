"""The Clerk, which adds multi-key calls and coordination primitives to the basic calls (calls/key_calls).

Multi-key calls are batched into a few requests per group (calls/bulk). With ``atomic``, they are one transaction.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, TypeForm, TypeVar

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
from twisted_kv.client.calls.snapshot_reads import read_values
from twisted_kv.client.calls.transactions import (
    AnyStep,
    Delete,
    Get,
    Put,
    encode_transaction,
    queue_prefix,
)
from twisted_kv.client.coordination.locks import Lock, read_holders
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.client.settings import CLIENT_SETTINGS, ClientSettings
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import BadRequest, KVError, WrongType, by_name
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.state_machine.operations import DELETE, PUT, check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    READ_STEP,
    Step,
    Transaction,
)
lazy from twisted_kv.client.coordination.job_queue import Job, JobQueue
lazy from twisted_kv.client.coordination.live_dict import LiveDict
lazy from twisted_kv.client.coordination.once import Once
lazy from twisted_kv.client.coordination.topics import Topic
lazy from twisted_kv.client.typed_clerk import TypedClerk

T = TypeVar("T")

_ABSENT: Final[Any] = sentinel("_ABSENT")
_BUFFERS: Final = (bytearray, memoryview)


class Clerk(KeyCalls):
    """A client of one cluster. Any number of calls can be in flight.

    Args:
        controllers: the Twisted client endpoint strings of one or more controllers.
        random: the source of session IDs and retry delays. Seed it from the system except in a simulation: two Clerks
            with the same IDs would get each other's results.
        network: the network to use. This object does not close it.
        caller: the user on whose behalf a server calls (state_machine/users). Servers overwrite it in client requests.
        own_cluster: returns the calling server's cluster ID, if it is known. No other cluster is then used.

    A subclass may override every method, even in the compiled build: the methods call each other through ``self``.

    Every call returns a Deferred. If it is cancelled, the call is not sent again, but an attempt that was already sent
    may still take effect, once. Every call can fail with

    - BadRequest or a subclass: the request is invalid; nothing happened;
    - OutcomeUnknown (never a get): the write took effect once or never, or will later;
    - Unavailable, Overloaded: it did not and will not take effect;
    - Closed: likewise, because this Clerk was closed;
    - NotAuthorized: the user does not have permission; nothing happened.
    """

    _overrides_keep_arguments = False
    """Whether a subclass's methods accept only the keys and values that this class accepts."""

    def __init__(
        self,
        controllers: Sequence[str],
        clock: IReactorTime,
        random: Random,
        network: INetwork,
        caller: str = "",
        own_cluster: Callable[[], str] = lambda: "",
        settings: ClientSettings = CLIENT_SETTINGS,
    ) -> None:
        arguments = controllers, clock, random, network, caller, own_cluster, lambda: self.timeout
        super().__init__(self._make_router(*arguments, settings))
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
        """The user on whose behalf a server calls, or "" for a client."""
        return self._router.caller

    @property
    def cluster(self) -> str:
        """The cluster's ID, or "" until it is known."""
        return self._router.cluster

    @property
    def is_closed(self) -> bool:
        """Whether the Clerk was closed."""
        return self._is_closing

    def close(self) -> Deferred[None]:
        """End all calls and release all leases and locks. Fires when the client has nothing left in the reactor.

        If the servers do not respond, this takes 2 to 4 s, and the leased keys remain until their leases expire.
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
        """Run a function that reads and writes any keys in one transaction, isolated from all other clients.

        Args:
            function: a function that takes a Tx and uses it to read and write. It is called again if a key that it read
                has changed in the meantime, so it should have no side effects. During such a retry, other writers of
                its keys wait for it.
            timeout: the total timeout for all attempts.

        Fires with the function's result once its writes are committed. If the function raises an exception, nothing is
        written. Fails with Conflict if no attempt succeeds in time. The limits of ``transact`` apply, but keys read by
        a scan do not count toward the limit on conditions.

        The timeout does not interrupt the function, but all later calls on its Tx fail with Unavailable. An attempt
        that is going to be retried may see an inconsistent set of values. If that keeps the function in a loop, a read
        raises Conflict.
        """
        return ensureDeferred(self._transaction(function, timeout))

    def update(
        self, key: str, function: Callable[[Any], Value | None], *, timeout: float | None = None
    ) -> Deferred[Any]:
        """Replace a value with ``function(value)`` atomically, retrying if another client changes the key first.

        The key keeps its time to live or lease.

        Args:
            function: a function that takes the current value, or None if the key does not exist. It returns the new
                value, or None to delete the key. It may be called more than once.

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
        """Read many keys. Fires with a dict of the keys that exist and their values.

        Each read is linearizable. With ``atomic``, all keys are read at a single point in time, and the limits of
        ``transact`` apply. ``timeout`` applies to each request of up to a few hundred keys.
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
        """Store many values: ``put_many({"a": "1", "b": "2"})``. ``ttl`` and ``lease`` work as for ``put``.

        Each value is stored exactly once. Nothing is stored if any key or value is invalid, or if the user does not
        have permission to write one of the keys. Other failures may leave some values stored. The error is then not
        ``definite``, and its message says how many were stored.

        With ``atomic``, either all values are stored or none are, and the limits of ``transact`` apply. ``timeout``
        applies to each request of up to a few hundred keys.
        """
        given: Any = values
        if not isinstance(given, Mapping):
            return fail(WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}"))
        if atomic:
            stored = self._change_together(values, lambda key: Put(key, values[key], ttl, lease), timeout)
            return ensureDeferred(stored).addCallback(lambda _: None)
        return ensureDeferred(self._put_many(dict(values), ttl, lease, timeout))

    def delete_many(self, keys: Iterable[str], *, atomic: bool = False, timeout: float | None = None) -> Deferred[int]:
        """Delete many keys. Fires with the number that existed. ``atomic`` and errors work as for ``put_many``."""
        if atomic:
            return ensureDeferred(self._change_together(keys, Delete, timeout)).addCallback(sum)
        return ensureDeferred(self._delete_many(keys, timeout))

    def delete_prefix(self, prefix: str, *, everything: bool = False, timeout: float | None = None) -> Deferred[int]:
        """Delete all keys that start with ``prefix``, without reading them. Fires with the number of keys deleted.

        The deletion is atomic within each shard, so the whole call is atomic if the prefix contains a complete tag.
        Otherwise, a failed call may have deleted the keys in some shards, in which case its error is not ``definite``.
        The call is safe to retry.

        Args:
            everything: whether to allow the empty prefix, which deletes every key in the store, including the keys of
                locks and queues.
            timeout: how long to wait for each shard's leader to start the deletion. After that, it limits how long the
                leader may be unresponsive.
        """
        if prefix == "" and everything is not True:
            return fail(BadRequest("the empty prefix would delete all keys: pass everything=True if you want that"))
        return ensureDeferred(delete_prefixes(self, [prefix], timeout))

    def exists(self, key: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Check whether a key exists, without reading its value. The check is linearizable."""
        refused = check_key(key)
        if refused is not None:
            return fail(by_name(refused.error, refused.text))
        read = Transaction((), (Step(READ_STEP, str.__str__(key), lacks_values=True),))
        return self._router.read_steps(key, read, timeout).addCallback(lambda result: result.results[0] is not None)

    def touch(self, key: str, ttl: Seconds | None, *, timeout: float | None = None) -> Deferred[bool]:
        """Set a key to expire in ``ttl`` seconds, or never if it is None. Fires with False if the key does not exist.

        The value is rewritten, so watches report a change. The key is detached from its lease.
        """

        async def put_again(tx: Tx) -> bool:
            value = await tx.get(key, None)
            if value is not None:
                tx.put(key, value, ttl=ttl)
            return value is not None

        return ensureDeferred(self._transaction(put_again, timeout, key))

    def typed(self, kind: TypeForm[T]) -> TypedClerk[T]:
        """Return a view of this Clerk that stores values of one type as JSON: ``users = clerk.typed(User)``.

        Args:
            kind: a dataclass, a msgspec Struct, a pydantic model, or another type that msgspec can decode, such as
                ``list[User]``.
        """
        return TypedClerk(self, kind)

    def _overrides(self, name: str) -> bool:
        """Return whether a method is overridden, in which case multi-key calls must call it for each key."""
        function = getattr(getattr(self, name), "__func__", None)
        return getattr(function, "instruments", function) is not getattr(KeyCalls, name)  # see twisted_kv/telemetry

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
        deadline = self._router.deadline_after(timeout)
        if (values := await read_values(self._router, self._router.hot_keys, keys, deadline)) is not None:
            return values
        found = (await self._router.read_steps(first, transaction, self._router.seconds_until(deadline))).results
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
        """Watch keys for changes: ``async for change in clerk.watch("jobs/")``.

        Args:
            prefix, start, end: the keys to watch, as for ``items``.
            key: a single key to watch, instead of a prefix or range.
            after: the ``position`` of the change to resume after, or "" to start with the current state. By default,
                the watch returns only future changes.

        Each change to a key is returned exactly once and in order, even across leader changes and shard moves. If the
        servers no longer have all the changes, the watch returns the current state instead (see ``Change.resync``).
        Changes made during this resync are returned after it, except for keys that were both created and deleted during
        it.

        If the servers reject the watch, both ``started`` and the wait for the next change fail. In the blocking API,
        only the wait fails. A watch that the program discards without closing it ends within two minutes.
        """
        if key is not None:
            if (refused := check_key(key)) is not None:
                raise by_name(refused.error, refused.text)
            if prefix or start is not None or end is not None:
                raise BadRequest("a watch of one key cannot have a prefix, a start or an end")
            prefix, end = key, key + "\0"
        return KeyWatch(self._watch_requests, prefix, start, end, after)

    def lock(
        self,
        name: str,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
        fence: bool = True,
    ) -> Lock:
        """Return a lock that only one client can hold at a time: ``async with clerk.lock("deploy") as lock``.

        Args:
            name: the lock's name. Clients that use the same name exclude each other.
            ttl: the number of seconds after which another client can acquire the lock if this client dies.
            wait: the number of seconds to wait for the lock before failing with LockHeld. By default, there is no
                limit.
            timeout: the timeout for each request to the servers, in seconds.
            fence: whether the lock protects the writes in its ``with`` block. If so, the writes that the block makes
                through this Clerk fail with LeaseLost once the lock is lost, and so does leaving the block.

        Clients acquire the lock in the order in which they requested it. ``lock.holders()`` identifies the holders by
        host and process ID.
        """
        prefix = queue_prefix("lock", name)
        return Lock(self, self._watch_requests, prefix, ttl, wait, self._router.process_name(), 1, timeout, fence)

    def semaphore(
        self,
        name: str,
        holders_max: int,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
        fence: bool = True,
    ) -> Lock:
        """Return a lock that up to ``holders_max`` clients can hold at a time.

        ``name``, ``ttl``, ``wait``, ``timeout`` and ``fence`` work as for ``lock``.
        """
        if not isinstance(holders_max, int) or holders_max < 1:
            raise BadRequest("a semaphore must allow at least one holder")
        prefix = queue_prefix("semaphore", name)
        return Lock(
            self, self._watch_requests, prefix, ttl, wait, self._router.process_name(), holders_max, timeout, fence
        )

    def election(
        self,
        name: str,
        value: str | bytes,
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
        fence: bool = True,
    ) -> Lock:
        """Return a lock whose holder is the leader: ``async with clerk.election("scheduler", "node-7") as term``.

        Other clients can read the leader's ``value`` with ``leader``. ``name``, ``ttl``, ``wait``, ``timeout`` and
        ``fence`` work as for ``lock``.
        """
        return Lock(self, self._watch_requests, queue_prefix("election", name), ttl, wait, value, 1, timeout, fence)

    def once(
        self,
        name: str,
        within: Seconds,
        value: str | bytes = "",
        *,
        ttl: Seconds = 10.0,
        wait: Seconds | None = None,
        timeout: float | None = None,
        fence: bool = True,
    ) -> Once:
        """Run a job on only one of many clients: ``async with clerk.once("nightly", 43200, "web-1") as job``.

        ``job.done_by`` is None for the client that should run the job. The other clients wait until the job is done,
        and then find that client's ``value`` in ``job.done_by``. If the block exits without an error, no client runs
        the job again for ``within`` seconds, counted from when it started. If the block raises an exception or the
        client dies, the next client runs the job.

        ``name``, ``ttl``, ``wait``, ``timeout`` and ``fence`` work as for ``lock``.
        """
        return Once(self, self._watch_requests, name, within, value, ttl, wait, timeout, fence)

    def queue(
        self,
        name: str,
        *,
        ttl: Seconds = 10.0,
        attempts_max: int | None = None,
        failed_ttl: Seconds | None = None,
        partitions: int | None = None,
    ) -> JobQueue[Any, Value]:
        """Return a job queue that any number of workers can share.

        ``await queue.put("…")`` adds a job. A worker iterates with ``async for job in queue``, and does each job's work
        inside ``async with job``. If the worker fails or dies, the next worker retries the job.

        Args:
            name: the queue's name. Clients that use the same name share the queue.
            ttl: the number of seconds after which a dead worker's job is given to another worker.
            attempts_max: the number of unsuccessful attempts after which workers that use this object mark a job as
                failed. By default, they retry it indefinitely.
            failed_ttl: the number of seconds for which the store keeps a job that such a worker marks as failed. By
                default, there is no limit.
            partitions: the minimum number of partitions, up to 128. Partitions spread a queue over several groups, but
                jobs are no longer delivered in order. The first call on the queue stores the number for all clients.
        """
        return JobQueue(self, self._watch_requests, name, ttl, attempts_max, failed_ttl, partitions)

    def topic(self, name: str, *, keep: Seconds | None = None) -> Topic[Any, Value]:
        """Return a durable log of events, which any number of readers get in the same order.

        ``await topic.publish("…")`` adds an event. A reader iterates with ``async for event in topic.consumer("a")``,
        and does each event's work inside ``async with event``.

        Args:
            name: the topic's name. Clients that use the same name share the topic.
            keep: the number of seconds for which this Clerk's events are kept, including the events of its
                transactions. Publishing stores it for clients that do not give one. A new topic keeps events for 7
                days.
        """
        return Topic(self, self._watch_requests, name, keep)

    def live_dict(self, prefix: str = "") -> LiveDict:
        """Return an automatically updated dictionary of the keys that start with ``prefix``.

        ``async with clerk.live_dict("config/") as settings`` enters its block once all existing keys are loaded. It
        fails with Unavailable if no server responds within the Clerk's timeout, and with NotAuthorized if the
        user does not have permission to read any key with the prefix.
        """
        return LiveDict(self.watch(prefix, after=""), self.timeout)

    def leader(self, name: str, *, timeout: float | None = None) -> Deferred[Any]:
        """Fire with the value that the leader published in the election ``name``, or None if there is no leader."""
        try:
            prefix = queue_prefix("election", name)
        except KVError as error:
            return fail(error)
        return ensureDeferred(self._leader(prefix, timeout))

    async def _leader(self, prefix: str, timeout: float | None) -> Any:
        return next(iter((await read_holders(self._router, prefix, 1, timeout)).values), None)


def router_of(subject: Router | Clerk | JobQueue | Job | Lock) -> Router:
    """Return the Router through which an object makes its calls."""
    if isinstance(subject, Router):
        return subject
    return subject._queue._router if isinstance(subject, Job) else subject._router
