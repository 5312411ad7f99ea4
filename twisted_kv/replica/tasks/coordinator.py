"""Drives two-phase commit at the leader: for the transactions whose home is in its group, and for its old locks.

The work is derived from the rows of the state machine, so a new leader, or the next owner of a shard, continues it. Two
leaders at a time do no harm, since the first Decide in the home's log wins (docs/internals/two-phase-commit.md).

Clients do not coordinate, as they do in Percolator, because others would have to clean up after a dead one. Timestamps,
as in Spanner, would need a trusted clock or a central counter, for which every put would pay.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.replica.handlers.lock_ages import LockAges, SeenLock
from twisted_kv.replica.handlers.long_work import LongWork
from twisted_kv.replica.log.work_queue import in_turns
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.scheduling.tasks import Periodic
from twisted_kv.scheduling.waiting import gather
from twisted_kv.state_machine.commands import Done, Outcome, Refused, Undecided, WrongGroup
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
from twisted_kv.state_machine.group.spanning_transactions import OPEN_MAX
from twisted_kv.state_machine.group.votes import join_results
from twisted_kv.state_machine.keys.transaction_execution import spanning_outcome
from twisted_kv.state_machine.slices import PASS_WORK, Work
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction, encode_in_turn, turn_of

_log: Final = Logger("twisted_kv.replica.coordinator.Coordinator")
CHECK_SECONDS: Final = 0.1
RETRY_SECONDS: Final = 0.05
FIRST_VOTE_SECONDS = 2.0
"""A transaction is aborted if no group has voted after this time, or reported that it has locked further keys."""
OTHER_VOTES_SECONDS = 1.0
"""It is also aborted so long after each vote: a group may be down, and a move can cause a deadlock."""
VOTE_SECONDS: Final = 0.2
"""A part stops waiting for a lock so long before the abort. Otherwise a long queue would give each lock to a
transaction that is aborted before its vote arrives."""
DOUBT_SECONDS = 30.0
"""For so long after a group has not voted in time, a transaction probes it before it locks any other group."""
PROBE_SECONDS: Final = 0.1
DOUBTING_MAX = OPEN_MAX // 2
"""So many transactions wait for doubted groups. Further ones are aborted, so that their homes have room for others."""
IN_ORDER_SECONDS_MAX = 1.5
"""If it would take longer to ask the remaining groups one after the other, all are asked at once."""

_SILENT: Final = "it has not answered"
_LOCKED: Final = "other transactions have locked them"


class Voted(NamedTuple):
    """How the voting on a transaction went, for the list of slow requests.

    Attributes:
        caller: the user who sent the transaction.
        seconds: the time from its Begin to its decision, as far as this leader saw it.
        gid: the group for which it waited longest.
        locked_key: a key of the transaction that others had locked there; None if it waited only for the response.
    """

    id: TransactionId
    caller: str
    seconds: float
    gid: int
    locked_key: str | None


@dataclass(slots=True)
class _Voting:
    """The votes of an open transaction.

    Attributes:
        shards: key → shard.
        extra_seconds: the time that its size and ``--round-trip-ms`` add to each limit.
        advanced_at: when it has last made progress.
        votes: shard → the vote of its group.
        parts: the shards of one group → their step.
        waits_for: each group that is asked → why it has not voted.
        probed: the groups whose probe has succeeded.
        vote_seconds: how long each vote has taken that did not wait in a queue.
    """

    id: TransactionId
    transaction: Transaction
    shards: dict[str, int]
    extra_seconds: float
    advanced_at: float = inf
    abort_at: float = inf
    votes: dict[int, Vote] = field(default_factory=dict)
    parts: dict[tuple[int, ...], LockPart] = field(default_factory=dict)
    waits_for: dict[int, str] = field(default_factory=dict)
    probed: set[int] = field(default_factory=set)
    vote_seconds: list[float] = field(default_factory=list)

    @property
    def tokens(self) -> Tokens:
        return tuple(sorted({token for vote in self.votes.values() for token in vote.tokens}))

    def advance(self, now: float, seconds: float) -> None:
        """Note some progress, and allow so much time for the next."""
        self.advanced_at, self.abort_at = now, now + seconds + self.extra_seconds

    def divide(self, row: Begun, groups: Sequence[tuple[int, ...]]) -> Work[None]:
        """Make the steps for these groups of shards."""
        if len(groups) == 1 and not self.votes:
            self.parts = {groups[0]: LockPart(self.id, row.transaction, row.caller)}
            return
        places = {shard: number for number, shards in enumerate(groups) for shard in shards}
        turn = turn_of(row.transaction)
        yield len(self.shards) * PASS_WORK
        parts = self.transaction.split({key: places[shard] for key, shard in self.shards.items() if shard in places})
        self.parts = {}
        for number, part in parts.items():
            yield (len(part.when) + len(part.then) + len(part.otherwise)) * PASS_WORK
            self.parts[groups[number]] = LockPart(self.id, encode_in_turn(part, turn), row.caller)

    def is_slow_in_order(self, groups_left: int) -> bool:
        """Return whether the remaining groups should be asked at once. One slow vote may be an accident."""
        seconds = sorted(self.vote_seconds)
        return len(seconds) > 2 and groups_left > 1 and groups_left * seconds[1] > IN_ORDER_SECONDS_MAX


class Coordinator:
    """The two-phase commits of one member of a group.

    Attributes:
        on_voted: called for each transaction when this leader has its decision.
    """

    def __init__(
        self,
        gid: int,
        machine: GroupMachine,
        sender: StepSender,
        ages: LockAges,
        long_work: LongWork,
        is_leader: Callable[[], bool],
        clock: IReactorTime,
    ) -> None:
        self._gid = gid
        self._machine = machine
        self._spanning = machine.spanning
        self._sender = sender
        self._is_leader = is_leader
        self._clock = clock
        self._running: dict[tuple[Any, Any], Deferred[None]] = {}
        self._votings: dict[TransactionId, _Voting] = {}
        self._ages = ages
        self._long_work = long_work
        self._doubted_until: dict[int, float] = {}
        self._doubting = 0
        self.on_voted: Callable[[Voted], None] = lambda _: None
        self._checks = Periodic(clock, CHECK_SECONDS, self._check)

    def start(self) -> None:
        """Check regularly, and after each ``poke``."""
        self._checks.start()

    def stop(self) -> None:
        """End all work."""
        self._checks.stop()
        self._cancel()

    def poke(self) -> None:
        """The state has changed: continue the transactions that were begun or decided."""
        if changed := self._spanning.changed:
            self._spanning.changed = []
            if self._checks.is_running and self._is_leader():
                self._continue(changed)

    def oldest_lock(self) -> dict[str, Any] | None:
        """Describe the lock that this leader has known longest; None if there is none.

        Returns:
            its ``shard`` and its age in ``seconds``; the shard that is the ``home`` of its transaction, and that
            shard's group ``home_gid``; ``waits_for``: "home" if that group does not answer, else "decision".
        """
        for lock, seen in self._ages.seen.items():
            return {
                "shard": lock.shard,
                "seconds": round(self._clock.seconds() - seen.since, 1),
                "home": lock.id[0],
                "home_gid": self._sender.gid_of(lock.id[0]),
                "waits_for": "home" if seen.is_home_silent else "decision",
            }
        return None

    def _check(self) -> None:
        if not self._is_leader():
            self._cancel()
            return
        self._continue([id_ for id_, _ in self._spanning.homed()])
        now = self._clock.seconds()
        for id_, voting in [*self._votings.items()]:
            if now >= (voting.advanced_at + voting.abort_at) / 2:
                self._long_work.end(id_)  # other long work need not wait for a transaction that is stuck
            elif now >= voting.advanced_at + FIRST_VOTE_SECONDS:
                self._run(self._end_permit_if_silent, id_, voting)
            if now >= voting.abort_at and self._is_open(id_):
                self._run(self._time_out, id_, voting)
        old: dict[TransactionId, dict[AskHome, SeenLock]] = {}
        for lock, seen in self._ages.update(now):
            old.setdefault(lock.id, {})[lock] = seen
        for id_, locks in old.items():
            self._run(self._ask_home, id_, locks)

    def _continue(self, ids: list[TransactionId]) -> None:
        for id_ in ids:
            if (row := self._spanning.row_of(id_)) is not None:
                self._run(self._collect_votes if type(row) is Begun else self._finish, id_, row)

    def _run(self, work: Callable[[Any, Any], Coroutine[Any, Any, Any]], subject: Any, argument: Any) -> None:
        """Start some work on a transaction or a lock, unless it runs."""
        key = (work.__name__, subject)
        if key not in self._running:
            running = self._running[key] = ensureDeferred(work(subject, argument))
            running.addBoth(self._on_ended, key)

    def _on_ended(self, result: object, key: tuple[Any, Any]) -> None:
        del self._running[key]
        if isinstance(result, Failure) and not result.check(CancelledError):
            _log.failure("A task failed: {chore}", result, event="chore_broke", chore=key[0])

    def _cancel(self) -> None:
        self._sender.cancel()
        for running in [*self._running.values()]:
            running.cancel()
        self._ages.clear()

    # ── the home ───────────────────────────────────────────────────────────────────────────────────

    async def _collect_votes(self, id_: TransactionId, row: Begun) -> None:
        """Lock the parts, and log the decision. Groups are locked in ascending order, which prevents deadlocks."""
        voting = self._votings[id_] = await in_turns(self._begin_voting(id_, row), self._clock)
        voting.advance(self._clock.seconds(), FIRST_VOTE_SECONDS)
        all_shards, began = sorted({*voting.shards.values()}), self._clock.seconds()
        try:
            while self._is_open(id_):
                groups = self._groups_of([shard for shard in all_shards if shard not in voting.votes])
                if not groups:
                    await self._decide(await in_turns(self._decision(voting), self._clock))
                elif any(shards not in voting.parts for shards in groups.values()):
                    await in_turns(voting.divide(row, [*groups.values()]), self._clock)
                else:
                    await self._ask(voting, {gid: voting.parts[shards] for gid, shards in sorted(groups.items())})
            gid = min(voting.waits_for, default=self._gid)
            self.on_voted(Voted(id_, row.caller, self._clock.seconds() - began, gid, None))
        finally:
            del self._votings[id_]

    def _begin_voting(self, id_: TransactionId, row: Begun) -> Work[_Voting]:
        yield len(row.transaction)
        transaction = TRANSACTIONS.decode(row.transaction)
        shards = yield from self._spanning.shards_of(transaction)
        return _Voting(id_, transaction, shards, self._sender.seconds_for(len(row.transaction)))

    def _groups_of(self, shards: Iterable[int]) -> dict[int, tuple[int, ...]]:
        groups: dict[int, list[int]] = {}
        for shard in shards:
            groups.setdefault(self._sender.gid_of(shard), []).append(shard)
        return {gid: tuple(some) for gid, some in groups.items()}

    async def _ask(self, voting: _Voting, steps: dict[int, LockPart]) -> None:
        """Take the next step with the groups that have not voted, which are given in ascending order."""
        now, gids = self._clock.seconds(), [*steps]
        if not self._sender.silent.isdisjoint(gids):
            self._long_work.end(voting.id)
        doubted = [gid for gid in gids if self._doubted_until.get(gid, 0.0) > now and gid not in voting.probed]
        # To wait for the first group costs others nothing, since the transaction has no lock until that has voted.
        unprobed = [gid for gid in doubted if voting.votes or gid != gids[0]]
        is_slow = voting.is_slow_in_order(len(gids))
        asked = unprobed or (gids if is_slow else gids[:1])
        voting.waits_for = {gid: voting.waits_for.get(gid, _SILENT) for gid in asked}
        is_crowded = bool(doubted) and self._doubting >= DOUBTING_MAX
        if (unprobed and voting.votes) or (is_crowded and not self._sender.silent.isdisjoint(asked)):
            await self._abort(voting)
            return
        self._doubting += bool(doubted)
        try:
            if unprobed:
                await self._probe(voting, {gid: steps[gid] for gid in unprobed}, is_crowded)
            elif len(asked) == 1:
                await self._lock(voting, asked[0], steps[asked[0]], is_slow)
            else:
                locking = [ensureDeferred(self._lock(voting, gid, steps[gid], is_slow)) for gid in asked]
                await gather(locking)
        finally:
            self._doubting -= bool(doubted)

    async def _probe(self, voting: _Voting, steps: dict[int, LockPart], is_crowded: bool) -> None:
        """Ask groups whether they answer, and whether their parts are free of old locks."""
        for gid, answer in [(gid, self._sender.send(gid, step, is_probe=True)) for gid, step in steps.items()]:
            outcome = await answer
            if type(outcome) is not Done:
                voting.waits_for[gid] = _reason(outcome)
                continue
            voting.probed.add(gid)
            del voting.waits_for[gid]
            if outcome.value is not None:  # an older server has locked the part
                await self._count_vote(voting, gid, outcome.value, is_slow=False)
        if not voting.waits_for:
            voting.advance(self._clock.seconds(), FIRST_VOTE_SECONDS)
        elif is_crowded:
            await self._time_out(voting.id, voting)
        else:
            await deferLater(self._clock, PROBE_SECONDS + voting.extra_seconds / 10)

    async def _lock(self, voting: _Voting, gid: int, step: LockPart, is_slow: bool) -> None:
        """Ask one group for its vote, once. Only a part that has met a lock waits in the queue of that group."""
        began, is_queued = self._clock.seconds(), voting.waits_for[gid] == _LOCKED
        seconds = voting.abort_at - VOTE_SECONDS - began if is_queued else 0.0
        if is_queued and seconds < RETRY_SECONDS:
            await self._time_out(voting.id, voting)
            return
        outcome = await self._sender.send(gid, step, seconds)
        if type(outcome) is Done:
            if not is_queued:
                voting.vote_seconds.append(self._clock.seconds() - began)
            voting.waits_for.pop(gid, None)
            await self._count_vote(voting, gid, outcome.value, is_slow)
            return
        if type(outcome) is Undecided:  # the group has locked some more keys (replica/handlers/long_parts)
            voting.advance(self._clock.seconds(), FIRST_VOTE_SECONDS)
            return
        voting.waits_for[gid] = _reason(outcome)
        # A part does not wait in a queue that is full.
        if voting.waits_for[gid] != _LOCKED or (is_queued and self._clock.seconds() < began + RETRY_SECONDS):
            await deferLater(self._clock, RETRY_SECONDS)

    async def _count_vote(self, voting: _Voting, gid: int, encoded: bytes, is_slow: bool) -> None:
        """``is_slow``: the transaction locks out of order, so in a deadlock it must outlast the other one."""
        vote, id_ = VOTES.decode(encoded), voting.id
        voting.advance(self._clock.seconds(), (1 + is_slow) * OTHER_VOTES_SECONDS)
        voting.votes.update({shard: vote for shard, _ in vote.tokens})
        if not self._is_open(id_):
            # The vote came too late. Without this, its keys would stay locked until their leader asks.
            unused = [each for each in vote.tokens if self._spanning.answer(AskHome(id_, *each)) == Done("abort")]
            await self._sender.send(gid, FinishPart(id_, tuple(unused), "abort"))

    def _decision(self, voting: _Voting) -> Work[Decide]:
        return decision(voting.id, voting.transaction, voting.shards, voting.votes, voting.tokens, self._machine.level)

    async def _end_permit_if_silent(self, id_: TransactionId, voting: _Voting) -> None:
        """Ask the groups for which a large transaction waits whether they answer at all.

        The requests of the transaction have long timeouts, so this small question finds a dead group sooner. A
        transaction that waits for a lock keeps its permit. Otherwise the next one would begin and wait for the same
        keys, and more would begin than end.
        """
        for gid in sorted(voting.waits_for.keys() - {self._gid}):
            if gid not in self._sender.silent:
                await self._sender.send(gid, AskHome(id_, id_[0], 0))
            if gid in self._sender.silent:
                self._long_work.end(id_)

    async def _time_out(self, _: TransactionId, voting: _Voting) -> None:
        """Abort a transaction because of the groups for which it waits, and doubt these."""
        if voting.waits_for:  # else all have voted
            self._doubted_until.update(dict.fromkeys(voting.waits_for, self._clock.seconds() + DOUBT_SECONDS))
            await self._abort(voting)

    async def _abort(self, voting: _Voting) -> None:
        gid, reason = min(voting.waits_for.items())
        refusal = Refused(ABORTED, f"group {gid} did not lock the keys of the transaction in time: {reason}")
        await self._decide(Decide(voting.id, voting.tokens, "abort", refusal=refusal))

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

    async def _ask_home(self, id_: TransactionId, locks: dict[AskHome, SeenLock]) -> None:
        """Resolve the old locks of a transaction. Unless they are aborted, one at a time is enough.

        The home finishes the locks of a commit itself, which takes a while for a long transaction.
        """
        first, *others = locks
        outcome = await self._resolve(first, locks[first])
        for lock in others:
            if outcome == Done("abort"):
                self._run(self._resolve, lock, locks[lock])
            else:
                locks[lock].answered_at = max(locks[lock].answered_at, locks[first].answered_at)

    async def _resolve(self, lock: AskHome, seen: SeenLock) -> Outcome:
        """Finish a lock as its home says. It is never released because of its age: the home may have committed."""
        outcome = await self._sender.send(self._sender.gid_of(lock.id[0]), lock)
        if type(outcome) is Done:
            seen.answered_at = self._clock.seconds()
        if type(outcome) is Done and outcome.value is not None:
            await self._sender.send(self._gid, FinishPart(lock.id, ((lock.shard, lock.token),), outcome.value))
        return outcome


def _reason(outcome: Outcome) -> str:
    """Return why a group has not voted."""
    if type(outcome) is WrongGroup:
        return _LOCKED if outcome.is_locked else "a shard is moving"
    return outcome.text if type(outcome) is Refused else _SILENT


def decision(
    id_: TransactionId,
    transaction: Transaction,
    shards: dict[str, int],
    votes: dict[int, Vote],
    tokens: Tokens,
    level: int,
) -> Work[Decide]:
    """Return the decision after all votes: the result that one group with all the shards would have computed.

    Args:
        shards: key → shard.
        votes: shard → the vote of its group.
    """
    holds = all(vote.holds for vote in votes.values())
    branches = {shard: vote.then if holds else vote.otherwise for shard, vote in votes.items()}
    joined = yield from join_results(transaction.then if holds else transaction.otherwise, shards, branches)
    outcome = joined.refusal or spanning_outcome(holds, joined.results, level)
    if isinstance(outcome, Refused):
        return Decide(id_, tokens, "abort", refusal=outcome)
    return Decide(id_, tokens, "then" if holds else "otherwise", outcome.value)
