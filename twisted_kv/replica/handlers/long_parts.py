"""Locks and finishes the parts of long transactions a few shards at a time, so that other calls pass in between.

The protocol does not change (docs/internals/two-phase-commit.md): each shard has a lock of its own in any case, and a
part can be locked or finished in only some of its shards if others are moving. A shard whose own work is long is held.

A request locks pieces only for a short time, and then answers UNDECIDED for the parts that are not complete. The home
repeats it if the transaction is still open. So the home sees the progress, and the work of an aborted transaction ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.constants import MIB
from twisted_kv.replica.handlers.base import HandlerContext, Handlers, unchanged
from twisted_kv.replica.handlers.group_handlers import NOTHING, GroupHandlers
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.work_queue import in_turns
from twisted_kv.scheduling.callers import BEGUN_WORK
from twisted_kv.scheduling.waiting import wait_for_all
from twisted_kv.state_machine.commands import GROUP_COMMANDS, LOCKED, UNDECIDED, Done, Outcome
from twisted_kv.state_machine.commit_commands import VOTES, CommitSteps, Decide, FinishPart, LockPart
from twisted_kv.state_machine.feature_level import PIECES_LEVEL
from twisted_kv.state_machine.group.extents import Extent, extent_of, in_pieces, is_long
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.group.votes import ShardVotes
from twisted_kv.state_machine.slices import PASS_WORK, Work, returning
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction

LOCKING_SECONDS: Final = 0.3
LOCKING_BYTES_PER_SECOND: Final = MIB
"""A request takes locks for LOCKING_SECONDS, and longer if its parts are large, since each repetition checks them."""
PIECES_AT_ONCE: Final = 2
"""Of one request: one is applied while the next one is saved."""


class ShardWork(NamedTuple):
    """The work of one step of a request in one shard.

    Attributes:
        place: of the step in the request.
    """

    place: int
    shard: int
    extent: Extent


class LongParts(Handlers):
    """Executes steps of two-phase commit in pieces. The methods return the answer to the request.

    Args:
        keys: orders and counts the keys of ranges.
    """

    def __init__(self, context: HandlerContext, machine: GroupMachine, keys: GroupHandlers) -> None:
        super().__init__(context)
        self._machine = machine
        self._spanning = machine.spanning
        self._keys = keys

    def _group_facts(self) -> tuple[int, int]:
        return self._machine.servers_num, self._machine.level

    async def lock(self, steps: Sequence[LockPart], parts: Sequence[Transaction | None], needed: Sequence[bool]) -> Any:
        """Lock parts, and answer with their votes. A part stops when one of its shards cannot be locked.

        Its other locks then stay until the request is repeated, or until its home says that they are not needed.

        Args:
            parts: of the steps, decoded; None: it has to wait.
            needed: whether each may take locks. Otherwise it is only voted on.
        """
        failed: dict[int, Outcome] = {place: LOCKED for place, part in enumerate(parts) if part is None}
        shards, by_shard, work = await in_turns(self._divide(parts), self._clock)
        await self._keys.prepare([each.extent for each in work])
        # The missing locks come first, so that only the last request of several has to vote on all shards.
        work.sort(key=lambda each: self._spanning.has_lock(steps[each.place].id, (each.shard,)))
        votes = {place: ShardVotes(self._machine.level) for place in shards}

        def vote_on(piece: Sequence[ShardWork]) -> Work[None]:
            for place, shard, _ in piece:
                vote = yield from self._spanning.vote(steps[place], by_shard[place][shard], (shard,))
                if isinstance(vote, Done):
                    votes[place].add(shard, VOTES.decode(vote.value))
                else:
                    failed.setdefault(place, vote or LOCKED)

        ends_at, seconds = inf, LOCKING_SECONDS + min(len(step.part) for step in steps) / LOCKING_BYTES_PER_SECOND

        def lock_piece(whole: Sequence[ShardWork]) -> Deferred[Any]:
            nonlocal ends_at
            if self._clock.seconds() > ends_at:
                failed.update({each.place: UNDECIDED for each in whole if each.place not in failed})
            piece = [each for each in whole if each.place not in failed]
            locks = [
                replace(steps[place], part=TRANSACTIONS.encode(by_shard[place][shard]))
                for place, shard, _ in piece
                if needed[place] and not self._spanning.has_lock(steps[place].id, (shard,))
            ]
            if locks:
                ends_at = min(ends_at, self._clock.seconds() + seconds)
            return self._log(locks, piece, vote_on) if piece else succeed(None)

        if (refusal := await self._in_pieces(work, lock_piece)) is not None:
            return refusal
        outcomes: list[Outcome] = []
        for place, part in enumerate(parts):
            if part is not None and place not in failed:
                outcomes.append(Done(VOTES.encode(await in_turns(votes[place].join(part, shards[place]), self._clock))))
            else:
                outcomes.append(failed[place])
        return self._outcomes(tuple(outcomes))

    def _divide(
        self, parts: Sequence[Transaction | None]
    ) -> Work[tuple[dict[int, dict[str, int]], dict[int, dict[int, Transaction]], list[ShardWork]]]:
        """Return for the place of each part the shards of its keys and its steps in each shard, and all the work."""
        shards, by_shard, work = {}, {}, []
        for place, part in enumerate(parts):
            if part is not None:
                shards[place] = yield from self._spanning.shards_of(part)
                by_shard[place] = part.split(shards[place])
                for shard, some in sorted(by_shard[place].items()):
                    work.append(ShardWork(place, shard, extent_of(some)))
                    yield work[-1].extent.keys * PASS_WORK
        return shards, by_shard, work

    def work_to_finish(self, steps: Sequence[FinishPart | Decide]) -> list[ShardWork]:
        """Return the work for the locks that these steps name."""
        return [
            ShardWork(place, shard, self._spanning.extent_of_lock(step.id, shard))
            for place, step in enumerate(steps)
            for shard, _ in step.tokens
        ]

    async def finish(self, steps: Sequence[Any], work: Sequence[ShardWork]) -> Any:
        """Execute FinishParts or Decides, which may be long. A long Decide leaves its locks to FinishParts."""
        await self._keys.prepare([each.extent for each in work])
        is_short = not is_long(sum(map(_count_keys, work)))
        if is_short or type(steps[0]) is Decide:
            if not is_short and self._machine.level >= PIECES_LEVEL:
                steps = [replace(step, finishes_later=True) for step in steps]
            return await self._submit(GROUP_COMMANDS.encode(CommitSteps(tuple(steps))), self._outcomes)
        tokens = [dict(step.tokens) for step in steps]
        outcomes: list[Outcome] = [Done()] * len(steps)

        def finish_piece(piece: Sequence[ShardWork]) -> Deferred[Any]:
            def note(finished: Sequence[Outcome]) -> None:
                for each, outcome in zip(piece, finished, strict=True):
                    if type(outcome) is not Done:
                        outcomes[each.place] = outcome

            some = [replace(steps[place], tokens=((shard, tokens[place][shard]),)) for place, shard, _ in piece]
            return self._submit_piece(GROUP_COMMANDS.encode(CommitSteps(tuple(some))), note, piece, _hold_of(piece))

        return await self._in_pieces(work, finish_piece) or self._outcomes(tuple(outcomes))

    async def _in_pieces(
        self, work: Sequence[ShardWork], execute: Callable[[Sequence[ShardWork]], Deferred[Any]]
    ) -> Any:
        """Execute all pieces. Each has the result None or a refusal; return the first refusal, if there is one."""
        pieces = in_pieces(work, _count_keys)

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
        """Log the locks of a piece, and vote on it. Fire with None, or with the refusal of the whole request."""
        command = GROUP_COMMANDS.encode(CommitSteps(tuple(locks))) if locks else NOTHING
        if hold := _hold_of(piece, lambda _: vote_on(piece)):
            return self._submit_piece(command, unchanged, piece, hold)
        shards = {each.shard for each in piece}

        def vote(_: object) -> Deferred[Any]:
            return self._run(vote_on(piece), lambda: not self._machine.held.isdisjoint(shards))

        return self._submit_piece(command, vote, piece) if locks else self._refer_to_leader() or vote(None)


def _count_keys(work: ShardWork) -> int:
    return work.extent.keys


def _hold_of(piece: Sequence[ShardWork], then: Callable[[Any], Work[Any]] = returning) -> Hold | None:
    """Return the hold of a piece that is long. Such a piece has only one shard."""
    return Hold(frozenset([piece[0].shard]), then) if piece[0].extent.is_long else None
