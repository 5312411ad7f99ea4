"""Answers watch requests, holding each one as a long poll until there are changes.

Only the leader answers, from its applied state, so a change is never reported before it is committed. New changes are
read once for all requests, and an index finds the requests that they affect. A shard's history
(state_machine/keys/history) records a range from its first watch until it has not been watched for a while.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.interfaces import Handler
from twisted_kv.replica.handlers.base import HandlerContext, Handlers, unchanged
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits, HistoryTrimmer
from twisted_kv.replica.handlers.watched_ranges import WatchedRanges
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.work_queue import never
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    WATCHES,
    ChangesPage,
    Done,
    KeepHistory,
    KeyRange,
    ReadChanges,
    ShardPosition,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import merge_ranges
from twisted_kv.state_machine.keys.range_index import RangeIndex
from twisted_kv.state_machine.keys.recorded_ranges import ALL_KEYS, range_to_record, ranges_by_shard
from twisted_kv.state_machine.readable_ranges import is_expected
from twisted_kv.state_machine.slices import KEY_WORK, STEP_WORK, Work, returning
from twisted_kv.transport.protocol import KV_WATCH, NotLeading


class WatchHandlers(Handlers):
    """The watch request handler of one group member."""

    def __init__(self, context: HandlerContext, machine: GroupMachine, limits: HistoryLimits = DEFAULT_LIMITS) -> None:
        super().__init__(context)
        self._machine = machine
        self._polls = WatchPolls(
            machine, self._clock, self._run_job, self._read_changes, self._submit_command, limits, context.settings
        )
        self._trimmer = HistoryTrimmer(machine.shards_with_history, self._run_job, self._clock, limits)
        machine.observe_histories(self._trimmer.on_growth)
        self._long_polls.observe(self._on_change)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        watch = self._checked(WATCHES, lambda query: ensureDeferred(self._watch(query)))
        return {KV_WATCH: self._handler(KV_WATCH, watch)}

    async def _watch(self, query: ReadChanges) -> Any:
        ranges, histories = _ranges_to_record(query), self._machine.shards_with_history()
        shards = {position.shard for position in query.positions}.intersection(self._machine.serving)
        span = ranges[0][0], ranges[-1][1]
        own = _by_shard(ranges, shards, self._machine)
        starting = [each for each in shards if each not in histories or not histories[each].covers(span, own[each])]
        if starting:
            selected = None if ranges == (ALL_KEYS,) else ranges
            started = await self._submit_command(KeepHistory(tuple(sorted(starting)), ranges=selected))
            if not isinstance(started, Done):
                return started
        if any(position.revision == FROM_NOW_ON for position in query.positions):
            # The client needs the current revisions immediately, so that it can resume from them if an answer is lost.
            return await self._read(query, unchanged)
        self._stats.watches += 1
        try:
            page = await self._polls.wait(query)
        finally:
            self._stats.watches -= 1
        if page is not None:
            return page
        replica = self._replica()
        return NotLeading(self._node, 0 if replica is None else replica.soft_state.leader)

    def _run_job(self, work: Work[Any]) -> Deferred[Any]:
        replica = self._replica()
        return succeed(None) if replica is None else replica.run(work, never).addErrback(_ignore_abandoned)

    def _read_changes(self, query: ReadChanges) -> Work[ChangesPage | None]:
        replica = self._replica()
        return returning(None) if replica is None or not replica.is_leader else replica.query_in_slices(query)

    def _on_change(self) -> None:
        if self._long_polls.is_closed:
            self._trimmer.stop()
        else:
            self._trimmer.check_soon()
        replica = self._replica()
        if replica is not None and replica.is_leader:
            self._polls.check()
        else:
            self._polls.release(at_once=self._long_polls.is_closed)


POLL_SECONDS_MIN: Final = 5.0
ANSWERS_PER_ITERATION: Final = 100
"""If a change or a loss of leadership affects more clients than this, the rest are answered in later iterations."""


class _Poll:
    """A watch request that has not been answered yet.

    Attributes:
        poll_set: the set that contains the request while it waits for changes.
        ahead: the request's positions that this member has not reached yet. They can exist because a previous leader
            may have sent later changes.
        readable: the caller's permissions when the request started waiting, as in ChangesPage.
    """

    def __init__(self, query: ReadChanges, answer: Deferred[ChangesPage | None]) -> None:
        self.query = query
        self.answer = answer
        self.ahead: tuple[ShardPosition, ...] = ()
        self.readable: tuple[str, ...] | None = None
        self.poll_set: _PollSet | None = None
        self.timeout: IDelayedCall | None = None

    @property
    def ranges(self) -> Sequence[KeyRange]:
        """The watched key ranges."""
        return self.query.ranges or ((self.query.start, self.query.end),)


class _PollSet:
    """The long polls for the same shards, and an index of their ranges."""

    def __init__(self, shards: tuple[int, ...]) -> None:
        self.shards = shards
        self.polls: dict[_Poll, None] = {}
        self.index: RangeIndex[_Poll] = RangeIndex()

    def add(self, poll: _Poll) -> None:
        self.polls[poll] = None
        for bounds in poll.ranges:
            self.index.add(bounds, poll)

    def remove(self, poll: _Poll) -> None:
        del self.polls[poll]
        for bounds in poll.ranges:
            self.index.remove(bounds, poll)


class WatchPolls:
    """The watch long polls of one member.

    Args:
        run: runs work while no entry is being applied. It fires with None if that is impossible.
        read: answers a request from the applied state, or returns None if this member is not the leader.
        submit: logs a command that stops recording what is no longer watched.
        limits: the history limits. A request is held for at most half the time for which changes are kept. Its answer
            refreshes the client's positions, from which the next leader must be able to continue.
    """

    def __init__(
        self,
        machine: GroupMachine,
        clock: IReactorTime,
        run: Callable[[Work[Any]], Deferred[Any]],
        read: Callable[[ReadChanges], Work[ChangesPage | None]],
        submit: Callable[[KeepHistory], object],
        limits: HistoryLimits = DEFAULT_LIMITS,
        settings: MemberSettings = MEMBER_SETTINGS,
    ) -> None:
        self._count_max = settings.watch_polls_max
        self._kept_seconds = settings.history_seconds
        self._poll_seconds = min(settings.watch_poll_seconds, max(POLL_SECONDS_MIN, limits.seconds / 2))
        self._machine = machine
        self._clock = clock
        self._run = run
        self._read = read
        self._submit = submit
        self._poll_sets: dict[tuple[int, ...], _PollSet] = {}
        # The poll sets that include each shard.
        self._by_shard: dict[int, dict[_PollSet, None]] = {}
        self._count = 0
        # The version of the user table against which all long polls' permissions have been checked.
        self._users_version = 0
        # For each shard, the revision up to which no long poll has changes to return.
        self._revisions: dict[int, int] = {}
        self._watched = WatchedRanges(self._kept_seconds, limits.seconds)
        self._next_cleaning = clock.seconds() + self._kept_seconds / 10
        self._unsent: deque[tuple[_Poll, ChangesPage | None]] = deque()
        self._sending = Timer(clock)

    def __len__(self) -> int:
        return self._count

    def wait(self, query: ReadChanges) -> Deferred[ChangesPage | None]:
        """Fire with the next changes, with an empty page on timeout, or with None if this member is not the leader."""
        poll = _Poll(query, Deferred(lambda _: self._forget(poll)))

        def answer(page: ChangesPage | None) -> None:
            if poll.timeout is None and not poll.answer.called:  # it never became a long poll
                poll.answer.callback(page)

        self._run(self._start_poll(poll)).addCallbacks(answer, poll.answer.errback)
        return poll.answer

    def _start_poll(self, poll: _Poll) -> Work[ChangesPage | None]:
        """Return a request's answer, or register it as a long poll and return None."""
        query = poll.query
        shards = tuple([position.shard for position in query.positions])
        ranges = _ranges_to_record(query)
        self._watched.add(_by_shard(ranges, shards, self._machine), self._clock.seconds())
        page = yield from self._read(query)
        if page is None or _has_news(page) or self._count >= self._count_max:
            return page
        if not is_expected(query.expectation, page.readable, poll.ranges):
            return page
        poll.readable = page.readable
        yield from self._check_shards({shard: self._revisions[shard] for shard in shards if shard in self._revisions})
        self._clean_regularly()
        if poll.answer.called:  # it was cancelled meanwhile
            return None
        if shards not in self._poll_sets:
            self._poll_sets[shards] = _PollSet(shards)
            for shard in shards:
                self._by_shard.setdefault(shard, {})[self._poll_sets[shards]] = None
            self._revisions.update(zip(shards, self._machine.revisions(shards), strict=True))
        poll.poll_set, poll.ahead = self._poll_sets[shards], self._ahead(query.positions)
        seconds = query.seconds if 0 < query.seconds < self._poll_seconds else self._poll_seconds
        poll.timeout = self._clock.callLater(seconds, self._answer_late, poll)
        poll.poll_set.add(poll)
        self._count += 1
        return None

    def check(self) -> None:
        """Answer the watches that have new changes. Call this whenever the state has changed."""
        if self._revisions:
            self._run(self._check_shards(self._revisions))
        self._clean_regularly()

    def release(self, at_once: bool = True) -> None:
        """Answer all requests, because this member is no longer the leader.

        With ``at_once``, all are answered in this reactor iteration, because the member is stopping.
        """
        self._watched.clear()  # the watches move to another member, so these times would be stale
        for poll_set in list(self._poll_sets.values()):
            for poll in list(poll_set.polls):
                self._forget(poll)
                self._unsent.append((poll, None))
        if at_once:
            self._sending.stop()
        if not self._sending.is_running:
            self._send(len(self._unsent) if at_once else ANSWERS_PER_ITERATION)

    def _check_shards(self, known: Mapping[int, int]) -> Work[None]:
        """Answer the watches that have new changes in the shards of ``known``.

        ``known`` maps each shard to the revision up to which its changes have already been checked.
        """
        yield from self._check_permissions()
        present = self._machine.revisions(known)
        if present != tuple(known.values()):
            revisions = zip(known.items(), present, strict=True)
            yield from self._check_changed({shard: now for (shard, before), now in revisions if now != before})

    def _check_permissions(self) -> Work[None]:
        """Answer the requests whose callers' permissions have changed.

        They are read again from their own positions, because changes may have been skipped under the old permissions.
        """
        users = self._machine.users
        if users.version == self._users_version:
            return
        for poll in [poll for poll_set in self._poll_sets.values() for poll in poll_set.polls]:
            yield KEY_WORK
            if users.readable_in_pages(poll.query.caller) != poll.readable:
                page = yield from self._read(poll.query)
                self._forget(poll)
                self._unsent.append((poll, page))
        self._users_version = users.version
        if not self._sending.is_running:
            self._send(ANSWERS_PER_ITERATION)

    def _check_changed(self, present: dict[int, int]) -> Work[None]:
        """Answer the requests that the new changes affect. All others keep waiting for later changes.

        Args:
            present: the current revision of each shard that has changed.
        """
        answers: list[tuple[_Poll, ChangesPage | None]] = []
        for poll_set in dict.fromkeys(poll_set for shard in present for poll_set in self._by_shard.get(shard, ())):
            pages: dict[tuple[object, ...], ChangesPage | None] = {}
            concerned = yield from self._concerned(poll_set, present)
            for poll in concerned:
                yield KEY_WORK
                asked = poll.ranges, poll.query.caller, poll.ahead
                if asked not in pages:
                    pages[asked] = yield from self._read_new(poll_set, poll)
                if _has_news(page := pages[asked]):
                    answers.append((poll, page))
        for shard, revision in present.items():
            if shard in self._by_shard:
                self._revisions[shard] = revision
            else:
                del self._revisions[shard]
        for poll, page in answers:
            self._forget(poll)
            self._unsent.append((poll, page))
            yield STEP_WORK
        if not self._sending.is_running:
            self._send(ANSWERS_PER_ITERATION)

    def _concerned(self, poll_set: _PollSet, changed: Container[int]) -> Work[Iterable[_Poll]]:
        """Return the requests whose keys have changed in these shards, or may have changed."""
        polls: dict[_Poll, None] = {}
        for shard in poll_set.shards:
            keys = self._machine.changed_keys(shard, self._revisions[shard]) if shard in changed else ()
            if keys is None:
                return [*poll_set.polls]
            for key in keys:
                if len(polls) >= len(poll_set.polls) and polls.keys() >= poll_set.polls.keys():
                    return polls
                found = dict.fromkeys(poll_set.index.items_at(key))
                polls.update(found)
                yield KEY_WORK + len(found) * KEY_WORK // 8
        return polls

    def _send(self, count_max: int) -> None:
        for _ in range(min(count_max, len(self._unsent))):
            poll, page = self._unsent.popleft()
            if not poll.answer.called:
                poll.answer.callback(page)
        if self._unsent:
            self._sending.start(0, self._send, ANSWERS_PER_ITERATION)

    def _read_new(self, poll_set: _PollSet, poll: _Poll) -> Work[ChangesPage | None]:
        """Read a request's changes, starting after the revisions that have already been checked.

        Starting there, instead of at the request's own positions, means that the history need not go back that far.
        """
        positions = {shard: ShardPosition(shard, self._revisions[shard] + 1) for shard in poll_set.shards}
        positions |= {at.shard: at for at in self._ahead(poll.ahead)}
        query = poll.query
        return self._read(
            ReadChanges(tuple(positions.values()), query.start, query.end, query.caller, ranges=query.ranges)
        )

    def _ahead(self, positions: Iterable[ShardPosition]) -> tuple[ShardPosition, ...]:
        """Return the positions that this member has not reached."""
        return tuple([at for at in positions if (at.revision, at.key) > (self._revisions[at.shard] + 1, "")])

    def _answer_late(self, poll: _Poll) -> None:
        """Answer a request that has timed out.

        It stays registered until its job starts, so that it misses no change.
        """

        def read() -> Work[ChangesPage | None]:
            yield from self._check_permissions()
            return None if poll.poll_set is None else (yield from self._read_new(poll.poll_set, poll))

        def answer(page: ChangesPage | None) -> None:
            if poll.poll_set is not None:
                self._forget(poll)
                poll.answer.callback(page)

        self._run(read()).addCallback(answer)

    def _forget(self, poll: _Poll) -> None:
        poll_set, poll.poll_set = poll.poll_set, None
        if poll_set is None:
            return
        self._count -= 1
        poll_set.remove(poll)
        if not poll_set.polls:
            del self._poll_sets[poll_set.shards]
            for shard in set(poll_set.shards):  # a request may name a shard twice
                del self._by_shard[shard][poll_set]
                if not self._by_shard[shard]:
                    del self._by_shard[shard]
        if poll.timeout is not None and poll.timeout.active():
            poll.timeout.cancel()

    def _clean_regularly(self) -> None:
        """Periodically stop recording the shards and ranges that have not been watched for a while."""
        now = self._clock.seconds()
        if now < self._next_cleaning:
            return
        self._next_cleaning = now + self._kept_seconds / 10
        for shards, poll_set in self._poll_sets.items():
            queries = {(poll.ranges, poll.query.is_selective): poll.query for poll in poll_set.polls}.values()
            ranges = {bounds: None for query in queries for bounds in _ranges_to_record(query)}
            self._watched.add(_by_shard(ranges, shards, self._machine), now)
        for command in self._watched.find_unused(self._machine.shards_with_history(), now):
            self._submit(command)


def _ranges_to_record(query: ReadChanges) -> tuple[KeyRange, ...]:
    if not query.is_selective:
        return (ALL_KEYS,)
    return merge_ranges({*map(range_to_record, query.ranges or ((query.start, query.end),))})


def _by_shard(
    ranges: Iterable[KeyRange], shards: Iterable[int], machine: GroupMachine
) -> dict[int, tuple[KeyRange, ...]]:
    return ranges_by_shard(ranges, shards, len(machine.configuration.shards) or 1)


def _ignore_abandoned(failure: Failure) -> None:
    failure.trap(ReadAbandoned)


def _has_news(page: ChangesPage | None) -> bool:
    return page is None or bool(page.changes or page.lost or page.missing)
