"""Drives stepwise commit at the leader: two-phase commit of one transaction, with a log entry for each step.

This is for transactions that are too long for a batch, and for groups below BATCH_LEVEL. The groups are locked one at a
time in gid order, which prevents deadlocks, and each may take many entries to do so (replica/handlers/long_parts).

The work is derived from the rows of the state machine, so a new leader, or the next owner of a shard, continues it. Two
leaders at a time do no harm, since the first Decide in the coordinator shard's log wins
(docs/internals/two-phase-commit.md).
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final

from msgspec.structs import replace
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.budget import lock_wait_seconds
from twisted_kv.replica.handlers.long_work import LongWork
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.chores import Chores
from twisted_kv.replica.tasks.step_sender import NO_ANSWER, StepSender
from twisted_kv.replica.tasks.voting import Voted, Voting
from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED, SHARD_IS_MOVING, no_vote_text
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Outcome, Undecided, WrongGroup
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    VOTES,
    AskHome,
    Begun,
    Decide,
    Decided,
    FinishPart,
    Forget,
    LockWait,
    Tokens,
    TransactionId,
    contention_in,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.group.votes import decision
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import (
    TRANSACTIONS,
)

SUBSCRIBERS_MAX: Final = 4
"""The number of result requests kept per transaction. A client has one, but delayed older ones can arrive after it."""
_WAITS_FOR_LOCK: Final = KEY_IS_LOCKED + "them"


class StepwiseCoordinator:
    """The stepwise commits of one member of a group.

    Args:
        on_voted: called for each transaction when this leader has its decision.
    """

    def __init__(
        self,
        parts: MemberParts,
        machine: GroupMachine,
        sender: StepSender,
        long_work: LongWork,
        on_voted: Callable[[Voted], None],
    ) -> None:
        self._settings, self._slicing = parts.settings.contention.coordinator, parts.settings.machine
        self._gid = parts.gid
        self._machine = machine
        self._cross_shard = machine.cross_shard
        self._sender = sender
        self._clock = parts.clock
        self._chores = Chores()
        self._votings: dict[TransactionId, Voting] = {}
        self._long_work = long_work
        self._on_voted = on_voted

    def cancel(self) -> None:
        """End all work."""
        self._chores.cancel()

    def resume(self, ids: Iterable[TransactionId]) -> None:
        """Take the next steps of these transactions, unless they are already running."""
        for id_ in ids:
            if type(row := self._cross_shard.row_of(id_)) is Begun:
                self._chores.start(self._collect_votes, id_, row)
            elif type(row) is Decided:
                self._chores.start(self._finish, id_, row)

    def subscribe(self, id_: TransactionId, caller: str, deadline: float, on_end: Callable[[], None]) -> bool:
        """Call ``on_end`` when a caller's open transaction ends. Return False if it is not known here."""
        if (voting := self._votings.get(id_)) is None or voting.row.caller != caller:
            return False
        voting.on_end, voting.deadline = [*voting.on_end[-SUBSCRIBERS_MAX + 1 :], on_end], deadline
        return True

    def check(self) -> None:
        """Abort the transactions that have made no progress for too long, or that wait for a lock at their deadline."""
        now = self._clock.seconds()
        for id_, voting in [*self._votings.items()]:
            if now >= (voting.advanced_at + voting.abort_at) / 2:
                self._long_work.end(id_)  # other long work need not wait for a transaction that is stuck
            elif now >= voting.advanced_at + self._settings.first_vote_seconds:
                self._chores.start(self._end_permit_if_silent, id_, voting)
            is_due = now + self._settings.check_seconds >= voting.deadline and voting.locked_key is not None
            if not self._is_open(id_):
                _release(voting)
            elif now >= voting.abort_at or is_due:
                self._chores.start(self._abort, id_, voting)

    async def _collect_votes(self, id_: TransactionId, row: Begun) -> None:
        """Lock the parts, and log the decision."""
        voting = self._votings[id_] = await run_in_slices(self._begin_voting(id_, row), self._clock, self._slicing)
        voting.advance(self._clock.seconds(), self._settings.first_vote_seconds)
        all_shards = sorted({*voting.shards.values()})
        try:
            while self._is_open(id_):
                groups = self._groups_of([shard for shard in all_shards if shard not in voting.votes])
                if not groups:
                    await self._decide(await run_in_slices(self._decision(voting), self._clock, self._slicing))
                elif any(shards not in voting.steps for shards in groups.values()):
                    await run_in_slices(voting.divide([*groups.values()]), self._clock, self._slicing)
                elif silent := sorted(self._sender.silent & groups.keys()):
                    await self._wait_for_group(voting, silent[0])
                else:
                    await self._lock(voting, *min(groups.items()))
            gid = max(voting.waited, key=voting.waited.__getitem__, default=self._gid)
            if voting.locked_key in voting.shards:
                gid = self._sender.gid_of(voting.shards[voting.locked_key])
            self._on_voted(Voted(id_, row.caller, self._clock.seconds() - voting.began, abs(gid), voting.locked_key))
        finally:
            del self._votings[id_]
            if not isinstance(sys.exception(), GeneratorExit):  # the garbage collector must not resume the others
                _release(voting)

    def _begin_voting(self, id_: TransactionId, row: Begun) -> Work[Voting]:
        size = len(row.transaction)
        yield size
        whole = TRANSACTIONS.decode(row.transaction)
        shards = yield from self._cross_shard.shards_of(whole)
        return Voting(id_, row, whole, shards, self._sender.seconds_for(size), self._clock.seconds())

    def _groups_of(self, shards: Iterable[int]) -> dict[int, tuple[int, ...]]:
        groups: dict[int, list[int]] = {}
        for shard in shards:
            groups.setdefault(self._sender.gid_of(shard), []).append(shard)
        return {gid: tuple(some) for gid, some in groups.items()}

    async def _wait_for_group(self, voting: Voting, gid: int) -> None:
        """Ask an unresponsive group once whether it is back. A transaction that has locks is aborted instead."""
        self._long_work.end(voting.id)
        voting.waits_for = voting.waits_for if voting.waits_for and voting.waits_for[0] == gid else (gid, NO_ANSWER)
        if voting.votes:
            await self._abort(voting.id, voting)
            return
        began = self._clock.seconds()
        if type(outcome := await self._sender.send(gid, AskHome(voting.id, voting.id[0], 0))) is ErrorOutcome:
            voting.waits_for = gid, outcome.text
            await deferLater(self._clock, self._settings.retry_seconds)
        voting.waited[gid] = voting.waited.get(gid, 0.0) + self._clock.seconds() - began

    async def _lock(self, voting: Voting, gid: int, shards: tuple[int, ...]) -> None:
        """Ask one group for its vote, once. A part waits in that group's lock queue only after it has met a lock."""
        began, is_queued = self._clock.seconds(), voting.waits_for == (gid, _WAITS_FOR_LOCK)
        seconds, left = lock_wait_seconds(voting.abort_at, began) if is_queued else 0.0, voting.deadline - began
        if is_queued and seconds < self._settings.retry_seconds:
            await self._abort(voting.id, voting)
            return
        voting.waits_for = voting.waits_for if voting.waits_for and voting.waits_for[0] == gid else (gid, NO_ANSWER)
        wait = LockWait(seconds, max(0.0, began - voting.began), left if 0 < left < inf else 0.0)
        outcome = await self._sender.send(gid, voting.steps[shards], wait)
        now = self._clock.seconds()
        voting.waited[gid] = voting.waited.get(gid, 0.0) + now - began
        if type(outcome) is Done:
            vote, voting.waits_for = VOTES.decode(outcome.value), None
            voting.advance(now, self._settings.other_votes_seconds)
            voting.votes.update({shard: vote for shard, _ in vote.tokens})
            if not self._is_open(voting.id):
                await self._unlock_unused(voting.id, vote.tokens)
        elif type(outcome) is Undecided:  # the group has locked some more keys
            voting.advance(now, self._settings.first_vote_seconds)
        else:
            voting.waits_for = gid, _reason(outcome)
            if contention := contention_in(outcome):
                voting.locked_key = contention[0]
            # Back off unless the part can wait in the lock queue. A full queue answers immediately.
            if _reason(outcome) != _WAITS_FOR_LOCK or (is_queued and now < began + self._settings.retry_seconds):
                await deferLater(self._clock, self._settings.retry_seconds)

    def _decision(self, voting: Voting) -> Work[Decide]:
        return decision(voting.id, voting.transaction, voting.shards, voting.votes, voting.tokens, self._machine.level)

    async def _end_permit_if_silent(self, id_: TransactionId, voting: Voting) -> None:
        """End a large transaction's permit if a group that it waits for is unresponsive.

        The transaction's own requests have long timeouts, so a small query detects a dead group sooner. A transaction
        that waits for a lock keeps its permit. Otherwise the next one would begin and wait for the same keys, and open
        transactions would pile up.
        """
        if voting.waits_for is not None and (gid := voting.waits_for[0]) != self._gid:
            if gid not in self._sender.silent:
                await self._sender.send(gid, AskHome(id_, id_[0], 0))
            if gid in self._sender.silent:
                self._long_work.end(id_)

    async def _abort(self, _: TransactionId, voting: Voting) -> None:
        """Abort a transaction that waits for a group."""
        if voting.waits_for is None:
            return
        gid, reason = voting.waits_for
        if reason == _WAITS_FOR_LOCK and voting.locked_key is not None:
            reason = KEY_IS_LOCKED + quote(voting.locked_key)
        elif reason == NO_ANSWER:
            self._sender.silent.add(gid)  # so that the retry does not lock other groups' keys in vain
        text = no_vote_text(gid, reason)
        named = voting.tokens
        await self._decide(Decide(voting.id, named, "abort", refusal=ErrorOutcome(ABORTED, text)))
        if not self._is_open(voting.id):
            _release(voting)
            await self._unlock_unused(voting.id, [each for each in voting.tokens if each not in named])

    async def _unlock_unused(self, id_: TransactionId, tokens: Iterable[tuple[int, int]]) -> None:
        """Release the locks of votes that came too late. Otherwise they would stay until their leader asks."""
        unused = [each for each in tokens if self._cross_shard.answer(AskHome(id_, *each)) == Done("abort")]
        for gid, some in self._by_group(unused).items():
            await self._sender.send(gid, FinishPart(id_, some, "abort"))

    async def _decide(self, step: Decide) -> None:
        if type(await self._sender.send(self._gid, replace(step, stamp=self._sender.stamp))) is not Done:
            await deferLater(self._clock, self._settings.retry_seconds)

    async def _finish(self, id_: TransactionId, row: Decided) -> None:
        """Send a decision to every group that has the transaction's locks, and then delete its row."""
        left: Sequence[tuple[int, int]] = row.tokens
        while left and self._cross_shard.row_of(id_) == row:
            groups = self._by_group(left)
            sent = [
                (some, self._sender.send(gid, FinishPart(id_, some, row.branch, row.stamp)))
                for gid, some in groups.items()
            ]
            left = [token for some, outcome in sent if type(await outcome) is not Done for token in some]
            if left:
                await deferLater(self._clock, self._settings.retry_seconds)
        if not left:
            await self._sender.send(self._gid, Forget(id_))

    def _by_group(self, tokens: Iterable[tuple[int, int]]) -> dict[int, Tokens]:
        groups: dict[int, Tokens] = {}
        for token in tokens:
            gid = self._sender.gid_of(token[0])
            groups[gid] = (*groups.get(gid, ()), token)
        return groups

    def _is_open(self, id_: TransactionId) -> bool:
        return type(self._cross_shard.row_of(id_)) is Begun


def _release(voting: Voting) -> None:
    """Respond to the client of a transaction that has ended."""
    while voting.on_end:
        voting.on_end.pop()()


def _reason(outcome: Outcome) -> str:
    """Return why a group has not voted."""
    if contention_in(outcome):
        return _WAITS_FOR_LOCK
    if type(outcome) is WrongGroup:
        return _WAITS_FOR_LOCK if outcome.is_locked else SHARD_IS_MOVING
    return outcome.text if type(outcome) is ErrorOutcome else NO_ANSWER
