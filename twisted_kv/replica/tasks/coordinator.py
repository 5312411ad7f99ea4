"""A leader's work for cross-group transactions: it runs both kinds of commit, and resolves its group's old locks.

Clients do not coordinate, as they do in Percolator, because others would have to clean up after a dead one. Timestamps,
as in Spanner, would need a trusted clock or a central counter, for which every put would pay.
"""

from collections.abc import Callable
from math import inf

from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.lock_ages import LockAges, SeenLock
from twisted_kv.replica.status import OldestLock
from twisted_kv.replica.tasks.batch_coordinator import BatchCoordinator
from twisted_kv.replica.tasks.chores import Chores
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.replica.tasks.stepwise_coordinator import StepwiseCoordinator
from twisted_kv.state_machine.batch_commands import (
    FINISHES,
    NO_TOKEN,
    BatchId,
    ExchangeBatch,
    Finish,
    ResolveBatch,
    is_batch,
)
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Outcome
from twisted_kv.state_machine.commit_commands import AskHome, FinishPart, ReadDecisions, TransactionId
from twisted_kv.state_machine.group.shard_group import GroupMachine

_Locks = dict[AskHome, SeenLock]


class Coordinator:
    """Runs the two-phase commits of one member of a group while it leads.

    Attributes:
        waiting_sessions: as in BatchCoordinator.
    """

    def __init__(
        self,
        context: HandlerContext,
        machine: GroupMachine,
        sender: StepSender,
        ages: LockAges,
        batches: BatchCoordinator,
        stepwise: StepwiseCoordinator,
    ) -> None:
        self._gid, self._is_leader, self._clock = context.gid, context.is_leader, context.long_polls.clock
        self._machine = machine
        self._cross_shard = machine.cross_shard
        self._sender = sender
        self._ages = ages
        self._batches = batches
        self.waiting_sessions = batches.waiting_sessions
        self._stepwise = stepwise
        self._chores = Chores()
        self._has_led = False
        self._ask_seconds = context.settings.contention.queue.silent_seconds / 3
        self._checks = Periodic(self._clock, context.settings.contention.coordinator.check_seconds, self._check)

    def start(self) -> None:
        """Check periodically, and after each ``poke``."""
        self._checks.start()

    def stop(self) -> None:
        """End all work."""
        self._checks.stop()
        self._cancel()

    def poke(self) -> None:
        """Continue the transactions that were begun or decided since the last state change."""
        if self._is_leader():
            self._has_led = True
        elif self._has_led:
            self._cancel()
        if (changed := self._cross_shard.changed) and not self._cross_shard.is_deciding:
            self._cross_shard.changed = []
            if self._checks.is_running and self._is_leader():
                self._stepwise.resume(changed)

    def subscribe(self, query: ReadDecisions, on_end: Callable[[], None]) -> bool:
        """Call ``on_end`` when one of a client's open transactions ends. Return False if any is not known yet."""
        now, given, is_known = self._clock.seconds(), dict(zip(query.ids, query.seconds, strict=False)), True
        for id_ in query.ids:
            deadline = now + seconds if (seconds := given.get(id_, 0)) > 0 else inf
            if not self._batches.subscribe(id_, query.caller, deadline, on_end):
                is_known &= self._stepwise.subscribe(id_, query.caller, deadline, on_end)
        return is_known

    def oldest_lock(self) -> OldestLock | None:
        """Describe the lock that this leader has known longest, or return None if there are no locks."""
        for lock, seen in self._ages.seen.items():
            return OldestLock(
                shard=lock.shard,
                seconds=round(self._clock.seconds() - seen.since, 1),
                home=lock.id[0],
                home_gid=abs(self._sender.gid_of(lock.id[0])),
                waits_for="home" if seen.is_coordinator_silent else "decision",
            )
        return None

    def _check(self) -> None:
        if not self._is_leader():
            self._cancel()
            return
        ids = [id_ for id_, _ in self._cross_shard.coordinated()]
        if not self._cross_shard.is_deciding:
            self._stepwise.resume(ids)
        self._stepwise.check()
        self._batches.check(filter(is_batch, ids))
        old: dict[TransactionId, _Locks] = {}
        for lock, seen in self._ages.update(self._clock.seconds()):
            old.setdefault(lock.id, {})[lock] = seen
        for id_, locks in old.items():
            if not is_batch(id_):
                self._chores.start(self._resolve_transaction, id_, locks)
            # On slow servers all batches are old, and asking at every check would slow them further.
            elif any(self._clock.seconds() - seen.answered_at >= self._ask_seconds for seen in locks.values()):
                self._chores.start(self._resolve_batch, id_, locks)

    def _cancel(self) -> None:
        self._has_led = False
        self._sender.cancel()
        self._chores.cancel()
        self._stepwise.cancel()
        self._batches.cancel()
        self._ages.clear()

    # A lock never times out, because its transaction may already have committed.

    async def _resolve_batch(self, batch: BatchId, locks: _Locks) -> None:
        """Ask for the decision of a batch and, if there is one, execute it and release the batch's old locks."""
        answer = await self._sender.request(self._sender.gid_of(batch[0]), ResolveBatch(batch, self._machine.cluster))
        if isinstance(answer, ErrorOutcome) or type(outcome := answer[0]) is not Done:
            return
        for seen in locks.values():
            seen.answered_at = self._clock.seconds()
        if outcome.value is not None:
            decision = FINISHES.decode(outcome.value)
            decided = dict(decision.tokens)
            tokens = tuple([(lock.shard, decided.get(lock.shard, NO_TOKEN)) for lock in locks])
            await self._sender.request(
                self._gid, ExchangeBatch((Finish(batch, tokens, decision.branches, decision.stamp),))
            )

    async def _resolve_transaction(self, id_: TransactionId, locks: _Locks) -> None:
        """Resolve a transaction's old locks. Ask about the first, and about the others only if it was aborted.

        The coordinator shard finishes the locks of a commit itself, which takes a while for a long transaction.
        """
        first, *others = locks
        outcome = await self._resolve(first, locks[first])
        for lock in others:
            if outcome == Done("abort"):
                self._chores.start(self._resolve, lock, locks[lock])
            else:
                locks[lock].answered_at = max(locks[lock].answered_at, locks[first].answered_at)

    async def _resolve(self, lock: AskHome, seen: SeenLock) -> Outcome:
        """Ask for the decision of a lock's transaction and, if there is one, execute it and release the lock."""
        outcome = await self._sender.send(self._sender.gid_of(lock.id[0]), lock)
        if type(outcome) is Done:
            seen.answered_at = self._clock.seconds()
        if type(outcome) is Done and outcome.value is not None:
            branch, stamp = outcome.value if isinstance(outcome.value, list) else (outcome.value, 0)
            await self._sender.send(self._gid, FinishPart(lock.id, ((lock.shard, lock.token),), branch, stamp))
        return outcome
