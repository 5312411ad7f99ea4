"""Handles the writes of clients to a group.

A write is checked and then appended to the log as the bytes that came. Permissions of users are checked when it is
applied (state_machine/users), so that all members decide alike. A long write first waits for a permit (long_work).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress, takewhile
from typing import Any, Final, NamedTuple, Protocol

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, fail
from twisted.internet.task import deferLater

from twisted_kv.constants import KIB, VALUE_BYTES_CEILING, WIRE_PART_BYTES
from twisted_kv.errors import Overloaded, Reason
from twisted_kv.replica.handlers.base import (
    HandlerContext,
    Handlers,
)
from twisted_kv.replica.handlers.deletion_counts import DeletedKeys, Deletion, may_delete_many
from twisted_kv.replica.handlers.deletion_log import DeletionLog
from twisted_kv.replica.handlers.lock_queue import QueuedCall
from twisted_kv.replica.handlers.long_work import LARGE_VALUE, LongWork, NeedsPermit, WaitBudget, lane_keys
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.replica.log import proposals
from twisted_kv.replica.log.fair_queue import WAIT_SECONDS
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import never, run_in_slices
from twisted_kv.scheduling.callers import BEGUN_WORK, CALLER, Caller
from twisted_kv.state_machine.bulk_writes import check_bulk_write
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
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
from twisted_kv.state_machine.feature_level import PIECES_LEVEL
from twisted_kv.state_machine.group.cross_shard_transactions import CrossShardTransactions
from twisted_kv.state_machine.group.extents import Extent, count_many_steps, extent_of, extent_of_jobs, is_long
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.group.used_shards import keys_of, used_shards
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import access_of_write
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES
from twisted_kv.state_machine.keys.transaction_checks import check_request, check_steps
from twisted_kv.state_machine.operations import CHANGE_JOB, DELETE, PUT, WRITE_BULK, size_of
from twisted_kv.state_machine.slices import KEY_WORK, Work, finish, one_slice
from twisted_kv.state_machine.transactions import TRANSACT, TRANSACT_CROSS_SHARD, TRANSACTION_VERBS, turn_of
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.protocol import (
    ErrorAnswer,
    Outcomes,
)

CHECKED_AT_ONCE_BYTES: Final = 32 * KIB
"""The transactions of a longer request are checked in slices, and its keys are read in a job of the replica."""
PERMIT_SECONDS_MAX: Final = 60.0
"""For a transaction that is open. Its coordinator ends the permit much earlier if it makes no progress."""
_COMPOSITE_VERBS: Final = TRANSACTION_VERBS | {CHANGE_JOB, CHANGE_LEASE, WRITE_BULK}


class CheckedWrite(NamedTuple):
    """A valid batch of writes.

    Attributes:
        body: the encoded command.
        extents: index of an operation → its extent, unless it changes just one key.
        deletions: index of an operation that may delete many keys → its decoded value, or the key count of its lease.
        has_delete: whether the batch may contain the deletion of a single key.
        end_permit: given if the batch is one long operation that has a permit (long_work).
        is_large_value: whether that permit is for its bytes only.
    """

    command: Write
    body: bytes
    extents: dict[int, Extent]
    caller: Caller | None
    deletions: dict[int, Deletion]
    has_delete: bool
    end_permit: Callable[[], None] | None = None
    is_large_value: bool = False

    def part(self, is_kept: Iterable[bool]) -> CheckedWrite:
        """Return a batch with some of the operations, and without extents or deletions."""
        command = replace(self.command, operations=tuple(compress(self.command.operations, is_kept)))
        is_whole = len(command.operations) == len(self.command.operations)
        body = self.body if is_whole else GROUP_COMMANDS.encode(command)
        return CheckedWrite(command, body, {}, self.caller, {}, self.has_delete)


Proceed = Callable[[CheckedWrite], "Deferred[Any]"]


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


class GroupWrites(Handlers):
    """The writes of one member of a group. GroupHandlers adds the other requests.

    Args:
        turns: delay the writes of others; None: there are none.

    Attributes:
        long_work: gives permits to the long requests of clients.
    """

    def __init__(self, context: HandlerContext, machine: IGroupMachine, turns: Turns | None) -> None:
        super().__init__(context)
        self._machine = machine
        self._turns = turns
        self._deletion_log = DeletionLog(context)
        self.long_work = LongWork(self._long_polls, self._is_leader)

    def write(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WRITE: the body becomes the log command."""
        command = decode_write(body)
        return self.admit_write(command, body, self.submit_write)

    def admit_write(
        self, command: Write, body: bytes, proceed: Proceed, budget: WaitBudget | None = None
    ) -> Deferred[Any]:
        """Refuse a batch of writes that must not be logged; otherwise proceed.

        The short operations of a batch go first. The long ones get LOCKED meanwhile, and come again in a long poll.
        """
        if foreign := self._wrong_cluster(command.cluster):
            return foreign
        if not command.operations:
            return self._reject("not a batch of writes")
        if referred := self._refer_to_leader():
            return referred
        (value_bytes_max, shards), level = self._limits(), self._machine.level
        is_composite = has_delete = False
        for operation in command.operations:
            refused = check_request(operation, value_bytes_max, shards, level)
            if refused is not None:
                return self.refuse(refused)
            if operation.verb != PUT:
                is_composite = is_composite or operation.verb in _COMPOSITE_VERBS
                has_delete = has_delete or operation.verb == DELETE
        write = CheckedWrite(command, body, {}, CALLER.get(), {}, has_delete)
        if not is_composite and len(body) <= proposals.LARGE_BYTES:
            return proceed(write)
        sizes = [self._size_if_long(operation, write.caller) for operation in command.operations]
        if any(sizes):
            done = ensureDeferred(self._write_short(write, sizes, proceed))
        else:
            done = self._check_steps(write, proceed)
        return done.addErrback(self._on_failed_write, write, proceed, budget)

    def _size_if_long(self, operation: Operation, caller: Caller | None) -> float:
        """Return the size of an operation in keys if it needs a permit, and 0 if it does not or its ranges decide that.

        Two-phase commit takes several times the work of one entry, so fewer keys make it long.
        """
        if caller is not None and caller.long_calls and (known := caller.long_calls.get(self._id_of(operation))):
            return known[1]  # its client sends it again and again while it waits
        steps = count_many_steps(operation.value) if operation.verb in TRANSACTION_VERBS else 0
        is_large = size_of(operation.value or "") > proposals.LARGE_BYTES
        if is_long(steps) or (steps and self._is_cross_group(operation)):
            return max(steps, lane_keys()) if is_large else steps
        return LARGE_VALUE if is_large else 0

    def _is_cross_group(self, operation: Operation) -> bool:
        """Return whether an operation may involve other groups."""
        return operation.verb == TRANSACT_CROSS_SHARD and len(self._machine.serving) < self._limits()[1]

    def _id_of(self, operation: Operation) -> TransactionId:
        return shard_of(operation.key, self._limits()[1] or 1), operation.session, operation.sequence

    def _check_steps(self, write: CheckedWrite, proceed: Proceed) -> Deferred[Any]:
        def after_check(refused: ErrorOutcome | None) -> Deferred[Any]:
            return proceed(write) if refused is None else self.refuse(refused)

        if len(write.body) <= CHECKED_AT_ONCE_BYTES:
            return after_check(finish(self._check_composite(write)))
        return ensureDeferred(run_in_slices(self._check_composite(write), self._clock)).addCallback(after_check)

    async def _write_short(self, write: CheckedWrite, sizes: Sequence[float], proceed: Proceed) -> Any:
        """Execute the short operations of a batch. Raises NeedsPermit if there are none, or all of them must wait."""
        is_short = [not size for size in sizes]
        if any(is_short):
            answer = await self._check_steps(write.part(is_short), proceed)
            # An answer that is too long ends early, so a missing outcome may be that of an executed operation.
            if type(answer) is not Outcomes or answer.outcomes.count(LOCKED) < sum(is_short):
                return _answer_with_locked(answer, is_short)
        raise self._needs_permit(write, {index: size for index, size in enumerate(sizes) if size})

    def _needs_permit(self, write: CheckedWrite, sizes: dict[int, float]) -> NeedsPermit:
        """Return the error for the long operation of a batch that has waited longest, given their sizes by index.

        Only that one waits in this attempt. But the others have arrived too, and go before calls that come later. An
        operation that has had a permit and met a lock arrives anew, so it does not hold up the others.
        """
        operations, note = write.command.operations, partial(self.long_work.note_arrival, write.caller)
        _, first = min([(note(self._id_of(operations[index]), size), index) for index, size in sizes.items()])
        return NeedsPermit(sizes[first], operations[first])

    def _on_failed_write(self, failure: Any, write: CheckedWrite, proceed: Proceed, budget: WaitBudget | None) -> Any:
        failure.trap(NeedsPermit)
        keys, chosen = failure.value.args
        is_chosen = [operation is chosen for operation in write.command.operations]
        # A large request waits in its first attempt too, since its client would have to send it again.
        seconds = WAIT_SECONDS if len(write.body) > WIRE_PART_BYTES else 0.0
        writing = self._write_long(
            write.part(is_chosen), keys, proceed, budget or WaitBudget(self._clock.seconds() + seconds)
        )
        return ensureDeferred(writing).addCallback(_answer_with_locked, is_chosen)

    def write_again(self, write: CheckedWrite, proceed: Proceed, budget: WaitBudget) -> Deferred[Any]:
        """Execute a long operation that has given up its permit, when it has a new one."""
        counted = sum([extent.keys for extent in write.extents.values()])
        keys = self._size_if_long(write.command.operations[0], None) or counted
        if keys == LARGE_VALUE and is_long(counted):
            keys = float(lane_keys())
        return ensureDeferred(self._write_long(write, keys, proceed, budget))

    async def _write_long(self, write: CheckedWrite, keys: float, proceed: Proceed, budget: WaitBudget) -> Any:
        """Execute one long operation when it has a permit. A transaction keeps that until it is decided.

        A repeated operation that has begun needs no permit, since only its result is returned. A large value waits
        in the lane of keys if it turns out to have many, or while such work holds its shard.
        """
        (operation,), cross_shard = write.command.operations, self._machine.cross_shard
        if (misrouted := self._machine.wrong_group_outcomes(write.command)) is not None:
            return self._outcomes(misrouted)
        id_ = self._id_of(operation)
        if cross_shard.has_begun(id_, write.command.caller):
            return await self._check_steps(write._replace(end_permit=lambda: None, is_large_value=False), proceed)
        if self._turns is not None and self._turns.reserved and _turn_of(operation) in self._turns.reserved:
            budget = budget._replace(blocks_locks=True)
        since = self.long_work.note_arrival(write.caller, id_, keys)
        if keys == LARGE_VALUE and id_[0] in self._machine.held:
            keys = float(lane_keys())  # for this attempt only: the hold may end long before the lane is free
        try:
            if not await self.long_work.begin(write.caller, id_, keys, budget, self._is_cross_group(operation)):
                return await (self._refer_to_leader() or self._answer(self._outcomes((LOCKED,))))
        except Overloaded as error:
            return ErrorAnswer(self._node, "Overloaded", error.text)
        end_permit = partial(self.long_work.end, id_)
        try:
            permitted = write._replace(end_permit=end_permit, is_large_value=keys == LARGE_VALUE)
            if not (permitted.is_large_value and id_[0] in self._machine.held):
                with suppress(NeedsPermit):
                    return await self._check_steps(permitted, proceed)
                keys = float(lane_keys())
            end_permit()
        finally:
            is_decided = lambda: not self._is_leader() or not cross_shard.are_open([id_])  # noqa: E731
            self._long_polls.wait_until(is_decided, PERMIT_SECONDS_MAX).addCallback(lambda _: end_permit())
        self.long_work.note_arrival(write.caller, id_, keys, since)
        return await self._write_long(write, keys, proceed, budget)

    def _check_composite(self, write: CheckedWrite) -> Work[ErrorOutcome | None]:
        """Check the steps of transactions, and fill in the extents and deletions."""
        (value_bytes_max, shards), level = self._limits(), self._machine.level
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
                checked = yield from check_steps(key, operation.value, value_bytes_max, shards, level=level)
                if isinstance(checked, ErrorOutcome):
                    return checked
                write.extents[index] = extent_of(checked, key)
                if may_delete_many(checked, write.extents[index]):
                    write.deletions[index] = checked
        return None

    def refuse(self, refused: ErrorOutcome) -> Deferred[Any]:
        """Answer a request that has failed its check."""
        if refused.text == Reason.OLD_SERVERS.value:
            return self._reject_level()
        return self._reject(refused.text, refused.error)

    def submit_write(self, write: CheckedWrite, calls: Sequence[QueuedCall] = ()) -> Deferred[Any]:
        """Order the keys of the ranges of a batch, and log it. ``calls``: its operations in the queue for locks."""
        if write.extents and any(extent.ranges for extent in write.extents.values()):
            prepared = ensureDeferred(self.prepare(write.extents.values()))
            done = prepared.addCallback(lambda _: self._refer_to_leader() or self._log_write(write, calls))
        else:
            done = self._log_write(write, calls)
        if write.has_delete or write.deletions:
            done.addCallback(self._count_deletions, write, self._clock.seconds())
        return done

    def _count_deletions(self, answer: Any, write: CheckedWrite, requested_at: float) -> Any:
        if type(answer) is Outcomes:
            shards, cross_shard = self._limits()[1] or 1, self._machine.cross_shard
            self._deletion_log.count(write.command, write.deletions, answer.outcomes, requested_at, shards, cross_shard)
        return answer

    def _log_write(self, write: CheckedWrite, calls: Sequence[QueuedCall]) -> Deferred[Any]:
        """Log the operations that can be executed now. The others get LOCKED, and come again in a long poll."""
        command, body, extents, caller, _, _, end_permit, _ = write
        misrouted = self._machine.wrong_group_outcomes(command)
        if misrouted is not None:
            return self._answer(self._outcomes(misrouted))
        turns, keys = self._turns, sum([extent.keys for extent in extents.values()]) if extents else 0
        if turns is not None and turns.reserved:
            calls = calls or [turns.mark(call_of_write(operation)) for operation in command.operations]
        elif not self._machine.held and end_permit is None and not (keys and is_long(keys)):
            return self._submit(body, self._outcomes, None, caller, keys)
        if end_permit is not None and not (calls and calls[0].is_behind_turn):
            return self._log_long(write, keys, partial(self._merge_outcomes, write, calls, [0]))
        passing, keys, long_sizes = self._find_passing(write, calls)
        if not passing and long_sizes:
            return fail(self._needs_permit(write, long_sizes))
        answer = partial(self._merge_outcomes, write, calls, passing)
        if not passing:
            return self._answer(answer(()))
        if len(passing) < len(command.operations):
            operations = tuple([command.operations[index] for index in passing])
            command = Write(operations, command.caller, command.cluster)
            if (misrouted := self._machine.wrong_group_outcomes(command)) is not None:
                return self._answer(answer(misrouted))
            body = GROUP_COMMANDS.encode(command)
        return self._submit(body, answer, None, caller, keys)

    def _find_passing(
        self, write: CheckedWrite, calls: Sequence[QueuedCall]
    ) -> tuple[list[int], int, dict[int, float]]:
        """Return the indexes of the operations that need not wait and are short together, the number of their keys, and
        the sizes of the long ones by their indexes."""
        held, shards = self._machine.held, len(self._machine.configuration.shards)
        passing: list[int] = []
        long_sizes: dict[int, float] = {}
        total, has_admitted = 0, any(call.is_admitted for call in calls)
        for index, operation in enumerate(write.command.operations):
            keys = write.extents[index].keys if index in write.extents else 0
            if calls and (calls[index].is_behind_turn or (has_admitted and not calls[index].is_admitted)):
                continue
            if is_long(keys):
                long_sizes[index] = keys
            elif not is_long(total + keys) and (not held or held.isdisjoint(shards_of(keys_of(operation), shards))):
                passing.append(index)
                total += keys
        return passing, total, long_sizes

    def _log_long(self, write: CheckedWrite, keys: int, answer: Callable[[Any], Any]) -> Deferred[Any]:
        """Log the operation that has a permit. If it has many keys, it holds its shard, or is only begun if it has
        several (long_parts)."""
        (operation,), body, hold, held = write.command.operations, write.body, None, self._machine.held
        if write.is_large_value:
            if is_long(keys):
                return fail(NeedsPermit(keys, operation))
            if held and self._machine.uses_held(write.command):
                return self._answer(answer((LOCKED,)))  # it waits without its permit
        # The keys of a range are not counted while its shard is held, so their number alone does not decide.
        elif is_long(keys) or (write.extents and held):
            if operation.verb != TRANSACT_CROSS_SHARD:
                hold = Hold(frozenset(used_shards(write.command, len(self._machine.configuration.shards))))
            elif self._machine.level >= PIECES_LEVEL and (held or not self.long_work.is_hurried(keys)):
                body, keys = GROUP_COMMANDS.encode(Begin((operation,), write.command.caller, write.command.cluster)), 0
        return self._refuse_if_overloaded(len(body)) or self._submit(body, answer, hold, BEGUN_WORK, keys)

    def _merge_outcomes(
        self, write: CheckedWrite, calls: Sequence[QueuedCall], passing: Sequence[int], executed: Sequence[Outcome]
    ) -> Outcomes:
        """Answer LOCKED for the operations that were left out, and end the turns of the commits."""
        outcomes: list[Outcome] = [LOCKED] * len(write.command.operations)
        for index, outcome in zip(passing, executed, strict=True):
            outcomes[index] = outcome
            if calls and self._turns is not None and isinstance(outcome, Done | ErrorOutcome):
                self._turns.end(calls[index].turn)
        return self._outcomes(tuple(outcomes))

    def _limits(self) -> tuple[int, int]:
        """Return the limit of a value, and the number of shards; 0: the group has no configuration yet."""
        configuration = self._machine.configuration
        if not configuration.num:
            return VALUE_BYTES_CEILING, 0
        return configuration.value_bytes_max, len(configuration.shards)

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    async def prepare(self, extents: Collection[Extent]) -> None:
        """Order and count the keys of the ranges that a request uses, as long as this member leads."""
        if any(extent.ranges for extent in extents):
            await self._between_entries(lambda: self._machine.prepare_some(extents), self._is_leader)

    async def _between_entries(self, do_slice: Callable[[], bool], is_wanted: Callable[[], bool]) -> None:
        """Do slices of work until one returns True. Each is a job of its own, so entries are applied in between."""
        replica = self._replica()
        with suppress(ReadAbandoned):
            while replica is not None and is_wanted() and not await replica.run(one_slice(do_slice), never):
                await deferLater(self._clock, 0)


def _answer_with_locked(answer: Any, is_executed: Iterable[bool]) -> Any:
    return replace(answer, outcomes=with_locked(answer.outcomes, is_executed)) if type(answer) is Outcomes else answer


def with_locked(outcomes: Iterable[Outcome], is_executed: Iterable[bool]) -> tuple[Outcome, ...]:
    """Return the outcomes of a request, with LOCKED for what was left out. They end where the given ones do.

    >>> with_locked([Done(1), Done(2)], [True, False, True, True, False]) == (Done(1), LOCKED, Done(2))
    True
    """
    left = iter(outcomes)
    merged: list[Any] = [next(left, None) if each else LOCKED for each in is_executed]
    return tuple(takewhile(lambda outcome: outcome is not None, merged))


def call_of_write(operation: Operation) -> QueuedCall:
    """Return the call of a valid operation, without its shards."""
    return QueuedCall(access_of_write(operation), turn=_turn_of(operation))


def _turn_of(operation: Operation) -> int:
    return turn_of(operation.value) if operation.verb in TRANSACTION_VERBS else 0
