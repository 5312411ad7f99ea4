"""The arguments of an administrator's calls become commands, or errors that name the argument."""

import pytest

from twisted_kv.client.admin_arguments import join_command, leave_command, move_command
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.state_machine.controller_commands import Join


def test_groups_are_sorted_so_that_equal_joins_are_equal_commands():
    command = join_command({2: ["b"], 1: iter(["a", "c"])}, {2: "y", 1: "x"})
    assert command == Join(((1, ("a", "c")), (2, ("b",))), ((1, "x"), (2, "y")))


@pytest.mark.parametrize(
    ("make", "kind", "text"),
    [
        (
            lambda: join_command({1: "a"}, {}),
            WrongType,
            "the servers of a group must be a sequence of strings, not str",
        ),
        (lambda: join_command({1: ["a"]}, {}, int), BadRequest, "invalid literal"),
        (lambda: leave_command("12"), WrongType, "gids must be a sequence of whole numbers, not str"),
        (lambda: move_command(True, 1), WrongType, "a shard must be a whole number, not bool"),
        (lambda: move_command(1, 2**63), BadRequest, "out of range"),
    ],
)
def test_an_invalid_argument_is_named(make, kind, text):
    with pytest.raises(kind, match=text):
        make()
