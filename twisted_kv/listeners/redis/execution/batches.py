"""Executes a batch of commands as one transaction.

The commands run on one view. The keys that they need are read or guessed, and their changes are written by one
transaction. If another client has changed one of these keys in the meantime, the batch is retried. After a few
conflicts, the batch takes a *turn*, which is an advisory lock (client/calls/turns), so that other writers of its keys
wait for it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from itertools import chain, islice
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.client.calls.attempts import turn_seconds
from twisted_kv.client.calls.turns import Turn, Wanted
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, ENTRY_BYTES_MAX
from twisted_kv.errors import GroupFull, KVError, QuotaExceeded, Unavailable, ValueTooLarge
from twisted_kv.listeners.redis.execution.commits import Commit, ViewChanges
from twisted_kv.listeners.redis.execution.full_groups import run_without_growth
from twisted_kv.listeners.redis.execution.jobs import QueuedCommand, run_all, run_one, spend
from twisted_kv.listeners.redis.execution.key_reader import KeyReader
from twisted_kv.listeners.redis.execution.recent_writes import RecentWrites
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, Outdated, View
from twisted_kv.listeners.redis.replies import Reply
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.transactions import Step

CONFLICTS_BEFORE_TURN: Final = 4
"""After this many conflicts, a batch takes a turn: an advisory lock on its keys (client/calls/turns).

It does not do so sooner, because a turn costs additional requests and delays the listener that is winning.
"""
LONG_SECONDS: Final = 0.1
"""A batch that has used this much CPU time takes a turn after its first conflict.

If elapsed time were used, all scripts would seem long on a busy machine, and would then run one at a time.
"""
LONG_KEYS: Final = 300
"""A single client's batch also counts as long if it uses more keys than this, as RQ's scheduler does."""
ATTEMPTS_MIN: Final = CONFLICTS_BEFORE_TURN + 2
"""A batch gets this many attempts, however long they take."""
SHARED_POLL_SECONDS: Final = 0.1
"""The long poll timeout for a write shared by several clients, so that it can be withdrawn and divided."""


class CommandBatch:
    """Runs a batch of commands, one attempt at a time.

    Args:
        groups: the name of its queue.
        groups_of_clients: returns, for each client, the leaders of the groups that its commands need.
        serve: serves the blocked clients that wait for keys which a command has filled.
        is_given_up: returns whether the attempt must not be committed, since some of its clients have gone.

    Attributes:
        view: the current attempt's view.
        committing: the attempt's write, while it is in flight.
        contender_groups: the groups of the queue whose batch made the last attempt fail, if known.
        is_withdrawn: whether ``withdraw`` was called during a write.
        has_company: whether the commands come from several clients.
        conflicts: how many attempts have failed.
    """

    def __init__(
        self,
        clerk: Clerk,
        reader: KeyReader,
        shared: SharedParts,
        writes: RecentWrites,
        groups: Collection[object],
        groups_of_clients: Callable[[], Sequence[Collection[object]]],
        serve: Callable[[View], Any] | None,
        is_given_up: Callable[[], bool],
    ) -> None:
        self._clerk = clerk
        self._reader = reader
        self._shared = shared
        self._writes = writes
        self._groups = groups
        self._groups_of_clients = groups_of_clients
        self._serve = serve
        self._is_given_up = is_given_up
        self._clock = shared.background.clock
        self._began = self._attempt_began = self._clock.seconds()
        self._replies: list[Reply] = []
        # The error of each group that has refused the batch because it is full, by gid.
        self._full: dict[int, GroupFull] = {}
        # The error for each key prefix whose quota has refused the batch.
        self._exceeded: dict[str, QuotaExceeded] = {}
        self._turn: Turn | None = None
        self._renewal: IDelayedCall | None = None
        self._turn_count = 0
        self._attempt_seconds = 0.0
        self.view = View(reader, 0)
        self.committing: Deferred[Any] | None = None
        self.contender_groups: Collection[object] = ()
        self.is_withdrawn = self.has_company = False
        self.conflicts = 0

    @property
    def progress(self) -> object:
        """A value that changes with each attempt, each completed command, and the start or end of the write."""
        return self.conflicts, len(self._replies), self.committing is None

    @property
    def is_shared(self) -> bool:
        """Whether several clients are waiting for the batch."""
        return self.has_company or bool(self.view.served)

    @property
    def is_long(self) -> bool:
        """Whether the current attempt has used much CPU time or many keys."""
        keys_max = BATCH_KEYS if self.has_company else LONG_KEYS
        return self.view.processor_seconds > LONG_SECONDS or len(self.view.used) > keys_max

    async def attempt(self, jobs: Sequence[QueuedCommand]) -> list[Reply] | None:
        """Run the commands and write their changes. Return their replies, or None if a retry is needed."""
        last = self.view
        if self.conflicts >= ATTEMPTS_MIN and self._clock.seconds() >= self._began + CALL_TIMEOUT_SECONDS:
            raise Unavailable("others changed these keys all the time")
        try:
            if self.conflicts >= (1 if self.is_long else CONFLICTS_BEFORE_TURN):
                await self._take_turn(last)
            last.check_abandoned()
            self._attempt_began = self._clock.seconds()
            # The view's time is taken before its reads, so that no key expires between two commands of a MULTI.
            self.view = view = View(self._reader, self._shared.background.now(), self._shared.settings)
            view.is_shared, self._replies = last.is_shared, []
            if last.used:
                await run_one(view, View.require, [*last.used])
            if await self._run(view, jobs):
                return self._replies
        except Outdated:
            pass
        finally:
            self._end_turn()
        self.conflicts += 1
        self._attempt_seconds = self._clock.seconds() - self._attempt_began
        contender = self._writes.contender(self.view.used.keys(), self._attempt_began)
        self.contender_groups = () if contender is None else contender.groups
        self._release()
        return None

    def abandon(self) -> None:
        """End the current attempt without any effect. Its write must not be in flight."""
        assert self.committing is None
        self.view.is_abandoned = True
        self._shared.waiters.note_stall(self.view.served)
        self._end_turn()
        self._release()

    def withdraw(self) -> None:
        """Stop retrying the write in flight: it fails as soon as it is certain that it was not executed."""
        if self.committing is not None:
            self.is_withdrawn = True
            self._clerk.router.calls.withdraw(self.committing)

    def _release(self) -> None:
        view = self.view
        served, view.served = view.served, []
        self._shared.waiters.settle(served, has_succeeded=False)
        self._reader.guesses.forget([*view.used, *view.guessed])

    async def _run(self, view: View, jobs: Sequence[QueuedCommand]) -> bool:
        if self._full or self._exceeded:
            await run_without_growth(view, jobs, self._refusal_for, self._serve, self._replies)
        else:
            await run_all(view, jobs, self._serve, self._replies)
        # An edit also fails in a full group.
        may_edit = not self.conflicts and bool(view.used and view.changes)
        changes: ViewChanges = await run_one(view, ViewChanges, self._shared.channels.sender, may_edit)
        if not changes.steps:
            if view.guessed:
                await run_one(view, View.require_read, [*view.used])
            return await self._is_unchanged(view) and not view.is_abandoned and not self._is_given_up()
        if changes.size > ENTRY_BYTES_MAX and len(jobs) > 1:
            raise ValueTooLarge("too much for one entry of the log")
        try:
            if not await self._commit(view, changes.steps, changes.paged):
                return False
        except QuotaExceeded as exceeded:
            if exceeded.prefix in self._exceeded:  # its reserve is used up, too
                raise
            self._exceeded[exceeded.prefix] = exceeded
            return False
        except GroupFull as error:
            if error.gid in self._full:  # its reserve is used up, too
                raise
            self._full[error.gid] = error
            return False
        changes.remember(self._shared.pages, self._reader.guesses)
        self._shared.sweeper.sweep_soon(changes.abandoned)
        if changes.expiring:
            self._shared.sweeper.sweep_after(changes.expiring)
        return True

    def _refusal_for(self, key: str) -> GroupFull | None:
        exceeded = [error for prefix, error in self._exceeded.items() if key.startswith(prefix)]
        return exceeded[0] if exceeded else self._full.get(self._clerk.router.gid_of(key))

    async def _is_unchanged(self, view: View) -> bool:
        """Return whether the keys that the view used form a snapshot. If reads cannot tell, a transaction does."""
        if view.is_snapshot or len(view.used) < 2 or await self._reader.confirm(view.used):
            return True
        try:
            return await self._commit(view, (), ())
        except KVError as error:
            raise error if error.definite else Unavailable(error.text) from None

    async def _commit(self, view: View, steps: Sequence[Step], paged: Sequence[str]) -> bool:
        shard_count = await self._reader.count_shards()
        if prefixes := tuple(self._exceeded):
            steps = [from_reserve(step) if step.key.startswith(prefixes) else step for step in steps]

        def encode(view: View) -> Commit:
            spend(len(view.used) + len(steps))
            turn = self._turn.number if self._turn else 0
            return Commit(view.used, steps, shard_count, bool(self._full), turn, view.settings)

        commit: Commit = await run_one(view, encode)
        if paged:
            await self._shared.sweeper.register(paged)
        if commit.is_cross_shard and self.is_shared:
            await self._prepare_shared(view, commit, shard_count)
        # A contender may have written a key before it was read here. So in the end only the store decides.
        yields = bool(view.used) and self.conflicts < CONFLICTS_BEFORE_TURN and not self.is_long
        if yields and await self._writes.has_lost(view.used.keys(), self._attempt_began):
            return False
        view.check_abandoned()
        return not self._is_given_up() and await self._send(view, commit)

    async def _send(self, view: View, commit: Commit) -> bool:
        write = self._writes.begin(islice(view.changes, BATCH_KEYS), self._groups)
        has_succeeded = False
        self.committing = committing = commit.send(self._clerk)
        if self.is_shared:
            self._clerk.router.calls.limit_long_polls(committing, SHARED_POLL_SECONDS)
        try:
            has_succeeded = await committing
            return has_succeeded
        finally:
            self.committing = None
            self._writes.end(write, has_succeeded)

    async def _prepare_shared(self, view: View, commit: Commit, shard_count: int) -> None:
        """Protect the clients of a shared write from the failure of groups that they do not need.

        The group that most clients need coordinates the write. Each group that only some of them need must first
        respond to a read, because the batch can no longer be split once it is sent.
        """
        leader_of, clients = self._clerk.router.leader_of, self._groups_of_clients()
        keys = {leader_of(shard): key for shard, key in commit.shards.items()}
        if len(keys) < 2:
            return
        counts = Counter(chain(*clients))
        if clients:
            commit.key = keys[max(keys, key=counts.__getitem__)]
        skipped = {leader for leader, count in counts.items() if count == len(clients)}
        skipped.update(map(leader_of, {*shards_of([*view.found.keys() - view.guessed], shard_count)}))
        await self._shared.background.clerk().get_many([key for leader, key in keys.items() if leader not in skipped])

    async def _take_turn(self, last: View) -> None:
        seconds = turn_seconds(self._attempt_seconds, self._turn_count)
        wanted = Wanted([key for key in last.used if key not in last.changes], [*last.changes])
        self._turn = turn = self._clerk.router.new_turn(seconds, True, self._began)
        self._turn_count += 1
        await self._take(turn, wanted, seconds / 3 if self.is_long else 0)

    async def _take(self, turn: Turn, wanted: Wanted, renewal_seconds: float) -> None:
        """Take a turn and renew it while the attempt makes progress, since a script can outlast a single grant."""
        await turn.take(wanted, self._clock.seconds() + CALL_TIMEOUT_SECONDS)
        if self._turn is not turn:
            turn.end()
        elif renewal_seconds:
            view, worked = self.view, self.view.work_seconds

            def renew() -> None:
                if (self.view, self.view.work_seconds) != (view, worked):
                    ensureDeferred(self._take(turn, wanted, renewal_seconds)).addErrback(lambda why: why.trap(KVError))

            self._renewal = self._clock.callLater(renewal_seconds, renew)

    def _end_turn(self) -> None:
        turn, self._turn = self._turn, None
        if self._renewal is not None and self._renewal.active():
            self._renewal.cancel()
        if turn is not None:
            turn.end()
