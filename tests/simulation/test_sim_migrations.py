"""The checker of migrations: real groups violate nothing, and each violation is found."""

from typing import Any

import msgspec
import pytest

from tests.support.row_helpers import rows_in, runs_of
from twisted_kv.simulation.checkers.checkers import (
    COMPLETE_COPY,
    MATCHES_MODEL,
    MIGRATION_ORDER,
    ONE_OWNER,
    USEFUL_LOG_ENTRY,
)
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.migrations import LostWrites, MigrationChecker
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    Configure,
    Done,
    ErrorOutcome,
    Open,
    Operation,
    Read,
    SetMembers,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.group.shard_moves import ShardMoves
from twisted_kv.state_machine.leader_tasks import AskDrop, NextConfiguration, Pull
from twisted_kv.state_machine.members import GroupMember, Members
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullRows
from twisted_kv.state_machine.rows import Row

SHARDS = 2
MEMBERS = [GroupEntry(1, 1, ("sim:1",)), GroupEntry(2, 1, ("sim:2",))]
KEY = next(key for key in map(str, range(9)) if shard_of_key(key, SHARDS) == 0)


class Replica:
    """A checked state machine that can return false replies."""

    def __init__(self, gid, moves, name):
        self.real = GroupMachine(gid)
        self.false_replies = {}
        self.checker, self.gid, self.name = moves, gid, name

    def apply(self, index, command):
        reply = self.real.apply(index, command)
        reply = self.false_replies.get(type(GROUP_COMMANDS.decode(command)), reply)
        self.checker.on_applied(self.gid, (index, 0), command, reply, self, self.name)
        return reply

    def __getattr__(self, name):
        return getattr(self.real, name)


class CheckedGroups:
    """Two groups of two replicas each, which apply all commands at once."""

    def __init__(self):
        self.found = []
        self.made = [empty_configuration(SHARDS, 1000)]
        self.moves = MigrationChecker(
            lambda checker, text: self.found.append((checker, text)), lambda it: it in self.made
        )
        self.groups = {gid: [Replica(gid, self.moves, f"g{gid}-{node}") for node in (1, 2)] for gid in (1, 2)}
        self.logs = {1: [], 2: []}
        self.alter = lambda rows: rows
        self.assign(1, 1)
        self.apply(1, Open((0, 1), bytes(16)))
        for sequence in range(1, 6):
            self.apply(1, Write((Operation("a", KEY, "x" * 100, 1, sequence, sequence),)))

    def apply(self, gid, command):
        self.logs[gid].append(command)
        body = GROUP_COMMANDS.encode(command)
        replies = [replica.apply(len(self.logs[gid]), body) for replica in self.groups[gid]]
        return replies[0]

    def configure(self, gid, configuration):
        return self.apply(gid, Configure("c", configuration, True))

    def assign(self, *owners):
        """Make the next configuration, and execute all tasks that follow from it."""
        self.made.append(next_configuration(self.made[-1], MEMBERS, owners))
        self.run_tasks()

    def run_tasks(self, times=20):
        """Execute the current tasks this many times."""
        for _ in range(times):
            for gid in (1, 2):
                for task in self.groups[gid][0].tasks():
                    self.carry_out(gid, task)

    def carry_out(self, gid, task):
        match task:
            case NextConfiguration(num=num) if num < len(self.made):
                self.configure(gid, self.made[num])
            case Pull(shard=shard, num=num, source=source, chunk=chunk, cursor=cursor):
                answer = self.groups[source.gid][chunk % 2].query(PullRows(shard, source.num, cursor, 50, task.freeze))
                if answer.state == "handing":
                    self.apply(source.gid, Freeze(shard, source.num))
                elif answer.state in ("ahead", "rows"):
                    facts = (
                        runs_of(self.alter(tuple(rows_in(answer.runs)))),
                        answer.cursor,
                        answer.caught_up,
                        answer.last,
                        answer.total_bytes,
                    )
                    self.apply(gid, Install(shard, num, chunk, *facts))
            case AskDrop(shard=shard, num=num, source=source):
                if self.apply(source.gid, Drop(shard, num)) == Done(True):
                    self.apply(gid, Dropped(shard, num))

    @property
    def checkers(self):
        return [checker for checker, _ in self.found]


@pytest.fixture
def harness():
    return CheckedGroups()


def test_real_groups_violate_nothing_when_commands_are_repeated(harness: CheckedGroups):
    for owners in ((2, 1), (1, 1), (2, 2), (1, 2), (2, 1)):
        harness.assign(*owners)
        for gid in (1, 2):
            for command in [command for command in harness.logs[gid] if not isinstance(command, Write | Open)]:
                harness.apply(gid, command)
    assert harness.found == []
    assert sum(isinstance(command, Install) and command.chunk > 0 for command in harness.logs[2]) > 3
    assert harness.groups[1][0].configuration == harness.made[-1]


def test_a_configuration_that_was_never_made_is_detected(harness: CheckedGroups):
    harness.configure(1, next_configuration(harness.made[-1], MEMBERS, (1, 2)))
    assert set(harness.checkers) == {MIGRATION_ORDER}
    assert "never made" in harness.found[0][1]


def test_a_return_to_an_older_configuration_is_detected(harness: CheckedGroups):
    harness.assign(2, 1)
    group = harness.groups[1][0].real
    register = group.group_state
    register.applied = msgspec.structs.replace(register.applied, configuration=harness.made[1])
    harness.apply(1, Drop(0, 9))
    assert "goes from configuration 2 to 1" in harness.found[0][1]


def test_another_configuration_with_the_same_number_must_be_refused(harness: CheckedGroups):
    other = msgspec.structs.replace(harness.made[-1], value_bytes_max=7)
    assert isinstance(harness.configure(1, other), ErrorOutcome)
    assert harness.found == []
    for replica in harness.groups[1]:
        replica.false_replies[Configure] = Done(False)
    harness.configure(1, other)
    assert harness.checkers == [MIGRATION_ORDER]


def test_a_chunk_out_of_order_is_detected(harness: CheckedGroups):
    harness.assign(2, 1)
    first = next(command for command in harness.logs[2] if isinstance(command, Install))
    assert harness.apply(2, first) == Done(False)
    assert harness.found == []
    harness.groups[2][0].false_replies[Install] = Done(True)
    harness.apply(2, first)
    assert harness.checkers == [MIGRATION_ORDER]
    assert "installs chunk 0" in harness.found[0][1]


def test_writes_during_a_migration_are_in_the_copy(harness: CheckedGroups):
    """Values, deletions and sessions."""
    harness.made.append(next_configuration(harness.made[-1], MEMBERS, (2, 1)))
    for number, verb in enumerate("pdpppd"):
        harness.run_tasks(1)
        harness.apply(1, Write((Operation(verb, KEY, f"{number}" * 60, 1, 6 + number, 6 + number),)))
        harness.apply(1, Open((0,), bytes([number]) * 16))
    harness.run_tasks()
    assert harness.found == []
    installed = [command for command in harness.logs[2] if isinstance(command, Install)]
    assert any(row.value is None for command in installed for row in rows_in(command.runs))
    assert harness.groups[2][0].serving == {0}


def one_is_gone(rows):
    return rows[1:]


def one_is_added(rows):
    return (*rows, Row(0, 2, "key", "more", "2 2 1\nz"))


def all_are_changed(rows):
    return tuple([msgspec.structs.replace(row, value=row.value + "?") if row.space == "key" else row for row in rows])


@pytest.mark.parametrize(
    ("alter", "text"),
    [(one_is_gone, "is missing"), (one_is_added, "should not exist"), (all_are_changed, "differs")],
)
def test_a_copy_that_differs_from_its_source_is_detected(harness: CheckedGroups, alter, text):
    """See docs/internals/moving-shards.md."""
    harness.alter = alter
    harness.assign(2, 1)
    assert harness.checkers[0] == COMPLETE_COPY
    assert set(harness.checkers) <= {COMPLETE_COPY, MATCHES_MODEL}
    assert text in harness.found[0][1]


def test_a_copy_without_a_frozen_source_is_detected(harness: CheckedGroups, monkeypatch):
    monkeypatch.setattr(harness.moves, "_record_frozen", lambda machine: None)
    harness.assign(2, 1)
    assert harness.checkers == [COMPLETE_COPY]
    assert "without a frozen source" in harness.found[0][1]


def test_a_replica_with_other_tasks_is_detected(harness: CheckedGroups):
    """For example if a checkpoint lacks rows."""
    harness.assign(2, 1)
    replica = harness.groups[2][1]
    register = replica.real.group_state
    register.applied = msgspec.structs.replace(register.applied, configuration=harness.made[1])
    replica.real._moves.forget_tasks()
    harness.apply(2, Drop(0, 9))
    assert harness.checkers == [MIGRATION_ORDER]
    assert "g2-2 at" in harness.found[0][1]


def test_logging_a_write_for_other_groups_is_detected(harness: CheckedGroups):
    write = GROUP_COMMANDS.encode(Write((Operation("a", KEY, "x", 1, 9, 9),)))
    harness.moves.on_proposed(write, harness.groups[1][0], "g1-1")
    harness.moves.on_proposed(GROUP_COMMANDS.encode(Drop(0, 1)), harness.groups[2][0], "g2-1")
    assert harness.found == []
    harness.moves.on_proposed(write, harness.groups[2][0], "g2-1")
    assert harness.checkers == [USEFUL_LOG_ENTRY]


def test_writes_and_sessions_are_compared_with_the_model(harness: CheckedGroups):
    replica, query = harness.groups[1][0], Read((KEY,))
    harness.moves.model.check_query(query, replica.query(query), replica, replica.name)
    assert harness.found == []
    for replica in harness.groups[1]:
        replica.false_replies = {Write: (Done("no"),), Open: (Done(77),)}
    harness.apply(1, Write((Operation("a", KEY, "x", 1, 9, 9),)))
    harness.apply(1, Open((0,), bytes([1]) * 16))
    harness.moves.model.check_query(query, (WrongGroup(1, 2),), harness.groups[1][0], "g1-1")
    assert harness.checkers == [MATCHES_MODEL] * 3


def recover_from(harness: CheckedGroups, first: int) -> LostWrites:
    """Recover group 1 from a directory without the entries from ``first`` on."""
    replica = Replica(1, harness.moves, "g1-1")
    for index, command in enumerate(harness.logs[1][: first - 1], 1):
        replica.real.apply(index, GROUP_COMMANDS.encode(command))
    lost = harness.moves.on_entries_lost(1, first, first)
    members = Members().recovered(GroupMember(1, "new", ""), "new")
    replica.apply(first, GROUP_COMMANDS.encode(SetMembers(members)))
    return lost


def test_a_recovered_group_can_lack_only_what_it_had(harness: CheckedGroups):
    first = len(harness.logs[1]) + 1
    harness.assign(2, 1)
    assert recover_from(harness, first) == LostWrites([1], [], set())
    assert harness.found == []


def test_the_writes_after_the_last_entry_may_be_missing(harness: CheckedGroups):
    assert recover_from(harness, len(harness.logs[1])) == LostWrites([0, 1], [], {(KEY, "x" * 100)})
    assert recover_from(harness, 1).received == [0, 1]
    assert harness.found == []


@pytest.mark.pure
def test_a_recovered_group_that_serves_an_old_copy_is_detected(harness: CheckedGroups, monkeypatch: Any):
    last = len(harness.logs[1])
    harness.assign(2, 1)
    monkeypatch.setattr(ShardMoves, "stop_serving", lambda self: None)
    recover_from(harness, last)
    assert harness.checkers == [ONE_OWNER]
