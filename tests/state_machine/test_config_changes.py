"""The rules for changes on their own, as used to show the effect of a change in advance."""

import pytest

from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, empty_configuration
from twisted_kv.state_machine.controller.config_changes import apply_change
from twisted_kv.state_machine.controller_commands import Join, Leave, Move, Readdress

EMPTY = empty_configuration(4)


def after(*changes: Join | Leave | Move | Readdress) -> Configuration:
    newest = EMPTY
    for change in changes:
        following = apply_change(newest, change)
        assert isinstance(following, Configuration)
        newest = following
    return newest


ONE = after(Join(((1, ("a",)),)))
TWO = after(Join(((1, ("a",)),)), Join(((2, ("b",)),)))


def test_a_change_creates_a_new_configuration() -> None:
    assert (ONE.num, ONE.shards, TWO.num, TWO.shards) == (1, (1, 1, 1, 1), 2, (1, 1, 2, 2))
    assert after(Join(((1, ("a",)), (2, ("b",)))), Leave((1,))).shards == (2, 2, 2, 2)
    moved = apply_change(TWO, Move(0, 2))
    assert isinstance(moved, Configuration) and moved.shards == (2, 1, 2, 2)
    elsewhere = apply_change(TWO, Readdress(2, ("c",)))
    assert isinstance(elsewhere, Configuration) and elsewhere.groups == {1: ("a",), 2: ("c",)}
    assert elsewhere.shards == TWO.shards == (1, 1, 2, 2)
    assert empty_configuration(4) == EMPTY


@pytest.mark.parametrize(
    "change", [Join(((3, ("c", "a")),)), Readdress(2, ("a",)), Join(((3, ("c",)), (4, ("c",))))], ids=type
)
def test_an_address_belongs_to_one_group(change: Join | Readdress) -> None:
    """That of a dead server, given to another group, would answer the clients of both."""
    refused = apply_change(TWO, change)
    assert isinstance(refused, ErrorOutcome) and "is listed for group" in refused.text
    assert isinstance(apply_change(TWO, change, ""), Configuration), "as earlier controllers decide"


def test_a_change_without_effect_returns_the_same_object() -> None:
    for change in (Join(((1, ("a",)),)), Leave((7,)), Move(0, 1), Readdress(2, ("b",))):
        assert apply_change(TWO, change) is TWO


def test_refusals_give_the_reason() -> None:
    refusals = {
        "GroupExists: group 1 is there with other servers; see readdress": Join(((1, ("z",)), (3, ("c",)))),
        "BadRequest: 0 cannot be a group: gids begin at 1": Join(((0, ("z",)),)),
        "BadRequest: group 3 has no servers": Join(((3, ()),)),
        "BadRequest: a group stands twice in one join": Join(((3, ("c",)), (3, ("c",)))),
        "NoSuchShard: shard 4 is not one of 0 … 3": Move(4, 1),
        "NoSuchGroup: group 9 is not in configuration 2": Move(0, 9),
        "BadRequest: group 1 has an empty endpoint": Readdress(1, ("",)),
    }
    for text, change in refusals.items():
        refused = apply_change(TWO, change)
        assert isinstance(refused, ErrorOutcome)
        assert f"{refused.error}: {refused.text}" == text
