"""Executes the commands of one user through a Clerk: sends each to the queue of its shard.

MGET, MSET, DEL and EXISTS are divided if their keys are in several shards, or are too many for one transaction. Other
commands on several shards are refused.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.clerk import Clerk
from twisted_kv.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.redis import key_commands, string_commands
from twisted_kv.redis.replies import CROSS_SHARD, OK, RedisError, Reply
from twisted_kv.redis.shard_queue import QueuedCommand, Replies, ShardQueue
from twisted_kv.redis.shard_reads import ShardReads
from twisted_kv.redis.stored_keys import DEADLINE_LENGTH_MAX, from_stored, values_of
from twisted_kv.redis.view import KEYS_MAX, View
from twisted_kv.state_machine.key_shards import shard_of, shards_of


class RedisStore:
    """The keys, in their stored form. Methods raise the errors of a Clerk.

    Args:
        now: returns the ms since 1970.
        own_store: returns the store that has the rights of the server.

    Attributes:
        user_count: connections that are using it; it must not be closed meanwhile.
    """

    def __init__(
        self, clerk: Clerk, clock: IReactorTime, now: Callable[[], int], own_store: Callable[[], RedisStore]
    ) -> None:
        self._clerk = clerk
        self._clock = clock
        self._now = now
        self._own_store = own_store
        self._values = ShardReads(clerk, clock, reads_entries=False)
        self._entries = ShardReads(clerk, clock, reads_entries=True)
        self._queues: dict[int, ShardQueue] = {}
        self._ready: list[ShardQueue] = []
        self._timer: IDelayedCall | None = None
        self._shards = 0
        self.user_count = 0

    def close(self) -> Deferred[None]:
        """End all calls."""
        closed = self._clerk.close()
        while self._timer is not None:
            self._timer.cancel()
            self._start_queues()
        self._values.flush()
        self._entries.flush()
        return closed

    async def get_all(self, keys: Sequence[str]) -> list[Reply]:
        """Return the replies to a GET of each key of a database, as ``execute`` but faster."""
        now, count = self._now(), await self._count_shards()
        stored = await self._values.read(keys, shards_of(keys, count))
        values = None if stored is None else values_of(stored, now)
        return values or await self.execute([QueuedCommand(string_commands.get, (key,), (key,)) for key in keys])

    async def execute(self, jobs: Sequence[QueuedCommand]) -> list[Reply]:
        """Return the replies to some jobs, as in ``Replies``. Those on the same shard are executed in their order.

        If this is cancelled, the jobs are not executed, unless they may have reached a leader already.
        """
        if not jobs:
            return []
        if any(job.keys for job in jobs):
            await self._count_shards()
        replies = Replies(len(jobs), self._clock.seconds() + CALL_TIMEOUT_SECONDS, self._withdraw_cancelled)
        for place, job in enumerate(jobs):
            self._route(job, replies, place)
        return await replies.done

    async def read_revisions(self, keys: Sequence[str]) -> dict[str, int]:
        """Return key → revision, 0 for an absent key; of at most KEYS_MAX keys."""
        by_shard: dict[int, list[str]] = {}
        for key, shard in zip(keys, shards_of(keys, await self._count_shards()), strict=True):
            by_shard.setdefault(shard, []).append(key)
        revisions: dict[str, int] = {}
        for shard, some in by_shard.items():
            found, _, _ = await self._queue_of(shard).read(some)
            revisions |= {key: revision for key, (revision, _) in found.items()}
        return revisions

    async def count(self, prefix: str) -> int:
        """Return the number of keys with a prefix, including those that have just expired."""
        return await self._clerk.count(prefix)

    async def read_page(
        self, prefix: str, start: str | None, count: int, with_expired: bool = False
    ) -> tuple[list[str], str | None]:
        """Return up to ``count`` keys with a prefix, and the ``start`` of the next page; None: this is the last."""
        request, now = KeyScan("items", prefix, start, None, False, count).request, 0 if with_expired else self._now()
        if request is None:
            return [], None
        page = await self._clerk._read_page(replace(request, length_max=DEADLINE_LENGTH_MAX))
        expired = [
            key for key, value in zip(page.keys, page.values, strict=True) if from_stored(value).has_expired(now)
        ]
        revisions: dict[str, int] = {}
        for first in range(0, len(expired), KEYS_MAX):
            revisions |= await self.read_revisions(expired[first : first + KEYS_MAX])
        return [key for key in page.keys if revisions.get(key) != 0], None if page.rest is None else page.rest[0]

    async def _count_shards(self) -> int:
        shards = await self._clerk.count_shards(self._clock.seconds() + CALL_TIMEOUT_SECONDS)
        if shards != self._shards:
            self._shards, self._queues = shards, {}
        return shards

    def _queue_of(self, shard: int) -> ShardQueue:
        queue = self._queues.get(shard)
        if queue is None:
            queue = self._queues[shard] = ShardQueue(
                self._clerk,
                lambda: self._own_store()._clerk,
                self._entries,
                shard,
                self._clock,
                self._now,
                self._start_soon,
            )
        return queue

    def _withdraw_cancelled(self) -> None:
        for queue in self._queues.values():
            queue.withdraw_cancelled()

    def _start_soon(self, queue: ShardQueue) -> None:
        """Start a queue when the reactor has read its connections once more.

        Clients that have just got replies send their next commands meanwhile. Otherwise they would alternate with the
        others for ever, and each transaction would have half of the commands.
        """
        self._ready.append(queue)
        if self._timer is None:
            self._timer = self._clock.callLater(0, self._after_turn)

    def _after_turn(self) -> None:
        self._timer = self._clock.callLater(0, self._start_queues)

    def _start_queues(self) -> None:
        ready, self._ready, self._timer = self._ready, [], None
        for queue in ready:
            queue.start()

    def _route(self, job: QueuedCommand, replies: Replies, place: int) -> None:
        keys = job.keys
        if not keys:
            replies.set(place, job.reply(View({}, self._now())))
            return
        shard = shard_of(keys[0], self._shards)
        if len(keys) > 1:
            is_spread = len(set(shards_of(keys, self._shards))) > 1
            if (is_spread or len(keys) > KEYS_MAX) and job.run in _COMBINATIONS:
                self._divide(job, replies, place)
                return
            if is_spread:
                replies.set(place, RedisError(CROSS_SHARD))
                return
        self._queue_of(shard).add(job, replies, place)

    def _divide(self, job: QueuedCommand, replies: Replies, place: int) -> None:
        width = 2 if job.run is string_commands.mset else 1
        if len(job.arguments) % width:
            self._route(QueuedCommand(job.run, job.arguments), replies, place)  # for its error
            return
        by_shard: dict[int, list[Any]] = {}
        # Each value is read once, however often it is requested.
        keys = [*dict.fromkeys(job.keys)] if job.run is string_commands.mget else job.keys
        for number, shard in enumerate(shards_of(keys, self._shards)):
            by_shard.setdefault(shard, []).extend((keys[number], job.arguments[width * number + width - 1])[:width])
        size = width * KEYS_MAX
        lists = [words[first : first + size] for words in by_shard.values() for first in range(0, len(words), size)]
        parts = [QueuedCommand(job.run, words, words[::width]) for words in lists]
        of_parts = Replies(len(parts), replies.deadline, self._withdraw_cancelled, replies)
        of_parts.done.addCallback(_combine, job, parts).addCallback(partial(replies.set, place))
        for number, part in enumerate(parts):
            self._route(part, of_parts, number)


def _combine(replies: list[Reply], job: QueuedCommand, parts: Sequence[QueuedCommand]) -> Reply:
    errors = [reply for reply in replies if isinstance(reply, Exception)]
    if errors:
        return min(errors, key=lambda error: isinstance(error, RedisError))
    return _COMBINATIONS[job.run](replies, job, parts)


def _in_order(replies: list[Reply], job: QueuedCommand, parts: Sequence[QueuedCommand]) -> Reply:
    values = dict(zip(chain(*[part.keys for part in parts]), chain(*replies), strict=True))
    return [values[key] for key in job.keys]


_COMBINATIONS: dict[Callable[..., Reply], Callable[[list[Reply], QueuedCommand, Sequence[QueuedCommand]], Reply]] = {
    string_commands.mget: _in_order,
    string_commands.mset: lambda *_: OK,
    key_commands.delete: lambda counts, *_: sum(counts),
    key_commands.exists: lambda counts, *_: sum(counts),
}
"""Command that can be divided → function that makes its reply from those of the parts."""
