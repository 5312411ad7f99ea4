"""Executes one user's commands in order, in batches (redis/execution/batches).

The commands that have arrived on all connections form a batch. One of them can therefore delay the others, by its own
work or by waiting for a locked key or a group that is down. A batch that makes no progress is *set aside*: each of its
clients continues in a separate queue, and a new queue takes the other commands.

Batches that use the same keys would conflict. The commands of the batch that loses a conflict are therefore moved to a
shared queue.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from typing import Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.client.clerk import Clerk
from twisted_kv.common.scheduling.twisted_internals import FastDeferred
from twisted_kv.errors import BadRequest, GroupFull, KVError, NotAuthorized, Unavailable
from twisted_kv.listeners.redis.execution.batches import CommandBatch
from twisted_kv.listeners.redis.execution.jobs import Divisible, QueuedCommand
from twisted_kv.listeners.redis.execution.key_reader import KeyReader
from twisted_kv.listeners.redis.execution.recent_writes import RecentWrites
from twisted_kv.listeners.redis.execution.returned_pops import on_committed
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, View
from twisted_kv.listeners.redis.execution.waiters import IUserStore
from twisted_kv.listeners.redis.replies import Reply, translated

MOVES_MAX: Final = 4
"""A command changes queues after at most this many conflicts.

If it is too slow to share a batch, it must then take a turn (an advisory lock) instead.
"""

QueueName = frozenset[object]
"""Identifies a queue by the group leaders that its commands need."""


class Replies:
    """Collects the replies of several jobs. A reply can also be an exception other than a RedisError.

    Args:
        on_cancelled: called when ``done`` is cancelled. Then the jobs are not executed, unless it is too late.
        whole: the collector of the client's whole request, if this one collects only a part.

    Attributes:
        done: fires with the list when it is complete.
        deadline: the clock time before which the jobs must start.
        moves: how often the jobs have moved to another queue after a conflict.
        groups: the leaders of the groups that the jobs need.
    """

    def __init__(
        self, count: int, deadline: float, on_cancelled: Callable[[], None], whole: Replies | None = None
    ) -> None:
        self._replies: list[Reply] = [None] * count
        self._missing = count
        self._on_cancelled = on_cancelled
        self._is_cancelled = self._is_begun = False
        self.moves = 0
        self.groups: Collection[object] = ()
        self._whole = whole
        self.deadline = deadline
        self.done: Deferred[list[Reply]] = FastDeferred(self._cancel)

    @property
    def whole(self) -> Replies:
        """The collector of all replies that the client is waiting for, which may be this one."""
        return self._whole or self

    @property
    def is_cancelled(self) -> bool:
        """Whether the jobs are dropped, since nobody waits for their replies any more."""
        return self._is_cancelled and not self._is_begun if self._whole is None else self._whole.is_cancelled

    def is_late(self, now: float) -> bool:
        """Return whether it is too late to start the jobs. Jobs that have had a conflict count as started."""
        return now >= self.deadline and not self.whole._is_begun and not self.whole.moves

    def finish_anyway(self) -> None:
        """Execute the remaining jobs even if the client leaves or the deadline passes."""
        self.whole._is_begun = True

    def set(self, place: int, reply: Reply) -> None:
        """Store the reply at index ``place``, and fire ``done`` if it was the last one missing."""
        self._replies[place] = reply
        self._missing -= 1
        if not self._missing and not self._is_cancelled:
            self.done.callback(self._replies)

    def _cancel(self, _: Deferred[list[Reply]]) -> None:
        self._is_cancelled = True
        self._on_cancelled()


Queued = tuple[QueuedCommand, Replies, int]
"""A job, the collector of its reply, and the reply's index."""


class IQueueOwner(IUserStore, Protocol):
    """The interface that a queue needs from its owner, the user's RedisStore (redis/store)."""

    writes: RecentWrites

    def queue_of(self, name: QueueName, is_shared: bool = True) -> CommandQueue:
        """Return the shared queue with a name, or a new one for a single client."""

    def start_soon(self, queue: CommandQueue) -> None:
        """Schedule a call to ``start`` on a queue that has waiting jobs."""

    def on_stalled(self, queue: CommandQueue) -> None:
        """Stop routing new jobs to a shared queue."""

    def on_idle(self, queue: CommandQueue) -> None:
        """Discard a queue that has no jobs."""

    def on_conflict(self, name: QueueName, batch: CommandBatch, keys: Iterable[str]) -> QueueName:
        """Return the name of the queue in which to retry a batch. ``keys`` are the keys of its jobs."""


class CommandQueue:
    """Queues the commands of one or all of a user's clients, and executes them in batches.

    Attributes:
        is_shared: whether it takes the jobs of all clients.
    """

    def __init__(
        self, store: IQueueOwner, clerk: Clerk, reader: KeyReader, shared: SharedParts, name: QueueName, is_shared: bool
    ) -> None:
        self._store = store
        self._clerk = clerk
        self._reader = reader
        self._shared = shared
        self._clock = shared.background.clock
        self._waiting: deque[Queued] = deque()
        self._jobs: list[Queued] = []
        self._batch: CommandBatch | None = None
        self._timer: IDelayedCall | None = None
        self._jobs_max = BATCH_KEYS
        self._serves_waiters = True
        self._is_running = False
        self.name = name
        self.is_shared = is_shared

    def count_waiting(self) -> int:
        """Return how many clients have jobs that are not in a batch yet."""
        return len({replies for _, replies, _ in self._waiting})

    def add(self, job: QueuedCommand, replies: Replies, place: int) -> None:
        """Queue a job whose reply belongs at index ``place``."""
        self._waiting.append((job, replies, place))
        if not self._is_running:
            self._is_running = True
            self._store.start_soon(self)

    def start(self) -> None:
        """Execute the next jobs."""
        self._take_jobs(self._clock.seconds())
        self._reader.begin_iteration()
        serve = self._serve if self._shared.waiters.by_key and self._serves_waiters else None
        groups, writes = self.name, self._store.writes
        self._batch = batch = CommandBatch(
            self._clerk, self._reader, self._shared, writes, groups, self._groups_of_clients, serve, self._is_given_up
        )
        batch.view.is_shared = self.is_shared
        ensureDeferred(self._execute(batch))
        self._watch(batch, None)

    def withdraw_cancelled(self) -> None:
        """Withdraw a write that is still waiting for a leader, if any of its clients has left.

        A write that may have been executed is sent again to learn its outcome, unless nobody waits for that and it
        has no pops to undo.
        """
        batch = self._batch
        if batch is None or batch.committing is None or not self._is_given_up():
            return
        if batch.view.pops:
            self._shared.returned_pops.unfinished.add(batch)
            batch.withdraw()
        elif all(replies.is_cancelled for _, replies, _ in self._jobs) and not batch.view.served:
            batch.committing.cancel()
        else:
            batch.withdraw()

    def _groups_of_clients(self) -> list[Collection[object]]:
        return [each.groups for each in {replies.whole for _, replies, _ in self._jobs}]

    def _is_given_up(self) -> bool:
        assert self._batch is not None
        view = self._batch.view
        if view.work_seconds > view.settings.finished_seconds and not self._batch.has_company and self._jobs:
            self._jobs[0][1].finish_anyway()
        return any(each.is_cancelled for _, each, _ in self._jobs) or any(each.is_gone for each in view.served)

    async def _serve(self, view: View) -> None:
        if view.is_shared:
            await self._shared.waiters.serve(self._store, view)

    def _take_jobs(self, now: float) -> None:
        jobs, waiting, keys = self._jobs, self._waiting, 0
        while waiting and len(jobs) < self._jobs_max:
            job, replies, place = queued = waiting.popleft()
            keys += len(job.keys)
            if jobs and keys > BATCH_KEYS:
                waiting.appendleft(queued)
                break
            if replies.deadline > now or not replies.is_late(now):
                jobs.append(queued)
            else:
                replies.set(place, translated(Unavailable("earlier commands took too long")))

    async def _execute(self, batch: CommandBatch) -> None:
        try:
            while True:
                self._jobs = jobs = [queued for queued in self._jobs if not queued[1].is_cancelled]
                batch.has_company = bool(jobs) and jobs[0][1].whole is not jobs[-1][1].whole
                results = await batch.attempt([job for job, _, _ in jobs])
                if results is not None or batch.view.is_abandoned or not self._on_conflict(batch):
                    break
        except Exception as error:
            if not batch.view.is_abandoned:
                self._on_failed(batch, error)
        else:
            if results is not None:
                self._on_succeeded(batch, results)
        self._shared.returned_pops.unfinished.discard(batch)

    def _on_succeeded(self, batch: CommandBatch, results: list[Reply]) -> None:
        view = batch.view
        on_committed(view)
        if self._jobs:  # only the last client can have further jobs
            self._jobs[-1][1].finish_anyway()
        if results and isinstance(results[0], Divisible):
            self._continue_with(results[0])
        else:
            self._jobs_max, self._serves_waiters = min(2 * self._jobs_max, BATCH_KEYS), True
            for number, (_, replies, place) in enumerate(self._end_batch()):
                replies.set(place, results[number])
        self._shared.waiters.settle(view.served, has_succeeded=True)
        self._shared.channels.deliver(view.messages)

    def _continue_with(self, run: Divisible) -> None:
        """Execute the next part of a split command, which is the batch's only job.

        Other clients move to a new queue.
        """
        job, replies, place = self._jobs[0]
        self._jobs, self._jobs_max = [(QueuedCommand(run, job.arguments, job.keys), replies, place)], 1
        self._stop_sharing()
        self._repeat_batch()

    def _on_conflict(self, batch: CommandBatch) -> bool:
        """Return whether to retry the batch in this queue. Otherwise its jobs are moved to other queues.

        Clients that were set aside together, as in an election, may write the same keys, which is faster in one batch.
        """
        name = self._store.on_conflict(self.name, batch, [key for job, _, _ in self._jobs for key in job.keys])
        if not self._jobs or self._jobs_max == 1 or (name == self.name if self.is_shared else self._waiting):
            return True
        clients = {replies.whole for _, replies, _ in self._jobs}
        if batch.is_long or any(each.moves >= MOVES_MAX for each in clients):
            if self.is_shared or not batch.has_company:
                return True
            self._divide_batch()
            return False
        for each in clients:
            each.moves += 1
        for queued in self._take_all():
            self._store.queue_of(name).add(*queued)
        return False

    # ── setting aside ──────────────────────────────────────────────────────────────────────────────

    def _watch(self, batch: CommandBatch, progress: object) -> None:
        if self._batch is not batch or not self.is_shared:
            return
        if progress != batch.progress:
            self._timer = self._clock.callLater(self._store.writes.stall_seconds, self._watch, batch, batch.progress)
            return
        self._stop_sharing()
        batch.view.is_shared = False
        if batch.is_shared and batch.committing is not None:
            batch.withdraw()
        elif batch.is_shared:
            batch.abandon()
            self._divide_batch()

    def _stop_sharing(self) -> None:
        """Pass the jobs of clients that are not in the batch to a new queue."""
        if not self.is_shared:
            return
        self.is_shared = False
        self._store.on_stalled(self)
        clients, waiting, self._waiting = {replies.whole for _, replies, _ in self._jobs}, self._waiting, deque()
        for queued in waiting:
            (self if queued[1].whole in clients else self._store.queue_of(self.name)).add(*queued)

    def _divide_batch(self) -> None:
        queues: dict[Replies, CommandQueue] = {}
        for queued in self._take_all():
            if (whole := queued[1].whole) not in queues:
                queues[whole] = self._store.queue_of(self.name, is_shared=False)
            queues[whole].add(*queued)

    # ── the end of a batch ─────────────────────────────────────────────────────────────────────────

    def _on_failed(self, batch: CommandBatch, error: Exception) -> None:
        view, has_lost_clients = batch.view, self._is_given_up()
        is_unknown = isinstance(error, KVError) and not error.definite
        is_refused = isinstance(error, (BadRequest, GroupFull, NotAuthorized))
        run = self._jobs[0][0].run if self._jobs else None
        self._shared.waiters.settle(view.served, False, error if is_unknown else None)
        self._reader.guesses.forget(view.guessed)
        if batch.is_withdrawn and batch.is_shared and isinstance(error, Unavailable) and not self.is_shared:
            self._divide_batch()
        elif isinstance(error, (Unavailable, CancelledError)) and has_lost_clients:
            # Nothing of the other jobs was written, so they are tried again without the cancelled ones.
            self._repeat_batch()
        elif is_refused and view.guessed:
            self._repeat_batch()  # the real values may be smaller than the guesses
        elif is_refused and len(self._jobs) > 1:
            # Find the job that is refused, by halving.
            self._jobs_max = len(self._jobs) // 2
            self._repeat_batch()
        elif is_refused and view.served and self._serves_waiters:
            self._serves_waiters = False  # the command of a waiter may be the one that is refused
            self._repeat_batch()
        elif (
            isinstance(error, BadRequest)
            and isinstance(run, Divisible)
            and (smaller := run.smaller(self._shared.settings))
        ):
            self._continue_with(smaller)
        elif is_refused:
            self._serves_waiters = True
            _fail(self._end_batch(), error)
        else:
            count, jobs = len(self._jobs), self._take_all()
            # A write with an unknown outcome could take effect after later commands of its connection.
            _fail(jobs[:count], error)
            _fail(jobs[count:], Unavailable("an earlier command has failed"))

    def _repeat_batch(self) -> None:
        self._waiting.extendleft(reversed(self._jobs))
        self._end_batch()

    def _take_all(self) -> list[Queued]:
        """End the batch, and remove and return both its jobs and the waiting ones."""
        waiting, self._waiting = self._waiting, deque()
        return [*self._end_batch(), *waiting]

    def _end_batch(self) -> list[Queued]:
        """End the batch and return its jobs. The queue then continues with the waiting jobs."""
        jobs, self._jobs, self._batch = self._jobs, [], None
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        if not self.is_shared and len({replies.whole for _, replies, _ in self._waiting}) > 1:
            self._divide_batch()  # it was set aside during the write of several clients
            return jobs
        self._is_running = bool(self._waiting)
        (self._store.start_soon if self._is_running else self._store.on_idle)(self)
        return jobs


def _fail(jobs: Iterable[Queued], error: Exception) -> None:
    for _, replies, place in jobs:
        replies.set(place, translated(error))
