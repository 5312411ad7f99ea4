"""Feature levels: which commands a log may contain, and the refusal of a level that this version does not support."""

import pytest

from tests.support.row_helpers import load_rows
from twisted_kv.errors import StartRefused
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, RaiseLevel
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS
from twisted_kv.state_machine.feature_level import LEVEL_SPACE
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.rows import Row

MACHINES = pytest.mark.parametrize("make", [lambda: GroupMachine(7), ControllerMachine], ids=["group", "controller"])


def raised(machine, level, version="9.9"):
    return machine.apply(1, GROUP_COMMANDS.encode(RaiseLevel(level, version)))


def test_groups_and_controllers_have_the_same_command():
    command = RaiseLevel(1, "1.0")
    assert GROUP_COMMANDS.encode(command) == CONTROLLER_COMMANDS.encode(command)


@MACHINES
def test_a_level_is_raised_once_and_survives_a_restart(make):
    machine = make()
    assert machine.level == machine.status().level == 0
    before = machine.digest()
    assert [raised(machine, 1), raised(machine, 1)] == [Done(True), Done(False)]
    assert machine.level == 1 and machine.digest() != before
    again = make()
    load_rows(again, [Row(*place, value) for place, value in rows_of(machine.take_changes())])
    assert again.level == 1 and again.digest() == machine.digest()


@MACHINES
def test_the_refusal_of_a_newer_level_names_both_versions(make):
    with pytest.raises(
        StartRefused, match=r"feature level 99, by twisted-kv 9\.9; version .* up to \d+: start a newer"
    ):
        raised(make(), 99)
    row = Row(-1, 0, LEVEL_SPACE, "current", '{"level": 99, "version": "9.9"}')
    with pytest.raises(StartRefused, match="start a newer version"):
        load_rows(make(), [row])


def rows_of(changes):
    return [((row.shard, row.num, row.space, row.name), row.value) for row in changes.rows.rows()]
