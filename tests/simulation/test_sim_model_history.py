"""Answers to watches must contain exactly the changes that were made."""

from typing import Any

import msgspec
import pytest

from tests.support.settings import machine_settings
from twisted_kv.simulation.checkers.checkers import MATCHES_MODEL
from twisted_kv.simulation.checkers.model_history import ModelHistory
from twisted_kv.simulation.checkers.reference_model import ReferenceModel
from twisted_kv.state_machine.commands import (
    FROM_NOW_ON,
    GROUP_COMMANDS,
    ChangesPage,
    Configure,
    Done,
    KeepHistory,
    Open,
    Operation,
    ReadChanges,
    ShardPosition,
    Write,
)
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import finish

QUERY = ReadChanges((ShardPosition(0, 2),), "", None)


class Group:
    """A group that serves one shard, and keeps three changes of it from revision 2 on."""

    def __init__(self, settings: Any = MACHINE_SETTINGS) -> None:
        self.found: list[str] = []
        self.model = ReferenceModel(lambda checker, text: self.found.append(f"{checker}: {text}"))
        self.model.limits = settings.replicated
        self.machine = GroupMachine(1, settings=settings)
        self.index = 0
        members = [GroupEntry(1, 1, ("sim:1",))]
        self.apply(Configure("c", next_configuration(empty_configuration(1, 100), members, (1,)), True))
        self.apply(Open((0,), bytes(16)))
        self.model.check_open(Open((0,), bytes(16)), (Done(1),), self.machine, "g1-1")
        self.keep(True)
        for sequence, key in enumerate("abc", 1):
            write = Write((Operation("p", key, "x", 1, sequence, sequence),))
            self.model.check_write(write, self.apply(write), self.machine, "g1-1")

    def apply(self, command: Any) -> Any:
        self.index += 1
        return self.machine.apply(self.index, GROUP_COMMANDS.encode(command))

    def keep(self, is_kept: bool) -> None:
        self.apply(KeepHistory((0,), is_kept))
        self.model.check_history(KeepHistory((0,), is_kept), self.machine, "g1-1")

    def check(self, query: ReadChanges = QUERY, **altered: Any) -> None:
        page: Any = self.machine.query(query)
        self.model.check_query(query, msgspec.structs.replace(page, **altered), self.machine, "g1-1")


@pytest.fixture
def group() -> Group:
    return Group()


def test_right_answers(group: Group) -> None:
    for position in (
        ShardPosition(0, 2),
        ShardPosition(0, 3, "b"),
        ShardPosition(0, FROM_NOW_ON),
        ShardPosition(0, 9),
        ShardPosition(0, 0),
    ):
        group.check(ReadChanges((position,), "", None))
    group.check(ReadChanges((ShardPosition(0, 2),), "b", "c"))
    group.check(ReadChanges((ShardPosition(0, 2), ShardPosition(1, 2)), "", None))
    assert group.found == [] and group.model.lost_changes == 1


@pytest.mark.parametrize(
    ("altered", "text"),
    [
        (lambda page: {"changes": page.changes[1:]}, "has the changes"),
        (lambda page: {"changes": (page.changes[0], *page.changes)}, "has the changes"),
        (lambda page: {"changes": page.changes[::-1]}, "has the changes"),
        (lambda page: {"changes": (), "positions": (ShardPosition(0, 2),)}, "goes from"),
        (lambda page: {"positions": (ShardPosition(0, 9),)}, "goes from"),
        (lambda page: {"positions": ()}, "no position"),
        (lambda page: {"lost": (0,)}, "must not be lost"),
        (lambda page: {"missing": (0,)}, "called missing"),
    ],
)
def test_wrong_answers_are_found(group: Group, altered: Any, text: str) -> None:
    page = group.machine.query(QUERY)
    assert isinstance(page, ChangesPage)
    group.check(**altered(page))
    assert any(text in line and line.startswith(MATCHES_MODEL) for line in group.found), group.found


def test_changes_may_be_lost_if_there_are_too_many() -> None:
    group = Group(machine_settings(history_bytes=1000))
    group.check(lost=(0,))
    assert group.found == []


def test_a_group_that_does_not_keep_changes_is_found(group: Group) -> None:
    finish(group.machine.shard_table.serving[0].contents.keys.history.stop())
    group.keep(True)
    assert group.found == []
    group.model.check_history(KeepHistory((0,), is_kept=False), group.machine, "g1-1")
    assert "keeps the changes" in group.found[0]


def test_repeated_restrictions_do_not_multiply_the_recorded_ranges():
    history, ranges = ModelHistory(), [("a", "b"), ("c", "d"), ("e", None)]
    history.kept_since = 0
    for _ in range(8):
        history.restrict(ranges)
    assert len(history.recorded) <= len(ranges) ** 2
    assert history.must_have(1, ranges) and not history.must_have(1, [("b", "c")])
