"""Handles clients' writes to a group. The methods are in the order in which a write passes them.

A write is validated and then appended to the log unchanged. Permissions are checked when it is applied
(state_machine/users), so that all members make the same decision.

A plain put goes from ``admit_write`` straight to ``_log_short``. Any other operation takes one of three paths:

- A *short* operation waits for its keys (lock_queue), and is logged.
- A short transaction across groups joins a batch (replica/tasks/batch_coordinator).
- A *long* operation, which has many keys or many bytes (write_plan), first gets a *permit* (long_work). It then waits
  for its keys, and is logged alone.

A first attempt does not wait for keys. It gets LOCKED, and the client resends it in a long poll (wait_handlers).
"""

from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import compress
from math import inf
from typing import Any, Final, Protocol

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.common.constants import KIB, WIRE_PART_BYTES
from twisted_kv.common.scheduling.callers import BEGUN_WORK, CALLER, Caller
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall, shards_used
from twisted_kv.replica.handlers.deletion_log import DeletionLog
from twisted_kv.replica.handlers.group_base import GroupBase, IGroupMachine, with_locked
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_work import Lane, LongWork, WaitBudget
from twisted_kv.replica.handlers.waiting_transactions import FirstAttempts, WaitingTransaction
from twisted_kv.replica.handlers.write_checks import COMPOSITE_VERBS, CheckedWrite, check_composite
from twisted_kv.replica.handlers.write_plan import SHORT, WritePlan, WriteSize, fit_together, plan_write
from twisted_kv.replica.log.fair_queue import WAIT_SECONDS
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    UNDECIDED,
    Begin,
    Done,
    ErrorOutcome,
    Operation,
    Outcome,
    Write,
    decode_write,
)
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.group.extents import count_many_steps
from twisted_kv.state_machine.group.used_shards import keys_of, used_shards
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import access_of_write
from twisted_kv.state_machine.keys.transaction_checks import check_request
from twisted_kv.state_machine.operations import DELETE, PUT, size_of
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import (
    TRANSACT_CROSS_SHARD,
    TRANSACTION_VERBS,
    Transaction,
    turn_of,
)
from twisted_kv.transport.protocol import (
    ErrorAnswer,
    Outcomes,
    Unsettled,
)

CHECKED_AT_ONCE_BYTES: Final = 32 * KIB
"""For a larger request, transactions are checked in slices, and keys are read in a replica job."""
PERMIT_SECONDS_MAX: Final = 60.0
"""The longest time that an open transaction keeps its permit. Its coordinator ends it much earlier if it stalls."""


class IBatches(Protocol):
    """The methods of replica/tasks/batch_coordinator that requests use."""

    def add(
        self,
        operation: Operation,
        transaction: Transaction,
        keys: int,
        caller: str,
        seconds: float,
        attempts: FirstAttempts,
    ) -> WaitingTransaction | Outcome | None: ...

    def note_stamp(self, stamp: int) -> None: ...

    def hold_seconds(self, seconds: float) -> float: ...

    def read_decision(self, id_: TransactionId, caller: str) -> Outcome: ...


class GroupWrites(GroupBase):
    """The writes of one member of a group. GroupHandlers adds the other requests.

    Args:
        queue: the lock queue, or None if no call waits for keys.

    Attributes:
        long_work: grants permits to long client requests.
        batches: commits short cross-group transactions. Without it, all use stepwise commit.
    """

    def __init__(self, context: HandlerContext, machine: IGroupMachine, queue: LockQueue | None) -> None:
        super().__init__(context, machine)
        self._queue = queue
        self._deletion_log = DeletionLog(context)
        self.batches: IBatches | None = None
        self.long_work = LongWork(self._long_polls, self._is_leader, context.settings)

    # ── arrival ───────────────────────────────────────────────────────────────────────────────────────

    def write(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WRITE: the body becomes the log command."""
        return self.admit_write(decode_write(body), body)

    def admit_write(self, command: Write, body: bytes, poll: WaitBudget | None = None) -> Deferred[Any]:
        """Validate and execute a batch of writes.

        Args:
            poll: the time limits if this request is a long poll, or None if it is a first attempt.
        """
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if not command.operations:
            return self._reject("not a batch of writes")
        if referred := self._refer_to_leader():
            return referred
        value_bytes_max, _ = self._limits()
        is_composite = has_delete = False
        for operation in command.operations:
            refused = check_request(operation, value_bytes_max)
            if refused is not None:
                return self._reject_invalid(refused)
            if operation.verb != PUT:
                is_composite = is_composite or operation.verb in COMPOSITE_VERBS
                has_delete = has_delete or operation.verb == DELETE
        write = CheckedWrite(command, body, {}, CALLER.get(), {}, has_delete, {})
        if poll is None and not is_composite and len(body) <= self._settings.large_bytes:
            return self._log_short(write)
        # A large request waits in its first attempt too, since its client would have to send it again.
        budget = poll or WaitBudget(self._clock.seconds() + (WAIT_SECONDS if len(body) > WIRE_PART_BYTES else 0.0))
        return ensureDeferred(self._execute(write, budget))

    async def _execute(self, batch: CheckedWrite, budget: WaitBudget) -> Any:
        """Execute a batch's short operations. If none of them can run, execute its oldest long operation instead."""
        sizes = [self._size_of(operation, batch.caller) for operation in batch.command.operations]
        is_short = [plan is SHORT for plan in map(self._plan, batch.command.operations, sizes, strict=False)]
        if any(is_short):
            write = batch if all(is_short) else batch.part(is_short)
            if (invalid := await self._check(write)) is not None:
                return await self._reject_invalid(invalid)
            is_cross_group = write.cross_shard and len(self._machine.serving) < self._limits()[1]
            answer = await (self._execute_with_batches if is_cross_group else self._execute_short)(write, budget)
            # An oversized answer is truncated, so a missing outcome may belong to an executed operation.
            if type(answer) is not Outcomes or answer.outcomes.count(LOCKED) < len(write.command.operations):
                return answer if write is batch else _answer_with_locked(answer, is_short)
            for position, index in enumerate(compress(range(len(sizes)), is_short)):
                sizes[index] = sizes[index]._replace(keys=write.keys_of(position))
        return await self._execute_oldest_long(batch, sizes, budget)

    def _size_of(self, operation: Operation, caller: Caller | None) -> WriteSize:
        """Measure an operation without decoding it, because a client resends a long one repeatedly while it waits."""
        if caller is not None and caller.long_calls and (known := caller.long_calls.get(self._id_of(operation))):
            return WriteSize(size_of(operation.value or ""), known[1])
        steps = (
            count_many_steps(operation.value, self._settings.machine.piece_keys)
            if operation.verb in TRANSACTION_VERBS
            else 0
        )
        return WriteSize(size_of(operation.value or ""), steps)

    def _plan(self, operation: Operation, size: WriteSize) -> WritePlan:
        machine = self._machine
        is_cross_group = operation.verb == TRANSACT_CROSS_SHARD and len(machine.serving) < self._limits()[1]
        return plan_write(
            size, is_cross_group, bool(machine.held) and self._id_of(operation)[0] in machine.held, self._settings
        )

    def _id_of(self, operation: Operation) -> TransactionId:
        return shard_of(operation.key, self._limits()[1] or 1), operation.session, operation.sequence

    async def _check(self, write: CheckedWrite) -> ErrorOutcome | None:
        checking = check_composite(write, self._machine, *self._limits(), self._settings.machine)
        if len(write.body) <= CHECKED_AT_ONCE_BYTES:
            return finish(checking)
        return await run_in_slices(checking, self._clock, self._settings.machine)

    # ── short operations ──────────────────────────────────────────────────────────────────────────────

    async def _execute_short(self, write: CheckedWrite, budget: WaitBudget) -> Any:
        with ExitStack() as stack:
            calls, admission = self._enter_queue(write, budget, stack)
            await admission
            await self._prepare(write.extents.values())
            return await (self._refer_to_leader() or self._log_short(write, calls))

    def _log_short(self, write: CheckedWrite, calls: Sequence[QueuedCall] = ()) -> Deferred[Any]:
        """Log as many runnable operations as fit in one short entry. The others get LOCKED.

        Args:
            calls: the operations in the lock queue, if they have waited there.
        """
        machine, queue = self._machine, self._queue
        if (misrouted := machine.wrong_group_outcomes(write.command)) is not None:
            return self._answer(self._outcomes(misrouted))
        has_turns = queue is not None and bool(queue.turns.heads)
        if not (write.extents or has_turns or machine.held):
            done = self._submit(write.body, self._outcomes, None, write.caller)
            return self._count_deletions(done, write) if write.has_delete else done
        counts = [write.keys_of(index) for index in range(len(write.command.operations))]
        if has_turns or machine.held or not all(is_logged := fit_together(counts, self._settings)):
            calls = calls or self._calls_beside_turns(write)
            runnable = zip(counts, self._find_runnable(write, calls), strict=True)
            is_logged = fit_together([count if may_run else None for count, may_run in runnable], self._settings)
        answer = partial(self._merge_outcomes, calls, is_logged)
        if not any(is_logged):
            return self._answer(answer(()))
        logged = write if all(is_logged) else write.part(is_logged)
        if logged is not write and (misrouted := machine.wrong_group_outcomes(logged.command)) is not None:
            return self._answer(answer(misrouted))
        keys = sum(compress(counts, is_logged))
        return self._count_deletions(self._submit(logged.body, answer, None, write.caller, keys), write)

    def _find_runnable(self, write: CheckedWrite, calls: Sequence[QueuedCall]) -> list[bool]:
        """Return for each operation whether it waits neither in the lock queue nor for a shard that is reserved."""
        held, shards = self._machine.held, len(self._machine.configuration.shards)
        has_admitted = any(call.is_admitted for call in calls)
        return [
            not (calls and self._must_wait(calls[index], has_admitted))
            and (not held or held.isdisjoint(shards_of(keys_of(operation), shards)))
            for index, operation in enumerate(write.command.operations)
        ]

    # ── short transactions across groups ──────────────────────────────────────────────────────────────

    async def _execute_with_batches(self, write: CheckedWrite, budget: WaitBudget) -> Any:
        """Pass a request's cross-group transactions to the batch coordinator, and log its other operations.

        A request with only cross-shard transactions waits for their first attempt, if it has a deadline. The client
        asks again for those that are still undecided, and then sends the deadline of each.
        """
        await self._prepare(write.extents.values())
        size = sum([len(write.command.operations[index].value or "") for index in write.cross_shard])
        if refused := self._refer_to_leader() or self._refuse_if_overloaded(size):
            return await refused
        command, attempts, seconds = write.command, FirstAttempts(), write.command.decide_in_ms / 1000
        added: dict[int, WaitingTransaction | Outcome] = {}
        if command.stamp and self.batches is not None:
            self.batches.note_stamp(command.stamp)
        for index, transaction in write.cross_shard.items():
            if self.batches is not None and not self._settings.machine.is_long(keys := write.keys_of(index)):
                each = self.batches.add(command.operations[index], transaction, keys, command.caller, seconds, attempts)
                if each is not None:
                    added[index] = each
        if not added:
            return await self._execute_short(write, budget)
        is_logged, began = [index not in added for index in range(len(command.operations))], self._clock.seconds()
        logged: Sequence[Outcome] = ()
        if any(is_logged):
            answer = await self._execute_short(write.part(is_logged), budget._replace(until=0.0))
            if isinstance(answer, Unsettled):
                return answer
            # Any other refusal would tell the client that the transactions have no effect either.
            logged = answer.outcomes if isinstance(answer, Outcomes) else (LOCKED,) * sum(is_logged)
        has_others = len(write.cross_shard) < len(command.operations)
        if seconds and attempts.left and self.batches is not None and not has_others:
            poll = self._long_polls.wait_until(None, self.batches.hold_seconds(seconds))
            attempts.on_done = partial(self._long_polls.release, poll)
            await poll
            attempts.on_done = None
        outcomes = [*with_locked(logged, is_logged, UNDECIDED)]
        for index, each in added.items():
            outcome = each.outcome if isinstance(each, WaitingTransaction) else each
            if index < len(outcomes):
                outcomes[index] = outcome
            if index in write.deletions:
                self._count_deleted(write.part([each == index for each in range(len(is_logged))]), (outcome,), began)
        return self._outcomes(tuple(outcomes))

    def read_decision(self, id_: TransactionId, caller: str) -> Outcome:
        """Return a transaction's outcome as in ReadDecisions."""
        if self.batches is None:
            return self._machine.cross_shard.read_decision(id_, caller)
        return self.batches.read_decision(id_, caller)

    # ── long operations ───────────────────────────────────────────────────────────────────────────────

    async def _execute_oldest_long(self, batch: CheckedWrite, sizes: Sequence[WriteSize], budget: WaitBudget) -> Any:
        """Execute the long operation that has waited longest. The others get LOCKED.

        Only that operation waits for a permit in this attempt, but the batch's other long operations keep their
        positions ahead of later calls. An operation that had a permit and then found a key locked counts as a new
        arrival, so that it does not delay other operations.
        """
        arrivals = [
            (self.long_work.note_arrival(batch.caller, self._id_of(operation), plan.keys), index)
            for index, operation in enumerate(batch.command.operations)
            if (plan := self._plan(operation, sizes[index])) is not SHORT
        ]
        if not arrivals:
            return self._outcomes((LOCKED,) * len(sizes))
        since, chosen = min(arrivals)
        is_chosen = [index == chosen for index in range(len(sizes))]
        try:
            with ExitStack() as stack:
                answer = await self._execute_long(batch.part(is_chosen), sizes[chosen], since, budget, stack)
        except Overloaded as error:
            return ErrorAnswer(self._node, "Overloaded", error.text)
        return _answer_with_locked(answer, is_chosen)

    async def _execute_long(
        self, write: CheckedWrite, size: WriteSize, since: float, budget: WaitBudget, stack: ExitStack
    ) -> Any:
        """Execute one long operation that arrived at ``since``. Raises Overloaded if it gets no permit in time."""
        (operation,) = write.command.operations
        if (misrouted := self._machine.wrong_group_outcomes(write.command)) is not None:
            return self._outcomes(misrouted)
        id_, plan = self._id_of(operation), self._plan(operation, size)
        if self._queue is not None and self._queue.turns.heads and _turn_of(operation) in self._queue.turns.heads:
            budget = budget._replace(blocks_locks=True)

        # 1. Get a permit, and only then validate it, which is already much work.
        if (refusal := await self._get_permit(write, plan, since, budget, stack)) is not None:
            return refusal
        if (invalid := await self._check(write)) is not None:
            return await self._reject_invalid(invalid)

        # 2. Wait for the keys. If that may take long, give up the permit meanwhile.
        calls, admission = self._enter_queue(write, budget, stack)
        if self._may_keep_permit(plan, calls):
            await admission
        else:
            self.long_work.end(id_)
            await admission
            plan, since, budget = self._plan(operation, size), inf, budget._replace(blocks_locks=calls[0].is_admitted)
            if (refusal := await self._get_permit(write, plan, since, budget, stack)) is not None:
                return refusal

        # 3. Count the keys in its ranges. If a large value turns out to have many, it changes lanes.
        counted = await self._count_and_plan(write, size)
        if counted.lane is Lane.KEYS and plan.lane is not Lane.KEYS:
            self.long_work.end(id_)
            budget = budget._replace(blocks_locks=budget.blocks_locks or bool(calls and calls[0].is_admitted))
            if (refusal := await self._get_permit(write, counted, since, budget, stack)) is not None:
                return refusal
            plan, counted = counted, await self._count_and_plan(write, size)

        # 4. Log it.
        return await (self._refer_to_leader() or self._log_long(write, counted, plan.lane, calls))

    async def _get_permit(
        self, write: CheckedWrite, plan: WritePlan, since: float, budget: WaitBudget, stack: ExitStack
    ) -> Any:
        """Wait for a permit, which ``stack`` gives back. Return None, or the answer if no permit was granted."""
        id_ = self._id_of(write.command.operations[0])
        # A retried transaction that has already begun needs no permit, because only its result is returned.
        if plan.lane is None or self._machine.cross_shard.has_begun(id_, write.command.caller):
            return None
        self.long_work.note_arrival(write.caller, id_, plan.keys, since)
        if not await self.long_work.begin(write.caller, id_, plan.lane, plan.weight, budget):
            return await (self._refer_to_leader() or self._answer(self._outcomes((LOCKED,))))
        stack.callback(self._end_permit_when_decided, id_)
        return None

    def _may_keep_permit(self, plan: WritePlan, calls: Sequence[QueuedCall]) -> bool:
        """Return whether a long write may keep its permit while it waits for its keys.

        It may if its keys are already available, or if it has many keys and waits for a transaction that is making
        progress. Without the permit, the next long write would begin and wait for the same keys, and unfinished writes
        would pile up.
        """
        if not calls or self._queue is None:
            return True
        self._queue.admit()
        return calls[0].is_admitted or (plan.keys > 0 and not self._queue.is_stuck(calls[0].access))

    async def _count_and_plan(self, write: CheckedWrite, size: WriteSize) -> WritePlan:
        await self._prepare(write.extents.values())
        return self._plan(write.command.operations[0], size._replace(keys=write.keys_of(0)))

    def _log_long(
        self, write: CheckedWrite, plan: WritePlan, lane: Lane | None, calls: Sequence[QueuedCall]
    ) -> Deferred[Any]:
        """Log a long operation that has a permit in ``lane``.

        An operation on many keys reserves its shard while it is applied. A cross-shard transaction may instead be
        logged as a Begin, so that two-phase commit executes it a few shards at a time (long_parts).
        """
        (operation,), body, hold, machine = write.command.operations, write.body, None, self._machine
        if (misrouted := machine.wrong_group_outcomes(write.command)) is not None:
            return self._answer(self._outcomes(misrouted))
        calls = calls or self._calls_beside_turns(write)
        is_value, keys = lane is not Lane.KEYS, write.keys_of(0)
        if (calls and self._must_wait(calls[0])) or (is_value and machine.held and machine.uses_held(write.command)):
            return self._answer(self._outcomes((LOCKED,)))
        # The keys of a range are not counted while its shard is held, so their number alone does not decide.
        if plan.runs_in_slices or (not is_value and write.extents and machine.held):
            if operation.verb != TRANSACT_CROSS_SHARD:
                hold = Hold(frozenset(used_shards(write.command, len(machine.configuration.shards))))
            elif machine.held or not self.long_work.is_hurried(keys):
                begin = Begin((operation,), write.command.caller, write.command.cluster, stamp=write.command.stamp)
                body, keys = GROUP_COMMANDS.encode(begin), 0
        answer = partial(self._merge_outcomes, calls, [True])
        done = self._refuse_if_overloaded(len(body)) or self._submit(body, answer, hold, BEGUN_WORK, keys)
        return self._count_deletions(done, write)

    def _end_permit_when_decided(self, id_: TransactionId) -> None:
        """End the permit of a write that has been answered. An open transaction keeps it until its decision."""

        def is_decided() -> bool:
            return not self._is_leader() or not self._machine.cross_shard.are_open([id_])

        self._long_polls.wait_until(is_decided, PERMIT_SECONDS_MAX).addCallback(lambda _: self.long_work.end(id_))

    # ── the lock queue ────────────────────────────────────────────────────────────────────────────────

    def _enter_queue(
        self, write: CheckedWrite, budget: WaitBudget, stack: ExitStack
    ) -> tuple[Sequence[QueuedCall], Deferred[Any]]:
        """Add a long poll's operations to the lock queue until ``stack`` closes.

        Return their queue entries, and a Deferred that fires when the wait ends. A first attempt is not queued.
        """
        if not budget.is_poll or self._queue is None:
            return (), succeed(None)
        shards, now = len(self._machine.configuration.shards), self._clock.seconds()
        calls = [_call_of(operation) for operation in write.command.operations]
        for call, operation in zip(calls, write.command.operations, strict=True):
            call.shards = shards_used(call.access.used, shards, operation.key)
        request = self._queue.enter(calls, budget.until - now, budget.deadline - now)
        stack.callback(self._queue.leave, request)
        return calls, request

    def _calls_beside_turns(self, write: CheckedWrite) -> Sequence[QueuedCall]:
        """Describe operations that are not queued, if there are turns with which they could conflict."""
        has_turns = self._queue is not None and bool(self._queue.turns.heads)
        return [_call_of(operation) for operation in write.command.operations] if has_turns else ()

    def _must_wait(self, call: QueuedCall, has_admitted: bool = False) -> bool:
        """Return whether a call is behind a turn, or is still queued while others in its batch were admitted."""
        if call.is_admitted or self._queue is None:
            return False
        return has_admitted or any(self._queue.turns.delaying(call))

    # ── answers ───────────────────────────────────────────────────────────────────────────────────────

    def _merge_outcomes(
        self, calls: Sequence[QueuedCall], is_logged: Sequence[bool], executed: Sequence[Outcome]
    ) -> Outcomes:
        """Return a batch's answer, with LOCKED for the operations that were not logged.

        This also ends the turn of each logged transaction that has a result.
        """
        for call, outcome in zip(compress(calls, is_logged), executed, strict=False):
            if call.turn and self._queue is not None and isinstance(outcome, Done | ErrorOutcome):
                self._queue.end_turn(call.turn)
        return self._outcomes(tuple(executed) if all(is_logged) else with_locked(executed, is_logged))

    def _count_deletions(self, done: Deferred[Any], write: CheckedWrite) -> Deferred[Any]:
        """Record the deletions of a batch when it has been answered. Returns ``done``."""

        def count(answer: Any, requested_at: float) -> Any:
            if type(answer) is Outcomes:
                self._count_deleted(write, answer.outcomes, requested_at)
            return answer

        return done.addCallback(count, self._clock.seconds()) if write.has_delete or write.deletions else done

    def _count_deleted(self, write: CheckedWrite, outcomes: Sequence[Outcome], requested_at: float) -> None:
        shards = self._limits()[1] or 1
        self._deletion_log.count(write.command, write.deletions, outcomes, requested_at, shards, self.read_decision)


def _answer_with_locked(answer: Any, is_executed: Iterable[bool]) -> Any:
    return replace(answer, outcomes=with_locked(answer.outcomes, is_executed)) if type(answer) is Outcomes else answer


def _call_of(operation: Operation) -> QueuedCall:
    return QueuedCall(CallKind.WRITE, access_of_write(operation), turn=_turn_of(operation))


def _turn_of(operation: Operation) -> int:
    return turn_of(operation.value) if operation.verb in TRANSACTION_VERBS else 0
