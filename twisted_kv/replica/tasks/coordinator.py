"""Drives two-phase commit at the leader: for the transactions whose home is in its group, and for its old locks.

The work is derived from the rows of the state machine, so a new leader, or the next owner of a shard, continues it. Two
leaders at a time do no harm, since the first Decide in the home's log wins (docs/two-phase-commit.md).
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.state_machine.commands import Done, Refused, WrongGroup
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    VOTES,
    AskHome,
    Begun,
    Decide,
    Decided,
    FinishPart,
    Forget,
    LockPart,
    Tokens,
    TransactionId,
    Vote,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.transaction_execution import spanning_outcome
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction

_log: Final = Logger("twisted_kv.replica.coordinator.Coordinator")
CHECK_SECONDS: Final = 0.1
RETRY_SECONDS: Final = 0.05
FIRST_VOTE_SECONDS = 2.0
"""A transaction is aborted if no group has voted after this time."""
OTHER_VOTES_SECONDS = 1.0
"""It is also aborted so long after its first vote: a group may be down, and a move can cause a deadlock."""
VOTE_SECONDS: Final = 0.2
"""A part stops waiting for a lock so long before the abort. Otherwise a long queue would give each lock to a
transaction that is aborted before its vote arrives."""
ASK_AFTER_SECONDS = 0.5
"""The home is asked about a lock that is so old."""


@dataclass(slots=True)
class _Voting:
    """The votes of an open transaction.

    Attributes:
        votes: shard → the vote of its group.
        waits_for: the group that is asked, and why it has not voted.
    """

    abort_at: float
    votes: dict[int, Vote] = field(default_factory=dict)
    waits_for: tuple[int, str] = (0, "")

    @property
    def tokens(self) -> Tokens:
        return tuple(sorted({token for vote in self.votes.values() for token in vote.tokens}))


@dataclass(slots=True)
class _SeenLock:
    """A lock: since when this leader knows it, and whether its home has answered the last question."""

    since: float
    is_home_silent: bool = False


class Coordinator:
    """The two-phase commits of one member of a group."""

    def __init__(
        self, gid: int, machine: GroupMachine, sender: StepSender, is_leader: Callable[[], bool], clock: IReactorTime
    ) -> None:
        self._gid = gid
        self._machine = machine
        self._spanning = machine.spanning
        self._sender = sender
        self._is_leader = is_leader
        self._clock = clock
        self._running: dict[tuple[Any, Any], Deferred[None]] = {}
        self._votings: dict[TransactionId, _Voting] = {}
        self._locks: dict[AskHome, _SeenLock] = {}
        self._next: IDelayedCall | None = None

    def start(self) -> None:
        """Check regularly, and after each ``poke``."""
        self._next = self._clock.callLater(CHECK_SECONDS, self._check)

    def stop(self) -> None:
        """End all work."""
        if self._next is not None:
            self._next.cancel()
            self._next = None
        self._cancel()

    def poke(self) -> None:
        """The state has changed: continue the transactions that were begun or decided."""
        if changed := self._spanning.changed:
            self._spanning.changed = []
            if self._next is not None and self._is_leader():
                self._continue(changed)

    def oldest_lock(self) -> dict[str, Any] | None:
        """Describe the lock that this leader has known longest; None if there is none.

        Returns:
            its ``shard`` and its age in ``seconds``; the shard that is the ``home`` of its transaction, and that
            shard's group ``home_gid``; ``waits_for``: "home" if that group does not answer, else "decision".
        """
        for lock, seen in self._locks.items():
            return {
                "shard": lock.shard,
                "seconds": round(self._clock.seconds() - seen.since, 1),
                "home": lock.id[0],
                "home_gid": self._sender.gid_of(lock.id[0]),
                "waits_for": "home" if seen.is_home_silent else "decision",
            }
        return None

    def _check(self) -> None:
        self.start()
        if not self._is_leader():
            self._cancel()
            return
        self._continue([id_ for id_, _ in self._spanning.homed()])
        now = self._clock.seconds()
        for id_, voting in [*self._votings.items()]:
            if now >= voting.abort_at and self._is_open(id_):
                self._run(self._abort, id_, voting)
        # The known ones come first, so they stay in the order of their age.
        present = dict.fromkeys(self._spanning.locks())
        self._locks = {lock: seen for lock, seen in self._locks.items() if lock in present}
        for lock in present:
            seen = self._locks.setdefault(lock, _SeenLock(now))
            if now - seen.since >= ASK_AFTER_SECONDS:
                self._run(self._resolve, lock, seen)

    def _continue(self, ids: list[TransactionId]) -> None:
        for id_ in ids:
            if (row := self._spanning.row_of(id_)) is not None:
                self._run(self._collect_votes if type(row) is Begun else self._finish, id_, row)

    def _run(self, work: Callable[[Any, Any], Coroutine[Any, Any, None]], subject: Any, argument: Any) -> None:
        """Start some work on a transaction or a lock, unless it runs."""
        key = (work.__name__, subject)
        if key not in self._running:
            running = self._running[key] = ensureDeferred(work(subject, argument))
            running.addBoth(self._on_ended, key)

    def _on_ended(self, result: Failure | None, key: tuple[Any, Any]) -> None:
        del self._running[key]
        if result is not None and not result.check(CancelledError):
            _log.failure("A task failed: {chore}", result, event="chore_broke", chore=key[0])

    def _cancel(self) -> None:
        self._sender.cancel()
        for running in [*self._running.values()]:
            running.cancel()
        self._locks.clear()

    # ── the home ───────────────────────────────────────────────────────────────────────────────────

    async def _collect_votes(self, id_: TransactionId, row: Begun) -> None:
        """Lock the parts, and log the decision. Groups are locked in ascending order, which prevents deadlocks."""
        transaction, count = TRANSACTIONS.decode(row.transaction), len(self._machine.configuration.shards)
        shards = {part.key: shard_of(part.key, count) for part in transaction.parts()}
        voting = self._votings[id_] = _Voting(self._clock.seconds() + FIRST_VOTE_SECONDS)
        is_queued = False
        try:
            while self._is_open(id_):
                gids = {key: self._sender.gid_of(shard) for key, shard in shards.items() if shard not in voting.votes}
                if not gids:
                    await self._decide(decision(id_, transaction, shards, voting.votes, voting.tokens))
                    continue
                gid = min(gids.values())
                part = transaction.select({key for key in gids if gids[key] == gid})
                if gid != voting.waits_for[0]:
                    voting.waits_for, is_queued = (gid, "it has not answered"), False
                seconds = voting.abort_at - VOTE_SECONDS - self._clock.seconds() if is_queued else 0.0
                if is_queued and seconds < RETRY_SECONDS:
                    voting.waits_for = (gid, "other transactions have locked them")
                    await self._abort(id_, voting)
                    continue
                outcome = await self._sender.send(gid, LockPart(id_, TRANSACTIONS.encode(part), row.caller), seconds)
                if type(outcome) is Done:
                    await self._count_vote(id_, voting, gid, VOTES.decode(outcome.value))
                elif type(outcome) is WrongGroup and outcome.is_locked:
                    is_queued = True
                else:
                    voting.waits_for = (gid, outcome.text if type(outcome) is Refused else "a shard is moving")
                    await deferLater(self._clock, RETRY_SECONDS)
        finally:
            del self._votings[id_]

    async def _count_vote(self, id_: TransactionId, voting: _Voting, gid: int, vote: Vote) -> None:
        if not voting.votes:
            voting.abort_at = self._clock.seconds() + OTHER_VOTES_SECONDS
        voting.votes.update({shard: vote for shard, _ in vote.tokens})
        if not self._is_open(id_):
            # The vote came too late. Without this, its keys would stay locked until their leader asks.
            unused = [each for each in vote.tokens if self._spanning.answer(AskHome(id_, *each)) == Done("abort")]
            await self._sender.send(gid, FinishPart(id_, tuple(unused), "abort"))

    async def _abort(self, id_: TransactionId, voting: _Voting) -> None:
        gid, reason = voting.waits_for
        refusal = Refused(ABORTED, f"group {gid} did not lock the keys of the transaction in time: {reason}")
        await self._decide(Decide(id_, voting.tokens, "abort", refusal=refusal))

    async def _decide(self, step: Decide) -> None:
        if type(await self._sender.send(self._gid, step)) is not Done:
            await deferLater(self._clock, RETRY_SECONDS)

    async def _finish(self, id_: TransactionId, row: Decided) -> None:
        """Have the locks of a decided transaction finished, then delete its row."""
        left: Sequence[tuple[int, int]] = row.tokens
        while left and self._spanning.row_of(id_) == row:
            groups = self._by_group(left)
            sent = [(some, self._sender.send(gid, FinishPart(id_, some, row.branch))) for gid, some in groups.items()]
            left = [token for some, outcome in sent if type(await outcome) is not Done for token in some]
            if left:
                await deferLater(self._clock, RETRY_SECONDS)
        if not left:
            await self._sender.send(self._gid, Forget(id_))

    def _by_group(self, tokens: Iterable[tuple[int, int]]) -> dict[int, Tokens]:
        groups: dict[int, Tokens] = {}
        for token in tokens:
            gid = self._sender.gid_of(token[0])
            groups[gid] = (*groups.get(gid, ()), token)
        return groups

    def _is_open(self, id_: TransactionId) -> bool:
        return type(self._spanning.row_of(id_)) is Begun

    # ── old locks ──────────────────────────────────────────────────────────────────────────────────

    async def _resolve(self, lock: AskHome, seen: _SeenLock) -> None:
        """Finish a lock as its home says. It is never released because of its age: the home may have committed."""
        outcome = await self._sender.send(self._sender.gid_of(lock.id[0]), lock)
        seen.is_home_silent = type(outcome) is not Done
        if type(outcome) is Done and outcome.value is not None:
            await self._sender.send(self._gid, FinishPart(lock.id, ((lock.shard, lock.token),), outcome.value))


def decision(
    id_: TransactionId, transaction: Transaction, shards: dict[str, int], votes: dict[int, Vote], tokens: Tokens
) -> Decide:
    """Return the decision after all votes: the result that one group with all the shards would have computed.

    Args:
        shards: key → shard.
        votes: shard → the vote of its group.
    """
    holds = all(vote.holds for vote in votes.values())
    results: list[Any] = []
    taken: dict[Tokens, int] = {}
    for step in transaction.then if holds else transaction.otherwise:
        vote = votes[shards[step.key]]
        branch = vote.then if holds else vote.otherwise
        place = taken[vote.tokens] = taken.get(vote.tokens, -1) + 1
        if place == len(branch.results):
            return Decide(id_, tokens, "abort", refusal=branch.refusal)
        results.append(branch.results[place])
    outcome = spanning_outcome(holds, results)
    if isinstance(outcome, Refused):
        return Decide(id_, tokens, "abort", refusal=outcome)
    return Decide(id_, tokens, "then" if holds else "otherwise", outcome.value)
