"""Handles other groups' requests about batches of transactions (docs/internals/two-phase-commit.md)."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred

from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.conflicts import CallKind, QueuedCall, shards_used
from twisted_kv.replica.handlers.group_base import GroupBase
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.part_gate import PartGate
from twisted_kv.replica.log.work_queue import never
from twisted_kv.state_machine.batch_commands import (
    EXCHANGE_ANSWERS,
    FINISHES,
    BatchId,
    BatchPart,
    ExchangeBatch,
    Exchanged,
    Obstacle,
    ResolveBatch,
    is_batch,
)
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, ErrorOutcome, WrongGroup
from twisted_kv.state_machine.feature_level import BATCH_LEVEL
from twisted_kv.state_machine.group.batch_votes import vote_in_order
from twisted_kv.state_machine.group.batches import LockedBatch
from twisted_kv.state_machine.group.extents import extent_of
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.footprints import access_of
from twisted_kv.state_machine.keys.transaction_checks import check_batch_parts
from twisted_kv.state_machine.slices import Work, finish
from twisted_kv.transport.protocol import Outcomes

_BUSY: Final = Obstacle("busy")
_BLOCKED: Final = Obstacle("blocked")
_HELD: Final = Obstacle("held")
_MOVING: Final = Obstacle("moving")
_LONG: Final = Obstacle("long")


class BatchHandlers(GroupBase):
    """Answers ExchangeBatch and ResolveBatch for one member of a group.

    Attributes:
        is_running: returns whether this member's coordinator may still commit a batch.
    """

    _machine: GroupMachine

    def __init__(self, context: HandlerContext, machine: GroupMachine, queue: LockQueue) -> None:
        super().__init__(context, machine)
        self._queue = queue
        self._finishing_count = 0
        self.is_running: Callable[[BatchId], bool] = lambda _: False

    def _refuse(self, batch: BatchId) -> Deferred[Any] | None:
        if referred := self._refer_to_leader():
            return referred
        if not self._machine.configuration.num:
            return self._answer(self._outcomes((WrongGroup(0, 0),)))
        if self._machine.level < BATCH_LEVEL:
            return self._reject(f"the group is below feature level {BATCH_LEVEL}")
        if not (is_batch(batch) and 0 <= batch[0] < len(self._machine.configuration.shards)):
            return self._reject(f"{batch} is not a batch")
        return None

    def resolve(self, request: ResolveBatch) -> Deferred[Any]:
        """Answer with the decision of a batch, and force one if the batch has been given up."""
        if refused := self._refuse(request.batch):
            return refused
        batches, home = self._machine.batches, request.batch[0]
        if not self._machine.serves(home):
            return self._answer(self._outcomes((batches.wrong_group(home),)))
        if (decision := batches.decision_of(request.batch)) is not None:
            return self._answer(self._outcomes((Done(FINISHES.encode(decision)),)))
        if self.is_running(request.batch):
            return self._answer(self._outcomes((Done(None),)))
        return self._submit(GROUP_COMMANDS.encode(ResolveBatch(request.batch)), self._outcomes)

    async def exchange(self, request: ExchangeBatch) -> Any:
        """Log the finishes and the parts that may be locked now, and answer with the votes."""
        if refused := self._refuse(request.batch):
            return await refused
        if (invalid := self._check(request)) is not None:
            return await self._reject_invalid(invalid)
        intents, obstacles = self._queue.intents, dict[int, Obstacle]()
        intents.time = max(intents.time, request.time)
        intents.declare(request.coordinator, request.intents)
        parts = self._admit(request, await self._fit(request.parts, obstacles), obstacles)
        if not parts and not request.finishes:
            self._queue.admit()
            return await self._vote(request, obstacles, LockedBatch([], {}, set(), [], {}))
        command = GROUP_COMMANDS.encode(ExchangeBatch(request.finishes, request.batch, tuple(parts)))
        self._queue.batch_count += bool(parts)
        self._finishing_count += bool(request.finishes)
        try:
            return await self._submit(command, partial(self._vote, request, obstacles))
        finally:
            self._queue.batch_count -= bool(parts)
            self._finishing_count -= bool(request.finishes)

    def _check(self, request: ExchangeBatch) -> ErrorOutcome | None:
        configuration, positions = self._machine.configuration, [part.position for part in request.parts]
        if not all(is_batch(finish.batch) for finish in request.finishes) or positions != sorted({*positions}):
            return ErrorOutcome("BadRequest", "not a valid exchange")
        parts = [part.transaction for part in request.parts]
        return check_batch_parts(parts, configuration.value_bytes_max, len(configuration.shards))

    async def _fit(self, parts: Sequence[BatchPart], obstacles: dict[int, Obstacle]) -> Sequence[BatchPart]:
        """Return as many parts as are short work together. The coordinator has counted all but the keys in ranges."""
        if all(each.end is None for part in parts for each in part.transaction.outer_parts):
            return parts
        extents, is_long = [extent_of(part.transaction) for part in parts], self._settings.machine.is_long
        await self._prepare(extents)
        fitting, total = [], 0
        for part, extent in zip(parts, extents, strict=True):
            if is_long(total + extent.keys):
                obstacles[part.position] = _LONG if is_long(extent.keys) else _BUSY
            else:
                fitting.append(part)
                total += extent.keys
        return fitting

    def _admit(
        self, request: ExchangeBatch, parts: Sequence[BatchPart], obstacles: dict[int, Obstacle]
    ) -> list[BatchPart]:
        """Return the parts to log, and add the others to ``obstacles``.

        Parts with locked keys are kept out of the log, unless those locks may be released first.
        """
        gate, admitted = PartGate(self._queue, request.coordinator, self._clock.seconds()), list[BatchPart]()
        is_paused, held = self._queue.is_paused(), self._machine.held
        may_release = bool(request.finishes or self._finishing_count)
        for part in parts:
            obstacle = _BLOCKED if is_paused else None
            # Once the entry is needed anyway, the state machine finds the locks at no extra cost.
            if obstacle is None and (held or not (admitted or may_release)):
                call = self._call_of(part)
                if not held.isdisjoint(call.shards):
                    obstacle = _HELD
                elif not may_release and self._machine.cross_shard.is_locked(call.access, call.shards):
                    obstacle = self._lock_obstacle(part)
            if (obstacle := obstacle or gate.find_obstacle(part)) is None:
                admitted.append(part)
            else:
                obstacles[part.position] = obstacle
        return admitted

    def _call_of(self, part: BatchPart) -> QueuedCall:
        access = access_of(part.transaction.outer_parts)
        return QueuedCall(CallKind.LOCK, access, shards_used(access.used, len(self._machine.configuration.shards)))

    def _lock_obstacle(self, part: BatchPart) -> Obstacle:
        access = access_of(part.transaction.outer_parts)
        return Obstacle("blocked" if self._queue.is_stuck(access) else "busy", self._queue.wanted_key(access))

    def _vote(self, request: ExchangeBatch, obstacles: dict[int, Obstacle], locked: LockedBatch) -> Deferred[Any]:
        """Answer an ExchangeBatch that has been applied."""
        obstacles.update(dict.fromkeys(locked.moving, _MOVING))
        for part in request.parts if locked.blocked else ():
            if part.position in locked.blocked:
                obstacles[part.position] = self._lock_obstacle(part)
        for part, _ in locked.parts if self._queue.turns.heads else ():
            self._queue.end_turn(part.turn)  # its lock now excludes other writers

        def answer() -> Work[Any]:
            votes, too_large = yield from vote_in_order(
                self._machine.batches, request.batch, locked, request.vote_bytes
            )
            obstacles.update(dict.fromkeys(too_large, _LONG))
            encoded = EXCHANGE_ANSWERS.encode(Exchanged(votes, obstacles, self._queue.intents.time))
            return Outcomes(self._node, (Done(encoded), *locked.missing.values()), 0, *self._group_facts())

        return self._run(answer(), never) if locked.parts else self._answer(finish(answer()))
