"""``Clerk.transaction``: runs a function, and commits its writes if the keys that it has read are still unchanged.

The asyncio and blocking clients run the function themselves, and use ``attempts.Attempts`` for everything else.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from inspect import isasyncgenfunction, isawaitable, iscoroutine, isgeneratorfunction
from itertools import chain
from operator import call
from typing import Any, NamedTuple, Protocol, TypeVar, cast

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed

from twisted_kv.client.batching.pending_calls import plain_text
from twisted_kv.client.calls.attempts import Attempts, too_many_conflicts
from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.key_scans import KeyIterator, KeyScan, PageRequest
from twisted_kv.client.calls.leases import AnyLease, Seconds
from twisted_kv.client.calls.lock_blocks import Fence
from twisted_kv.client.calls.new_counters import counter_keys, expand_counters
from twisted_kv.client.calls.transactions import AnyStep, Append, Delete, Enqueue, Increment, Publish, Put
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.budget import CROSS_GROUP_WRITES
from twisted_kv.errors import BadRequest, KVError, LeaseLost, Unavailable, WrongType
from twisted_kv.state_machine.rows import Value

T = TypeVar("T")


class JobFence(NamedTuple):
    """Describes how a transaction checks that a worker still owns a job, and then finishes the job.

    See client/coordination/job_claim.

    Attributes:
        key: the job's worker key, which exists while the worker's lease lasts.
        token: the revision that ``key`` has while the worker owns the job, or 0 if the lease has ended.
        steps: the steps that finish the job if ``key`` still has that revision.
        keys: the keys to read if ``key`` no longer has that revision.
        steps_given: takes the entries of ``keys``, and returns the steps that finish the job, or None if the worker has
            lost the job.
        lost: the error message to use if the job is lost.
        on_commit: called in the Clerk's reactor after the commit.
    """

    key: str
    token: int
    steps: Sequence[AnyStep | Enqueue]
    keys: Sequence[str]
    steps_given: Callable[[Mapping[str, Entry | None]], Sequence[AnyStep | Enqueue] | None]
    lost: str
    on_commit: Callable[[], None]


class Held(Protocol):
    """A lock or job from any kind of Clerk."""

    @property
    def token(self) -> int: ...


class Consumed(Protocol):
    """A consumer's event from any kind of Clerk."""

    @property
    def attempt(self) -> int: ...


class TransactionWrites:
    """Collects a transaction's writes, and executes them together once its function has returned.

    Args:
        run: calls a function in the Clerk's reactor, and returns the result in the form that this kind of Clerk uses.
    """

    def __init__(self, attempts: Attempts, run: Callable[[Callable[[], Deferred[Any]]], Any] = call) -> None:
        self._attempts = attempts
        self._attempt = attempts.present
        self._run = run
        self._has_ended = False
        self._fences: list[Fence] = []
        self._job_fences: list[JobFence] = []
        # The events to finish, by their consumer (client/coordination/topic_consumer).
        self._events: dict[Any, list[Any]] = {}
        self._after_commit: list[Callable[[], object]] = []

    def put(
        self,
        key: str,
        value: Value,
        *,
        ttl: Seconds | None = None,
        lease: AnyLease | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Store a value. ``ttl``, ``lease`` and ``keep_ttl`` work as for ``Clerk.put``."""
        self._add(Put(key, value, ttl, lease, keep_ttl))

    def append(self, key: str, value: Value) -> None:
        """Append to a value, creating the key if it does not exist."""
        self._add(Append(key, value))

    def delete(self, key: str) -> None:
        """Delete a key."""
        self._add(Delete(key))

    def increment(self, key: str, by: int = 1, *, ttl: Seconds | None = None) -> None:
        """Add to a number. This cannot cause a conflict unless the function also reads the key.

        ``ttl`` works as for ``Clerk.increment``. Passing it counts as reading the key.
        """
        self._add(Increment(key, by, ttl))

    def enqueue(
        self, queue: str, value: Value, *, delay: Seconds = 0.0, id: str | None = None, priority: int = 0
    ) -> None:
        """Add a job to the named queue. ``delay``, ``id`` and ``priority`` work as for ``JobQueue.put``."""
        self._add(Enqueue(queue, value, delay, id, priority))

    def publish(self, topic: str, value: Value, *, keep: Seconds | None = None) -> None:
        """Add an event to the named topic. ``keep`` works as for ``Clerk.topic``.

        The event gets its number at the commit, so this cannot cause a conflict.
        """
        self._add(self._attempts._clerk._topic_keeps.complete(Publish(topic, value, keep)))

    def finish(self, job: Held | Consumed) -> None:
        """Finish a job or a consumer's event atomically with the transaction's writes, so they apply exactly once.

        If it has been redelivered, canceled or cleared, the transaction fails with LeaseLost and changes nothing.
        """
        if (consumer := getattr(event := getattr(job, "wrapped", job), "topic_consumer", None)) is not None:
            self._check_running()
            self._events.setdefault(consumer, []).append(event)
        else:
            self._job_fences.append(self._fence_of(job, "job_fence", "finish takes a job or a consumer's event"))

    def require(self, lock: Held) -> None:
        """Commit only if this client still holds the given lock, semaphore or election.

        Otherwise, the transaction fails with LeaseLost and changes nothing.
        """
        self._fences.append(self._fence_of(lock, "_lock_fence", "require takes a lock that was acquired"))

    def add_step(self, step: AnyStep | Enqueue, after_commit: Callable[[], object]) -> None:
        """Add a write, and call ``after_commit`` if this attempt commits, in the transaction function's thread."""
        self._add(step)
        self._after_commit.append(after_commit)

    def _fence_of(self, held: object, method: str, expected: str) -> Any:
        self._check_running()
        make = getattr(getattr(held, "wrapped", held), method, None)
        if make is None:
            raise WrongType(f"{expected}, not this {type(held).__name__}")
        return make()

    def _read_page(self, request: PageRequest, timeout: None = None) -> Any:
        """Read the next page of a scan. ``run`` converts the result to the form that this kind of Clerk uses."""
        return self._request(lambda: self._attempts.read_page(self._attempt, request))

    def _request(self, begin: Callable[[], Awaitable[T]]) -> Deferred[T]:
        """Run a read in the Clerk's reactor. For other kinds of Clerk, ``run`` converts the Deferred."""

        async def request() -> T:
            self._check_running()
            return await begin()

        return cast("Deferred[T]", self._run(lambda: ensureDeferred(request())))

    def _end(self, commits: bool) -> Any:
        """End this attempt, committing its writes if ``commits`` is true.

        The result is True if the attempt's reads were still valid, or False if the function must run again. ``run``
        converts the result to the form that this kind of Clerk uses.
        """
        self._has_ended = True
        return self._run(lambda: ensureDeferred((self._conclude_events if self._events else self._conclude)(commits)))

    async def _conclude_events(self, commits: bool) -> bool:
        """Like ``_conclude``. If the transaction fails, its consumers deliver the unfinished events again."""
        has_failed = True
        try:
            is_over = await self._conclude(commits)
            has_failed = is_over and not commits
            return is_over
        finally:
            for consumer in self._events if has_failed else ():
                consumer.restart()

    async def _conclude(self, commits: bool) -> bool:
        attempts, attempt = self._attempts, self._attempt
        try:
            if commits:
                await self._prepare_commit()
        except KVError:  # as if the function had raised it
            if await attempts.end(attempt, commits=False):
                raise
        else:
            if await attempts.end(attempt, commits):
                for fence in self._job_fences if commits else ():
                    fence.on_commit()
                return True
        try:
            self._check_fences(attempts.present.fetched)
        except LeaseLost:
            if attempts.present.turn is not None:
                attempts.present.turn.end()
            raise
        return False

    async def _prepare_commit(self) -> None:
        """Expand jobs and counters into ordinary steps, and make the commit depend on the required locks and jobs."""
        attempts, attempt = self._attempts, self._attempt
        if keys := listed_keys(counter_keys(attempt.steps)):
            await attempts.read(attempt, keys)
            exists = {key: attempt.entries[key] is not None for key in keys}
            attempt.steps = [*chain(*expand_counters(attempt.steps, exists))]
        self._job_fences += [consumer.fence(events) for consumer, events in self._events.items()]
        for steps in [await self._steps_to_finish(fence) for fence in self._job_fences]:
            for step in steps:
                attempt.add(step)
        if any(isinstance(step, Enqueue) for step in attempt.steps):
            deadline = attempts._budget.deadline
            jobs = await attempts._clerk._prepare_jobs(attempt.steps, deadline)
            with jobs.explaining_denial():
                found = await attempts.read(attempt, keys) if (keys := [*jobs.id_keys, *jobs.layouts]) else {}
            attempt.is_invalid |= await jobs.correct_layouts(found, deadline)
            attempt.steps = [*chain(*jobs.expand(attempt.steps, found))]
        if self._fences and not attempt.steps:  # without writes, there may be no commit to check the fences
            await attempts.read(attempt, [fence.key for fence in self._fences])
        for key, token, _ in self._fences:
            # Assuming that the key is unchanged saves a request. If it has changed, the commit fails with a conflict.
            attempt.entries.setdefault(key, attempt.fetched.get(key) or Entry(key, "", token, token, 1))
        self._check_fences(attempt.entries)

    async def _steps_to_finish(self, fence: JobFence) -> Sequence[AnyStep | Enqueue]:
        """Return the steps that finish a job, or raise LeaseLost if the worker has lost the job.

        The keys that show that the worker owns the job are added to the read set, so that the commit checks them.
        """
        attempt, (key, token, *_) = self._attempt, fence
        known = attempt.entries.get(key, attempt.fetched.get(key, Entry(key, "", token, token, 1)))
        if known is not None and known.revision == token != 0:
            attempt.entries[key] = known
            return fence.steps
        await self._attempts.read(attempt, fence.keys)
        if (steps := fence.steps_given(attempt.entries)) is None:
            raise _lease_lost(fence.lost)
        return steps

    def _check_fences(self, entries: Mapping[str, Entry | None]) -> None:
        for key, token, lost in self._fences:
            if not token or (key in entries and getattr(entries[key], "created", None) != token):
                raise _lease_lost(lost)

    def _report_commit(self) -> None:
        for function in self._after_commit:
            function()

    def _add(self, step: AnyStep | Enqueue) -> None:
        self._check_running()
        self._attempts.timeout()
        self._attempt.add(step)

    def _check_running(self) -> None:
        if self._has_ended:
            raise BadRequest("this transaction has ended: use it only until its function returns")


class Tx(TransactionWrites):
    """The object that ``Clerk.transaction`` passes to its function. Reads see the transaction's earlier writes."""

    # The other Clerks' Tx classes borrow these methods, so the methods may use only TransactionWrites.

    def get(self, key: str, default: Any = "") -> Deferred[Any]:
        """Read the value of a key, or ``default`` if the key does not exist."""

        async def read() -> Any:
            return (await self._attempts.read(self._attempt, listed_keys([key]))).get(key, default)

        return self._request(read)

    def exists(self, key: str) -> Deferred[bool]:
        """Check whether a key exists."""

        async def read() -> bool:
            return bool(await self._attempts.read(self._attempt, listed_keys([key])))

        return self._request(read)

    def get_many(self, keys: Iterable[str]) -> Deferred[dict[str, Any]]:
        """Read many keys at once. Fires with a dict of the keys that exist and their values."""

        async def read() -> dict[str, Any]:
            given = given_keys(keys)
            return {given[key]: value for key, value in (await self._attempts.read(self._attempt, [*given])).items()}

        return self._request(read)

    def items(
        self,
        prefix: str,
        *,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> KeyIterator[tuple[str, Any]]:
        """Iterate over keys and values in key order: ``async for key, value in tx.items("booking/{ann}/")``.

        The prefix must contain a complete tag. ``start``, ``end``, ``after``, ``reverse`` and ``limit`` work as for
        ``Clerk.items``. The transaction is retried if another client adds, changes or deletes a key in the part of the
        range that was read.
        """
        scan = KeyScan("items", prefix, start, end, reverse, limit, self._attempts.settings, after)
        return KeyIterator(self._read_page, scan, None)

    def keys(
        self,
        prefix: str,
        *,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> KeyIterator[str]:
        """Iterate over keys in order, like ``items``. A change to their values does not cause a conflict."""
        scan = KeyScan("keys", prefix, start, end, reverse, limit, self._attempts.settings, after)
        return KeyIterator(self._read_page, scan, None)

    def count(self, prefix: str, *, start: str | None = None, end: str | None = None) -> Deferred[int]:
        """Count keys without reading them. The arguments work as for ``items``. Fires with the count.

        This read causes a retry only if the count changes.
        """
        request = KeyScan("keys", prefix, start, end, False, None).request
        return self._request(lambda: succeed(0) if request is None else self._attempts.count(self._attempt, request))


TxFunction = Callable[[Tx], Awaitable[T]]


def begin_attempts(clerk: KeyCalls, function: object, timeout: float | None, key: str | None = None) -> Attempts:
    """Start a transaction, and return the Attempts object that tracks its retries.

    ``key`` is given for an update of a single key. If every attempt conflicts, such an update fails with Unavailable
    instead of Conflict.
    """
    check_function(function)

    def give_up(attempts: int, contended: Sequence[str]) -> KVError:
        if key is None:
            return too_many_conflicts(attempts, contended)
        return Unavailable(f"other clients changed {key!r} during every attempt, until the call timed out; try again")

    code: Any = getattr(getattr(function, "func", function), "__code__", type(function))  # unwraps a partial
    return Attempts(
        clerk, clerk._router.deadline_after(timeout), code, give_up, CROSS_GROUP_WRITES if key is None else 1
    )


async def run_attempts(make: Callable[[], TransactionWrites], function: Callable[[Any], Any]) -> Any:
    """Run a transaction function, and retry it until the data that it read is still unchanged when it ends."""
    while True:
        attempt = make()
        try:
            result = function(attempt)
            if isawaitable(result):
                result = await result
        except CancelledError:
            raise
        except Exception:
            if await attempt._end(commits=False):
                raise
        else:
            if await attempt._end(commits=True):
                attempt._report_commit()
                return result


def run_blocking_attempts(make: Callable[[], TransactionWrites], function: Callable[[Any], T]) -> T:
    """Like ``run_attempts``, but for attempts whose requests block."""
    while True:
        attempt = make()
        try:
            result = function(attempt)
        except Exception:
            if attempt._end(commits=False):
                raise
            continue
        if iscoroutine(result):
            result.close()
            raise WrongType("the function of a blocking Clerk must not be async; twisted_kv.asyncio takes those")
        if attempt._end(commits=True):
            attempt._report_commit()
            return result


def _lease_lost(text: str) -> LeaseLost:
    return LeaseLost(f"{text}; the transaction has changed nothing")


def read_again_with(tx: TransactionWrites, key: str, read_entry: Callable[..., Entry | None]) -> Any:
    """Reread a key with a Clerk subclass's blocking ``entry`` method, and return the value that the attempt sees.

    The new entry is ignored if the method returns an entry for a different key.
    """
    entry, key = read_entry(key, timeout=tx._attempts.timeout()), plain_text(key)
    if entry is not None and entry.key == key:
        tx._attempt.entries[key] = entry
    return tx._attempt.value_of(key)


def store_update(tx: TransactionWrites, key: str, old: Any, function: Callable[[Any], Any]) -> Any:
    """Apply the function of ``Clerk.update`` to a value, then write and return the result."""
    new = function(old)
    if iscoroutine(new):
        new.close()
        raise WrongType("the function of an update must not be async: it returns the new value")
    if new is not None:
        tx.put(key, new, keep_ttl=True)
    elif old is not None:
        tx.delete(key)
    return new


def check_function(function: object) -> None:
    """Raise WrongType unless this is a valid transaction function."""
    if not callable(function):
        raise WrongType(f"transaction takes a function, not {type(function).__name__}: it may have to call it again")
    if isgeneratorfunction(function) or isasyncgenfunction(function):
        raise WrongType("the function of a transaction contains yield, so a call would not run it; use await")


def listed_keys(keys: Iterable[str]) -> list[str]:
    """Return the distinct keys of an iterable as plain strings. Raises the same errors as ``given_keys``."""
    return [*given_keys(keys)]


def given_keys(keys: Iterable[str]) -> dict[str, str]:
    """Return a dict from each key as a plain str to the key as it was given, such as an enum member.

    Raises:
        WrongType: ``keys`` is not an iterable, or is a single key.
    """
    if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
        raise WrongType(f"keys are given as a list or another iterable, not {type(keys).__name__}")
    try:
        return {plain_text(key): key for key in keys}
    except TypeError as error:
        if "unhashable" not in str(error):
            raise
        raise WrongType(f"a key is text: {error}") from None
