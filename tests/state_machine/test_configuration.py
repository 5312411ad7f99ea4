"""Configurations are immutable, and contain which group has the data of each shard."""

import dataclasses
from typing import Any

import msgspec
import pytest

from twisted_kv.state_machine.configuration import (
    FORMER_KEPT,
    Configuration,
    GroupEntry,
    ShardOwner,
    empty_configuration,
    next_configuration,
)

ONE = GroupEntry(1, 1, ("tcp:a:1",))
TWO = GroupEntry(2, 2, ("tcp:b:1", "tcp:b:2"))


def test_the_empty_configuration() -> None:
    empty = empty_configuration(10, 500)
    assert (empty.num, empty.shards, dict(empty.groups), empty.value_bytes_max) == (0, (0,) * 10, {}, 500)
    assert empty.holders == empty.sources == (None,) * 10
    assert Configuration() == empty_configuration()


def test_configurations_are_immutable() -> None:
    configuration: Any = next_configuration(empty_configuration(2), [ONE], (1, 1))
    with pytest.raises(TypeError):
        configuration.groups[1] = ()
    with pytest.raises((AttributeError, dataclasses.FrozenInstanceError)):
        configuration.num = 7
    for field in (configuration.shards, configuration.members, configuration.holders, configuration.groups[1]):
        assert isinstance(field, tuple)


def test_groups_are_sorted_and_servers_keep_their_order() -> None:
    configuration = next_configuration(empty_configuration(2), [ONE, GroupEntry(2, 1, TWO.endpoints)], (1, 2))
    assert [*configuration.groups] == [1, 2] and configuration.groups[2] == ("tcp:b:1", "tcp:b:2")
    assert configuration.member(2) == GroupEntry(2, 1, TWO.endpoints) and configuration.member(3) is None


def test_a_new_owner_copies_the_shard_from_the_previous_one() -> None:
    """A shard that no group ever owned starts empty."""
    first = next_configuration(empty_configuration(2), [ONE], (1, 1))
    assert first.holders == (ShardOwner(1, 1, 1),) * 2 and first.sources == (None, None)
    second = next_configuration(first, [ONE, TWO], (1, 2))
    assert second.holders == (ShardOwner(1, 1, 1), ShardOwner(2, 2, 2))
    assert second.sources == (None, ShardOwner(1, 1, 1))
    third = next_configuration(second, [ONE, TWO], (1, 1))
    assert third.holders[1] == ShardOwner(1, 1, 3) and third.sources[1] == ShardOwner(2, 2, 2)
    assert third.former == ()


def test_a_shard_without_owner_keeps_its_holder() -> None:
    """After all groups have left, the last owner and its endpoints are still known."""
    full = next_configuration(empty_configuration(2), [ONE], (1, 1))
    without_groups = next_configuration(full, [], (0, 0))
    assert without_groups.holders == full.holders and without_groups.former == (ONE,)
    other = next_configuration(without_groups, [GroupEntry(2, 3, TWO.endpoints)], (2, 2))
    assert other.sources == (ShardOwner(1, 1, 1),) * 2 and other.former == (ONE,)
    assert other.endpoints_of(ShardOwner(1, 1, 1)) == ONE.endpoints
    later = next_configuration(
        next_configuration(other, [GroupEntry(2, 3, TWO.endpoints)], (2, 2)), [GroupEntry(2, 3, ())], (2, 2)
    )
    assert later.former == (ONE,), "still a source"


def test_a_shard_that_returns_to_its_holder_does_not_move() -> None:
    """The holder still has the data, and its copy keeps its number."""
    full = next_configuration(empty_configuration(2), [ONE], (1, 1))
    parked = next_configuration(full, [ONE], (1, 0))
    assert parked.holders == full.holders
    rejoined = next_configuration(parked, [ONE], (1, 1))
    assert rejoined.holders == full.holders and rejoined.sources == full.sources


def test_a_gid_that_joins_again_is_another_member() -> None:
    """It copies the shard from the servers that had the gid before."""
    without_groups = next_configuration(next_configuration(empty_configuration(1), [ONE], (1,)), [], (0,))
    again = GroupEntry(1, 3, ("tcp:new:1",))
    rejoined = next_configuration(without_groups, [again], (1,))
    assert rejoined.holders == (ShardOwner(1, 3, 3),) and rejoined.sources == (ShardOwner(1, 1, 1),)
    assert rejoined.endpoints_of(ShardOwner(1, 1, 1)) == ONE.endpoints
    assert rejoined.endpoints_of(ShardOwner(1, 3, 3)) == again.endpoints
    assert rejoined.endpoints_of(ShardOwner(9, 9, 9)) == ()


def test_a_group_that_left_stays_known_when_its_shards_are_assigned_again() -> None:
    """The first new owner may not have copied them yet."""
    configuration = next_configuration(empty_configuration(1), [ONE], (1,))
    for gid in range(2, FORMER_KEPT + 2):
        configuration = next_configuration(configuration, [GroupEntry(gid, gid, ("e",))], (gid,))
    assert configuration.endpoints_of(ShardOwner(1, 1, 1)) == ONE.endpoints
    assert [left.gid for left in configuration.named_former] == [FORMER_KEPT]
    configuration = next_configuration(configuration, [], (0,))
    assert [left.gid for left in configuration.former] == [*range(2, FORMER_KEPT + 2)]


def test_the_holder_of_a_shard_stays_known_however_many_groups_leave() -> None:
    configuration = next_configuration(empty_configuration(1), [ONE], (1,))
    for gid in range(2, FORMER_KEPT + 5):
        configuration = next_configuration(configuration, [GroupEntry(gid, gid, ("e",))], (0,))
    assert configuration.former[0] == ONE and len(configuration.former) == FORMER_KEPT + 1


def test_a_configuration_can_be_encoded_and_decoded() -> None:
    configuration = next_configuration(
        next_configuration(empty_configuration(3), [ONE], (1, 1, 1)), [ONE, TWO], (1, 2, 1)
    )
    for module in (msgspec.msgpack, msgspec.json):
        assert module.decode(module.encode(configuration), type=Configuration) == configuration
