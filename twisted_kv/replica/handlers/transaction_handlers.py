"""Handles other groups' requests about transactions, and stepwise commit (docs/internals/two-phase-commit.md)."""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import compress
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import AnswerFunction, HandlerContext
from twisted_kv.replica.handlers.batch_handlers import BatchHandlers
from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall, shards_used
from twisted_kv.replica.handlers.group_base import GroupBase
from twisted_kv.replica.handlers.lock_queue import LockQueue, limit_poll
from twisted_kv.replica.handlers.long_parts import CheckedPart, LongParts
from twisted_kv.replica.log.work_queue import never, run_in_slices
from twisted_kv.state_machine.batch_commands import GROUP_REQUESTS, ExchangeBatch, GroupRequest, ResolveBatch, is_batch
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    ErrorOutcome,
    Outcome,
)
from twisted_kv.state_machine.commit_commands import (
    AskHome,
    CommitSteps,
    Decide,
    FinishPart,
    LockPart,
    contended,
)
from twisted_kv.state_machine.group.extents import may_be_long
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.footprints import access_of
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.slices import PASS_WORK, Work
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction, turn_of
from twisted_kv.transport.protocol import SHARD_ASK, SHARD_FINISH, SHARD_LOCK

_STEP_VERBS: Final[Mapping[type, str]] = {LockPart: SHARD_LOCK, FinishPart: SHARD_FINISH, AskHome: SHARD_ASK}
"""The steps that other groups may send. Only the coordinator shard's own leader logs the others."""


def verb_of(request: GroupRequest) -> str:
    """Return the verb with which a request is sent to another group, or "" if it must not be."""
    if isinstance(request, CommitSteps):
        return _STEP_VERBS.get(type(request.steps[0]), "")
    return SHARD_ASK if isinstance(request, ResolveBatch) else SHARD_LOCK if request.parts else SHARD_FINISH


class TransactionHandlers(GroupBase):
    """Request handlers of one member of a group."""

    _machine: GroupMachine

    def __init__(
        self, context: HandlerContext, machine: GroupMachine, queue: LockQueue, batches: BatchHandlers
    ) -> None:
        super().__init__(context, machine)
        self._queue = queue
        self._batches = batches
        self._long_parts = LongParts(context, machine)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        answers: dict[str, AnswerFunction] = {
            verb: self._checked(GROUP_REQUESTS, partial(self._check_verb, verb), needs_leader=True)
            for verb in _STEP_VERBS.values()
        }
        return {verb: self._handler(verb, answering) for verb, answering in answers.items()}

    def _check_verb(self, verb: str, request: GroupRequest) -> Deferred[Any]:
        """Handle SHARD_LOCK, SHARD_FINISH or SHARD_ASK."""
        if verb_of(request) != verb:
            return self._reject(f"{verb} cannot contain this request")
        for step in request.steps if isinstance(request, CommitSteps) else ():
            if _STEP_VERBS.get(type(step)) != verb:
                return self._reject(f"{verb} cannot contain {type(step).__name__}")
            if not 0 <= step.id[0] < len(self._machine.configuration.shards):
                return self._reject(f"there is no shard {step.id[0]}")
            if is_batch(step.id):
                return self._reject(f"{step.id} is not a transaction")
        return self.execute(request, is_own=False)

    def execute(self, command: GroupRequest, is_own: bool = True) -> Deferred[Any]:
        """Execute a request of this group or another. Fires with Outcomes or a rejection."""
        if isinstance(command, ExchangeBatch):
            return ensureDeferred(self._batches.exchange(command))
        if isinstance(command, ResolveBatch):
            return self._batches.resolve(command)
        steps: Sequence[Any] = command.steps
        if type(steps[0]) is AskHome:
            # A deposed leader may be missing an open transaction's row, and would wrongly abort its locks.
            return self._read(command, self._outcomes)
        if type(steps[0]) is LockPart:
            return ensureDeferred(self._lock(command, is_own))
        if type(steps[0]) in (FinishPart, Decide):
            work = self._long_parts.work_to_finish(steps)
            if may_be_long([each.extent for each in work], self._settings.machine):
                return ensureDeferred(self._long_parts.finish(steps, work))
        return self._submit(GROUP_COMMANDS.encode(command), self._outcomes)

    def _check_parts(self, steps: Sequence[LockPart], is_own: bool) -> Work[ErrorOutcome | list[CheckedPart]]:
        """Return the decoded parts, or the error for the first invalid one.

        A part from this group's own coordinator was validated with the whole transaction.
        """
        configuration = self._machine.configuration
        checked = []
        for step in steps:
            if (unfinished := self._long_parts.take_unfinished(step)) is not None:
                checked.append(unfinished)
                continue
            part: Transaction | ErrorOutcome
            if is_own:
                part = TRANSACTIONS.decode(step.part)
                yield len(step.part)
            else:
                limits = configuration.value_bytes_max, len(configuration.shards)
                part = yield from check_steps(
                    None, step.part, *limits, level=self._machine.level, settings=self._settings.machine
                )
            if isinstance(part, ErrorOutcome):
                return part
            parts = part.when + part.then + part.otherwise
            yield len(parts) * PASS_WORK
            access = access_of(parts)
            shards = shards_used(access.used, len(configuration.shards))
            call = QueuedCall(CallKind.LOCK, access, shards, turn=turn_of(step.part))
            yield len(parts) * PASS_WORK
            checked.append(CheckedPart(step, part, call))
        return checked

    def _lock_call(self, part: CheckedPart, age: float) -> QueuedCall:
        """Return a new queue entry for a part, which may have been in the queue in an earlier request."""
        call = part.call
        return QueuedCall(CallKind.LOCK, call.access, call.shards, part.step.id, call.turn, age)

    async def _lock(self, command: CommitSteps, is_own: bool) -> Any:
        """Wait until at least one part can be locked, log the locks that are possible, and answer with the votes."""
        steps: Sequence[Any] = command.steps
        checked = await run_in_slices(self._check_parts(steps, is_own), self._clock, self._settings.machine)
        if isinstance(checked, ErrorOutcome):
            return await self._reject_invalid(checked)
        extents = [part.extent for part in checked]
        await self._prepare(extents)
        cross_shard = self._machine.cross_shard
        calls = [self._lock_call(part, command.age) for part in checked]

        refused: dict[int, Outcome] = {}

        def vote() -> Work[Any]:
            votes: list[Outcome] = []
            for part, call in zip(checked, calls, strict=True):
                outcome = None
                if self._machine.held.isdisjoint(call.shards):
                    outcome = yield from cross_shard.vote(part.step, part.transaction, sorted(call.shards))
                votes.append(outcome or refused.get(len(votes), LOCKED))
            return self._outcomes(tuple(votes))

        def end_turns(answer: Any) -> Any:
            for call in calls:
                if call.is_admitted:  # its lock now excludes other writers
                    self._queue.end_turn(call.turn)
            return answer

        def log() -> Deferred[Any]:
            pairs = [*zip(steps, calls, strict=True)]
            is_needed = [call.is_admitted and cross_shard.needs_lock(step.id, call.shards) for step, call in pairs]
            for index, call in enumerate(calls):
                if not call.is_admitted:
                    refused[index] = contended(self._queue.wanted_key(call.access), 1)
            if may_be_long(extents, self._settings.machine):
                has_begun = is_own or any(cross_shard.has_lock(step.id, call.shards) for step, call in pairs)
                refusal = None if has_begun else self._refuse_if_overloaded(sum(len(step.part) for step in steps))
                return refusal or ensureDeferred(self._long_parts.lock(checked, refused, is_needed))
            if needed := tuple(compress(steps, is_needed)):
                return self._submit(GROUP_COMMANDS.encode(CommitSteps(needed)), lambda _: self._run(vote(), never))
            return self._refer_to_leader() or self._run(vote(), never)

        seconds, seconds_left = limit_poll(command.seconds), self._queue.settings.limit_lock(command.seconds_left)
        return await self._queue.run(calls, seconds, log, seconds_left).addCallback(end_turns)
