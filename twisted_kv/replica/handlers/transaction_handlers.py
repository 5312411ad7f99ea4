"""Handles the requests of two-phase commit, and the calls that wait for it (docs/internals/two-phase-commit.md)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import compress
from math import inf
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.constants import LOCK_POLL_SECONDS
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import AnswerFunction, HandlerContext, Handlers
from twisted_kv.replica.handlers.group_handlers import GroupHandlers, ScanQuery
from twisted_kv.replica.handlers.group_writes import CheckedWrite, call_of_write
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue, QueuedCall
from twisted_kv.replica.handlers.long_parts import CheckedPart, LongParts
from twisted_kv.replica.handlers.long_work import WaitBudget
from twisted_kv.replica.handlers.turns import LOCK_SECONDS_LEFT, Turns
from twisted_kv.replica.log.work_queue import never, run_in_slices
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    LOCKED,
    READS,
    SCANS,
    UNDECIDED,
    Done,
    ErrorOutcome,
    Outcome,
    ReadSteps,
    Scan,
    decode_write,
)
from twisted_kv.state_machine.commit_commands import (
    COMMIT_STEPS,
    DECISION_READS,
    TURNS,
    WAIT_REQUESTS,
    AskHome,
    CommitSteps,
    Decide,
    FinishPart,
    LockPart,
    ReadDecisions,
    TakeTurn,
)
from twisted_kv.state_machine.feature_level import CROSS_SHARD_LEVEL, PIECES_LEVEL, SHARING_LEVEL
from twisted_kv.state_machine.group.extents import may_be_long, piece_keys
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import common_prefix
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.keys.footprints import Access, Footprint, access_of, blind_writes, footprint_of
from twisted_kv.state_machine.keys.transaction_checks import check_steps
from twisted_kv.state_machine.slices import KEY_WORK, PASS_WORK, Work
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction, turn_of
from twisted_kv.transport.protocol import KV_WAIT, SHARD_ASK, SHARD_FINISH, SHARD_LOCK

STEP_VERBS: Final[Mapping[type, str]] = {LockPart: SHARD_LOCK, FinishPart: SHARD_FINISH, AskHome: SHARD_ASK}
"""The steps that other groups may send. Only the coordinator shard's own leader logs the others."""


class TransactionHandlers(Handlers):
    """Request handlers of one member of a group.

    Args:
        keys: executes the reads and writes that the queue admits.

    Attributes:
        subscribe: ``Coordinator.subscribe``, once there is a coordinator.
    """

    def __init__(
        self,
        context: HandlerContext,
        machine: GroupMachine,
        keys: GroupHandlers,
        queue: LockQueue,
        ages: LockAges,
        turns: Turns,
    ) -> None:
        super().__init__(context)
        self._machine = machine
        self._keys = keys
        self._queue = queue
        self._ages = ages
        self._turns = turns
        self._long_parts = LongParts(context, machine, keys)
        self.subscribe: Callable[[ReadDecisions, float, Callable[[], None]], bool] = lambda *_: False

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """Verb → request handler."""
        answers: dict[str, AnswerFunction] = {
            verb: self._checked(COMMIT_STEPS, partial(self._steps, kind), needs_leader=True)
            for kind, verb in STEP_VERBS.items()
        }
        answers |= {KV_WAIT: self.wait}
        return {verb: self._handler(verb, answering) for verb, answering in answers.items()}

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    # ── calls that wait ────────────────────────────────────────────────────────────────────────────

    def wait(self, body: bytes) -> Deferred[Any]:
        """Handle KV_WAIT."""
        request = WAIT_REQUESTS.decode(body)
        seconds = _limited(request.seconds)
        if request.kind == "decisions":
            query = replace(DECISION_READS.decode(request.body), caller=request.caller)
            return self._wrong_cluster(query.cluster) or self._wait_for_decision(query, seconds, request.seconds_left)
        if request.kind == "turn":
            return ensureDeferred(self._take_turn(TURNS.decode(request.body), request.caller, request.seconds))
        if request.kind == "read":
            read = replace(READS.decode(request.body), caller=request.caller)
            calls = [self._located(QueuedCall(Access(Footprint((key,))))) for key in read.keys]
            return self._queue.run(calls, seconds, partial(self._keys.read, READS.encode(read)))
        now = self._clock.seconds()
        if request.kind == "scan":
            scan = replace(SCANS.decode(request.body), caller=request.caller)
            queue_scan = partial(self._queue_scan, scan, now + seconds)
            return self._keys.with_permit_if_long(scan, queue_scan, WaitBudget(now + seconds))
        write = replace(decode_write(request.body), caller=request.caller)
        # An older Clerk asks to be held for half of its time, up to the limit.
        seconds_left = request.seconds_left or (2 * seconds if seconds < LOCK_POLL_SECONDS else inf)
        budget = WaitBudget(now + seconds, now + (request.seconds_left or inf))  # a guess must not refuse a call
        queue_write = partial(self._queue_write, budget, now + seconds_left)
        return self._keys.admit_write(write, GROUP_COMMANDS.encode(write), queue_write, budget)

    def _queue_scan(self, scan: ScanQuery, until: float, has_permit: bool) -> Deferred[Any]:
        call = QueuedCall(Access(_footprint_of_scan(scan)), range(len(self._machine.configuration.shards)))
        if has_permit and self._is_stuck(call):
            return self._answer(LOCKED)  # it would keep its permit from others
        return self._queue.run([call], until - self._clock.seconds(), partial(self._keys.read_part, scan, has_permit))

    def _queue_write(self, budget: WaitBudget, deadline: float, write: CheckedWrite) -> Deferred[Any]:
        calls = [self._exclusive(self._located(call_of_write(each), each.key)) for each in write.command.operations]
        seconds, seconds_left = [each - self._clock.seconds() for each in (budget.until, deadline)]
        has_given_up, submit = False, partial(self._keys.submit_write, calls=calls)

        def execute() -> Deferred[Any]:
            if has_given_up:
                return self._keys.write_again(write, submit, budget._replace(blocks_locks=calls[0].is_admitted))
            return submit(write)

        done = self._turns.hold(calls, seconds, seconds_left, execute)
        if write.end_permit:
            self._queue.admit()
        # A write that waits gives up its permit and asks again later, unless it has many keys and is behind a
        # transaction that makes progress.
        has_few_keys = write.is_large_value or not write.extents
        if write.end_permit and not calls[0].is_admitted and (has_few_keys or self._is_stuck(calls[0])):
            has_given_up = True
            write.end_permit()
        return done

    def _is_stuck(self, call: QueuedCall) -> bool:
        """Return whether a call probably waits for a group that is down."""
        return self._ages.has_silent_coordinator() and self._ages.is_behind_old_lock(call.access)

    def _located(self, call: QueuedCall, *keys: str) -> QueuedCall:
        """Set the shards of a call to those of its keys and of further ones; return it."""
        names, ranges = call.access.used
        all_keys = [*keys, *[name for name in names if isinstance(name, str)], *[start for start, _ in ranges]]
        call.shards = {*shards_of(all_keys, len(self._machine.configuration.shards))}
        return call

    def _exclusive(self, call: QueuedCall) -> QueuedCall:
        """Prepare a write or a lock for the queue. Below SHARING_LEVEL it excludes others also from what it reads."""
        if self._machine.level < SHARING_LEVEL:
            call.access = Access.exclusive(call.access.used)
        return self._turns.mark(call)

    async def _take_turn(self, request: TakeTurn, caller: str, seconds_left: float) -> Any:
        if referred := self._refer_to_leader():
            return await referred
        if not request.seconds > 0 or not request.age >= 0:
            self._turns.end(request.number)
            return self._outcomes((Done(None),))
        call = await run_in_slices(self._call_of_turn(request, caller), self._clock)
        if call is None:
            return self._outcomes((Done(None),))
        seconds = _limited(seconds_left)
        outcome = await self._turns.take(request, call.access, call.shards, seconds, seconds_left, self._after_commands)
        return self._outcomes((outcome,))

    def _call_of_turn(self, request: TakeTurn, caller: str) -> Work[QueuedCall | None]:
        """Return what a turn covers; None if the caller lacks a right, or the group has no configuration."""
        users = self._machine.users
        for may, keys, ranges in (
            (users.may_read, request.read, request.read_ranges),
            (users.may_write, request.written, request.written_ranges),
        ):
            for key in (*keys, *[common_prefix(*bounds) for bounds in ranges]):
                if not may(caller, key):
                    return None
                yield KEY_WORK
        if not self._machine.configuration.num:
            return None
        written = Footprint(frozenset(request.written), request.written_ranges)
        used = Footprint(frozenset(request.read + request.written), request.read_ranges + request.written_ranges)
        return self._located(QueuedCall(Access(used, written)))

    def _after_commands(self) -> Deferred[Any]:
        """Fire when the commands that wait in the log now are applied, or this member no longer leads."""
        replica = self._replica()
        if replica is None:
            return succeed(None)
        index = replica.last_waiting_index
        return self._long_polls.wait_until(lambda: replica.applied >= index or not self._is_leader(), LOCK_POLL_SECONDS)

    def _wait_for_decision(self, query: ReadDecisions, seconds: float, seconds_left: float) -> Deferred[Any]:
        cross_shard, polls = self._machine.cross_shard, self._long_polls

        def is_ready() -> bool:
            return not self._is_leader() or not cross_shard.are_open(query.ids)

        def answer(_: bool) -> Any:
            outcomes = cross_shard.read_decisions(query)
            is_useless = all(outcome is UNDECIDED for outcome in outcomes)
            return (is_useless and self._refer_to_leader()) or self._outcomes(outcomes)

        if referred := self._refer_to_leader():
            return referred
        is_subscribed = not is_ready() and self.subscribe(query, seconds_left, lambda: polls.release(poll))
        poll: Deferred[bool] = polls.wait_until(None if is_subscribed else is_ready, seconds)
        return poll.addCallback(answer)

    # ── steps of two-phase commit ──────────────────────────────────────────────────────────────────

    def _steps(self, kind: type, command: CommitSteps) -> Deferred[Any]:
        """Handle SHARD_LOCK, SHARD_FINISH or SHARD_ASK."""
        configuration = self._machine.configuration
        for step in command.steps:
            if type(step) is not kind:
                return self._reject(f"the request can contain only {kind.__name__}")
            if not 0 <= step.id[0] < len(configuration.shards):
                return self._reject(f"there is no shard {step.id[0]}")
        return self.take_steps(command, is_own=False)

    def take_steps(self, command: CommitSteps, is_own: bool = True) -> Deferred[Any]:
        """Execute steps of one kind, of another group or of this one. Fires with Outcomes or a refusal."""
        steps: Sequence[Any] = command.steps
        if type(steps[0]) is AskHome:
            # A deposed leader may lack the row of an open transaction, and would abort its locks.
            return self._read(command, self._outcomes)
        if self._machine.level < CROSS_SHARD_LEVEL:
            return self._reject_level()
        if type(steps[0]) is LockPart:
            return ensureDeferred(self._lock(command, is_own))
        if type(steps[0]) in (FinishPart, Decide):
            work = self._long_parts.work_to_finish(steps)
            if may_be_long([each.extent for each in work]):
                return ensureDeferred(self._long_parts.finish(steps, work))
        return self._submit(GROUP_COMMANDS.encode(command), self._outcomes)

    def _check_parts(self, steps: Sequence[LockPart], is_own: bool) -> Work[ErrorOutcome | list[CheckedPart]]:
        """Return the decoded parts, or why one is invalid.

        The coordinator shard has checked the whole transaction. But this group may be older than the one that was the
        coordinator shard then.
        """
        configuration, level = self._machine.configuration, self._machine.level
        checked = []
        for step in steps:
            if (unfinished := self._long_parts.take_unfinished(step)) is not None:
                checked.append(unfinished)
                continue
            part: Transaction | ErrorOutcome
            if is_own and level >= PIECES_LEVEL:
                part = TRANSACTIONS.decode(step.part)
                yield len(step.part)
            else:
                part = yield from check_steps(
                    None, step.part, configuration.value_bytes_max, len(configuration.shards), level=level
                )
            if isinstance(part, ErrorOutcome):
                return part
            parts = part.when + part.then + part.otherwise
            yield len(parts) * PASS_WORK
            call = QueuedCall(access_of(parts), locks_for=step.id, turn=turn_of(step.part))
            if len(parts) <= piece_keys():
                call.blind = blind_writes(part)
            yield len(parts) * PASS_WORK
            checked.append(CheckedPart(step, part, self._located(call), level))
        return checked

    def _probe(self, call: QueuedCall) -> Outcome:
        """Return LOCKED if an old lock is in the way of a call. The ages can still list a lock that has ended."""
        is_behind = self._ages.is_behind_old_lock(call.access)
        return LOCKED if is_behind and self._machine.cross_shard.is_locked(call.access, call.shards) else Done(None)

    async def _lock(self, command: CommitSteps, is_own: bool) -> Any:
        """Wait until one of the parts can be locked. Log those that can, and answer with their votes."""
        steps: Sequence[Any] = command.steps
        checked = await run_in_slices(self._check_parts(steps, is_own), self._clock)
        if isinstance(checked, ErrorOutcome):
            return await self._keys.refuse(checked)
        if command.is_probe:
            return self._outcomes(tuple([self._probe(part.call) for part in checked]))
        extents = [part.extent for part in checked]
        await self._keys.prepare(extents)
        cross_shard = self._machine.cross_shard
        calls = [self._exclusive(part.new_call(command.age)) for part in checked]

        refused: dict[int, Outcome] = {}
        explain = self._queue.explain if command.explains else lambda _: LOCKED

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
                if call.is_admitted:  # from now on its lock keeps the others away
                    self._turns.end(call.turn)
            return answer

        def log() -> Deferred[Any]:
            pairs = [*zip(steps, calls, strict=True)]
            is_needed = [call.is_admitted and cross_shard.needs_lock(step.id, call.shards) for step, call in pairs]
            refused.update({index: explain(call) for index, call in enumerate(calls) if not call.is_admitted})
            if may_be_long(extents):
                has_begun = is_own or any(cross_shard.has_lock(step.id, call.shards) for step, call in pairs)
                refusal = None if has_begun else self._refuse_if_overloaded(sum(len(step.part) for step in steps))
                return refusal or ensureDeferred(self._long_parts.lock(checked, refused, is_needed))
            if needed := tuple(compress(steps, is_needed)):
                return self._submit(GROUP_COMMANDS.encode(CommitSteps(needed)), lambda _: self._run(vote(), never))
            return self._refer_to_leader() or self._run(vote(), never)

        seconds_left = LOCK_SECONDS_LEFT if command.seconds else inf
        return await self._turns.hold(calls, _limited(command.seconds), seconds_left, log).addCallback(end_turns)


def _limited(seconds: float) -> float:
    return min(seconds, LOCK_POLL_SECONDS) if seconds > 0 else 0.0


def _footprint_of_scan(query: ScanQuery) -> Footprint:
    if isinstance(query, ReadSteps):
        transaction = TRANSACTIONS.decode(query.transaction)
        return footprint_of(transaction.when + transaction.then + transaction.otherwise)
    return Footprint((), [(query.after or "", None) if isinstance(query, Scan) else (query.start, query.end)])
