"""Executes the commands of one user on one shard, in their order and many at a time.

The commands that have arrived, from all connections, run on one view (redis/view). The keys that they need are read,
and their changes are written by one transaction. If somebody else has changed one of these keys meanwhile, all of this
is repeated. No reply is returned before the transaction has succeeded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.transactions import check_size
from twisted_kv.constants import CALL_TIMEOUT_SECONDS, ENTRY_BYTES_MAX
from twisted_kv.errors import BadRequest, NotAuthorized, Unavailable, ValueTooLarge
from twisted_kv.redis.replies import RedisError, Reply, translated
from twisted_kv.redis.shard_reads import ShardReads
from twisted_kv.redis.stored_keys import from_stored, to_stored
from twisted_kv.redis.view import KEYS_MAX, Found, View
from twisted_kv.state_machine.commands import Entry
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACTION_RESULTS, TRANSACTIONS

STREAK_MAX: Final = 8
"""After so many transactions in a row that have changed the same key, the queue pauses for twice the time of the last
one. Otherwise the transactions of other servers on this key could fail for ever."""
PAUSE_SECONDS_MAX: Final = 0.2

_AFTER_FAILURE: Final = "an earlier command on this shard has failed"


class Job:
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

    Attributes:
        done: fires with the list when it is complete.
        deadline: the jobs must begin before this time of the clock.
    """

    def __init__(self, count: int, deadline: float) -> None:
        self._replies: list[Reply] = [None] * count
        self._missing = count
        self.deadline = deadline
        self.done: Deferred[list[Reply]] = Deferred()

    def set(self, place: int, reply: Reply) -> None:
        """Store a reply."""
        self._replies[place] = reply
        self._missing -= 1
        if not self._missing:
            self.done.callback(self._replies)


_Queued = tuple[Job, Replies, int]


class ShardQueue:
    """The queue.

    Args:
        reads: reads entries.
        shard: its number.
        now: returns the ms since 1970.
    """

    def __init__(
        self, clerk: Clerk, reads: ShardReads, shard: int, clock: IReactorTime, now: Callable[[], int]
    ) -> None:
        self._clerk = clerk
        self._reads = reads
        self._shard = shard
        self._clock = clock
        self._now = now
        self._waiting: deque[_Queued] = deque()
        self._is_running = False
        self._streak = 0
        self._streak_keys: set[str] = set()
        self._paused_until = 0.0

    def add(self, job: Job, replies: Replies, place: int) -> bool:
        """Queue a job whose reply belongs at this place; return whether ``start`` must be called."""
        self._waiting.append((job, replies, place))
        was_running, self._is_running = self._is_running, True
        return not was_running

    def start(self) -> None:
        """Execute jobs until none is left."""
        ensureDeferred(self._run())

    async def _run(self) -> None:
        while self._waiting:
            if (pause := self._paused_until - self._clock.seconds()) > 0:
                await deferLater(self._clock, pause)
            if batch := self._take_batch():
                await self._settle(batch)
        self._is_running = False

    def _take_batch(self) -> list[_Queued]:
        batch: list[_Queued] = []
        waiting, keys, now = self._waiting, 0, self._clock.seconds()
        while waiting:
            job, replies, place = waiting[0]
            keys += len(job.keys)
            if batch and keys > KEYS_MAX:
                break
            if replies.deadline > now:
                batch.append(waiting.popleft())
            else:
                waiting.popleft()
                replies.set(place, translated(Unavailable("earlier commands on this shard took too long")))
        return batch

    async def _settle(self, batch: list[_Queued]) -> bool:
        """Execute jobs and store their replies; return False if later ones must not be executed."""
        try:
            results = await self._execute([job for job, _, _ in batch])
        except (BadRequest, NotAuthorized) as refusal:
            if len(batch) == 1:
                results = [translated(refusal)]
            else:
                # Find the job that is refused, by halving.
                middle = len(batch) // 2
                if await self._settle(batch[:middle]):
                    return await self._settle(batch[middle:])
                _fail(batch[middle:], Unavailable(_AFTER_FAILURE))
                return False
        except Exception as error:
            # A write with an unknown outcome could take effect after later commands of its connection.
            later, self._waiting = self._waiting, deque()
            _fail(batch, error)
            _fail(later, Unavailable(_AFTER_FAILURE))
            return False
        for (_, replies, place), result in zip(batch, results, strict=True):
            replies.set(place, result)
        return True

    async def _execute(self, jobs: Sequence[Job]) -> list[Reply]:
        deadline = self._clock.seconds() + CALL_TIMEOUT_SECONDS
        found: Found = {}
        is_snapshot = True
        while True:
            view = View(found, self._now())
            results = [job.reply(view) for job in jobs]
            view.check_size()
            if view.is_complete and ((is_snapshot and not view.changes) or await self._commit(view, len(jobs))):
                return results
            if self._clock.seconds() >= deadline:
                raise Unavailable("others changed these keys all the time")
            found, is_snapshot = await self.read([*dict.fromkeys([*found, *view.used])])

    async def read(self, keys: Sequence[str]) -> tuple[Found, bool]:
        """Return some keys, and whether they are of one moment."""
        # Before the read: afterwards a key could count as expired whose time to live has been extended meanwhile.
        now = self._now()
        fields = await self._reads.read(keys, [self._shard] * len(keys))
        if fields is not None:
            entries = [each and Entry(*each) for each in fields]
        else:
            ended: Any = await DeferredList([self._clerk.entry(key) for key in keys], consumeErrors=True)
            entries = [result if succeeded else result.raiseException() for succeeded, result in ended]
        found = {
            key: (0, None) if entry is None else (entry.revision, from_stored(entry.value, now))
            for key, entry in zip(keys, entries, strict=True)
        }
        return found, fields is not None or len(keys) == 1

    async def _commit(self, view: View, job_count: int) -> bool:
        """Write the changes, if there are any; return False if a key that was used has changed."""
        began, key = self._clock.seconds(), next(iter(view.changes or view.used))
        item = view.changes.get(key)
        if len(view.changes) == 1 and not view.used and item is not None and not item.deadline:
            await self._clerk.put(key, to_stored(item))
        else:
            encoded = TRANSACTIONS.encode(view.transaction())
            check_size(len(encoded))
            if len(encoded) > ENTRY_BYTES_MAX and job_count > 1:
                raise ValueTooLarge("too much for one entry of the log")
            result = TRANSACTION_RESULTS.decode(await self._clerk._begin(TRANSACT, key, encoded, None, None))
            if not view.has_succeeded(result.succeeded, result.results):
                self._streak_keys = set()
                return False
        self._count_streak(view, began)
        return True

    def _count_streak(self, view: View, began: float) -> None:
        self._streak += 1
        self._streak_keys = self._streak_keys & view.changes.keys()
        if not self._streak_keys:
            self._streak, self._streak_keys = 1, set(view.changes)
        elif self._streak % STREAK_MAX == 0:
            now = self._clock.seconds()
            self._paused_until = now + min(2 * (now - began), PAUSE_SECONDS_MAX)


def _fail(jobs: Sequence[_Queued], error: Exception) -> None:
    for _, replies, place in jobs:
        replies.set(place, translated(error))
