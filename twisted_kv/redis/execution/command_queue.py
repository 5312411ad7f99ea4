"""Executes commands of one user in their order, many at a time.

The commands that have arrived, from all connections, run on one view. The keys that they need are read or
guessed, and their changes are written by one transaction. If somebody else has changed one of these keys meanwhile, all
of this is repeated. No reply is returned before the transaction has succeeded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred

from twisted_kv.client.clerk import Clerk
from twisted_kv.constants import CALL_TIMEOUT_SECONDS, ENTRY_BYTES_MAX
from twisted_kv.errors import BadRequest, GroupFull, KVError, NotAuthorized, Unavailable, ValueTooLarge
from twisted_kv.redis.execution.commits import Commit, ViewChanges
from twisted_kv.redis.execution.full_groups import run_without_growth
from twisted_kv.redis.execution.jobs import QueuedCommand, run_all, run_one
from twisted_kv.redis.execution.key_reader import KeyReader
from twisted_kv.redis.execution.shared import SharedParts
from twisted_kv.redis.execution.view import KEYS_MAX, Outdated, View
from twisted_kv.redis.execution.waiters import IUserStore
from twisted_kv.redis.replies import Reply, translated
from twisted_kv.state_machine.transactions import OLD_SERVERS

STREAK_MAX: Final = 8
"""After so many transactions in a row that have changed the same key, the queue pauses for twice the time of the last
one. Otherwise the transactions of other servers on this key could fail for ever."""
PAUSE_SECONDS_MAX: Final = 0.2
OLD_SERVERS_SECONDS: Final = 1.0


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


Queued = tuple[QueuedCommand, Replies, int]
"""A job, and the place of its reply."""


class IQueueOwner(IUserStore, Protocol):
    """The store of a user (redis/store)."""

    def start_soon(self, queue: CommandQueue) -> None:
        """Jobs wait; ``start`` must follow."""

    def on_conflict(self, queue: CommandQueue, keys: Sequence[str]) -> None:
        """A transaction with these keys has failed, because one of them was changed."""

    def on_old_servers(self, queue: CommandQueue, jobs: Iterable[Queued]) -> bool:
        """A group has no transactions over several shards. Queue the jobs again and return True, if that can help."""


class CommandQueue:
    """The queue."""

    def __init__(self, store: IQueueOwner, clerk: Clerk, reader: KeyReader, shared: SharedParts) -> None:
        self._store = store
        self._clerk = clerk
        self._reader = reader
        self._shared = shared
        self._clock = shared.background.clock
        self._waiting: deque[Queued] = deque()
        self._batch: list[Queued] = []
        self._view = View(reader, 0)
        self._committing: Deferred[Any] | None = None
        # Gid → error, of the groups that have refused the present batch because they are full.
        self._full: dict[int, GroupFull] = {}
        self._jobs_max = KEYS_MAX
        self._serves_waiters = True
        self._is_running = False
        self._streak = 0
        self._streak_keys: set[str] = set()
        self._paused_until = 0.0

    def add(self, job: QueuedCommand, replies: Replies, place: int) -> None:
        """Queue a job whose reply belongs at this place."""
        self._waiting.append((job, replies, place))
        if not self._is_running:
            self._is_running = True
            self._store.start_soon(self)

    def start(self) -> None:
        """Execute the next jobs."""
        now = self._clock.seconds()
        if now < self._paused_until:
            self._clock.callLater(self._paused_until - now, self.start)
        else:
            self._take_batch(now)
            self._reader.begin_turn()
            ensureDeferred(self._execute(now + CALL_TIMEOUT_SECONDS))

    def withdraw_cancelled(self) -> None:
        """Take back a write that still waits for a leader, if some of its clients have gone.

        A write that may have been executed is sent again to learn its outcome, unless nobody waits for that.
        """
        if self._committing is None or not self._has_lost_clients():
            return
        if all(replies.is_cancelled for _, replies, _ in self._batch) and not self._view.served:
            self._committing.cancel()
        else:
            self._clerk._calls.withdraw(self._committing)

    def _has_lost_clients(self) -> bool:
        return any(each.is_cancelled for _, each, _ in self._batch) or any(each.is_gone for each in self._view.served)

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
                replies.set(place, translated(Unavailable("earlier commands took too long")))

    async def _execute(self, deadline: float) -> None:
        known: list[str] = []
        try:
            while (results := await self._attempt(known)) is None:
                self._shared.waiters.settle(self._view.served, has_succeeded=False)
                self._view.served, self._streak_keys, known = [], set(), [*self._view.used]
                self._reader.guesses.forget([*known, *self._view.guessed])
                self._store.on_conflict(self, known)
                if self._clock.seconds() >= deadline:
                    raise Unavailable("others changed these keys all the time")
        except Exception as error:
            self._on_failed(error)
            return
        view, self._jobs_max, self._serves_waiters = self._view, min(2 * self._jobs_max, KEYS_MAX), True
        for number, (_, replies, place) in enumerate(self._end_batch()):
            replies.set(place, results[number])
        self._shared.waiters.settle(view.served, has_succeeded=True)
        self._shared.channels.deliver(view.messages)

    async def _attempt(self, known: list[str]) -> list[Reply] | None:
        """Run the batch and write its changes; return its replies, or None if it must be repeated.

        Args:
            known: keys that it will probably need.
        """
        shared, began = self._shared, self._clock.seconds()
        # The time of a view is before its reads, so that no key expires between two commands of a MULTI.
        self._view = view = View(self._reader, shared.background.now())
        self._batch = [queued for queued in self._batch if not queued[1].is_cancelled]
        serve = partial(shared.waiters.serve, self._store) if shared.waiters.by_key and self._serves_waiters else None
        try:
            if known:
                await run_one(view, View.require, known)
            jobs = [job for job, _, _ in self._batch]
            if self._full:
                results = await run_without_growth(view, jobs, self._refusal_for, serve)
            else:
                results = await run_all(view, jobs, serve)
            changes: ViewChanges = await run_one(view, ViewChanges, shared.channels.sender)
            if view.guessed and not changes.steps:
                await run_one(view, View.require_read, [*view.used])
        except Outdated:
            return None
        if not changes.steps:
            return results if await self._is_unchanged(view) and not self._has_lost_clients() else None
        try:
            if not await self._write(view, changes):
                return None
        except GroupFull as error:
            if error.gid in self._full:  # its reserve is used up, too
                raise
            self._full[error.gid] = error
            return None
        shared.sweeper.sweep_soon(changes.abandoned)
        self._count_streak(view, began)
        return results

    def _refusal_for(self, key: str) -> GroupFull | None:
        return self._full.get(self._clerk._gid_of(key))

    async def _is_unchanged(self, view: View) -> bool:
        """Return whether the keys that were used have had their revisions at one moment."""
        if view.is_snapshot or len(view.used) < 2:
            return True
        found, is_snapshot = await self._reader.read_keys([*view.used], view.now)
        if {key: revision for key, (revision, _) in found.items()} != view.used:
            return False
        # All keys had their revisions between the two reads, but one that is absent may have existed meanwhile.
        if is_snapshot or all(view.used.values()):
            return True
        try:
            return await self._send(Commit(view.used, (), await self._reader.count_shards()))
        except KVError as error:
            raise error if error.definite else Unavailable(error.text) from None

    async def _write(self, view: View, changes: ViewChanges) -> bool:
        if changes.size > ENTRY_BYTES_MAX and len(self._batch) > 1:
            raise ValueTooLarge("too much for one entry of the log")
        commit = Commit(view.used, changes.steps, await self._reader.count_shards(), bool(self._full))
        if changes.paged:
            await self._shared.sweeper.register(changes.paged)
        if self._has_lost_clients() or not await self._send(commit):
            return False
        changes.remember(self._shared.pages, self._reader.guesses)
        return True

    async def _send(self, commit: Commit) -> bool:
        self._committing = committing = commit.send(self._clerk)
        timer = self._clock.callLater(OLD_SERVERS_SECONDS, self._check_level) if commit.is_spanning else None
        try:
            return await committing
        finally:
            self._committing = None
            if timer is not None and timer.active():
                timer.cancel()

    def _check_level(self) -> None:
        """Take back a transaction that waits for the end of an upgrade."""
        for call in [*self._clerk._calls.pending.waiting]:
            if call.deferred is self._committing and OLD_SERVERS in call.last_failure:
                call.withdraw()

    def _on_failed(self, error: Exception) -> None:
        served, has_lost_clients = self._view.served, self._has_lost_clients()
        is_unknown = isinstance(error, KVError) and not error.definite
        is_refused = isinstance(error, (BadRequest, GroupFull, NotAuthorized))
        batch, later = self._batch, self._waiting
        self._shared.waiters.settle(served, False, error if is_unknown else None)
        self._reader.guesses.forget(self._view.guessed)
        if isinstance(error, (Unavailable, CancelledError)) and has_lost_clients:
            # Nothing of the other jobs was written, so they are tried again without the cancelled ones.
            self._repeat_batch()
        elif is_refused and self._view.guessed:
            self._repeat_batch()  # the real values may be smaller than the guesses
        elif is_refused and len(batch) > 1:
            # Find the job that is refused, by halving.
            self._jobs_max = len(batch) // 2
            self._repeat_batch()
        elif is_refused and served and self._serves_waiters:
            self._serves_waiters = False  # the command of a waiter may be the one that is refused
            self._repeat_batch()
        elif is_refused:
            self._serves_waiters = True
            _fail(self._end_batch(), error)
        else:
            self._waiting = deque()
            self._end_batch()
            if is_unknown or OLD_SERVERS not in str(error) or not self._store.on_old_servers(self, [*batch, *later]):
                # A write with an unknown outcome could take effect after later commands of its connection.
                _fail(batch, error)
                _fail(later, Unavailable("an earlier command has failed"))

    def _repeat_batch(self) -> None:
        self._waiting.extendleft(reversed(self._batch))
        self._end_batch()

    def _end_batch(self) -> list[Queued]:
        """Return the batch, and go on with the jobs that wait."""
        batch, self._batch, self._view = self._batch, [], View(self._reader, 0)
        self._full.clear()
        self._is_running = bool(self._waiting)
        if self._is_running:
            self._store.start_soon(self)
        return batch

    def _count_streak(self, view: View, began: float) -> None:
        self._streak += 1
        self._streak_keys = {key for key in view.changes if key in self._streak_keys}
        if not self._streak_keys:
            self._streak, self._streak_keys = 1, set(view.changes)
        elif self._streak % STREAK_MAX == 0:
            now = self._clock.seconds()
            self._paused_until = now + min(2 * (now - began), PAUSE_SECONDS_MAX)


def _fail(jobs: Iterable[Queued], error: Exception) -> None:
    for _, replies, place in jobs:
        replies.set(place, translated(error))
