"""Commits a leader's short cross-group transactions in batches, one at a time (docs/internals/two-phase-commit.md).

A batch has three stages. ``BatchPlanner`` chooses its transactions, ``Exchanges`` collects the other groups' votes, and
one CommitBatch decides it. A transaction that could not commit joins a later batch. Only its deadline aborts it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from math import inf
from typing import Final

from twisted_kv.common.scheduling.budget import poll_seconds, queue_seconds
from twisted_kv.common.scheduling.callers import CALLER
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.interfaces import Random
from twisted_kv.replica.handlers.base import HandlerContext, Handlers, unchanged
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.waiting_transactions import FirstAttempts, WaitingTransaction, in_turns
from twisted_kv.replica.slow_requests import SLOW_SECONDS
from twisted_kv.replica.tasks.batch_plans import BUSY_GROUP, BatchPlan, BatchPlanner
from twisted_kv.replica.tasks.chores import Chores
from twisted_kv.replica.tasks.exchanges import Exchanges, Offer
from twisted_kv.replica.tasks.step_sender import NO_ANSWER, StepSender
from twisted_kv.replica.tasks.stepwise_coordinator import SUBSCRIBERS_MAX
from twisted_kv.replica.tasks.voting import Voted
from twisted_kv.state_machine.abort_reasons import SHARD_IS_MOVING, TOO_MANY_OPEN
from twisted_kv.state_machine.batch_commands import (
    NO_BATCH,
    BatchedTransaction,
    BatchId,
    CommitBatch,
    Exchanged,
    GroupVotes,
    make_batch_id,
)
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    UNDECIDED,
    Begin,
    ErrorOutcome,
    Operation,
    Outcome,
)
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.feature_level import BATCH_LEVEL
from twisted_kv.state_machine.group.batches import Committed
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.journal_commands import CLIENT_STEP_MAX
from twisted_kv.state_machine.key_shards import shard_of, shards_of
from twisted_kv.state_machine.keys.permissions import check_permissions
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import Transaction, turn_of
from twisted_kv.transport.protocol import Busy

_NUMBER_BITS: Final = 62
_NEW_WEIGHT: Final = 0.25
"""The weight of the last batch in the estimate of a batch's duration."""


class BatchCoordinator(Handlers):
    """The batches of one member of a group.

    Args:
        on_voted: called for each transaction that has taken long, when it ends.
    """

    def __init__(
        self,
        context: HandlerContext,
        machine: GroupMachine,
        sender: StepSender,
        queue: LockQueue,
        random: Random,
        on_voted: Callable[[Voted], None],
    ) -> None:
        super().__init__(context)
        self._limits = context.settings.contention.batches
        self._machine = machine
        self._sender = sender
        self._queue = queue
        self._random = random
        self._on_voted = on_voted
        self._extra_seconds = sender.seconds_for(0)
        self._unknown_seconds = self._limits.unknown_seconds + self._extra_seconds
        self._exchanges = Exchanges(self._gid, machine, sender, queue.intents, self._clock, self._limits)
        self._planner = BatchPlanner(self._gid, machine, sender, self._exchanges, queue, context.settings)
        self._waiting: dict[TransactionId, WaitingTransaction] = {}
        self._waiting_bytes = self._blocked_count = 0
        self._party_counts: Counter[object] = Counter()
        self._has_arrivals = False
        self._deadlines: Deadlines[WaitingTransaction] = Deadlines(self._clock, self._abort_soon)
        self._aborting: list[WaitingTransaction] = []
        self._chores, self._numbers = Chores(), count()
        self._next_batch, self._next_aborts = Timer(self._clock), Timer(self._clock)
        self._running: BatchId | None = None
        self._pause_seconds = self._batch_seconds = 0.0
        self._batch_size = self._batch_limit = self._limits.batch_transactions

    # ── requests of clients ────────────────────────────────────────────────────────────────────────

    def add(
        self,
        operation: Operation,
        transaction: Transaction,
        keys: int,
        caller: str,
        seconds: float,
        attempts: FirstAttempts,
    ) -> WaitingTransaction | Outcome | None:
        """Accept a valid short transaction. ``seconds`` is its request's ``Write.decide_in_ms``.

        Return the transaction, the outcome if it is refused or is a repetition, or None if it must be logged instead.
        That is so if this group has all its keys, if it needs stepwise commit, or if it already has a result.
        """
        machine, parts = self._machine, transaction.outer_parts
        names, count_, serving = (
            [part.key for part in parts],
            len(machine.configuration.shards),
            machine.shard_table.serving,
        )
        size, now = len(operation.value or ""), self._clock.seconds()
        if machine.level < BATCH_LEVEL or size > self._limits.batch_bytes:
            return None
        id_ = shard_of(operation.key, count_), operation.session, operation.sequence
        if not machine.batches.is_new(id_, caller):
            return None
        if id_ in self._waiting:
            return UNDECIDED
        if id_[0] in machine.held:  # not even an abort could be stored
            return None
        shards = dict(zip(names, shards_of(names, count_), strict=True))
        if serving.keys() >= {*shards.values()}:
            return None
        if caller and finish(check_permissions(machine.users, operation, caller)) is not None:
            return None
        party = None if (sender := CALLER.get()) is None else sender.user or sender
        if not self._has_room(party, size, seconds or inf):
            return ErrorOutcome("Overloaded", f"{len(self._waiting)}{TOO_MANY_OPEN}")
        deadline = now + self.hold_seconds(seconds) + self._unknown_seconds
        birth, turn = self._queue.intents.time, turn_of(operation.value)
        each = self._waiting[id_] = WaitingTransaction(
            id_, operation, caller, transaction, shards, size, keys, birth, turn, now, deadline, party, attempts
        )
        attempts.left += 1
        self._waiting_bytes += size
        self._party_counts[party] += 1
        self._has_arrivals = True
        self._deadlines.add(each, deadline)
        if self._running is None and (self._pause_seconds or not self._next_batch.is_running):
            self._pause_seconds = 0.0
            self._next_batch.start(0, self._start_batch)
        return each

    def note_stamp(self, stamp: int) -> None:
        """Make the next commits follow what a client has seen."""
        self._sender.stamp = max(self._sender.stamp, min(stamp, self._machine.stamp + CLIENT_STEP_MAX))

    def _has_room(self, party: object, size: int, seconds: float) -> bool:
        """Return whether a new transaction fits, and would soon get its place at the rate of the recent full batches.

        Waiting is cheaper in a Clerk than here, and a call that times out there has a known outcome.
        """
        waiting = len(self._waiting)
        if waiting >= self._limits.waiting_max or self._waiting_bytes + size > self._limits.waiting_bytes_max:
            return False
        ahead = min(waiting - self._blocked_count, (self._party_counts[party] + 1) * len(self._party_counts))
        batches = ahead / self._batch_size
        return batches < 1 or batches * self._batch_seconds < queue_seconds(seconds)

    def hold_seconds(self, seconds: float) -> float:
        """Return how long a request waits for its first attempts. Meanwhile, it may delay its Clerk's other writes."""
        return min(poll_seconds(seconds), self._limits.patience(self._batch_seconds) + self._batch_seconds)

    def read_decision(self, id_: TransactionId, caller: str) -> Outcome:
        """Return a transaction's outcome as in ReadDecisions, however it is committed."""
        outcome = self._machine.cross_shard.read_decision(id_, caller)
        is_waiting = outcome is LOCKED and id_ in self._waiting and self._waiting[id_].caller == caller
        return UNDECIDED if is_waiting else outcome

    def subscribe(self, id_: TransactionId, caller: str, deadline: float, on_end: Callable[[], None]) -> bool:
        """Call ``on_end`` when a caller's transaction ends, and set its deadline. Return False if it is not here."""
        if (each := self._waiting.get(id_)) is None or each.caller != caller:
            return False
        each.on_end = (*each.on_end[-SUBSCRIBERS_MAX + 1 :], on_end)
        if not each.is_leaving:
            # A request that has spent a long time on its way gives a deadline that is too late by as much.
            each.deadline = min(
                deadline, each.deadline if each.is_polled else each.began + self._limits.wait_seconds_max
            )
            each.is_polled = True
            self._deadlines.add(each, each.deadline)
        return True

    # ── for the Coordinator ────────────────────────────────────────────────────────────────────────

    def waiting_sessions(self) -> set[tuple[int, int]]:
        """Return the shard and the number of each session that has a transaction here."""
        return {id_[:2] for id_ in self._waiting}

    def is_running(self, batch: BatchId) -> bool:
        """Return whether this leader may still commit a batch."""
        return batch == self._running

    def check(self, decided: Iterable[BatchId]) -> None:
        """Finish the batches with these stored decisions, and do what an idle coordinator has left undone."""
        known = self._exchanges.known_batches()
        for batch in decided:
            if batch not in known and batch != self._running and (row := self._machine.batches.decision_of(batch)):
                self._exchanges.finish(batch, row.tokens, row.branches, row.stamp)
        self._limit_blocked()
        if self._running is None and not self._next_batch.is_running:
            self._exchanges.flush_finishes(withdraws=True)
        if self._running is None and self._exchanges.finished:
            self._chores.start(self._commit, NO_BATCH, (), ())

    def cancel(self) -> None:
        """End all work. The clients get UNDECIDED, and then send their transactions again."""
        self._chores.cancel()
        self._exchanges.cancel()
        self._aborting.clear()
        for each in [*self._waiting.values()]:
            self._end(each, UNDECIDED)
        for timer in (self._next_batch, self._next_aborts, self._deadlines):
            timer.stop()

    # ── batches ────────────────────────────────────────────────────────────────────────────────────

    def _start_batch(self) -> None:
        if not self._is_leader():
            self.cancel()
            return
        now, self._has_arrivals = self._clock.seconds(), False
        # Under overload, the oldest transactions would otherwise use up every batch and be aborted before it commits.
        has_backlog = len(self._waiting) - self._blocked_count > self._batch_size
        waiting: Iterable[WaitingTransaction] = self._waiting.values()
        if has_backlog and len(self._party_counts) > 1:
            waiting = in_turns(waiting)
        plan = self._planner.plan(waiting, self._batch_limit, now, now + self._batch_seconds * has_backlog)
        self._queue.intents.declare(self._gid, plan.own_intents)
        self._blocked_count = plan.blocked_count
        self._batch_size = max(len(plan.chosen), 0 if plan.is_full else self._batch_size)
        chosen = plan.chosen
        if (home := next((each.id[0] for each in chosen if self._machine.serves(each.id[0])), None)) is not None:
            fence, number = self._machine.batches.fence_of(home), self._random.getrandbits(_NUMBER_BITS)
            self._running = make_batch_id(home, fence, number)
            self._chores.start(self._run_batch, self._running, plan)
        else:
            self._exchanges.flush({gid: Offer(intents=offer.intents) for gid, offer in plan.offers.items()})
            for each in chosen:
                self._end(each, self._machine.batches.wrong_group(each.id[0]))
            self._schedule(False)
        for each in plan.late:
            self._abort_soon(each)
        for each in plan.stepwise:
            self._chores.start(self._begin_stepwise, each)
        for each in plan.delayed:
            each.end_first_attempt()

    async def _run_batch(self, batch: BatchId, plan: BatchPlan) -> None:
        began = self._clock.seconds()
        self._queue.batch_count += 1
        try:
            answers = await self._exchanges.collect_votes(batch, plan.offers)
            candidates = self._select(plan, answers)
            groups = tuple([answer.locked for answer in answers.values() if answer.locked.tokens])
            committed = await self._commit(batch, groups, candidates) if candidates else Committed([], {})
        finally:
            self._running = None
            self._queue.batch_count -= 1
        if committed is None:  # the batch may have committed, so its locks must ask for the decision
            self._next_batch.start(0, self.cancel)
            return
        tokens = [token for group in groups for token in group.tokens]
        self._exchanges.finish(batch, tokens, committed.branches, committed.stamp)
        seconds = self._clock.seconds() - began
        self._batch_seconds += _NEW_WEIGHT * (seconds - self._batch_seconds)
        self._batch_limit = self._limits.fit_batch(len(plan.chosen), seconds - self._extra_seconds)
        self._schedule(any(committed.outcomes))
        for each in plan.chosen:
            each.end_first_attempt()

    def _select(self, plan: BatchPlan, answers: dict[int, Exchanged]) -> list[tuple[int, WaitingTransaction]]:
        """Return the positions and transactions that can be decided with these answers. Record the others' delays."""
        candidates, now = [], self._clock.seconds()
        has_changed = bool(self._queue.turns.heads or self._machine.held)
        for position, each in enumerate(plan.chosen):
            has_all, has_failed = True, False
            for gid in each.voters:
                answer = answers.get(gid)
                if answer is not None and (vote := answer.locked.votes.get(position)) is not None:
                    has_failed = has_failed or not vote.holds
                else:
                    has_all = False
                    self._note_obstacle(each, gid, answer, position, now)
            can_decide = (has_all or has_failed) and not each.is_leaving
            if can_decide and not (has_changed and self._planner.is_delayed_here(each, now)):
                candidates.append((position, each))
        return candidates

    def _note_obstacle(
        self, each: WaitingTransaction, gid: int, answer: Exchanged | None, position: int, now: float
    ) -> None:
        if answer is None:
            each.note_delay(gid, self._exchanges.silence_of(gid) or NO_ANSWER)
        elif (obstacle := answer.obstacles.get(position)) is not None:
            each.note_delay(gid, SHARD_IS_MOVING if obstacle.kind == "moving" else BUSY_GROUP, obstacle.key or None)
            each.is_long = each.is_long or obstacle.kind == "long"
            if obstacle.kind == "held":
                each.note_hold()
            if obstacle.kind in ("blocked", "held", "moving"):
                self._planner.back_off(each, now)
            elif each.retry_at <= now:
                each.has_intents = True
        else:
            each.is_serial = True

    async def _commit(
        self,
        batch: BatchId,
        groups: tuple[GroupVotes, ...],
        chosen: Sequence[tuple[int, WaitingTransaction]],
        aborts: bool = False,
    ) -> Committed | None:
        """Log a CommitBatch, and end the transactions that it decides. Return None if its outcome is unknown."""
        candidates = [
            BatchedTransaction(position, each.operation, each.caller, each.abort_outcome(self._gid) if aborts else None)
            for position, each in chosen
        ]
        forgotten = tuple([each for each in self._exchanges.finished if each[0] not in self._machine.held])
        command = GROUP_COMMANDS.encode(CommitBatch(batch, groups, tuple(candidates), forgotten, self._sender.stamp))
        committed = await self._submit(command, unchanged)
        if not isinstance(committed, Committed):
            return Committed([], {}) if isinstance(committed, Busy) else None
        for each_batch in forgotten:
            self._exchanges.finished.pop(each_batch, None)
        for (_, each), outcome in zip(chosen, committed.outcomes, strict=True):
            if outcome is not None:
                self._end(each, outcome)
        return committed

    def _schedule(self, has_advanced: bool) -> None:
        """Start the next batch, after a pause if the last one has decided nothing."""
        if has_advanced or self._has_arrivals:
            self._pause_seconds = 0.0
        else:
            self._pause_seconds = self._limits.next_pause(self._pause_seconds)
        now, due = self._clock.seconds(), inf
        for each in self._waiting.values():
            if not each.is_leaving and (due := min(due, each.retry_at)) <= now:
                break
        if due > now or self._pause_seconds:
            self._exchanges.flush_finishes(withdraws=due > now)
        if due == inf:
            self._queue.intents.declare(self._gid, ())
        else:
            self._pause_seconds = max(self._pause_seconds, due - now)
            self._next_batch.start(self._pause_seconds, self._start_batch)

    # ── transactions that leave ────────────────────────────────────────────────────────────────────

    def _end(self, each: WaitingTransaction, outcome: Outcome) -> None:
        if self._waiting.get(each.id) is not each:
            return
        del self._waiting[each.id]
        self._waiting_bytes -= each.size
        self._party_counts[each.party] -= 1
        if not self._party_counts[each.party]:
            del self._party_counts[each.party]
        self._deadlines.drop(each)
        each.outcome, each.is_leaving = outcome, True
        if each.turn and outcome is not UNDECIDED:
            self._queue.end_turn(each.turn)
        if (seconds := self._clock.seconds() - each.began) >= SLOW_SECONDS:
            gid = each.gid or max(each.voters, key=self._exchanges.seconds_of, default=self._gid)
            is_held = each.attempts is not None and each.attempts.on_done is not None
            self._on_voted(Voted(each.id, each.caller, seconds, abs(gid), each.locked_key, is_held))
        each.end_first_attempt()
        for on_end in each.on_end:
            on_end()

    def _limit_blocked(self) -> None:
        """Abort the newest blocked transactions beyond half of the capacity, which the others need."""
        count_left, bytes_left, now = (
            self._limits.waiting_max // 2,
            self._limits.waiting_bytes_max // 2,
            self._clock.seconds(),
        )
        for each in (
            self._waiting.values() if len(self._waiting) > count_left or self._waiting_bytes > bytes_left else ()
        ):
            if each.retry_at > now or each.is_serial:
                count_left, bytes_left = count_left - 1, bytes_left - each.size
                if min(count_left, bytes_left) < 0:
                    self._abort_soon(each)

    def _abort_soon(self, each: WaitingTransaction) -> None:
        if not each.is_leaving:
            each.is_leaving = True
            self._aborting.append(each)
            if not self._next_aborts.is_running:
                self._next_aborts.start(0, self._start_aborts)

    def _start_aborts(self) -> None:
        """Log the aborts. Those whose sessions a long command has reserved must not delay the others."""
        aborting, self._aborting, held = self._aborting, [], self._machine.held
        for is_held in (False, True):
            if some := [each for each in aborting if (each.id[0] in held) is is_held]:
                self._chores.start(self._abort, next(self._numbers), some)

    async def _abort(self, _: int, aborting: Sequence[WaitingTransaction]) -> None:
        """Store aborts as results. Only that stops a copy of a transaction that an earlier leader has logged."""
        await self._commit(NO_BATCH, (), [*enumerate(aborting)], aborts=True)
        for each in aborting:
            self._end(each, UNDECIDED)

    async def _begin_stepwise(self, each: WaitingTransaction) -> None:
        each.is_leaving = True
        command = Begin((each.operation,), each.caller, stamp=self._sender.stamp)
        answer = await self._submit(GROUP_COMMANDS.encode(command), unchanged)
        self._end(each, answer[0] if isinstance(answer, tuple) else UNDECIDED)
