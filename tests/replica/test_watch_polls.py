"""Requests of those who watch keys are held until their keys change, and cost nothing when others do."""

from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.handlers.watch_handlers import ANSWERS_PER_ITERATION, WatchPolls
from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.state_machine.commands import ChangesPage, ReadChanges, ShardChange, ShardPosition
from twisted_kv.state_machine.keys.history import History
from twisted_kv.state_machine.slices import finish, returning
from twisted_kv.state_machine.users import Users


class FakeGroup:
    """Shards with revisions. The key "k" changes in every tenth revision, "other" in the rest."""

    def __init__(self, limits: HistoryLimits = DEFAULT_LIMITS, settings: MemberSettings = MEMBER_SETTINGS) -> None:
        self.clock = Clock()
        self.present = {1: 5, 2: 5}
        self.beginning = 0
        self.leads, self.level = True, 0
        self.users = Users()
        self.configuration = SimpleNamespace(shards=(100,) * 4)
        self.read: list[ShardPosition] = []
        self.stopped: list[tuple[int, ...]] = []
        self.polls = WatchPolls(
            self,
            self.clock,
            lambda work: succeed(finish(work)),
            lambda query: returning(self.answer(query)),
            lambda command: self.stopped.append(command.shards),
            limits,
            settings,
        )

    def revisions(self, shards: Iterable[int]) -> tuple[int, ...]:
        return tuple([self.present[shard] for shard in shards])

    def changed_keys(self, shard: int, revision: int) -> list[str] | None:
        if revision < self.beginning:
            return None
        return [key_of(following) for following in range(revision + 1, self.present[shard] + 1)]

    def shards_with_history(self) -> dict[int, History]:
        return {shard: History() for shard in self.present}

    def answer(self, query: ReadChanges) -> ChangesPage | None:
        if not self.leads:
            return None
        self.read += query.positions
        shards = [position.shard for position in query.positions]
        if any(position.revision <= self.beginning for position in query.positions):
            return ChangesPage((), (), lost=tuple(shards))
        changes = [
            ShardChange(shard, revision, key_of(revision), None, None)
            for shard, first, _ in map(tuple_of, query.positions)
            for revision in range(first, self.present[shard] + 1)
            if query.start <= key_of(revision) and (query.end is None or key_of(revision) < query.end)
        ]
        reached = [ShardPosition(shard, self.present[shard] + 1) for shard in shards]
        return ChangesPage(tuple(changes), tuple(reached), (), (), self.revisions(shards))

    def change(self, shard: int, times: int = 1) -> None:
        for _ in range(times):
            self.present[shard] += 1
            self.polls.check()

    def watch(self, *positions: ShardPosition, seconds: float = 0.0) -> Deferred[ChangesPage | None]:
        return self.polls.wait(ReadChanges(positions, "k", "l", seconds=seconds))


def key_of(revision: int) -> str:
    return "other" if revision % 10 else "k"


def tuple_of(position: ShardPosition) -> tuple[int, int, str]:
    return position.shard, position.revision, position.key


@pytest.fixture
def group() -> FakeGroup:
    return FakeGroup()


def revisions_of(answer: Deferred[ChangesPage | None]) -> list[int]:
    page = answer.result
    assert isinstance(page, ChangesPage)
    return [change.revision for change in page.changes]


def test_a_request_is_answered_when_its_keys_change(group: FakeGroup) -> None:
    waiting = group.watch(ShardPosition(1, 6))
    group.change(2, 10)
    group.change(1, 4)
    assert not waiting.called and len(group.polls) == 1
    group.change(1)
    assert revisions_of(waiting) == [10]
    assert len(group.polls) == 0 and not group.clock.getDelayedCalls()
    assert revisions_of(group.watch(ShardPosition(1, 6))) == [10], "what has happened already is returned at once"


def test_changes_of_other_keys_cost_nothing(group: FakeGroup) -> None:
    """Else every change of a busy shard would cost as much as all requests that are held."""
    waiting = group.watch(ShardPosition(1, 6))
    group.change(1, 4)
    assert group.read == [ShardPosition(1, 6)]
    group.clock.advance(WATCH_POLL_SECONDS)
    page = waiting.result
    assert isinstance(page, ChangesPage) and page.positions == (ShardPosition(1, 10),)


def test_the_positions_of_a_quiet_watch_are_renewed_before_a_short_history_drops_them() -> None:
    """Otherwise the watch would begin anew with the present state after a change of the leader."""
    group = FakeGroup(HistoryLimits(seconds=20))
    waiting = group.watch(ShardPosition(1, 6))
    group.change(1, 4)
    group.clock.advance(9.9)
    assert not waiting.called
    group.clock.advance(0.1)
    assert waiting.result.positions == (ShardPosition(1, 10),)


def test_requests_for_other_shards_cost_nothing(group: FakeGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an election, the new leader gets the requests of all clients at once."""
    group.present = dict.fromkeys(range(50), 5)
    waiting = [group.watch(ShardPosition(shard, 6)) for shard in group.present]
    asked: list[int] = []
    revisions = group.revisions
    monkeypatch.setattr(group, "revisions", lambda shards: (asked.extend(shards), revisions(shards))[1])
    waiting.append(group.watch(ShardPosition(7, 6)))
    assert set(asked) == {7}
    monkeypatch.undo()
    group.change(7, 5)
    assert [place for place, each in enumerate(waiting) if each.called] == [7, 50]
    group.change(3, 5)
    assert revisions_of(waiting[3]) == [10] and len(group.polls) == 48


def test_a_change_is_read_once_for_all(group: FakeGroup) -> None:
    waiting = [group.watch(ShardPosition(1, 6)) for _ in range(5)]
    group.change(1, 4)
    del group.read[:]
    group.change(1)
    assert [revisions_of(each) for each in waiting] == [[10]] * 5
    assert group.read == [ShardPosition(1, 10)], "from where the others had come, not from the position of the request"


@pytest.mark.parametrize("is_deposed", [False, True])
def test_very_many_answers_do_not_stall_the_server(group: FakeGroup, is_deposed: bool) -> None:
    """A leader that is busy with them for too long would be replaced."""
    *waiting, canceled = [group.watch(ShardPosition(1, 6)) for _ in range(3 * ANSWERS_PER_ITERATION)]
    group.change(1, 5)
    assert sum(each.called for each in waiting) == ANSWERS_PER_ITERATION and len(group.polls) == 0
    canceled.addErrback(lambda _: None)
    canceled.cancel()
    group.polls.release() if is_deposed else group.clock.advance(0)
    assert all(revisions_of(each) == [10] for each in waiting) and not group.clock.getDelayedCalls()


def test_all_are_told_that_changes_are_lost(group: FakeGroup) -> None:
    waiting = [group.watch(ShardPosition(1, 6)), group.polls.wait(ReadChanges((ShardPosition(1, 6),), "a", "b"))]
    group.beginning = 20
    group.change(1)
    assert [each.result for each in waiting] == [ChangesPage((), (), lost=(1,))] * 2


def test_changes_of_a_former_leader_are_not_repeated(group: FakeGroup) -> None:
    """A new leader may have to apply some entries that clients already know the effects of."""
    waiting = group.watch(ShardPosition(1, 11))
    group.change(1, 5)
    assert not waiting.called
    group.change(1, 10)
    assert revisions_of(waiting) == [20]


def test_a_request_can_limit_the_time(group: FakeGroup) -> None:
    short, long = group.watch(ShardPosition(1, 6), seconds=2.5), group.watch(ShardPosition(1, 6), seconds=1e9)
    group.clock.advance(2.5)
    assert short.called and not long.called
    group.clock.advance(WATCH_POLL_SECONDS)
    assert long.called


def test_a_member_that_does_not_lead_any_more_answers_all(group: FakeGroup) -> None:
    waiting = [group.watch(ShardPosition(1, 6)), group.watch(ShardPosition(1, 6), ShardPosition(2, 6))]
    group.polls.release()
    assert [answer.result for answer in waiting] == [None, None]
    group.leads = False
    assert group.watch(ShardPosition(1, 6)).result is None
    assert not group.clock.getDelayedCalls()


def test_a_request_may_name_a_shard_twice(group: FakeGroup) -> None:
    waiting = group.watch(ShardPosition(1, 6), ShardPosition(1, 6))
    group.change(1, 5)
    assert waiting.called and len(group.polls) == 0


def test_a_request_can_be_cancelled(group: FakeGroup) -> None:
    waiting = group.watch(ShardPosition(1, 6))
    waiting.addErrback(lambda _: None)
    waiting.cancel()
    assert len(group.polls) == 0 and not group.clock.getDelayedCalls()
    group.change(1, 5)


def test_the_number_is_limited() -> None:
    group = FakeGroup(settings=MemberSettings(watch_polls_max=1))
    waiting = group.watch(ShardPosition(1, 6))
    assert revisions_of(group.watch(ShardPosition(1, 6))) == []
    waiting.cancel()
    waiting.addErrback(lambda _: None)


def test_a_history_ends_when_nobody_has_watched_for_a_while(group: FakeGroup) -> None:
    group.watch(ShardPosition(1, 6))
    group.clock.advance(WATCH_POLL_SECONDS)
    group.clock.advance(MEMBER_SETTINGS.history_seconds)
    waiting = group.watch(ShardPosition(2, 6))
    group.change(1)
    assert group.stopped == [(1,)]
    waiting.cancel()
    waiting.addErrback(lambda _: None)


@pytest.mark.parametrize("has_led_before", [False, True])
def test_a_new_leader_begins_to_count(group: FakeGroup, has_led_before: bool) -> None:
    """It does not know when somebody watched before."""
    if has_led_before:
        group.watch(ShardPosition(1, 6))
        group.polls.release()
    group.clock.advance(MEMBER_SETTINGS.history_seconds)
    group.change(1)
    assert group.stopped == []
    group.clock.advance(MEMBER_SETTINGS.history_seconds)
    group.change(1)
    assert group.stopped == [(1, 2)]
