"""Locks and executes large transactions a few shards at a time, so that other calls can run in between.

A *part* is this group's share of a transaction, and a *piece* is the work for a few of the part's shards, which goes
into one log entry. The protocol is unchanged (docs/internals/two-phase-commit.md): each shard has its own lock anyway,
and a part can already be locked or finished in only some of its shards while other shards are moving. If the work for a
single shard is long, that shard is reserved while the work is applied.

A request takes locks only for a short time, and then answers UNDECIDED for the parts that are incomplete. The
coordinator repeats the request if the transaction is still open. This way the coordinator sees progress, and the work
for an aborted transaction stops. Between requests, the leader keeps the decoded part and its shards' votes, so that no
work is repeated.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import compress
from math import inf
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.common.constants import MIB
from twisted_kv.common.scheduling.callers import BEGUN_WORK
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.replica.handlers.base import HandlerContext, unchanged
from twisted_kv.replica.handlers.conflicts import QueuedCall
from twisted_kv.replica.handlers.group_base import GroupBase
from twisted_kv.replica.handlers.group_handlers import NOTHING
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.commands import GROUP_COMMANDS, LOCKED, UNDECIDED, Done, Outcome
from twisted_kv.state_machine.commit_commands import VOTES, CommitSteps, Decide, FinishPart, LockPart, TransactionId
from twisted_kv.state_machine.group.extents import Extent, extent_of, in_pieces
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.group.votes import ShardVotes
from twisted_kv.state_machine.slices import PASS_WORK, Work, returning
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction

LOCKING_SECONDS: Final = 0.3
LOCKING_BYTES_PER_SECOND: Final = MIB
"""A request takes locks for LOCKING_SECONDS, and longer if its parts are large, because each retry resends them."""
PIECES_AT_ONCE: Final = 2
"""The number of one request's pieces in flight: one is applied while the next is saved."""


class ShardWork(NamedTuple):
    """The work that one step of a request causes in one shard.

    Attributes:
        position: the step's index in the request.
    """

    position: int
    shard: int
    extent: Extent


class CheckedPart:
    """A validated LockPart, and the progress of locking it in pieces.

    Attributes:
        call: its keys and shards for the lock queue.
        shards: the shard of each key. It is empty until the part is divided.
        left: the steps and the estimated work for each shard that has not voted yet.
        votes: the votes of the shards that have voted. They stay valid, because locked keys do not change.
    """

    def __init__(self, step: LockPart, transaction: Transaction, call: QueuedCall) -> None:
        self.step = step
        self.transaction = transaction
        self.call = call
        self.extent = extent_of(transaction)
        self.shards: dict[str, int] = {}
        self.left: dict[int, tuple[Transaction, Extent]] = {}
        self.votes = ShardVotes()


class LongParts(GroupBase):
    """Executes two-phase commit steps in pieces. The methods return the answer to the request."""

    _machine: GroupMachine

    def __init__(self, context: HandlerContext, machine: GroupMachine) -> None:
        super().__init__(context, machine)
        self._cross_shard = machine.cross_shard
        self._unfinished: dict[TransactionId, CheckedPart] = {}
        self._long_polls.observe(self._forget_ended)

    def take_unfinished(self, step: LockPart) -> CheckedPart | None:
        """Remove and return the partly locked part that this repeated step continues, or None if there is none.

        Removing it ensures that only one request continues the work.
        """
        part = self._unfinished.pop(step.id, None)
        return part if part is not None and part.step == step else None

    def _forget_ended(self) -> None:
        for id_, part in [*self._unfinished.items()]:
            if not (self._is_leader() and self._cross_shard.has_lock(id_, part.call.shards)):
                del self._unfinished[id_]

    async def lock(self, parts: Sequence[CheckedPart], refused: Mapping[int, Outcome], needed: Sequence[bool]) -> Any:
        """Lock transaction parts a few shards at a time, and answer with their votes.

        Work on a part stops when one of its shards cannot be locked. The locks already taken then stay until the
        request is repeated, or until the coordinator shard reports that they are not needed.

        Args:
            refused: the outcome of each part that the lock queue did not admit, by position.
            needed: whether each part may take locks. Otherwise, it is only voted on.
        """
        steps = [part.step for part in parts]
        failed, admitted = dict(refused), [position not in refused for position in range(len(parts))]
        work = await run_in_slices(self._divide(parts, admitted), self._clock, self._settings.machine)
        await self._prepare([each.extent for each in work])
        # After a leader change, some shards have a lock but no vote. Take the missing locks first.
        work.sort(key=lambda each: self._cross_shard.has_lock(steps[each.position].id, (each.shard,)))

        def vote_on(piece: Sequence[ShardWork]) -> Work[None]:
            for position, shard, _ in piece:
                vote = yield from self._cross_shard.vote(steps[position], parts[position].left[shard][0], (shard,))
                if isinstance(vote, Done):
                    parts[position].votes.add(shard, VOTES.decode(vote.value))
                    del parts[position].left[shard]
                else:
                    failed.setdefault(position, vote or LOCKED)

        ends_at, seconds = inf, LOCKING_SECONDS + min(len(step.part) for step in steps) / LOCKING_BYTES_PER_SECOND

        def lock_piece(whole: Sequence[ShardWork]) -> Deferred[Any]:
            nonlocal ends_at
            if self._clock.seconds() > ends_at:
                failed.update({each.position: UNDECIDED for each in whole if each.position not in failed})
            piece = [each for each in whole if each.position not in failed]
            locks = [
                replace(steps[position], part=TRANSACTIONS.encode(parts[position].left[shard][0]))
                for position, shard, _ in piece
                if needed[position] and not self._cross_shard.has_lock(steps[position].id, (shard,))
            ]
            if locks:
                ends_at = min(ends_at, self._clock.seconds() + seconds)
            return self._log(locks, piece, vote_on) if piece else succeed(None)

        if (refusal := await self._in_pieces(work, lock_piece)) is not None:
            return refusal
        outcomes: list[Outcome] = []
        for position, part in enumerate(parts):
            if position not in failed:
                vote = await run_in_slices(
                    part.votes.join(part.transaction, part.shards), self._clock, self._settings.machine
                )
                outcomes.append(Done(VOTES.encode(vote)))
            else:
                outcomes.append(failed[position])
                if failed[position] is UNDECIDED:
                    self._unfinished[part.step.id] = part
        return self._outcomes(tuple(outcomes))

    def _divide(self, parts: Sequence[CheckedPart], admitted: Sequence[bool]) -> Work[list[ShardWork]]:
        """Divide the admitted parts by shard, unless an earlier request did, and return the remaining work."""
        work: list[ShardWork] = []
        for position, part in compress(enumerate(parts), admitted):
            if not part.shards:
                part.shards = yield from self._cross_shard.shards_of(part.transaction)
                for shard, some in sorted(part.transaction.split(part.shards).items()):
                    extent = extent_of(some)
                    part.left[shard] = some, extent
                    yield extent.keys * PASS_WORK
            work += [ShardWork(position, shard, extent) for shard, (_, extent) in part.left.items()]
        return work

    def work_to_finish(self, steps: Sequence[FinishPart | Decide]) -> list[ShardWork]:
        """Return the work needed to finish the locks that these steps name."""
        return [
            ShardWork(position, shard, self._cross_shard.extent_of_lock(step.id, shard))
            for position, step in enumerate(steps)
            for shard, _ in step.tokens
        ]

    async def finish(self, steps: Sequence[Any], work: Sequence[ShardWork]) -> Any:
        """Execute FinishPart or Decide steps that may involve many keys.

        Long FinishParts are split across several log entries. A long Decide records only the decision, and leaves its
        locks to later FinishParts.
        """
        await self._prepare([each.extent for each in work])
        is_short = not self._settings.machine.is_long(sum(map(_count_keys, work)))
        if is_short or type(steps[0]) is Decide:
            if not is_short:
                steps = [replace(step, finishes_later=True) for step in steps]
            return await self._submit(GROUP_COMMANDS.encode(CommitSteps(tuple(steps))), self._outcomes)
        tokens = [dict(step.tokens) for step in steps]
        outcomes: list[Outcome] = [Done()] * len(steps)

        def finish_piece(piece: Sequence[ShardWork]) -> Deferred[Any]:
            def note(finished: Sequence[Outcome]) -> None:
                for each, outcome in zip(piece, finished, strict=True):
                    if type(outcome) is not Done:
                        outcomes[each.position] = outcome

            some = [
                replace(steps[position], tokens=((shard, tokens[position][shard]),)) for position, shard, _ in piece
            ]
            return self._submit_piece(
                GROUP_COMMANDS.encode(CommitSteps(tuple(some))), note, piece, self._hold_of(piece)
            )

        return await self._in_pieces(work, finish_piece) or self._outcomes(tuple(outcomes))

    def _hold_of(self, piece: Sequence[ShardWork], then: Callable[[Any], Work[Any]] = returning) -> Hold | None:
        """Return the shard reservation for a long piece, which always has one shard, or None for a short piece."""
        return Hold(frozenset([piece[0].shard]), then) if self._settings.machine.is_long(piece[0].extent.keys) else None

    async def _in_pieces(
        self, work: Sequence[ShardWork], execute: Callable[[Sequence[ShardWork]], Deferred[Any]]
    ) -> Any:
        """Split the work into pieces and call ``execute`` on each. Return the first error answer, or None."""
        pieces = in_pieces(work, _count_keys, self._settings.machine.piece_keys)

        async def execute_some() -> Any:
            for piece in pieces:
                if (refusal := await execute(piece)) is not None:
                    return refusal
            return None

        return next(
            filter(None, await wait_for_all([ensureDeferred(execute_some()) for _ in range(PIECES_AT_ONCE)])), None
        )

    def _submit_piece(
        self, command: bytes, make_answer: Callable[[Any], Any], piece: Sequence[ShardWork], hold: Hold | None = None
    ) -> Deferred[Any]:
        return self._submit(command, make_answer, hold, BEGUN_WORK, sum(map(_count_keys, piece)))

    def _log(
        self,
        locks: Sequence[LockPart],
        piece: Sequence[ShardWork],
        vote_on: Callable[[Sequence[ShardWork]], Work[None]],
    ) -> Deferred[Any]:
        """Log a piece's locks, and vote on it. Fire with None, or with an error answer for the whole request."""
        command = GROUP_COMMANDS.encode(CommitSteps(tuple(locks))) if locks else NOTHING
        if hold := self._hold_of(piece, lambda _: vote_on(piece)):
            return self._submit_piece(command, unchanged, piece, hold)
        shards = {each.shard for each in piece}

        def vote(_: object) -> Deferred[Any]:
            return self._run(vote_on(piece), lambda: not self._machine.held.isdisjoint(shards))

        return self._submit_piece(command, vote, piece) if locks else self._refer_to_leader() or vote(None)


def _count_keys(work: ShardWork) -> int:
    return work.extent.keys
