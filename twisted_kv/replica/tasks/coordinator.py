"""Drives two-phase commit at the leader: coordinates the group's transactions, and resolves its old locks.

The work is derived from the rows of the state machine, so a new leader, or the next owner of a shard, continues it. Two
leaders at a time do no harm, since the first Decide in the coordinator shard's log wins
(docs/internals/two-phase-commit.md).

Clients do not coordinate, as they do in Percolator, because others would have to clean up after a dead one. Timestamps,
as in Spanner, would need a trusted clock or a central counter, for which every put would pay.

A transaction's first attempt asks all participants in parallel. It locks in gid order instead if one of its keys was
recently found locked, if one of its groups seems to be down, if it has a turn, or if it exceeds 256 KiB or 2,000
conditions and steps. If locking in order would take too long, the remaining groups
are asked in parallel.
"""

import sys
from collections.abc import Callable, Coroutine, Iterable, Sequence
from math import inf
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import ENTRY_BYTES_MAX, VALUE_BYTES_CEILING
from twisted_kv.common.scheduling.budget import lock_wait_seconds, poll_seconds
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.replica.handlers.lock_ages import LockAges, SeenLock
from twisted_kv.replica.handlers.long_work import LongWork
from twisted_kv.replica.handlers.reservations import Reservations
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.replica.settings import MemberSettings
from twisted_kv.replica.status import OldestLock
from twisted_kv.replica.tasks.contention import Contention
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.replica.tasks.voting import WAITS_FOR_LOCK, Voting
from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED, REDIRECT
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Outcome, Undecided, WrongGroup
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    SMALL_BYTES_MAX,
    VOTES,
    AskHome,
    Begun,
    Conclude,
    Decide,
    Decided,
    FinishPart,
    Forget,
    LockPart,
    LockWait,
    ReadDecisions,
    Tokens,
    TransactionId,
    contention_in,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.group.votes import decision
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.slices import Work
from twisted_kv.state_machine.transactions import (
    READ_VERBS,
    TRANSACTIONS,
    hints_of,
)

_log: Final = Logger(__name__)
SUBSCRIBERS_MAX: Final = 4
"""The number of result requests kept per transaction. A client has one, but delayed older ones can arrive after it."""

_SILENT: Final = "it has not answered"


class Voted(NamedTuple):
    """A summary of a transaction's voting, for the list of slow requests.

    Attributes:
        caller: the user who sent the transaction.
        seconds: the time from its Begin to its decision, as far as this leader saw it.
        gid: the group of ``locked_key``, or else the one for which it waited longest.
        locked_key: a key of the transaction that others had locked, or None if it waited only for responses.
    """

    id: TransactionId
    caller: str
    seconds: float
    gid: int
    locked_key: str | None


class Coordinator:
    """The two-phase commits of one member of a group.

    Args:
        on_voted: called for each transaction when this leader has its decision.
    """

    def __init__(
        self,
        gid: int,
        machine: GroupMachine,
        sender: StepSender,
        ages: LockAges,
        long_work: LongWork,
        reservations: Reservations,
        is_leader: Callable[[], bool],
        clock: IReactorTime,
        on_voted: Callable[[Voted], None],
        settings: MemberSettings,
    ) -> None:
        self._settings, self._slicing = settings.contention.coordinator, settings.machine
        self._gid = gid
        self._machine = machine
        self._cross_shard = machine.cross_shard
        self._sender = sender
        self._is_leader = is_leader
        self._clock = clock
        self._running: dict[tuple[Any, Any], Deferred[None]] = {}
        self._votings: dict[TransactionId, Voting] = {}
        self._ages = ages
        self._long_work = long_work
        self._suspected_until: dict[int, float] = {}
        self._suspect_waiters = 0
        self._reservations = reservations
        self._contention = Contention(gid, machine, sender, clock, self._votings, self._give_up, self._settings)
        self._on_voted = on_voted
        self._checks = Periodic(clock, self._settings.check_seconds, self._check)

    def start(self) -> None:
        """Check periodically, and after each ``poke``."""
        self._checks.start()

    def stop(self) -> None:
        """End all work."""
        self._checks.stop()
        self._cancel()

    def poke(self) -> None:
        """Continue the transactions that were begun or decided since the last state change."""
        if self._votings and not self._is_leader():
            self._cancel()
        if (changed := self._cross_shard.changed) and not self._cross_shard.is_deciding:
            self._cross_shard.changed = []
            if self._checks.is_running and self._is_leader():
                self._continue(changed)

    def subscribe(self, query: ReadDecisions, on_end: Callable[[], None]) -> bool:
        """Call ``on_end`` when one of a client's open transactions ends. Return False if any is not known yet."""
        known = [self._votings[id_] for id_ in query.ids if id_ in self._votings]
        own = [voting for voting in known if voting.row.caller == query.caller]
        given = dict(zip(query.ids, query.seconds, strict=False))
        for voting in own:
            voting.on_end = [*voting.on_end[-SUBSCRIBERS_MAX + 1 :], on_end]
            if (seconds := given.get(voting.id, 0)) > 0:
                voting.deadline = self._clock.seconds() + seconds
                if voting.has_met_lock:
                    self._contention.watch_deadline(voting)
        return len(own) == len(query.ids)

    def oldest_lock(self) -> OldestLock | None:
        """Describe the lock that this leader has known longest, or return None if there are no locks."""
        for lock, seen in self._ages.seen.items():
            return OldestLock(
                shard=lock.shard,
                seconds=round(self._clock.seconds() - seen.since, 1),
                home=lock.id[0],
                home_gid=abs(self._sender.gid_of(lock.id[0])),
                waits_for="home" if seen.is_coordinator_silent else "decision",
            )
        return None

    def _check(self) -> None:
        if not self._is_leader():
            self._cancel()
            return
        if not self._cross_shard.is_deciding:
            self._continue([id_ for id_, _ in self._cross_shard.coordinated()])
        now = self._clock.seconds()
        for id_, voting in [*self._votings.items()]:
            if now >= (voting.advanced_at + voting.abort_at) / 2:
                self._long_work.end(id_)  # other long work need not wait for a transaction that is stuck
            elif now >= voting.advanced_at + self._settings.first_vote_seconds:
                self._run(self._end_permit_if_silent, id_, voting)
            if not self._is_open(id_):
                self._release(voting)
            elif now >= voting.abort_at:
                self._run(self._time_out, id_, voting)
            elif voting.has_asked_all:
                self._limit_unordered_locks(voting, now)
        old: dict[TransactionId, dict[AskHome, SeenLock]] = {}
        for lock, seen in self._ages.update(now):
            old.setdefault(lock.id, {})[lock] = seen
        for id_, locks in old.items():
            self._run(self._ask_coordinator, id_, locks)

    def _continue(self, ids: list[TransactionId]) -> None:
        for id_ in ids:
            if (row := self._cross_shard.row_of(id_)) is not None:
                self._run(self._collect_votes if type(row) is Begun else self._finish, id_, row)

    def _run(self, work: Callable[[Any, Any], Coroutine[Any, Any, Any]], subject: Any, argument: Any) -> None:
        """Start work on a transaction or lock, unless the same work is already running."""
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
        self._contention.stop()
        self._ages.clear()

    # ── the coordinator shard ──────────────────────────────────────────────────────────────────────

    async def _collect_votes(self, id_: TransactionId, row: Begun) -> None:
        """Lock the parts, and log the decision."""
        voting = self._votings[id_] = await run_in_slices(self._begin_voting(id_, row), self._clock, self._slicing)
        voting.advance(self._clock.seconds(), self._settings.first_vote_seconds)
        all_shards = sorted({*voting.shards.values()})
        self._contention.add(voting)
        try:
            while self._is_open(id_):
                left = [shard for shard in all_shards if shard not in voting.votes and shard not in voting.reserved]
                groups = self._groups_of(left)
                if voting.abort_text:
                    await self._abort(voting, voting.abort_text)
                elif not groups and voting.reserved:
                    await self._conclude(voting)
                elif not groups:
                    await self._decide(await run_in_slices(self._decision(voting), self._clock, self._slicing))
                elif any(shards not in voting.parts for shards in groups.values()):
                    await run_in_slices(voting.divide([*groups.values()]), self._clock, self._slicing)
                else:
                    await self._ask(voting, dict(sorted(groups.items())))
            gid = max(voting.waited, key=voting.waited.__getitem__, default=self._gid)
            if voting.locked_key is not None:
                gid = self._sender.gid_of(voting.shards[voting.locked_key])
            self._on_voted(Voted(id_, row.caller, self._clock.seconds() - voting.began, abs(gid), voting.locked_key))
        finally:
            del self._votings[id_]
            self._contention.remove(voting)
            if not isinstance(sys.exc_info()[1], GeneratorExit):  # the garbage collector must not resume the others
                self._release(voting)

    def _begin_voting(self, id_: TransactionId, row: Begun) -> Work[Voting]:
        size = len(row.transaction)
        yield size
        whole, hints = TRANSACTIONS.decode(row.transaction), hints_of(row.transaction)
        shards = yield from self._cross_shard.shards_of(whole)
        voting = Voting(id_, row, whole, hints, shards, self._sender.seconds_for(size), self._clock.seconds())
        count = len(whole.when) + len(whole.then) + len(whole.otherwise)
        voting.may_ask_all = bool(hints.follows_redirect) and not hints.turn and not self._slicing.is_long(count)
        if size <= SMALL_BYTES_MAX and count <= self._slicing.piece_keys:
            voting.written = [*{step.key: None for step in whole.then + whole.otherwise if step.verb not in READ_VERBS}]
            voting.concludes = True
        return voting

    def _release(self, voting: Voting) -> None:
        """Release an ended transaction's reservation and queue position, and respond to its client."""
        self._end_reservation(voting)
        self._contention.release(voting)
        while voting.on_end:
            voting.on_end.pop()()

    def _groups_of(self, shards: Iterable[int]) -> dict[int, tuple[int, ...]]:
        groups: dict[int, list[int]] = {}
        for shard in shards:
            groups.setdefault(self._sender.gid_of(shard), []).append(shard)
        return {gid: tuple(some) for gid, some in groups.items()}

    async def _ask(self, voting: Voting, groups: dict[int, tuple[int, ...]]) -> None:
        """Take the next step with the groups that have not voted, which are given in ascending order.

        After a conflict, they are locked one at a time in that order, which prevents deadlocks.
        """
        now, gids = self._clock.seconds(), [*groups]
        if is_silent := not self._sender.silent.isdisjoint(gids):
            self._long_work.end(voting.id)
        suspected = [gid for gid in gids if self._suspected_until.get(gid, 0.0) > now and gid not in voting.probed]
        # Waiting for the first group delays nobody, because the transaction has no locks until that group votes.
        unprobed = [gid for gid in suspected if voting.holds_keys or gid != gids[0]]
        if unprobed or is_silent:
            self._contention.queues.leave(voting.id)
        elif voting.locked_key is None and (key := self._contention.queues.longest(voting.written)) is not None:
            await self._on_contention(voting, key, 0)
            return
        if voting.may_ask_all and not suspected and not is_silent and len(groups.keys() - {self._gid}) > 1:
            voting.may_ask_all = False
            if not voting.has_met_lock and not self._contention.was_contended(voting):
                await self._lock_all(voting, groups)
                return
        is_slow = voting.is_slow_in_order(len(gids), self._settings.in_order_seconds_max)
        # A transaction that locks out of order gets twice the time, to outlast the other side of a deadlock.
        next_seconds = (1 + is_slow) * self._settings.other_votes_seconds
        asked = unprobed or (gids if is_slow else gids[:1])
        voting.waits_for = {gid: voting.waits_for.get(gid, _SILENT) for gid in asked}
        is_overloaded = bool(suspected) and self._suspect_waiters >= self._settings.suspect_waiters_max
        if (unprobed and voting.holds_keys) or (is_overloaded and not self._sender.silent.isdisjoint(asked)):
            await self._abort(voting)
            return
        self._suspect_waiters += bool(suspected)
        try:
            if unprobed:
                await self._probe(voting, {gid: voting.step_for(groups[gid]) for gid in unprobed}, is_overloaded)
            elif len(asked) == 1:
                await self._lock(voting, asked[0], groups[asked[0]], next_seconds)
            else:
                locking = [ensureDeferred(self._lock(voting, gid, groups[gid], next_seconds)) for gid in asked]
                await gather(locking)
        finally:
            self._suspect_waiters -= bool(suspected)

    async def _probe(self, voting: Voting, steps: dict[int, LockPart], is_overloaded: bool) -> None:
        """Ask groups whether they are responsive, and whether their parts are free of old locks."""
        for gid, answer in [(gid, self._sender.send(gid, step, is_probe=True)) for gid, step in steps.items()]:
            outcome = await answer
            if type(outcome) is not Done:
                voting.waits_for[gid] = _reason(outcome)
                continue
            voting.probed.add(gid)
            del voting.waits_for[gid]
        if not voting.waits_for:
            voting.advance(self._clock.seconds(), self._settings.first_vote_seconds)
        elif is_overloaded:
            await self._time_out(voting.id, voting)
        else:
            seconds_max = max(self._settings.retry_seconds, poll_seconds(voting.deadline - self._clock.seconds()))
            await deferLater(self._clock, min(self._settings.probe_seconds, seconds_max) + voting.extra_seconds / 10)

    async def _lock_all(self, voting: Voting, groups: dict[int, tuple[int, ...]]) -> None:
        """Ask all groups for their votes in parallel. Any that are still missing afterward can be asked in order.

        A transaction that waits for one group while it has locks in a later one may be in a deadlock. It cannot return
        those locks, because another leader might still use their votes. So it waits only briefly, and is then aborted.
        A redirect makes its client retry immediately, and the retry locks in order.
        """
        began, seconds, key = self._clock.seconds(), 0.0, voting.own_key
        voting.has_asked_all = True
        voting.waits_for, next_seconds = dict.fromkeys(groups, _SILENT), self._settings.other_votes_seconds
        for _ in range(2):
            asking = [self._request_vote(voting, gid, groups[gid], seconds, next_seconds) for gid in groups]
            for contention in filter(None, map(contention_in, await gather([*map(ensureDeferred, asking)]))):
                self._contention.remember(key := contention[0])
            groups = {gid: groups[gid] for gid, reason in voting.waits_for.items() if reason == WAITS_FOR_LOCK}
            if not groups or not self._is_open(voting.id):
                return
            if not self._has_locks_after(voting, min(groups)):
                if self._gid > min(groups):
                    self._end_reservation(voting)
                voting.waits_for = {}
                return
            seconds = self._settings.limit_unordered_wait(self._clock.seconds() - began)
        voting.abort_text = REDIRECT + key

    def _limit_unordered_locks(self, voting: Voting, now: float) -> None:
        """Retry a transaction in order if a group is slow to vote while it has locks in a later one.

        Locking in order would not have blocked those keys. The group is suspected only until that retry can time out,
        because it may merely have paused.
        """
        slow = [gid for gid, reason in voting.waits_for.items() if reason != WAITS_FOR_LOCK]
        usual_seconds = self._settings.limit_unordered_wait(max(voting.vote_seconds, default=0.0))
        seconds = max(self._settings.unordered_seconds_min, usual_seconds) + voting.extra_seconds
        if slow and now >= voting.advanced_at + seconds and self._has_locks_after(voting, min(slow)):
            self._suspect(slow, self._settings.first_vote_seconds)
            self._give_up(voting, REDIRECT + voting.own_key)

    def _has_locks_after(self, voting: Voting, gid: int) -> bool:
        return any(self._sender.gid_of(shard) >= gid for shard in voting.votes)

    async def _lock(self, voting: Voting, gid: int, shards: tuple[int, ...], next_seconds: float) -> None:
        """Ask one group for its vote, once. A part waits in that group's lock queue only after it has met a lock."""
        began, is_queued = self._clock.seconds(), voting.waits_for[gid] == WAITS_FOR_LOCK
        seconds = lock_wait_seconds(voting.abort_at, began) if is_queued else 0.0
        if is_queued and seconds < self._settings.retry_seconds:
            await self._time_out(voting.id, voting)
            return
        if is_queued:
            self._contention.watch_deadline(voting)
        outcome = await self._request_vote(voting, gid, shards, seconds, next_seconds)
        if type(outcome) in (Done, Undecided):
            return
        if (contention := contention_in(outcome)) and self._is_open(voting.id):
            await self._on_contention(voting, *contention)
        # Back off unless the part can wait in the lock queue. A full queue answers immediately.
        is_immediate = self._clock.seconds() < began + self._settings.retry_seconds
        if _reason(outcome) != WAITS_FOR_LOCK or (is_queued and is_immediate):
            await deferLater(self._clock, self._settings.retry_seconds)

    async def _request_vote(
        self, voting: Voting, gid: int, shards: tuple[int, ...], seconds: float, next_seconds: float
    ) -> Outcome:
        """Lock or reserve one group's part, which may wait for ``seconds``. Record the outcome, and return it."""
        began = self._clock.seconds()
        left = voting.deadline - began
        wait = LockWait(seconds, max(0.0, began - voting.began), left if 0 < left < inf else 0.0)
        if gid == self._gid and await self._can_reserve(voting, shards):
            outcome = await self._reservations.reserve(voting.id, voting.parts[shards], shards, voting.hints.turn, wait)
        else:
            outcome = await self._sender.send(gid, voting.step_for(shards), wait)
        voting.waited[gid] = voting.waited.get(gid, 0.0) + self._clock.seconds() - began
        if type(outcome) is Done and outcome.value is None:
            voting.reserved = shards
            voting.waits_for.pop(gid, None)
            voting.advance(self._clock.seconds(), next_seconds)
        elif type(outcome) is Done:
            if not seconds:
                voting.vote_seconds.append(self._clock.seconds() - began)
            voting.waits_for.pop(gid, None)
            await self._count_vote(voting, outcome.value, next_seconds)
        elif type(outcome) is Undecided:  # the group has locked some more keys (replica/handlers/long_parts)
            voting.advance(self._clock.seconds(), self._settings.first_vote_seconds)
        else:
            voting.waits_for[gid] = _reason(outcome)
        return outcome

    async def _on_contention(self, voting: Voting, key: str, contenders: int) -> None:
        voting.locked_key, voting.contenders = key, contenders
        self._contention.remember(key)
        resolution = self._contention.resolve(voting, key, contenders)
        if isinstance(resolution, str):
            await self._abort(voting, resolution)
        elif resolution is not None:
            await self._wait_in_queue(voting, self._sender.gid_of(voting.shards[key]), resolution)

    async def _wait_in_queue(self, voting: Voting, gid: int, at_front: Deferred[None]) -> None:
        began = self._clock.seconds()
        self._end_reservation(voting)
        voting.is_queued, voting.waits_for = True, {gid: WAITS_FOR_LOCK}
        voting.advance(inf, 0.0)
        self._contention.watch_deadline(voting)
        await at_front
        voting.is_queued = False
        await deferLater(self._clock, 0)  # avoids recursion if several leave the queue in a row
        voting.advance(self._clock.seconds(), self._settings.first_vote_seconds)
        voting.waited[gid] = voting.waited.get(gid, 0.0) + self._clock.seconds() - began

    def _give_up(self, voting: Voting, text: str) -> None:
        """Abort a transaction that is out of time.

        A queued one leaves first, so it cannot reach the front meanwhile.
        """
        if voting.is_queued:
            voting.abort_text = text
            self._contention.queues.leave(voting.id)
        elif voting.waits_for and self._is_open(voting.id):
            self._run(self._abort, voting, text)

    async def _count_vote(self, voting: Voting, encoded: bytes, next_seconds: float) -> None:
        """Record a vote, and release its locks if the transaction has already been decided.

        ``next_seconds`` is the time that the next vote may take.
        """
        vote, id_ = VOTES.decode(encoded), voting.id
        voting.advance(self._clock.seconds(), next_seconds)
        voting.votes.update({shard: vote for shard, _ in vote.tokens})
        voting.vote_bytes += len(encoded)
        if not self._is_open(id_):
            await self._unlock_unused(id_, vote.tokens)

    def _decision(self, voting: Voting) -> Work[Decide]:
        return decision(voting.id, voting.transaction, voting.shards, voting.votes, voting.tokens, self._machine.level)

    async def _end_permit_if_silent(self, id_: TransactionId, voting: Voting) -> None:
        """End a large transaction's permit if a group that it waits for is unresponsive.

        The transaction's own requests have long timeouts, so a small query detects a dead group sooner. A transaction
        that waits for a lock keeps its permit. Otherwise the next one would begin and wait for the same keys, and open
        transactions would pile up.
        """
        for gid in sorted(voting.waits_for.keys() - {self._gid}):
            if gid not in self._sender.silent:
                await self._sender.send(gid, AskHome(id_, id_[0], 0))
            if gid in self._sender.silent:
                self._long_work.end(id_)

    async def _time_out(self, _: TransactionId, voting: Voting) -> None:
        """Abort a transaction that has waited too long for some groups, and mark those groups as suspect."""
        if voting.waits_for:  # else all have voted
            self._suspect(voting.waits_for, self._settings.suspect_seconds)
            await self._abort(voting)

    def _suspect(self, gids: Iterable[int], seconds: float) -> None:
        for gid in gids:
            self._suspected_until[gid] = max(self._suspected_until.get(gid, 0.0), self._clock.seconds() + seconds)

    async def _abort(self, voting: Voting, text: str = "") -> None:
        if not text:
            gid, reason = min(voting.waits_for.items())
            if reason == WAITS_FOR_LOCK and voting.locked_key is not None:
                reason = KEY_IS_LOCKED + quote(voting.locked_key)
            text = f"group {abs(gid)} did not lock the keys of the transaction in time: {reason}"
        named = voting.tokens
        await self._decide(Decide(voting.id, named, "abort", refusal=ErrorOutcome(ABORTED, text)))
        if not self._is_open(voting.id):
            self._release(voting)
            await self._unlock_unused(voting.id, [each for each in voting.tokens if each not in named])

    async def _unlock_unused(self, id_: TransactionId, tokens: Iterable[tuple[int, int]]) -> None:
        """Release the locks of votes that came too late. Otherwise they would stay until their leader asks."""
        unused = [each for each in tokens if self._cross_shard.answer(AskHome(id_, *each)) == Done("abort")]
        for gid, some in self._by_group(unused).items():
            await self._sender.send(gid, FinishPart(id_, some, "abort"))

    async def _decide(self, step: Decide) -> None:
        if type(await self._sender.send(self._gid, step)) is not Done:
            await deferLater(self._clock, self._settings.retry_seconds)

    async def _finish(self, id_: TransactionId, row: Decided) -> None:
        """Send a decision to every group that has the transaction's locks, and then delete its row."""
        left: Sequence[tuple[int, int]] = row.tokens
        while left and self._cross_shard.row_of(id_) == row:
            groups = self._by_group(left)
            sent = [(some, self._sender.send(gid, FinishPart(id_, some, row.branch))) for gid, some in groups.items()]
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

    # ── the part of the coordinating group ─────────────────────────────────────────────────────────

    async def _can_reserve(self, voting: Voting, shards: tuple[int, ...]) -> bool:
        """Return whether this group's part should be reserved. It cannot be if a previous leader has locked it.

        A part with very many keys is locked too.
        """
        if not voting.concludes or voting.reserved or self._cross_shard.has_lock(voting.id, shards):
            return False
        if not all(map(self._machine.serves, shards)) or not self._machine.held.isdisjoint(shards):
            return False
        if not await self._contention.gains_by_reserving(voting, shards):
            return False
        voting.reserved_keys = await self._reservations.count_keys(voting.parts[shards])
        return voting.reserved_keys <= self._slicing.piece_keys

    async def _conclude(self, voting: Voting) -> None:
        """Log the decision with the reserved part. If the part has moved or is blocked, fall back to locking it."""
        if voting.vote_bytes <= VALUE_BYTES_CEILING:
            step = Conclude(
                voting.id, voting.reserved, tuple({id(each): each for each in voting.votes.values()}.values())
            )
            size = voting.vote_bytes + len(voting.row.transaction)
            weight = max(size, ENTRY_BYTES_MAX * voting.reserved_keys // self._slicing.piece_keys)
            outcome = await self._sender.send(self._gid, step, weight=weight)
            if type(outcome) is ErrorOutcome:
                await deferLater(self._clock, self._settings.retry_seconds)
            if type(outcome) is not WrongGroup:
                return
        voting.concludes = False
        self._end_reservation(voting)

    def _end_reservation(self, voting: Voting) -> None:
        voting.reserved = ()
        self._reservations.release(voting.id)

    # ── old locks ──────────────────────────────────────────────────────────────────────────────────

    async def _ask_coordinator(self, id_: TransactionId, locks: dict[AskHome, SeenLock]) -> None:
        """Resolve a transaction's old locks. Ask about the first, and about the others only if it was aborted.

        The coordinator shard finishes the locks of a commit itself, which takes a while for a long transaction.
        """
        first, *others = locks
        outcome = await self._resolve(first, locks[first])
        for lock in others:
            if outcome == Done("abort"):
                self._run(self._resolve, lock, locks[lock])
            else:
                locks[lock].answered_at = max(locks[lock].answered_at, locks[first].answered_at)

    async def _resolve(self, lock: AskHome, seen: SeenLock) -> Outcome:
        """Ask for the decision of a lock's transaction and, if there is one, execute it and release the lock.

        A lock never times out, because its transaction may already have committed.
        """
        outcome = await self._sender.send(self._sender.gid_of(lock.id[0]), lock)
        if type(outcome) is Done:
            seen.answered_at = self._clock.seconds()
        if type(outcome) is Done and outcome.value is not None:
            await self._sender.send(self._gid, FinishPart(lock.id, ((lock.shard, lock.token),), outcome.value))
        return outcome


def _reason(outcome: Outcome) -> str:
    """Return why a group has not voted."""
    if contention_in(outcome):
        return WAITS_FOR_LOCK
    if type(outcome) is WrongGroup:
        return WAITS_FOR_LOCK if outcome.is_locked else "a shard is moving"
    return outcome.text if type(outcome) is ErrorOutcome else _SILENT
