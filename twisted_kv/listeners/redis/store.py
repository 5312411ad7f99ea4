"""Executes the commands of one user through a Clerk.

There is a queue for each group. Commands that need several groups share a queue if they have a group in common
(redis/execution/anchors), unless they need a failing group. The commands that a client sends together go into the same
queue, so they keep their order.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.client.calls.prefix_deletion import delete_prefixes
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, KIB, MIB
from twisted_kv.listeners.redis.commands import key_commands, string_commands
from twisted_kv.listeners.redis.execution.anchors import ANCHORED, Anchors
from twisted_kv.listeners.redis.execution.batches import CommandBatch
from twisted_kv.listeners.redis.execution.command_queue import CommandQueue, QueueName, Replies
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand
from twisted_kv.listeners.redis.execution.key_reader import KeyReader
from twisted_kv.listeners.redis.execution.recent_writes import RecentWrites
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, Version, View, revision_of
from twisted_kv.listeners.redis.replies import OK, RedisError, Reply
from twisted_kv.state_machine.key_shards import shards_of

CONTENDED_SECONDS: Final = 5.0
SHARED_BYTES_MAX: Final = 64 * KIB
"""Larger commands get their own batch, so that other clients do not wait for them."""
MSET_BYTES_MAX: Final = 14 * MIB
"""A larger MSET is divided, since it would not fit into a transaction."""

_Needed = Mapping[LeaderClient | None, int]
"""The leaders of the groups that some commands need, each with one of its shards."""


class RedisStore:
    """Executes one user's commands on keys in their stored form. Methods raise the errors of a Clerk.

    Attributes:
        user_count: the number of connections using the store. It must not be closed while there are any.
        writes: the latest writes of its queues.
    """

    def __init__(self, clerk: Clerk, shared: SharedParts) -> None:
        self._clerk = clerk
        self._shared = shared
        self._clock = shared.background.clock
        self._now = shared.background.now
        self._group_clock = shared.group_clock
        self._reader = KeyReader(clerk, shared)
        self._queues: dict[QueueName, CommandQueue] = {}
        self._anchors = Anchors(self._clock, self._count_waiting)
        self._aside: set[CommandQueue] = set()
        self._ready: list[CommandQueue] = []
        self._timer: IDelayedCall | None = None
        self._shards = 0
        self._contended: dict[str, QueueName] = {}
        self._contended_until = 0.0
        self.writes = RecentWrites(self._clock)
        self.user_count = 0

    def __enter__(self) -> RedisStore:
        self.user_count += 1
        return self

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.user_count -= 1

    def close(self) -> Deferred[None]:
        """End all calls."""
        closed = self._clerk.close()
        self._anchors.flush()
        while self._timer is not None:
            self._timer.cancel()
            self._start_queues()
        self._reader.flush()
        return closed

    async def get_all(self, keys: Sequence[str]) -> list[Reply]:
        """Return the replies to a GET of each key. This is a faster equivalent of ``execute``."""
        values = await self._read_strings(keys)
        return values or await self.execute([QueuedCommand(string_commands.get, (key,), (key,)) for key in keys])

    async def mget(self, job: QueuedCommand, is_shared: bool) -> list[Reply]:
        """Execute an MGET. With several groups, ``execute`` is cheaper, because it guesses keys that it has read."""
        is_one_read = self._reader.has_one_group and 0 < len(job.keys) <= BATCH_KEYS
        values = await self._read_strings(job.keys) if is_one_read else None
        return [values] if values else await self.execute([job], is_shared)

    async def _read_strings(self, keys: Sequence[str]) -> list[bytes | None] | None:
        if not self._group_clock.is_set:
            await self._group_clock.wait(self._shared.background)
        return await self._reader.read_strings(keys, self._now())

    async def execute(self, jobs: Sequence[QueuedCommand], is_shared: bool = True) -> list[Reply]:
        """Execute jobs in order and return their replies, which can be exceptions (see ``Replies``).

        If this is cancelled, the jobs are not executed, unless they may have reached a leader already.

        Args:
            is_shared: whether they may share a batch with other clients' jobs.
        """
        if not jobs:
            return []
        queue: CommandQueue | None = None
        needed: _Needed = {}
        if keys := [key for job in jobs for key in job.keys]:
            if not self._group_clock.is_set:
                await self._group_clock.wait(self._shared.background)
            self._shards = await self._reader.count_shards()
            needed = self._find_needed(keys)
            queue = await self._queue_for(keys, needed, is_shared)
        replies = Replies(len(jobs), self._clock.seconds() + CALL_TIMEOUT_SECONDS, self.withdraw_cancelled)
        replies.groups = needed
        for place, job in enumerate(jobs):
            self._route(job, replies, place, queue)
        return await replies.done

    async def read_revisions(self, keys: Sequence[str]) -> dict[str, Version]:
        """Return key → revision, 0 for an absent key."""
        return {key: revision_of(version) for key, version in (await self.read_versions(keys)).items()}

    async def read_versions(self, keys: Sequence[str]) -> dict[str, Version]:
        """Return the version of each key."""
        if not self._group_clock.is_set:
            await self._group_clock.wait(self._shared.background)
        return await self._reader.read_versions(keys, self._now())

    async def delete_prefixes(self, prefixes: Sequence[str]) -> None:
        """Delete all keys with these prefixes."""
        await delete_prefixes(self._clerk, prefixes)

    async def count(self, prefix: str) -> int:
        """Return the number of keys with a prefix, including keys that have just expired."""
        if not await self._shared.sweeper.has_keys(prefix):
            return await self._clerk.count(prefix)
        start: str | None = ""
        count = 0
        while start is not None:  # pages must not be counted
            keys, start = await self.scan(prefix, start, BATCH_KEYS, with_expired=True)
            count += len(keys)
        return count

    async def scan(
        self, prefix: str, start: str | None, count: int, with_expired: bool = False
    ) -> tuple[dict[str, str], str | None]:
        """Return a page of keys and the next ``start``, like ``KeyReader.scan``."""
        if not self._group_clock.is_set:
            await self._group_clock.wait(self._shared.background)
        return await self._reader.scan(prefix, start, count, 0 if with_expired else self._now())

    # Called by queues and waiters.

    def withdraw_cancelled(self) -> None:
        for queue in [*self._queues.values(), *self._aside]:
            queue.withdraw_cancelled()

    def start_soon(self, queue: CommandQueue) -> None:
        """Start a queue after the reactor has read from its connections once more.

        The delay lets clients that have just received replies send their next commands. Otherwise the clients would
        stay split into two alternating sets, and each transaction would carry only half of the commands.
        """
        self._ready.append(queue)
        if self._timer is None:
            self._timer = self._clock.callLater(0, self._after_iteration)

    def queue_of(self, name: QueueName, is_shared: bool = True) -> CommandQueue:
        queue = self._queues.get(name) if is_shared else None
        if queue is None:
            queue = CommandQueue(self, self._clerk, self._reader, self._shared, name, is_shared)
            if is_shared:
                self._queues[name] = queue
            else:
                self._aside.add(queue)
        return queue

    def on_stalled(self, queue: CommandQueue) -> None:
        del self._queues[queue.name]
        self._aside.add(queue)
        self._contended.clear()

    def on_idle(self, queue: CommandQueue) -> None:
        if queue.is_shared:
            del self._queues[queue.name]
        self._aside.discard(queue)

    def on_conflict(self, name: QueueName, batch: CommandBatch, keys: Iterable[str]) -> QueueName:
        """Return the name of the queue in which to retry a batch after a conflict.

        That queue is for the groups of this batch and, if known, of the batch with which it conflicted. If these are
        several groups, the batch's keys are routed to it for CONTENDED_SECONDS.
        """
        if batch.is_long:
            return name
        name = frozenset(name.union(self._groups_of([*batch.view.used]), batch.contender_groups) - {ANCHORED})
        if len(name) > 1:
            self._contended.update(dict.fromkeys(chain(keys, batch.view.used), name))
            self._contended_until = self._clock.seconds() + CONTENDED_SECONDS
        return name

    def _after_iteration(self) -> None:
        self._timer = self._clock.callLater(0, self._start_queues)

    def _start_queues(self) -> None:
        ready, self._ready, self._timer = self._ready, [], None
        for queue in ready:
            queue.start()

    def _find_needed(self, keys: Sequence[str]) -> _Needed:
        router = self._clerk.router
        if len(groups := router.leaders_of(range(self._shards))) == 1:
            return {leader: shards[0] for leader, shards in groups.items()}
        return {router.leader_of(shard): shard for shard in shards_of(keys, self._shards)}

    async def _queue_for(self, keys: Sequence[str], needed: _Needed, is_shared: bool) -> CommandQueue:
        """Return one queue for a client's jobs, which keeps their order."""
        now = self._clock.seconds()
        if self._contended and (now > self._contended_until or len(self._contended) > 10 * BATCH_KEYS):
            self._contended.clear()
        is_shared = is_shared and len(keys) <= BATCH_KEYS
        for key in keys if self._contended else ():
            if key in self._contended:
                return self.queue_of(self._contended[key], is_shared)
        if len(needed) > 1 and is_shared and not self._is_failing(needed):
            return self.queue_of(await self._anchors.choose(needed))
        return self.queue_of(frozenset(needed), is_shared)

    def _is_failing(self, shards: _Needed) -> bool:
        """Return whether any of these groups has no leader."""
        # A batch that only writes contacts most of its groups through the listener's own Clerk.
        others = map(self._shared.background.clerk().router.leader_of, shards.values())
        return None in shards or any(each is not None and each.monitor.is_failing for each in chain(shards, others))

    def _count_waiting(self, name: QueueName) -> int:
        return self._queues[name].count_waiting() if name in self._queues else 0

    def _groups_of(self, keys: Sequence[str]) -> frozenset[object]:
        return frozenset([self._clerk.router.leader_of(shard) for shard in {*shards_of(keys, self._shards)}])

    def _route(self, job: QueuedCommand, replies: Replies, place: int, queue: CommandQueue | None) -> None:
        if not job.keys:
            replies.set(place, job.reply(View(self._reader, self._now(), self._shared.settings)))
        elif len(job.keys) > 1 and self._must_divide(job):
            self._divide(job, replies, place, queue)
        else:
            assert queue is not None
            queue.add(job, replies, place)

    def _must_divide(self, job: QueuedCommand) -> bool:
        is_mset = job.run is string_commands.mset
        if job.run not in _COMBINATIONS or (is_mset and len(job.arguments) % 2):
            return False
        if len(job.keys) > self._shared.settings.keys_max:
            return True
        if is_mset and sum(map(len, job.arguments)) > MSET_BYTES_MAX:
            return len(job.keys) > BATCH_KEYS or len({*shards_of(job.keys, self._shards)}) > 1
        return False

    def _divide(self, job: QueuedCommand, replies: Replies, place: int, queue: CommandQueue | None) -> None:
        """Execute MGET, MSET, DEL or EXISTS in parts, each within one shard."""
        width = 2 if job.run is string_commands.mset else 1
        by_shard: dict[int, list[Any]] = {}
        # Each value is read once, however often it is requested.
        keys = [*dict.fromkeys(job.keys)] if job.run is string_commands.mget else job.keys
        for number, shard in enumerate(shards_of(keys, self._shards)):
            by_shard.setdefault(shard, []).extend((keys[number], job.arguments[width * number + width - 1])[:width])
        size = width * BATCH_KEYS
        lists = [words[first : first + size] for words in by_shard.values() for first in range(0, len(words), size)]
        parts = [QueuedCommand(job.run, words, words[::width]) for words in lists]
        of_parts = Replies(len(parts), replies.deadline, self.withdraw_cancelled, replies.whole)
        of_parts.done.addCallback(_combine, job, parts).addCallback(partial(replies.set, place))
        for number, part in enumerate(parts):
            self._route(part, of_parts, number, queue)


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
"""Maps each divisible command to the function that combines the replies of its parts."""
