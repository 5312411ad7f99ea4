"""Executes the commands of one user on one shard, in their order and many at a time.

The commands that have arrived, from all connections, run on one view (redis/view). The keys that they need are read,
and their changes are written by one transaction. If somebody else has changed one of these keys meanwhile, all of this
is repeated. No reply is returned before the transaction has succeeded.

A key whose deadline has passed is deleted before any command sees it, on the condition that it is unchanged. Otherwise
another server could still extend its deadline after this one has replied that it is absent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.client.calls.transactions import check_size
from twisted_kv.client.clerk import Clerk
from twisted_kv.constants import CALL_TIMEOUT_SECONDS, ENTRY_BYTES_MAX
from twisted_kv.entry import Entry
from twisted_kv.errors import BadRequest, NotAuthorized, OutcomeUnknown, Unavailable, ValueTooLarge
from twisted_kv.redis.replies import RedisError, Reply, translated
from twisted_kv.redis.shard_reads import ShardReads
from twisted_kv.redis.stored_keys import from_stored, to_stored
from twisted_kv.redis.view import KEYS_MAX, Found, View
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTIONS

STREAK_MAX: Final = 8
"""After so many transactions in a row that have changed the same key, the queue pauses for twice the time of the last
one. Otherwise the transactions of other servers on this key could fail for ever."""
PAUSE_SECONDS_MAX: Final = 0.2


class QueuedCommand:
    """A command that is executed atomically: ``run(view, *arguments)`` returns its reply, or raises a RedisError.

    It can run several times, so it may change nothing but the view. ``keys`` are all that it can use.
    """

    __slots__ = ("arguments", "keys", "run")

    def __init__(self, run: Callable[..., Reply], arguments: Sequence[Any], keys: Sequence[str] = ()) -> None:
        self.run = run
        self.arguments = arguments
        self.keys = keys

    def reply(self, view: View) -> Reply:
        """Run it."""
        try:
            return self.run(view, *self.arguments)
        except RedisError as error:
            return error.with_traceback(None)


class Replies:
    """Collects the replies of several jobs. In place of a reply there can be an exception that is no RedisError.

    Args:
        on_cancelled: called when ``done`` is cancelled. Then the jobs are not executed, unless it is too late.
        whole: the replies of which these are a part.

    Attributes:
        done: fires with the list when it is complete.
        deadline: the jobs must begin before this time of the clock.
    """

    def __init__(
        self, count: int, deadline: float, on_cancelled: Callable[[], None], whole: Replies | None = None
    ) -> None:
        self._replies: list[Reply] = [None] * count
        self._missing = count
        self._on_cancelled = on_cancelled
        self._whole = whole
        self._is_cancelled = False
        self.deadline = deadline
        self.done: Deferred[list[Reply]] = Deferred(self._cancel)

    @property
    def is_cancelled(self) -> bool:
        """Whether nobody waits for the replies any more."""
        return self._is_cancelled if self._whole is None else self._whole.is_cancelled

    def set(self, place: int, reply: Reply) -> None:
        """Store a reply."""
        self._replies[place] = reply
        self._missing -= 1
        if not self._missing and not self._is_cancelled:
            self.done.callback(self._replies)

    def _cancel(self, _: Deferred[list[Reply]]) -> None:
        self._is_cancelled = True
        self._on_cancelled()


_Queued = tuple[QueuedCommand, Replies, int]


class ShardQueue:
    """The queue.

    Args:
        own_clerk: returns a Clerk with the rights of the server; a user who may only read cannot delete expired keys.
        reads: reads entries.
        shard: its number.
        now: returns the ms since 1970.
        start_soon: called when jobs wait; ``start`` must follow.
    """

    def __init__(
        self,
        clerk: Clerk,
        own_clerk: Callable[[], Clerk],
        reads: ShardReads,
        shard: int,
        clock: IReactorTime,
        now: Callable[[], int],
        start_soon: Callable[[ShardQueue], None],
    ) -> None:
        self._clerk = clerk
        self._own_clerk = own_clerk
        self._reads = reads
        self._shard = shard
        self._clock = clock
        self._now = now
        self._start_soon = start_soon
        self._waiting: deque[_Queued] = deque()
        self._batch: list[_Queued] = []
        self._committing: Deferred[Any] | None = None
        self._jobs_max = KEYS_MAX
        self._deadline = 0.0
        self._is_running = False
        self._streak = 0
        self._streak_keys: set[str] = set()
        self._paused_until = 0.0

    def add(self, job: QueuedCommand, replies: Replies, place: int) -> None:
        """Queue a job whose reply belongs at this place."""
        self._waiting.append((job, replies, place))
        if not self._is_running:
            self._is_running = True
            self._start_soon(self)

    def start(self) -> None:
        """Execute the next jobs. This runs for every few commands, so it uses callbacks, which cost less."""
        now = self._clock.seconds()
        if now < self._paused_until:
            self._clock.callLater(self._paused_until - now, self.start)
        else:
            self._take_batch(now)
            self._deadline = now + CALL_TIMEOUT_SECONDS
            self._attempt(({}, True, self._now()))

    def withdraw_cancelled(self) -> None:
        """Take back a write that still waits for a leader, if some of its jobs were cancelled.

        A write that may have been executed is sent again to learn its outcome, unless nobody waits for that.
        """
        if self._committing is not None and all(replies.is_cancelled for _, replies, _ in self._batch):
            self._committing.cancel()
        elif self._committing is not None and self._has_cancelled_jobs():
            self._clerk._calls.withdraw(self._committing)

    def _has_cancelled_jobs(self) -> bool:
        return any(replies.is_cancelled for _, replies, _ in self._batch)

    def _take_batch(self, now: float) -> None:
        batch, waiting, keys = self._batch, self._waiting, 0
        while waiting and len(batch) < self._jobs_max:
            job, replies, place = queued = waiting.popleft()
            keys += len(job.keys)
            if batch and keys > KEYS_MAX:
                waiting.appendleft(queued)
                break
            if replies.deadline > now:
                batch.append(queued)
            else:
                replies.set(place, translated(Unavailable("earlier commands on this shard took too long")))

    def _attempt(self, read: tuple[Found, bool, int]) -> None:
        """Run the batch on the keys that were read, and write its changes."""
        found, is_snapshot, now = read
        view = View(found, now)
        self._batch = [queued for queued in self._batch if not queued[1].is_cancelled]
        try:
            results = [job.reply(view) for job, _, _ in self._batch]
            view.check_size()
            if not view.is_complete:
                self._read_again(view)
            elif not view.changes and (is_snapshot or not view.used):
                self._on_executed(results)
            else:
                began = self._clock.seconds()
                self._committing = committing = self._commit(view)
                committing.addCallback(self._on_committed, view, results, began).addErrback(self._on_failed)
        except Exception:
            self._on_failed(Failure())

    def _read_again(self, view: View) -> None:
        if self._clock.seconds() >= self._deadline:
            raise Unavailable("others changed these keys all the time")
        ensureDeferred(self.read(view.needed)).addCallbacks(self._attempt, self._on_failed)

    def _commit(self, view: View) -> Deferred[Any]:
        """Write the changes, if there are any. Fires with the encoded result of the transaction; None after a put."""
        key = next(iter(view.changes or view.used))
        item = view.changes.get(key)
        if len(view.changes) == 1 and not view.used and item is not None and not item.deadline:
            return self._clerk.put(key, to_stored(item))
        encoded = TRANSACTIONS.encode(view.transaction())
        check_size(len(encoded))
        if len(encoded) > ENTRY_BYTES_MAX and len(self._batch) > 1:
            raise ValueTooLarge("too much for one entry of the log")
        return self._clerk._begin(TRANSACT, key, encoded, None, None)

    def _on_committed(self, encoded: Any, view: View, results: list[Reply], began: float) -> None:
        if view.has_succeeded(encoded):
            self._count_streak(view, began)
            self._on_executed(results)
        else:
            self._streak_keys = set()
            self._read_again(view)

    def _on_executed(self, results: list[Reply]) -> None:
        self._jobs_max = min(2 * self._jobs_max, KEYS_MAX)
        for number, (_, replies, place) in enumerate(self._end_batch()):
            replies.set(place, results[number])

    def _on_failed(self, failure: Failure) -> None:
        error: Any = failure.value
        if isinstance(error, (Unavailable, CancelledError)) and self._has_cancelled_jobs():
            # Nothing of the other jobs was written, so they are tried again without the cancelled ones.
            self._waiting.extendleft([queued for queued in reversed(self._batch) if not queued[1].is_cancelled])
            self._end_batch()
        elif not isinstance(error, (BadRequest, NotAuthorized)):
            # A write with an unknown outcome could take effect after later commands of its connection.
            later, self._waiting = self._waiting, deque()
            _fail(self._end_batch(), error)
            _fail(later, Unavailable("an earlier command on this shard has failed"))
        elif len(self._batch) == 1:
            _fail(self._end_batch(), error)
        else:
            # Find the job that is refused, by halving.
            self._jobs_max = len(self._batch) // 2
            self._waiting.extendleft(reversed(self._batch))
            self._end_batch()

    def _end_batch(self) -> list[_Queued]:
        """Return the batch, and go on with the jobs that wait."""
        batch, self._batch, self._committing = self._batch, [], None
        self._is_running = bool(self._waiting)
        if self._is_running:
            self._start_soon(self)
        return batch

    async def read(self, keys: Sequence[str]) -> tuple[Found, bool, int]:
        """Return some keys, whether they are of one moment, and a time at which none of them has expired."""
        # The time of a view is before its read, so that no key expires between two commands of a MULTI.
        now = self._now()
        while True:
            found, is_snapshot = await self._read_stored(keys)
            expired = {key: each for key, each in found.items() if each[1] is not None and each[1].has_expired(now)}
            if not expired:
                return found, is_snapshot, now
            await self._delete_if_unchanged(expired)

    async def _read_stored(self, keys: Sequence[str]) -> tuple[Found, bool]:
        fields = await self._reads.read(keys, [self._shard] * len(keys))
        if fields is not None:
            entries = [each and Entry(*each) for each in fields]
        else:
            ended: Any = await DeferredList([self._clerk.entry(key) for key in keys], consumeErrors=True)
            entries = [result if succeeded else result.raiseException() for succeeded, result in ended]
        found = {
            key: (0, None) if entry is None else (entry.revision, from_stored(entry.value))
            for key, entry in zip(keys, entries, strict=True)
        }
        return found, fields is not None or len(keys) == 1

    async def _delete_if_unchanged(self, found: Found) -> None:
        view = View({key: (revision, None) for key, (revision, _) in found.items()}, 0)
        for key in found:
            view.get(key)
            view.delete(key)
        try:
            await self._own_clerk()._begin(TRANSACT, view.used[0], TRANSACTIONS.encode(view.transaction()), None, None)
        except OutcomeUnknown as error:
            raise Unavailable(f"an expired key could not be deleted: {error.text}") from None

    def _count_streak(self, view: View, began: float) -> None:
        self._streak += 1
        self._streak_keys = {key for key in view.changes if key in self._streak_keys}
        if not self._streak_keys:
            self._streak, self._streak_keys = 1, set(view.changes)
        elif self._streak % STREAK_MAX == 0:
            now = self._clock.seconds()
            self._paused_until = now + min(2 * (now - began), PAUSE_SECONDS_MAX)


def _fail(jobs: Sequence[_Queued], error: Exception) -> None:
    for _, replies, place in jobs:
        replies.set(place, translated(error))
