"""The leader raises the feature level to LEVEL_MIN immediately, and further once all members support that."""

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.pending import LeadershipLost
from twisted_kv.replica.tasks.level_raiser import CHECK_SECONDS, WAITING_CHECKS_MAX, LevelRaiser
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdvanceClock, Done, RaiseLevel
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL, LEVEL_MIN

NEXT = LEVEL_MIN + 1


class FakeReplica:
    """A fake replica that applies ``RaiseLevel`` at once."""

    def __init__(self):
        self.is_leader = True
        self.level = LEVEL_MIN
        self.error = None
        self.waits_for_shards = False
        self.commands = []

    def submit_raise(self, command):
        if self.error is not None:
            raise self.error
        self.commands.append(GROUP_COMMANDS.decode(command))
        self.level = self.commands[-1].level
        return succeed(Done(True))


@pytest.fixture
def env():
    clock, replica, levels = Clock(), FakeReplica(), {2: NEXT}
    raiser = LevelRaiser(
        replica,
        lambda: replica.level,
        lambda: levels,
        lambda: (2, 3),
        clock,
        {"kind": "group", "gid": 1, "node": 1},
        NEXT,
        lambda: replica.waits_for_shards,
    )
    raiser.start()
    yield clock, replica, levels
    raiser.stop()
    assert clock.getDelayedCalls() == []


def test_the_level_is_raised_when_all_members_have_reported_it(env):
    clock, replica, levels = env
    clock.pump([CHECK_SECONDS] * 3)
    levels[3] = LEVEL_MIN
    clock.pump([CHECK_SECONDS] * 3)
    assert replica.commands == []
    levels[3] = NEXT + 1
    clock.pump([CHECK_SECONDS] * 3)
    assert [type(command) for command in replica.commands] == [RaiseLevel] and replica.level == NEXT


@pytest.mark.parametrize(("reported", "level"), [({}, NEXT), ({3: LEVEL_MIN}, LEVEL_MIN)], ids=["silent", "old"])
def test_a_group_that_waits_for_shards_soon_ignores_a_silent_member_but_not_an_old_one(env, reported, level):
    clock, replica, levels = env
    levels.update(reported)
    clock.pump([CHECK_SECONDS] * 2 * WAITING_CHECKS_MAX)
    replica.waits_for_shards = True
    clock.pump([CHECK_SECONDS] * WAITING_CHECKS_MAX)
    assert replica.level == LEVEL_MIN
    clock.pump([CHECK_SECONDS] * 2)
    assert replica.level == level


def test_only_a_leader_raises_the_level_and_it_retries(env):
    clock, replica, levels = env
    levels[3], replica.is_leader = NEXT, False
    clock.pump([CHECK_SECONDS] * 2)
    replica.is_leader, replica.error = True, NotLeader(2)
    clock.pump([CHECK_SECONDS] * 2)
    assert replica.commands == []
    replica.error = None
    clock.advance(CHECK_SECONDS)
    assert replica.level == NEXT


def levels_of(group):
    return [machine.level for _, machine in sorted(group.machines.items())]


def test_a_group_with_two_releases_waits_for_the_last_member(make_group):
    """A server of the older release would stop at a command that it does not support."""
    group = make_group(levels={2: LEVEL_MIN})
    group.initialize(1)
    group.advance(5)
    assert levels_of(group) == [LEVEL_MIN] * 3
    group.stop(2)
    group.levels.clear()
    group.start(2)
    group.advance(5)
    assert levels_of(group) == [FEATURE_LEVEL] * 3
    assert group.members[1].status().level == FEATURE_LEVEL


@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_a_member_of_an_unsupported_release_is_ignored_and_named_once(make_group, consensus):
    group = make_group(consensus=consensus, levels={2: LEVEL_MIN - 1})
    with capturedLogs() as events:
        group.advance(10)
    group.initialize(1)
    assert group.machines[1].level == group.machines[3].level == LEVEL_MIN
    reports = [(event["node"], event["other"]) for event in events if event.get("event") == "member_too_old"]
    assert reports and len(reports) == len(set(reports)) and {other for _, other in reports} == {2}
    group.stop(3)
    group.advance(10)
    assert not group.members[1].replica.is_leader, "the old member does not count toward a majority"


def test_a_leader_below_the_lowest_level_only_raises_it(make_group, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(LevelRaiser, "_check", LevelRaiser.start)
        group = make_group(size=1)
        group.advance(5)
        member = group.members[1]
        assert member.replica.is_leader and member.context.replica() is None
        with pytest.raises(Overloaded, match="raising its feature level"):
            member.replica.submit(GROUP_COMMANDS.encode(AdvanceClock(0, 1)))
    group.advance(1)
    assert member.replica.level == FEATURE_LEVEL and member.context.replica() is member.replica


def test_stop_while_a_command_is_in_flight():
    clock, replica, under_way = Clock(), FakeReplica(), Deferred()
    replica.submit_raise = lambda command: under_way
    raiser = LevelRaiser(
        replica, lambda: 0, lambda: {2: 1}, lambda: (2,), clock, {"kind": "group", "gid": 1, "node": 1}, 1
    )
    raiser.start()
    clock.advance(CHECK_SECONDS)
    raiser.stop()
    under_way.errback(LeadershipLost())
    assert clock.getDelayedCalls() == []
