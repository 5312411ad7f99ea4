"""The leader raises the feature level once all members support it."""

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from tests.replica import member_group
from twisted_kv.consensus.types import NotLeader
from twisted_kv.replica.log.pending import LeadershipLost
from twisted_kv.replica.tasks.level_raiser import CHECK_SECONDS, LevelRaiser
from twisted_kv.state_machine import feature_level
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, RaiseLevel


class FakeReplica:
    """A fake replica that applies ``RaiseLevel`` at once."""

    def __init__(self):
        self.is_leader = True
        self.level = 0
        self.error = None
        self.commands = []

    def submit(self, command):
        if self.error is not None:
            raise self.error
        self.commands.append(GROUP_COMMANDS.decode(command))
        self.level = self.commands[-1].level
        return succeed(Done(True))


@pytest.fixture
def env():
    clock, replica, levels = Clock(), FakeReplica(), {2: 1}
    raiser = LevelRaiser(
        replica, lambda: replica.level, lambda: levels, lambda: (2, 3), clock, {"kind": "group", "gid": 1, "node": 1}, 1
    )
    raiser.start()
    yield clock, replica, levels
    raiser.stop()
    assert clock.getDelayedCalls() == []


def test_the_level_is_raised_when_all_members_have_reported_it(env):
    clock, replica, levels = env
    clock.pump([CHECK_SECONDS] * 3)
    levels[3] = 0
    clock.pump([CHECK_SECONDS] * 3)
    assert replica.commands == []
    levels[3] = 2
    clock.pump([CHECK_SECONDS] * 3)
    assert [type(command) for command in replica.commands] == [RaiseLevel] and replica.level == 1


def test_only_a_leader_raises_the_level_and_it_retries(env):
    clock, replica, levels = env
    levels[3], replica.is_leader = 1, False
    clock.pump([CHECK_SECONDS] * 2)
    replica.is_leader, replica.error = True, NotLeader(2)
    clock.pump([CHECK_SECONDS] * 2)
    assert replica.commands == []
    replica.error = None
    clock.advance(CHECK_SECONDS)
    assert replica.level == 1


def test_a_group_with_two_releases_waits_for_the_last_member(make_group, monkeypatch):
    """A server of the older release would stop at a command that it does not support."""
    for module in (feature_level, member_group):
        monkeypatch.setattr(module, "FEATURE_LEVEL", 1)
    group = make_group(raises_level=True, earlier=[2])
    group.initialize(1)
    group.advance(5)
    assert {machine.level for machine in group.machines.values()} == {0}
    group.stop(2)
    group.earlier.clear()
    group.start(2)
    group.advance(5)
    assert {machine.level for machine in group.machines.values()} == {1}
    assert group.members[1].status().level == 1


def test_stop_while_a_command_is_in_flight():
    clock, replica, under_way = Clock(), FakeReplica(), Deferred()
    replica.submit = lambda command: under_way
    raiser = LevelRaiser(
        replica, lambda: 0, lambda: {2: 1}, lambda: (2,), clock, {"kind": "group", "gid": 1, "node": 1}, 1
    )
    raiser.start()
    clock.advance(CHECK_SECONDS)
    raiser.stop()
    under_way.errback(LeadershipLost())
    assert clock.getDelayedCalls() == []
