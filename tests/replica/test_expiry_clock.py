"""The leader advances the clock of a group, never faster than time passes."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.consensus.types import NotLeader
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.tasks.expiry_clock import CHECK_SECONDS, LOGGED_MS_MAX, ExpiryClock
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdvanceClock, Done
from twisted_kv.state_machine.feature_level import LEVEL_MIN


class FakeGroup:
    """A replica with its state machine, which applies a command as soon as ``delay`` fires, or at once."""

    def __init__(self, *deadlines: int) -> None:
        self.is_leader = True
        self.clock = 0
        self.level, self.serving, self.held = LEVEL_MIN, frozenset([0]), frozenset()
        self.deadlines = list(deadlines)
        self.ends_of_periods: list[int] = []
        self.logged: list[AdvanceClock] = []
        self.delay: Deferred[None] | None = None
        self.error: Exception | None = None

    def next_deadline(self) -> int | None:
        return min(self.deadlines, default=None)

    def next_clock_time(self) -> int | None:
        return min([*self.deadlines, *self.ends_of_periods], default=None)

    def count_due(self, shard: int, now: int) -> int:
        return sum(deadline <= now for deadline in self.deadlines)

    def submit(self, command: bytes, hold: Any) -> Deferred[Any]:
        if isinstance(self.error, NotLeader):
            raise self.error
        if self.error is not None:
            return fail(self.error)
        value = GROUP_COMMANDS.decode(command)
        assert isinstance(value, AdvanceClock)
        self.logged.append(value)
        return (self.delay or succeed(None)).addCallback(lambda _: self.apply(value))

    def apply(self, value: AdvanceClock) -> Done:
        if value.since != self.clock:
            return Done(False)
        self.clock = value.now
        due = [deadline for deadline in self.deadlines if deadline <= value.now]
        if due:
            self.deadlines.remove(due[0])
        return Done(True)


@pytest.fixture
def time() -> Clock:
    return Clock()


def started(group: FakeGroup, time: Clock) -> ExpiryClock:
    expiry_clock = ExpiryClock(group, group, time)
    expiry_clock.start()
    return expiry_clock


def test_nothing_is_logged_while_no_key_expires(time: Clock) -> None:
    group = FakeGroup()
    expiry_clock = started(group, time)
    time.pump([CHECK_SECONDS] * 10)
    assert group.logged == []
    group.deadlines = [0]
    time.advance(CHECK_SECONDS)
    assert group.logged == [AdvanceClock(0, 5500)]
    expiry_clock.stop()
    assert time.getDelayedCalls() == []


def test_deadlines_are_met_within_a_check_and_all_that_is_due_is_deleted(time: Clock) -> None:
    group = FakeGroup(3900, 3900, 3950, 60_000)
    started(group, time)
    time.pump([CHECK_SECONDS] * 7)
    assert 3900 in group.deadlines
    time.advance(CHECK_SECONDS)
    assert (group.clock, group.deadlines) == (4000, [60_000])


def test_fractions_of_a_millisecond_do_not_add_up(time: Clock) -> None:
    group = FakeGroup()
    expiry_clock = ExpiryClock(group, group, time)
    for _ in range(1000):
        group.deadlines = [0]
        time.advance(0.5007)
        expiry_clock.check()
        assert 1000 * time.seconds() - 1.001 < group.clock <= 1000 * time.seconds() + 0.001


def test_distant_deadlines_cost_little(time: Clock) -> None:
    group = FakeGroup(100 * 86_400_000)
    started(group, time)
    time.pump([CHECK_SECONDS] * 1200)
    assert [command.now for command in group.logged[:4]] == [1000, 3000, 7000, 15_000]
    assert len(group.logged) < 6 + 600_000 / LOGGED_MS_MAX
    assert group.clock > 600_000 - LOGGED_MS_MAX


def test_time_passes_while_a_command_is_logged_and_a_new_leader_counts_on(time: Clock) -> None:
    group = FakeGroup(0)
    group.delay = Deferred()
    started(group, time)
    time.pump([CHECK_SECONDS] * 4)
    assert group.logged == [AdvanceClock(0, 500)], "one at a time"
    group.delay, delay = None, group.delay
    delay.callback(None)
    group.deadlines = [2500]
    time.advance(CHECK_SECONDS)
    assert group.logged[1:] == [AdvanceClock(500, 2500)]

    group.deadlines, group.is_leader = [9000], False
    follower = started(group, time)
    time.pump([CHECK_SECONDS] * 2)
    group.clock = 4000
    time.pump([CHECK_SECONDS] * 3)
    group.is_leader, group.deadlines = True, [0]
    time.advance(CHECK_SECONDS)
    assert group.logged[-1].since == 4000
    assert group.logged[-1].now <= 4000 + 4 * 1000 * CHECK_SECONDS
    follower.stop()


@pytest.mark.parametrize("error", [NotLeader(2), Overwritten(), LeadershipLost()])
def test_a_command_that_fails_is_tried_again(time: Clock, error: Exception) -> None:
    group = FakeGroup(0)
    group.error = error
    started(group, time)
    time.pump([CHECK_SECONDS] * 2)
    assert group.logged == []
    group.error = None
    time.advance(CHECK_SECONDS)
    assert group.logged == [AdvanceClock(0, 1500)]


def test_sessions_alone_need_one_entry_a_minute_from_the_start() -> None:
    group, time = FakeGroup(), Clock()
    group.ends_of_periods = [30 * 60_000]
    ExpiryClock(group, group, time).start()
    time.pump([CHECK_SECONDS] * 250)
    assert [each.now for each in group.logged] == [LOGGED_MS_MAX, 2 * LOGGED_MS_MAX]
