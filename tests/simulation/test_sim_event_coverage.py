"""Rare events of a cluster are counted when they happen, and not before."""

from functools import partial

import msgspec
import pytest
from twisted.internet.defer import succeed

from tests.support.row_helpers import runs_of
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.nemesis.observed_member import ObservedMember, ObservedNetwork
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Expired, Operation, Write, WrongGroup
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, AdminCommand, Configured, Join
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.move_commands import Drop, Install, PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING, Cursor, Row
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.transport.peer_messages import ROWS_ANSWER, RowsAnswer
from twisted_kv.transport.protocol import PEER_HELLO, PEER_ROWS


class Machine:
    configuration = empty_configuration(4)
    cross_shard = GroupMachine(100).cross_shard
    full = None

    def status(self):
        return MachineStatus()


@pytest.fixture
def world():
    return World(1)


@pytest.fixture
def coverage(world: World):
    return Coverage(world)


def apply(coverage: Coverage, gid, index, command, reply, name="one"):
    codec = GROUP_COMMANDS if gid else CONTROLLER_COMMANDS
    coverage.on_applied(gid, (index, 0), Machine(), codec.encode(command), reply, name)


def write(sequence):
    return Write((Operation("p", "k", "v", 1, sequence, 1),))


def test_repeated_writes_in_the_same_group_and_in_another(world: World, coverage: Coverage):
    apply(coverage, 100, 1, write(1), (Done(),))
    apply(coverage, 100, 1, write(1), (Done(),), "two")
    assert world.reached == {}, "applying it on another replica is no repetition"
    apply(coverage, 100, 2, write(1), (Done(),))
    assert world.reached == {"repeat suppressed": 1}
    apply(coverage, 101, 1, write(1), (Done(),))
    assert world.reached["repeat suppressed elsewhere"] == 1


def test_writes_that_are_refused_when_applied(world: World, coverage: Coverage):
    apply(coverage, 100, 1, write(1), (WrongGroup(3, 101),))
    apply(coverage, 100, 2, write(2), (Expired(),))
    assert world.reached == {"not served when applied": 1, "session expired": 1}


def test_entries_that_are_applied_again(world: World, coverage: Coverage):
    for index in (1, 2, 3):
        apply(coverage, 100, index, write(index), (Done(),))
    assert world.reached == {}
    apply(coverage, 100, 2, write(2), (Done(),))
    assert world.reached == {"tail replayed": 1}
    coverage.on_wiped("one")
    apply(coverage, 100, 1, write(1), (Done(),))
    assert world.reached == {"tail replayed": 1}


def test_repeated_steps_of_a_migration(world: World, coverage: Coverage):
    apply(coverage, 100, 1, Install(1, 2, 0, (), BEGINNING, False, False, 0), Done(True))
    apply(coverage, 100, 2, Drop(3, 1), Done(True))
    assert world.reached == {}
    gone = Row(1, 2, "key", "k", None)
    apply(coverage, 100, 3, Install(1, 2, 1, runs_of([gone]), BEGINNING, True, True, 0), Done(True))
    apply(coverage, 100, 4, Install(1, 2, 1, (), BEGINNING, True, True, 0), Done(False))
    apply(coverage, 100, 5, Drop(3, 1), Done(True))
    assert world.reached == {"key deleted while its shard was copied": 1, "install repeated": 1, "drop repeated": 1}


def test_rows_of_a_served_copy(world: World, coverage: Coverage):
    """See docs/internals/moving-shards.md."""
    walk = PullRows(1, 2, Cursor(("key", "a"), False, 7), 100, False)
    coverage.on_rows_sent(walk, PullAnswer("rows", (), Cursor(("key", "b"), False, 7)))
    coverage.on_rows_sent(
        PullRows(1, 2, Cursor(None, True, 7), 100, False), PullAnswer("rows", (), Cursor(None, True, 5))
    )
    assert world.reached == {}
    coverage.on_rows_sent(walk, PullAnswer("ahead", (), Cursor(("key", "b"), False, 5)))
    assert world.reached == {"copied while served": 1, "copy continued by a replica behind": 1}


def test_a_shard_received_under_two_leaders(world: World, coverage: Coverage):
    chunks = [GROUP_COMMANDS.encode(Install(1, 2, chunk, (), BEGINNING, False, False, 0)) for chunk in range(3)]
    coverage.on_chunk_proposed(100, chunks[0], "one")
    coverage.on_chunk_proposed(100, chunks[1], "one")
    assert world.reached == {}
    coverage.on_chunk_proposed(100, chunks[2], "two")
    assert world.reached == {"pull resumed by a new leader": 1}


def test_repeated_changes_of_administrators(world: World, coverage: Coverage):
    join = AdminCommand(1, 1, 1, Join(((100, ("e",)),)))
    made = Configured(msgspec.structs.replace(empty_configuration(4), num=1))
    apply(coverage, 0, 1, join, made)
    assert world.reached == {}
    apply(coverage, 0, 2, join, made)
    assert world.reached == {"change repeated": 1}
    apply(coverage, 0, 3, AdminCommand(2, 1, 1, join.change), made)
    assert world.reached == {"change repeated": 1}


def test_two_leaders_at_once(world: World, coverage: Coverage):
    coverage.on_leader(100, 1, "one")
    coverage.on_process_died(100, "one")
    coverage.on_leader(100, 2, "two")
    assert world.reached == {}
    coverage.on_leader(100, 3, "three")
    assert world.reached == {"two leaders at once": 1}


def test_an_election_of_controllers_during_a_migration(world: World, coverage: Coverage):
    coverage.on_leader(0, 1, "ctl-1")
    coverage.on_process_died(0, "ctl-1")
    coverage.set_migrations(100, 2)
    coverage.on_leader(0, 2, "ctl-2")
    assert world.reached == {"controllers elect during a migration": 1}


def test_a_crash_between_a_snapshot_and_the_reset_of_the_log(world: World, coverage: Coverage):
    coverage.on_snapshot_committed("one", 1)
    coverage.on_log_reset("one")
    coverage.on_restored("one")
    assert world.reached == {}
    coverage.on_snapshot_committed("one", 2)
    coverage.on_restored("one")
    assert world.reached == {"snapshot in several chunks": 1, "snapshot without a log reset": 1}


def test_a_snapshot_of_a_later_term(world: World, coverage: Coverage):
    network = ObservedNetwork(EchoNetwork(), ObservedMember(InvariantChecker(), coverage, 1, 1, "one"), lambda: 3)
    for term, verb in ((3, PEER_ROWS), (4, PEER_HELLO)):
        answers = []
        answer = ROWS_ANSWER.encode(RowsAnswer(1, 9, term, True, ()))
        network.call("peer:one", verb, answer, 1.0).addCallback(answers.append)
        assert ROWS_ANSWER.decode(answers[0]).term == term
    assert world.reached == {}
    network.call("peer:one", PEER_ROWS, ROWS_ANSWER.encode(RowsAnswer(1, 9, 4, True, ())), 1.0)
    assert world.reached == {"snapshot of a later term": 1}


class EchoNetwork:
    """A network that answers each call with its own body."""

    send = close = watch = None

    def call(self, endpoint, verb, body, timeout, *limit):
        return succeed(body)


class Store:
    def save(self, ready):
        """A save of a log store."""

    def commit(self, index, term):
        """The commit of a checkpoint."""

    def rows(self):
        """A read."""


def test_disk_faults_are_counted_by_method(world: World, coverage: Coverage):
    store = Store()
    coverage.on_disk_full("one", store.rows)
    coverage.on_false_failure("one", store.rows)
    coverage.on_restored("one")
    assert world.reached == {}
    coverage.on_disk_full("one", partial(store.save, None))
    coverage.on_disk_full("one", partial(store.commit, 1, 1))
    coverage.on_false_failure("one", partial(store.save, None))
    coverage.on_restored("one")
    assert world.reached == {
        "save refused by a full disk": 1,
        "checkpoint refused by a full disk": 1,
        "failed save came back": 1,
    }


def test_a_save_refused_during_a_snapshot_installation(world: World, coverage: Coverage):
    coverage.on_install_started("one")
    coverage.on_disk_full("one", partial(Store().save, None))
    coverage.on_install_ended("one")
    coverage.on_disk_full("one", partial(Store().save, None))
    assert world.reached["save refused while a snapshot is installed"] == 1
