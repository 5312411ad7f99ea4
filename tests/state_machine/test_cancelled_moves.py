"""The controllers commit or cancel each move, and the state machines of the groups follow."""

from itertools import count

import pytest

from tests.state_machine.scripted_groups import CLUSTER, Group, key_in, put
from twisted_kv.state_machine.claims import LOST
from twisted_kv.state_machine.commands import Done, ErrorOutcome, RaiseLevel
from twisted_kv.state_machine.configuration import ShardOwner
from twisted_kv.state_machine.controller.config_changes import moved_shards
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    Abandon,
    AdminCommand,
    Arrive,
    Claim,
    CommitMove,
    CreateCluster,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    QueryConfiguration,
    Readdress,
)
from twisted_kv.state_machine.move_commands import Drop, Freeze, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.shards.shard import CHANGE_LOG_SPACE

KEY = key_in(0, 1)


MOVES_LEVEL = 4


class Controllers:
    """A cluster with one shard, which group 1 has got in configuration 1."""

    def __init__(self, level=MOVES_LEVEL, asking=(1, 2, 3)):
        self.machine, self._sequences = ControllerMachine(), count(1)
        self.apply(CreateCluster(CLUSTER, 1, 1000))
        self.apply(RaiseLevel(level, "test"))
        self.apply(OpenAdminSession(b"n" * 16))
        self.change(join(1, 2, 3))
        for gid in (1, 2, 3):
            self.apply(Claim(gid, 1, f"group {gid}", committed=(1, 1), asks_after=1 if gid in asking else None))

    def apply(self, command):
        return self.machine.apply(0, CONTROLLER_COMMANDS.encode(command))

    def change(self, change, **claim):
        sequence = next(self._sequences)
        return self.apply(AdminCommand(1, sequence, sequence, change, **claim)).configuration

    def commit(self, source, destination, is_unconfirmed=False):
        move = CommitMove(0, source.num, destination, is_unconfirmed)
        return isinstance(self.apply(Claim(source.gid, source.joined, f"group {source.gid}", move=move)), Done)

    @property
    def owners(self):
        newest = self.machine.history[-1]
        return newest.holders[0], newest.sources[0]

    def group(self, gid):
        group = Group(gid)
        group.apply(RaiseLevel(MOVES_LEVEL, "test"))
        return self.follow(group)

    def follow(self, group):
        for configuration in self.machine.history[group.machine.configuration.num + 1 :]:
            assert not isinstance(group.configure(configuration, group.gid in configuration.groups), ErrorOutcome)
        group.restart()
        return group


def join(*gids):
    return Join(tuple([(gid, (f"ep:{gid}",)) for gid in gids]), tuple([(gid, f"group {gid}") for gid in gids]))


MOVES_LEVEL = 4
FIRST, SECOND = ShardOwner(1, 1, 1), ShardOwner(2, 1, 2)


def moving(**options):
    controllers = Controllers(**options)
    controllers.change(Move(0, 2))
    assert controllers.owners == (SECOND, FIRST)
    return controllers


def test_a_move_back_restores_the_holder_and_forbids_the_freeze():
    controllers = moving()
    controllers.change(Move(0, 1))
    assert controllers.owners == (FIRST, None)
    assert not controllers.commit(FIRST, SECOND)


def test_a_redirected_move_keeps_its_source():
    controllers = moving()
    controllers.change(Move(0, 3))
    assert controllers.owners == (ShardOwner(3, 1, 3), FIRST)
    assert not controllers.commit(FIRST, SECOND) and controllers.commit(FIRST, ShardOwner(3, 1, 3))


def test_a_committed_move_is_not_cancelled():
    controllers = moving()
    assert controllers.commit(FIRST, SECOND)
    controllers.change(Move(0, 1))
    assert controllers.owners == (ShardOwner(1, 1, 3), SECOND)
    assert controllers.commit(FIRST, SECOND), "a new leader of the source asks again"


@pytest.mark.parametrize("options", [{"level": MOVES_LEVEL - 1}, {"asking": (2, 3)}, {"asking": (1, 3)}], ids=str)
def test_a_move_with_an_older_participant_is_not_cancelled(options):
    controllers = moving(**options)
    controllers.change(Move(0, 1))
    assert controllers.owners == (ShardOwner(1, 1, 3), SECOND)
    assert controllers.commit(FIRST, SECOND)


def test_a_move_that_began_before_the_upgrade_of_its_source_is_not_cancelled():
    controllers = moving(asking=(2, 3))
    controllers.apply(Claim(1, 1, "group 1", asks_after=2))
    assert not controllers.machine.is_move_open(0)


def test_a_superseded_move_stays_committed_when_the_later_one_is_cancelled():
    controllers = moving(asking=(1, 3))
    controllers.change(Move(0, 3))
    controllers.apply(Claim(2, 1, "group 2", asks_after=1))
    controllers.change(Move(0, 2))
    assert controllers.owners == (SECOND, FIRST) and not controllers.machine.is_move_open(0)


def test_a_move_to_a_group_that_was_never_started_is_cancelled():
    controllers = Controllers()
    controllers.change(Join(((4, ("ep:4",)),)))
    controllers.change(Move(0, 4))
    controllers.change(Leave((4,)))
    assert controllers.owners == (FIRST, None)


def test_a_move_that_cancels_another_one_pins_its_shard():
    controllers = moving()
    assert moved_shards(controllers.change(Move(0, 1)), controllers.machine.history) == {0}


@pytest.mark.parametrize("level", [MOVES_LEVEL - 1, MOVES_LEVEL])
def test_the_arrival_of_an_older_group_commits_the_moves_to_it(level):
    controllers = Controllers()
    controllers.change(join(4))
    controllers.change(Move(0, 4))
    controllers.apply(Arrive(4, 2, level))
    assert controllers.machine.is_move_open(0) == (level == MOVES_LEVEL)


@pytest.mark.parametrize(("level", "owners"), [(MOVES_LEVEL - 1, [1, 1, 1, 4]), (MOVES_LEVEL, [1, 4, 1, 4])])
def test_an_older_group_does_not_see_a_move_that_was_cancelled_before_it_arrived(level, owners):
    controllers = Controllers()
    for change in (join(4), Move(0, 4), Move(0, 1), Move(0, 4)):
        controllers.change(change)
    query = controllers.machine.query
    assert query(QueryConfiguration(2, 4, users=0, identity="group 4")).lacks_arrival
    assert not query(QueryConfiguration(2, 4, users=0, identity="other servers")).lacks_arrival
    for each in (level, 0):  # a late copy of an earlier request changes nothing
        controllers.apply(Arrive(4, 2, each))
        assert [query(QueryConfiguration(num, 4)).configuration.shards[0] for num in range(2, 6)] == owners
    assert query(QueryConfiguration(3, 1)).configuration.shards == (4,)
    assert controllers.commit(FIRST, ShardOwner(4, 2, 5), is_unconfirmed=True) == (level < MOVES_LEVEL)


def test_an_old_destination_is_refused_if_its_request_may_be_for_a_cancelled_move():
    controllers = moving()
    controllers.change(Move(0, 1))
    controllers.change(Move(0, 2))
    again = ShardOwner(2, 1, 4)
    assert not controllers.commit(FIRST, again, is_unconfirmed=True) and controllers.commit(FIRST, again)
    assert moving().commit(FIRST, SECOND, is_unconfirmed=True)


def test_a_recovery_commits_all_moves():
    controllers = moving()
    controllers.change(Readdress(3, ("ep:3",)), disclaimed="group 3", claimant="recovered")
    assert not controllers.machine.is_move_open(0)


def test_a_group_that_has_rejoined_takes_its_copy_back():
    controllers = Controllers()
    source = controllers.group(1)
    controllers.change(Leave((1,)))
    controllers.change(join(1))
    controllers.change(Move(0, 1))
    assert controllers.follow(source).phases() == {(0, 4): "serving"}
    controllers.change(Move(0, 3))
    assert controllers.owners == (ShardOwner(3, 1, 5), ShardOwner(1, 3, 4))


def test_the_source_serves_again_and_deletes_its_change_log():
    controllers = Controllers()
    source = controllers.group(1)
    source.open(0)
    controllers.change(Move(0, 2))
    destination = controllers.group(2)
    assert controllers.follow(source).write(put(KEY, "v", 1)) == (Done(None),)
    assert any(space == CHANGE_LOG_SPACE for _, _, space, _ in source.checkpoint())
    controllers.change(Move(0, 1))
    assert controllers.follow(source).phases() == {(0, 1): "serving"} and source.get(KEY) == Done("v")
    source.checkpoint()
    source.restart()
    assert not any(space == CHANGE_LOG_SPACE for _, _, space, _ in source.stored)
    assert controllers.follow(destination).phases() == {}


def test_a_source_is_frozen_only_for_its_present_destination():
    controllers = moving()
    controllers.change(Move(0, 3))
    controllers.change(Move(0, 2))
    source = controllers.group(1)
    assert source.machine.query(PullRows(0, 1, BEGINNING, 100, True, 1, 2, holder=SECOND)).state == "wait"
    assert source.apply(Freeze(0, 1, destination=SECOND)) == Done(False)
    assert source.apply(Freeze(0, 1, destination=ShardOwner(2, 1, 4))) == Done(True)


def test_only_a_committed_move_of_the_same_shard_blocks_a_configuration():
    controllers = moving()
    controllers.change(Readdress(3, ("elsewhere",)))
    assert controllers.commit(FIRST, SECOND)
    controllers.change(Move(0, 3))
    source, destination = controllers.group(1), controllers.group(2)
    assert [group.machine.configuration.num for group in (source, destination)] == [3, 3]
    assert (source.phases(), destination.phases()) == ({(0, 1): "handing"}, {(0, 2): "pulling"})


def test_a_parked_shard_is_offered_until_its_move_is_committed():
    controllers = Controllers()
    controllers.change(Leave((1, 2, 3)))
    controllers.change(join(2))
    source = controllers.group(1)
    assert source.phases() == {(0, 1): "leaving"} and not source.machine.is_frozen(0, 1)
    controllers.change(Leave((2,)))
    assert controllers.follow(source).phases() == {(0, 1): "parked"}
    controllers.change(join(1))
    assert controllers.follow(source).phases() == {(0, 5): "serving"}


def test_an_offered_copy_is_not_deleted_for_a_later_move():
    """A recovered group is in this state if its lost servers had applied further configurations."""
    controllers = Controllers()
    controllers.change(Leave((1, 2, 3)))
    controllers.change(join(2))
    source = controllers.group(1)
    assert source.apply(Drop(0, 1, 1, 2, CLUSTER)) == Done(False)
    controllers.change(Leave((2,)))
    controllers.change(join(1))
    assert controllers.follow(source).phases() == {(0, 5): "serving"}


def test_an_abandoned_group_loses_its_claim_and_is_skipped():
    controllers = moving()
    assert controllers.commit(FIRST, SECOND)
    assert 2 not in controllers.change(Abandon(2, 1)).groups
    assert controllers.machine.query(QueryConfiguration(1, 2)).claimed_by == LOST
    successor, source = controllers.owners
    assert source == SECOND and not controllers.machine.is_move_open(0)
    assert not controllers.commit(FIRST, SECOND) and controllers.commit(FIRST, successor)


def test_an_abandoned_group_cannot_get_its_claim_back():
    controllers = moving()
    controllers.change(Abandon(2, 1))
    refused = controllers.apply(AdminCommand(1, 9, 9, Readdress(2, ("new",)), disclaimed=LOST, claimant="recovered"))
    assert "was abandoned" in refused.text
