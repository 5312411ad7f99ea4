"""Handles clients' writes to a group.

A write is validated and then appended to the log unchanged. Permissions are checked when it is applied
(state_machine/users), so that all members make the same decision.

``write_plan`` classifies each operation as *short* or *long*, where long means that it has many keys or many bytes.
``GroupWrites._execute`` then carries out the plan. A long operation first gets a *permit*, which limits how much long
work runs at once (long_work). The operation then waits for its keys (lock_queue), and is logged. A short transaction
across groups is not logged here, but joins a batch (replica/tasks/batch_coordinator).
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import compress, takewhile
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import deferLater

from twisted_kv.common.constants import KIB, VALUE_BYTES_CEILING, WIRE_PART_BYTES
from twisted_kv.common.scheduling.callers import BEGUN_WORK, CALLER, Caller
from twisted_kv.errors import Overloaded
from twisted_kv.replica.handlers.base import (
    HandlerContext,
    Handlers,
)
from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall, shards_used
from twisted_kv.replica.handlers.deletion_counts import DeletedKeys, Deletion, may_delete_many
from twisted_kv.replica.handlers.deletion_log import DeletionLog
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_work import Lane, LongWork, WaitBudget
from twisted_kv.replica.handlers.waiting_transactions import FirstAttempts, WaitingTransaction
from twisted_kv.replica.handlers.write_plan import SHORT, WritePlan, WriteSize, fit_together, plan_write
from twisted_kv.replica.log.fair_queue import WAIT_SECONDS
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import never, run_in_slices
from twisted_kv.state_machine.bulk_writes import check_bulk_write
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
    WrongGroup,
    decode_write,
)
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.configuration import Configuration, ShardOwner, shard_of
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.group.extents import Extent, count_many_steps, extent_of, extent_of_jobs
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.group.used_shards import keys_of, used_shards
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import access_of_write
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.transaction_checks import check_request, check_steps
from twisted_kv.state_machine.operations import CHANGE_JOB, DELETE, PUT, WRITE_BULK, size_of
from twisted_kv.state_machine.slices import KEY_WORK, Work, finish, one_slice
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACT_CROSS_SHARD,
    TRANSACTION_VERBS,
    Transaction,
    turn_of,
)
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.protocol import (
    ErrorAnswer,
    Outcomes,
    Unsettled,
)

CHECKED_AT_ONCE_BYTES: Final = 32 * KIB
"""For a larger request, transactions are checked in slices, and keys are read in a replica job."""
PERMIT_SECONDS_MAX: Final = 60.0
"""The longest time that an open transaction keeps its permit. Its coordinator ends it much earlier if it stalls."""
_COMPOSITE_VERBS: Final = TRANSACTION_VERBS | {CHANGE_JOB, CHANGE_LEASE, WRITE_BULK}


class CheckedWrite(NamedTuple):
    """A valid batch of writes.

    Attributes:
        body: the encoded command.
        extents: the estimated work of each operation, by its index in the batch. Operations on a single key are
            omitted.
        deletions: for each operation that may delete many keys, by index, its decoded value or its lease's key count.
        has_delete: whether the batch may contain the deletion of a single key.
        cross_shard: the decoded cross-shard transactions, by index.
    """

    command: Write
    body: bytes
    extents: dict[int, Extent]
    caller: Caller | None
    deletions: dict[int, Deletion]
    has_delete: bool
    cross_shard: dict[int, Transaction]

    def keys_of(self, index: int) -> int:
        """Return the number of keys that an operation visits, as far as they have been counted."""
        return self.extents[index].keys if index in self.extents else 0

    def part(self, is_kept: Iterable[bool]) -> CheckedWrite:
        """Return a batch of the operations for which ``is_kept`` is true."""
        kept = [*compress(range(len(self.command.operations)), is_kept)]

        def renumber(facts: Mapping[int, Any]) -> dict[int, Any]:
            return {new: facts[old] for new, old in enumerate(kept) if old in facts} if facts else {}

        command = replace(self.command, operations=tuple([self.command.operations[index] for index in kept]))
        is_whole = len(command.operations) == len(self.command.operations)
        body = self.body if is_whole else GROUP_COMMANDS.encode(command)
        extents, deletions, cross_shard = renumber(self.extents), renumber(self.deletions), renumber(self.cross_shard)
        return CheckedWrite(command, body, extents, self.caller, deletions, self.has_delete, cross_shard)


class IGroupMachine(Protocol):
    """The state machine of a group (state_machine/group/shard_group), as its request handlers use it."""

    @property
    def configuration(self) -> Configuration: ...

    @property
    def controllers(self) -> Controllers: ...

    @property
    def level(self) -> int: ...

    @property
    def servers_num(self) -> int: ...

    @property
    def users(self) -> Users: ...

    def wrong_group_outcomes(self, command: Write) -> tuple[WrongGroup, ...] | None: ...

    def is_frozen(self, shard: int, num: int) -> bool: ...

    def has_batch_rows(self, shard: int, num: int) -> bool: ...

    def destination_of(self, shard: int, num: int) -> ShardOwner | None: ...

    def sort_some(self, shards: Iterable[int]) -> bool: ...

    def prepare_some(self, extents: Iterable[Extent]) -> bool: ...

    @property
    def held(self) -> frozenset[int]: ...

    def uses_held(self, value: Any) -> bool: ...

    @property
    def serving(self) -> frozenset[int]: ...

    def count_leased(self, key: str, lease: int) -> int: ...

    @property
    def cross_shard(self) -> CrossShardTransactions: ...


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

    def hold_seconds(self, seconds: float) -> float: ...

    def read_decision(self, id_: TransactionId, caller: str) -> Outcome: ...


class GroupWrites(Handlers):
    """The writes of one member of a group. GroupHandlers adds the other requests.

    Args:
        queue: the lock queue, or None if no call waits for keys.

    Attributes:
        long_work: grants permits to long client requests.
        batches: commits short cross-group transactions. Without it, all use stepwise commit.
    """

    def __init__(self, context: HandlerContext, machine: IGroupMachine, queue: LockQueue | None) -> None:
        super().__init__(context)
        self._machine = machine
        self._queue = queue
        self._deletion_log = DeletionLog(context)
        self.batches: IBatches | None = None
        self.long_work = LongWork(self._long_polls, self._is_leader, context.settings)

    def write(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WRITE: the body becomes the log command."""
        command = decode_write(body)
        return self.admit_write(command, body)

    def admit_write(self, command: Write, body: bytes, poll: WaitBudget | None = None) -> Deferred[Any]:
        """Validate and execute a batch of writes.

        An operation that must wait gets LOCKED, and the client resends it in a long poll.

        Args:
            poll: the time limits if this request is such a long poll, or None if it is a first attempt.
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
                return self.refuse(refused)
            if operation.verb != PUT:
                is_composite = is_composite or operation.verb in _COMPOSITE_VERBS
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
                return await self.refuse(invalid)
            is_cross_group = write.cross_shard and len(self._machine.serving) < self._limits()[1]
            answer = await (self._execute_with_batches if is_cross_group else self._execute_short)(write, budget)
            # An oversized answer is truncated, so a missing outcome may belong to an executed operation.
            if type(answer) is not Outcomes or answer.outcomes.count(LOCKED) < len(write.command.operations):
                return answer if write is batch else _answer_with_locked(answer, is_short)
            for position, index in enumerate(compress(range(len(sizes)), is_short)):
                sizes[index] = sizes[index]._replace(keys=write.keys_of(position))
        if (chosen := self._choose_long(batch, sizes)) is None:
            return self._outcomes((LOCKED,) * len(sizes))
        is_chosen = [index == chosen for index in range(len(sizes))]
        try:
            with ExitStack() as stack:
                answer = await self._execute_long(batch.part(is_chosen), sizes[chosen], budget, stack)
        except Overloaded as error:
            return ErrorAnswer(self._node, "Overloaded", error.text)
        return _answer_with_locked(answer, is_chosen)

    async def _execute_short(self, write: CheckedWrite, budget: WaitBudget) -> Any:
        with ExitStack() as stack:
            calls, admission = self._enter_queue(write, budget, stack)
            await admission
            await self.prepare(write.extents.values())
            return await (self._refer_to_leader() or self._log_short(write, calls))

    async def _execute_with_batches(self, write: CheckedWrite, budget: WaitBudget) -> Any:
        """Pass a request's cross-group transactions to the batch coordinator, and log its other operations.

        A request with only cross-shard transactions waits for their first attempt, if it has a deadline. The client
        asks again for those that are still undecided, and then sends the deadline of each.
        """
        await self.prepare(write.extents.values())
        size = sum([len(write.command.operations[index].value or "") for index in write.cross_shard])
        if refused := self._refer_to_leader() or self._refuse_if_overloaded(size):
            return await refused
        command, attempts, seconds = write.command, FirstAttempts(), write.command.decide_in_ms / 1000
        added: dict[int, WaitingTransaction | Outcome] = {}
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

    def _choose_long(self, batch: CheckedWrite, sizes: Sequence[WriteSize]) -> int | None:
        """Return the index of the long operation that has waited longest, or None if there is none.

        Only that operation waits for a permit in this attempt, but the batch's other long operations keep their
        positions ahead of later calls. An operation that had a permit and then found a key locked counts as a new
        arrival, so that it does not delay other operations.
        """
        arrivals = [
            (self.long_work.note_arrival(batch.caller, self._id_of(operation), plan.keys), index)
            for index, operation in enumerate(batch.command.operations)
            if (plan := self._plan(operation, sizes[index])) is not SHORT
        ]
        return min(arrivals)[1] if arrivals else None

    async def _execute_long(self, write: CheckedWrite, size: WriteSize, budget: WaitBudget, stack: ExitStack) -> Any:
        """Execute one long operation. Raises Overloaded if it gets no permit in time.

        Its plan can change while it waits, and when its keys are counted. It then needs a permit for the new plan.
        """
        (operation,), machine, long_work = write.command.operations, self._machine, self.long_work
        if (misrouted := machine.wrong_group_outcomes(write.command)) is not None:
            return self._outcomes(misrouted)
        id_, plan, calls = self._id_of(operation), self._plan(operation, size), None
        since = long_work.note_arrival(write.caller, id_, plan.keys)
        if self._queue is not None and self._queue.turns.heads and _turn_of(operation) in self._queue.turns.heads:
            budget = budget._replace(blocks_locks=True)
        while True:
            # A retried transaction that has already begun needs no permit, because only its result is returned.
            if plan.lane is not None and not machine.cross_shard.has_begun(id_, write.command.caller):
                long_work.note_arrival(write.caller, id_, plan.keys, since)
                if not await long_work.begin(write.caller, id_, plan.lane, plan.weight, budget):
                    return await (self._refer_to_leader() or self._answer(self._outcomes((LOCKED,))))
                stack.callback(self._end_permit_when_decided, id_)
            if calls is None:
                if (invalid := await self._check(write)) is not None:
                    return await self.refuse(invalid)
                calls, admission = self._enter_queue(write, budget, stack)
                keeps_permit = self._may_keep_permit(plan, calls)
                if not keeps_permit:
                    long_work.end(id_)
                await admission
                if not keeps_permit:
                    plan, since = self._plan(operation, size), inf
                    budget = budget._replace(blocks_locks=calls[0].is_admitted)
                    continue
            await self.prepare(write.extents.values())
            size = size._replace(keys=write.keys_of(0))
            permitted, plan = plan, self._plan(operation, size)
            if permitted.lane is Lane.KEYS or plan.lane is not Lane.KEYS:
                return await (self._refer_to_leader() or self._log_long(write, plan, permitted.lane, calls))
            long_work.end(id_)
            budget = budget._replace(blocks_locks=budget.blocks_locks or bool(calls and calls[0].is_admitted))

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

    def _end_permit_when_decided(self, id_: TransactionId) -> None:
        """End the permit of a write that has been answered. An open transaction keeps it until its decision."""

        def is_decided() -> bool:
            return not self._is_leader() or not self._machine.cross_shard.are_open([id_])

        self._long_polls.wait_until(is_decided, PERMIT_SECONDS_MAX).addCallback(lambda _: self.long_work.end(id_))

    def _enter_queue(
        self, write: CheckedWrite, budget: WaitBudget, stack: ExitStack
    ) -> tuple[Sequence[QueuedCall], Deferred[Any]]:
        """Add a long poll's operations to the lock queue until ``stack`` closes.

        Return their queue entries, and a Deferred that fires when the wait ends. A first attempt is not queued.
        """
        if budget.seconds_left is None or self._queue is None:
            return (), succeed(None)
        calls = [self._call_of(operation) for operation in write.command.operations]
        request = self._queue.enter(calls, budget.until - self._clock.seconds(), budget.seconds_left)
        stack.callback(self._queue.leave, request)
        return calls, request

    def _call_of(self, operation: Operation) -> QueuedCall:
        access = access_of_write(operation)
        shards = shards_used(access.used, len(self._machine.configuration.shards), operation.key)
        return QueuedCall(CallKind.WRITE, access, shards, turn=_turn_of(operation))

    async def _check(self, write: CheckedWrite) -> ErrorOutcome | None:
        if len(write.body) <= CHECKED_AT_ONCE_BYTES:
            return finish(self._check_composite(write))
        return await run_in_slices(self._check_composite(write), self._clock, self._settings.machine)

    def _check_composite(self, write: CheckedWrite) -> Work[ErrorOutcome | None]:
        """Validate the operations that can affect several keys, and fill in ``extents`` and ``deletions``."""
        value_bytes_max, shards = self._limits()
        for index, operation in enumerate(write.command.operations):
            if operation.verb == CHANGE_JOB:
                write.extents[index] = extent_of_jobs(operation.key)
            elif operation.verb == CHANGE_LEASE:
                if (change := LEASE_CHANGES.decode(operation.value)).action == "revoke":
                    count = self._machine.count_leased(operation.key, change.lease)
                    write.extents[index] = Extent(count, [])
                    if count:  # finding their common prefix would visit every key, before the write has a permit
                        write.deletions[index] = DeletedKeys(count, "", "", lease=change.lease)
            elif operation.verb == WRITE_BULK:
                bulk = check_bulk_write(operation, value_bytes_max, shards)
                if isinstance(bulk, ErrorOutcome):
                    return bulk
                write.extents[index] = Extent(len(bulk.values), [])
                if None in bulk.values.values():
                    write.deletions[index] = bulk
                yield len(bulk.values) * KEY_WORK + len(operation.value or "")
            elif operation.verb in TRANSACTION_VERBS:
                key = operation.key if operation.verb == TRANSACT else None
                checked = yield from check_steps(key, operation.value, value_bytes_max, shards)
                if isinstance(checked, ErrorOutcome):
                    return checked
                write.extents[index] = extent_of(checked, key)
                if key is None:
                    write.cross_shard[index] = checked
                if may_delete_many(checked, write.extents[index]):
                    write.deletions[index] = checked
        return None

    def refuse(self, refused: ErrorOutcome) -> Deferred[Any]:
        """Answer a request that has failed its check."""
        return self._reject(refused.text, refused.error)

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
        operations, shards = write.command.operations, len(machine.configuration.shards)
        counts: list[int | None] = [write.keys_of(index) for index in range(len(operations))]
        if has_turns or machine.held or not all(is_logged := fit_together(counts, self._settings)):
            calls = calls or ([self._call_of_turn(operation) for operation in operations] if has_turns else ())
            has_admitted = any(call.is_admitted for call in calls)
            for index, operation in enumerate(operations):
                is_waiting = bool(calls) and self._must_wait(calls[index], has_admitted)
                if is_waiting or (machine.held and not machine.held.isdisjoint(shards_of(keys_of(operation), shards))):
                    counts[index] = None
            is_logged = fit_together(counts, self._settings)
        answer = partial(self._merge_outcomes, calls, is_logged)
        if not any(is_logged):
            return self._answer(answer(()))
        logged = write if all(is_logged) else write.part(is_logged)
        if logged is not write and (misrouted := machine.wrong_group_outcomes(logged.command)) is not None:
            return self._answer(answer(misrouted))
        keys = sum([count or 0 for count in compress(counts, is_logged)])
        return self._count_deletions(self._submit(logged.body, answer, None, write.caller, keys), write)

    def _call_of_turn(self, operation: Operation) -> QueuedCall:
        """Describe an operation so that it can be checked for conflicts with turns, without adding it to the queue."""
        return QueuedCall(CallKind.WRITE, access_of_write(operation), turn=_turn_of(operation))

    def _must_wait(self, call: QueuedCall, has_admitted: bool = False) -> bool:
        """Return whether a call is behind a turn, or is still queued while others in its batch were admitted."""
        if call.is_admitted or self._queue is None:
            return False
        return self._queue.is_behind_turn(call) or has_admitted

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
        if not calls and self._queue is not None and self._queue.turns.heads:
            calls = [self._call_of_turn(operation)]
        is_value, keys = lane is not Lane.KEYS, write.keys_of(0)
        if (calls and self._must_wait(calls[0])) or (is_value and machine.held and machine.uses_held(write.command)):
            return self._answer(self._outcomes((LOCKED,)))
        # The keys of a range are not counted while its shard is held, so their number alone does not decide.
        if plan.runs_in_slices or (not is_value and write.extents and machine.held):
            if operation.verb != TRANSACT_CROSS_SHARD:
                hold = Hold(frozenset(used_shards(write.command, len(machine.configuration.shards))))
            elif machine.held or not self.long_work.is_hurried(keys):
                body, keys = GROUP_COMMANDS.encode(Begin((operation,), write.command.caller, write.command.cluster)), 0
        answer = partial(self._merge_outcomes, calls, [True])
        done = self._refuse_if_overloaded(len(body)) or self._submit(body, answer, hold, BEGUN_WORK, keys)
        return self._count_deletions(done, write)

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

    def _limits(self) -> tuple[int, int]:
        """Return the value size limit and the number of shards, which is 0 until the group has a configuration."""
        configuration = self._machine.configuration
        if not configuration.num:
            return VALUE_BYTES_CEILING, 0
        return configuration.value_bytes_max, len(configuration.shards)

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    async def prepare(self, extents: Collection[Extent]) -> None:
        """Sort and count the keys in a request's ranges. Stop early if this member is no longer the leader."""
        if any(extent.ranges for extent in extents):
            await self._between_entries(lambda: self._machine.prepare_some(extents), self._is_leader)

    async def _between_entries(self, do_slice: Callable[[], bool], is_wanted: Callable[[], bool]) -> None:
        """Run slices of work until one returns True. Each is a separate job, so entries are applied in between."""
        replica = self._replica()
        with suppress(ReadAbandoned):
            while (
                replica is not None
                and is_wanted()
                and not await replica.run(one_slice(do_slice, self._settings.machine.slice_work), never)
            ):
                await deferLater(self._clock, 0)


def _answer_with_locked(answer: Any, is_executed: Iterable[bool]) -> Any:
    return replace(answer, outcomes=with_locked(answer.outcomes, is_executed)) if type(answer) is Outcomes else answer


def with_locked(
    outcomes: Iterable[Outcome], is_executed: Iterable[bool], locked: Outcome = LOCKED
) -> tuple[Outcome, ...]:
    """Return a request's outcomes, with ``locked`` inserted for each operation that was not executed.

    The result ends at the first executed operation for which ``outcomes`` has no outcome.

    >>> with_locked([Done(1), Done(2)], [True, False, True, True, False]) == (Done(1), LOCKED, Done(2))
    True
    """
    left = iter(outcomes)
    merged: list[Any] = [next(left, None) if each else locked for each in is_executed]
    return tuple(takewhile(lambda outcome: outcome is not None, merged))


def _turn_of(operation: Operation) -> int:
    return turn_of(operation.value) if operation.verb in TRANSACTION_VERBS else 0
