"""Old commands are replayed unchanged or altered, and only those that the system promises to handle."""

import pytest

from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    Configure,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Claim,
    Configured,
    CreateCluster,
    Leave,
    OpenAdminSession,
)
from twisted_kv.state_machine.move_commands import Drop, Freeze, Install
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.transport.protocol import CTL_CHANGE, CTL_CLAIM, CTL_ENROLL, KV_OPEN, KV_WRITE, SHARD_DROP

MEMBERS = [GroupEntry(1, 1, ("sim:1",)), GroupEntry(2, 1, ("sim:2",))]
FIRST = next_configuration(empty_configuration(4), MEMBERS, (1, 1, 2, 2))
WRITE = Write((Operation("a", "k", "x", 1, 1, 1),))
DELETE = Write((Operation("d", "k", None, 1, 1, 1),))
CHANGE = AdminCommand(1, 1, 1, Leave((7,)))


class ReplaySetup:
    def __init__(self, seed=1):
        self.world = World(seed)
        self.sent = []
        self.echoes = ReplayedCommands(self.world, lambda gid, verb, command: self.sent.append((gid, verb, command)))

    def propose(self, gid, *commands):
        for command in commands:
            self.echoes.on_proposed(gid, encode(gid, command))

    def apply(self, gid, command, reply):
        self.echoes.on_applied(gid, encode(gid, command), reply)

    def replay(self, times=30):
        """Return the replayed commands and the verbs of their requests."""
        for _ in range(times):
            self.echoes.replay(0.0)
        return {(verb, decode(gid, command)) for gid, verb, command in self.sent}

    def misquoted(self, times=30):
        for _ in range(times):
            self.echoes.replay_altered()
        return [decode(gid, command) for gid, _, command in self.sent]


def encode(gid, command):
    return (GROUP_COMMANDS if gid else CONTROLLER_COMMANDS).encode(command)


def decode(gid, command):
    return (GROUP_COMMANDS if gid else CONTROLLER_COMMANDS).decode(command)


def test_proposed_tasks_are_replayed_whether_or_not_they_were_applied():
    harness = ReplaySetup()
    tasks = (Freeze(1, 2), Install(1, 2, 0, (), BEGINNING, True, True, 0), Configure("c", FIRST, True))
    harness.propose(7, *tasks, Drop(1, 1), WRITE)
    assert harness.replay() == {("", task) for task in tasks} | {(SHARD_DROP, Drop(1, 1))}


def test_requests_are_replayed_once_they_were_applied():
    harness = ReplaySetup()
    harness.apply(7, WRITE, (Done(),))
    harness.apply(7, Open((1,), bytes(16)), (WrongGroup(1, 2),))
    harness.apply(0, OpenAdminSession(bytes(16)), Done(1))
    harness.apply(0, CHANGE, Configured(Configuration()))
    harness.apply(0, Claim(1, 1, "a"), Done("a"))
    assert {verb for verb, _ in harness.replay()} == {KV_WRITE, KV_OPEN, CTL_ENROLL, CTL_CHANGE, CTL_CLAIM}


@pytest.mark.parametrize(
    ("outcome", "is_replayed"),
    [
        (Done(), True),
        (Expired(), True),
        (ErrorOutcome("WrongType", ""), True),
        (ErrorOutcome("Overloaded", ""), False),
        (WrongGroup(1, 2), False),
    ],
)
def test_a_write_without_a_final_outcome_is_not_replayed(outcome, is_replayed):
    """Its client may have been results that it was not executed."""
    harness = ReplaySetup()
    harness.apply(7, WRITE, (Done(), outcome))
    assert bool(harness.replay()) == is_replayed


@pytest.mark.parametrize(
    ("reply", "is_replayed"), [(ErrorOutcome("Unavailable", ""), False), (ErrorOutcome("NoSuchGroup", ""), True)]
)
def test_changes_with_a_final_refusal_are_replayed(reply, is_replayed):
    harness = ReplaySetup()
    harness.apply(0, CHANGE, reply)
    assert bool(harness.replay()) == is_replayed


def test_new_tasks_are_followed_by_older_ones_of_the_same_shard():
    harness = ReplaySetup()
    harness.propose(7, *(Freeze(shard, 1) for shard in range(4)))
    harness.echoes.replay(1.0)
    harness.sent.clear()
    for num in range(2, 30):
        harness.propose(7, Freeze(3, num))
        harness.world.run_for(0.01)
    assert len(harness.sent) > 10
    assert {decode(7, command).shard for _, _, command in harness.sent} == {3}
    harness.echoes.stop()
    harness.world.run_for(0.1)
    harness.sent.clear()
    harness.propose(7, Freeze(3, 99))
    harness.world.run_for(0.1)
    assert harness.sent == []


def test_replayed_commands_are_counted_and_not_recorded_again():
    harness = ReplaySetup()
    harness.propose(7, Freeze(1, 1))
    harness.replay(1)
    harness.propose(7, Freeze(1, 1))
    harness.apply(7, Freeze(1, 1), Done(False))
    assert harness.world.reached == {"replayed command applied": 1}


def test_only_the_latest_commands_of_a_type_are_kept():
    harness = ReplaySetup()
    harness.propose(7, *(Freeze(1, num) for num in range(200)))
    assert min(command.num for _, command in harness.replay(200)) >= 140


def test_altered_commands_have_known_numbers_and_other_content():
    harness = ReplaySetup()
    harness.apply(7, WRITE, (Done(),))
    (altered,) = set(harness.misquoted(3))
    assert altered == Write((Operation("a", "k", "x?", 1, 1, 1),))
    harness.apply(7, altered, (ErrorOutcome("BadRequest", ""),))
    assert harness.world.reached == {}
    harness.apply(7, altered, ErrorOutcome("BadRequest", ""))
    assert harness.world.reached == {"altered command refused": 1}

    harness = ReplaySetup()
    harness.apply(7, DELETE, (Done(),))
    assert harness.misquoted() == []

    harness = ReplaySetup()
    harness.propose(0, CreateCluster("c", 4, 100))
    harness.apply(0, Claim(1, 1, "a"), Done("a"))
    harness.apply(0, CHANGE, Done(1))
    kinds = {type(value): value for value in harness.misquoted()}
    assert kinds[CreateCluster] == CreateCluster("not c", 4, 100)
    assert kinds[Claim] == Claim(1, 1, "not a")
    assert kinds[AdminCommand].sequence == CHANGE.sequence
    assert kinds[AdminCommand].change != CHANGE.change


def test_a_configuration_is_altered_only_after_it_was_applied():
    """If the original was lost and is proposed later, the group would already have the altered one under its number."""
    harness = ReplaySetup()
    harness.propose(7, Configure("c", FIRST, True))
    assert harness.misquoted() == []
    harness.apply(7, Configure("c", FIRST, True), Done(False))
    assert harness.misquoted() == []
    harness.apply(7, Configure("c", FIRST, True), Done(True))
    altered = harness.misquoted()
    assert {(value.cluster, value.configuration.num) for value in altered} == {("not c", 2), ("c", 1)}
    assert all(value.configuration.shards == (1, 2, 2, 1) for value in altered)
