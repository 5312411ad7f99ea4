"""The checker of permissions: correct behaviour is no violation, and each wrong one is found."""

from functools import partial

import msgspec
import pytest

from twisted_kv.simulation.checkers.checkers import PERMISSIONS, USER_TABLES
from twisted_kv.simulation.checkers.permissions import PermissionChecker
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptUsers,
    Configure,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    Write,
)
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    CreateCluster,
    Join,
    OpenAdminSession,
    QueryConfiguration,
    RemoveUser,
    SetUser,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.users import PEPPER_BYTES, User, Users

SHARDS = 2
BOB, EVE = "user:bob", "user:eve"
ADMIN = "admin:alice"
ALL = ("",)
FORBIDDEN = ErrorOutcome("NotAuthorized", "")


class CheckedCluster:
    """A controller and a group, both checked. The group gets news when the test calls ``follow``."""

    def __init__(self):
        self.found = []
        self.rights = PermissionChecker(lambda checker, text: self.found.append((checker, text)))
        self.controller, self.group = ControllerMachine(), GroupMachine(1)
        self.places = {0: 0, 1: 0}
        self.sequence = 0
        self.command(CreateCluster("c", SHARDS, 100))
        self.session = self.command(OpenAdminSession(bytes(16))).value

    def place(self, gid):
        self.places[gid] += 1
        return self.places[gid], 0

    def command(self, value, reply=None):
        place = self.place(0)
        real = self.controller.apply(place[0], CONTROLLER_COMMANDS.encode(value))
        self.rights.on_controller_applied(place, value, reply or real, self.controller, "ctl-1")
        return real

    def change(self, change, caller=ADMIN, claimed_caller=None, reply=None):
        self.sequence += 1
        self.rights.on_change_sent(caller, self.session, self.sequence)
        said = caller if claimed_caller is None else claimed_caller
        value = AdminCommand(self.session, self.sequence, 1, change, said)
        return value, self.command(value, reply)

    def grant(self, name="bob", reads=ALL, writes=ALL, admin=False):
        self.change(SetUser(User(name, admin, reads, writes)))

    def apply(self, value, reply=None):
        place = self.place(1)
        real = self.group.apply(place[0], GROUP_COMMANDS.encode(value))
        self.rights.on_group_applied(1, place, value, reply or real, self.group, "g1-1")
        return real

    def follow(self, users=True):
        """Apply the newest table and configuration, as the tasks of a leader do."""
        num = self.group.configuration.num + 1
        if users and self.controller.users.version > self.group.users.version:
            self.apply(AdoptUsers("c", self.controller.users))
        answer = self.controller.query(QueryConfiguration(num))
        if answer.configuration.num == num:
            self.apply(Configure("c", answer.configuration, True))

    def write(self, sequence=1, caller=BOB, claimed_caller=None, reply=None, key="a", open_for=None):
        claimed_caller = caller if claimed_caller is None else claimed_caller
        (opened,) = self.apply(Open((shard_of(key, SHARDS),), bytes(16), open_for or claimed_caller))
        operation = Operation("p", key, "v", opened.value, sequence, 1)
        self.rights.on_write_sent(caller, SHARDS, (operation,))
        return self.apply(Write((operation,), claimed_caller), None if reply is None else (reply,))

    @property
    def blamed(self):
        return [checker for checker, _ in self.found]


@pytest.fixture
def cluster():
    cluster = CheckedCluster()
    cluster.grant()
    cluster.change(Join(((1, ("sim:1",)),)))
    cluster.follow()
    return cluster


def test_correct_behaviour_is_no_violation(cluster: CheckedCluster):
    """Granted and removed permissions, refusals, retries of both, changes without effect, and a foreign session."""
    assert cluster.write(1) == (Done(),)
    cluster.change(RemoveUser("bob"))
    assert cluster.write(2) == (Done(),), "the group does not have the new table yet"
    cluster.follow()
    assert cluster.write(3)[0].error == "NotAuthorized"
    assert cluster.write(1) == (Done(),)
    cluster.grant()
    cluster.follow()
    assert cluster.write(3)[0].error == "NotAuthorized"
    assert cluster.write(1, claimed_caller="admin:thief", open_for=BOB) == (Expired(),)
    _, refused = cluster.change(SetUser(User("bob", True)), caller=BOB)
    assert isinstance(refused, ErrorOutcome)
    assert cluster.change(SetUser(User("eve", True)))[1].configuration.num == 1
    assert not isinstance(cluster.change(SetUser(User("bob", True)), caller=EVE)[1], ErrorOutcome)
    cluster.follow()
    assert cluster.found == []
    assert cluster.rights.newest.version == cluster.group.users.version == 5


# ── executed operations ────────────────────────────────────────────────────────────────────────────


def test_a_write_behind_the_removal_of_its_right(cluster: CheckedCluster):
    """A write that comes after the removal in the group's log is refused."""
    cluster.change(RemoveUser("bob"))
    cluster.follow()
    cluster.write(1, reply=Done())
    assert cluster.blamed == [PERMISSIONS]
    assert "who has no permission" in cluster.found[0][1]


def test_a_write_without_its_caller(cluster: CheckedCluster):
    """Then it would be executed with all permissions."""
    cluster.change(RemoveUser("bob"))
    cluster.follow()
    assert cluster.write(1, claimed_caller="") == (Done(),)
    assert cluster.blamed == [PERMISSIONS]
    assert "to a write of 'user:bob'" in cluster.found[0][1]


def test_somebody_else_is_told_the_outcome(cluster: CheckedCluster):
    cluster.write(1)
    cluster.write(1, caller=BOB, claimed_caller=EVE, open_for=BOB, reply=Done())
    assert cluster.blamed == [PERMISSIONS]


@pytest.mark.parametrize("outcomes", [(FORBIDDEN, Done()), (Done(), FORBIDDEN)])
def test_one_write_is_answered_in_two_ways(cluster: CheckedCluster, outcomes):
    """A refusal is final too."""
    for outcome in outcomes:
        cluster.write(1, reply=outcome)
    assert cluster.blamed == [PERMISSIONS]
    assert "had another answer before" in cluster.found[0][1]


def test_outcomes_that_are_not_stored_may_differ(cluster: CheckedCluster):
    for outcome in (ErrorOutcome("Overloaded", ""), Done(), ErrorOutcome("BadRequest", ""), Expired()):
        cluster.write(1, reply=outcome)
    assert cluster.found == []


# ── new tables of users ────────────────────────────────────────────────────────────────────────────


def test_a_change_of_somebody_who_may_not_is_carried_out(cluster: CheckedCluster):
    """A controller forwards a change without its caller."""
    cluster.change(SetUser(User("bob", True)), caller=BOB, claimed_caller="")
    assert cluster.blamed == [PERMISSIONS, PERMISSIONS]
    assert "for ''" in cluster.found[0][1] and "who has no permission" in cluster.found[1][1]


def test_a_refused_change_is_executed_later(cluster: CheckedCluster):
    value, _ = cluster.change(SetUser(User("bob", True)), caller=BOB)
    cluster.command(value, cluster.command(AdminCommand(cluster.session, 90, 1, RemoveUser("x"), ADMIN)))
    assert cluster.blamed == [PERMISSIONS]


def test_a_table_without_a_change(cluster: CheckedCluster):
    cluster.controller._users = Users(9, ())
    cluster.command(OpenAdminSession(bytes(16)))
    assert cluster.blamed == [USER_TABLES]
    cluster.apply(AdoptUsers("c", Users(9, ())))
    assert set(cluster.blamed) == {USER_TABLES}


def test_the_first_pepper_is_kept(cluster: CheckedCluster):
    """Every group gets it with the table."""
    for pepper in (bytes(PEPPER_BYTES - 1) + b"1", bytes(PEPPER_BYTES - 1) + b"2"):
        cluster.sequence += 1
        change = SetUser(User("eve", reads=(str(cluster.sequence),)))
        cluster.command(AdminCommand(cluster.session, cluster.sequence, 1, change, ADMIN, pepper=pepper))
        cluster.follow()
        assert cluster.group.users.pepper.endswith(b"1")
    assert cluster.found == []


# ── tables that groups use ─────────────────────────────────────────────────────────────────────────


def test_an_older_table_comes_back(cluster: CheckedCluster):
    """For example from a deposed leader, or from a delayed answer."""
    before = cluster.group.users
    cluster.change(RemoveUser("bob"))
    cluster.follow()
    cluster.group.group_state.users = before
    cluster.apply(AdoptUsers("c", before))
    assert cluster.blamed == [USER_TABLES]
    assert "uses table" in cluster.found[0][1]


def test_a_member_that_forgot_the_table(cluster: CheckedCluster):
    """For example if a checkpoint or snapshot lacks it. It is detected at a log position that other members have
    passed."""
    value = Open((0,), bytes(16))
    cluster.rights.on_group_applied(1, (cluster.places[1], 0), value, (Done(1),), GroupMachine(1), "g1-2")
    assert cluster.blamed == [USER_TABLES]


def test_slower_members_use_the_table_of_their_log_position(cluster: CheckedCluster):
    place, slower = (cluster.places[1], 0), GroupMachine(1)
    slower.group_state.users = cluster.group.users
    cluster.change(RemoveUser("bob"))
    cluster.follow()
    cluster.rights.on_group_applied(1, place, Open((0,), bytes(16)), (Done(1),), slower, "g1-2")
    assert cluster.found == []


def test_a_group_serves_by_a_configuration_with_an_older_table(cluster: CheckedCluster):
    """A group that joins after a permission was removed must know this before it serves."""
    cluster.change(RemoveUser("bob"))
    cluster.change(Join(((2, ("sim:2",)),)))
    cluster.follow(users=False)
    assert cluster.blamed == [USER_TABLES]
    assert "which was made with table 2" in cluster.found[0][1]


def test_a_group_that_never_heard_of_users_lets_none_of_them_do_anything():
    cluster = CheckedCluster()
    cluster.change(Join(((1, ("sim:1",)),)))
    cluster.follow()
    for caller in (BOB, "mallory", "user:", "admins:x"):
        assert cluster.write(1, caller=caller)[0].error == "NotAuthorized"
    assert cluster.found == []


# ── answers of callers ─────────────────────────────────────────────────────────────────────────────


def test_an_answer_must_agree_with_a_table_used_during_the_call(cluster: CheckedCluster):
    check = partial(cluster.rights.on_result, cluster.rights.oldest_version(), BOB, "p", "a")
    check(True)
    assert cluster.found == []
    check(False)
    assert cluster.blamed == [PERMISSIONS]
    cluster.change(RemoveUser("bob"))
    check(False)
    check(True)
    assert len(cluster.found) == 1, "both answers are possible until the group has the new table"
    cluster.follow()
    cluster.rights.on_result(cluster.rights.oldest_version(), BOB, "p", "a", True)
    assert cluster.blamed == [PERMISSIONS, PERMISSIONS], "the group had the new table before the call"
    assert "contradicts tables 2 to 2" in cluster.found[1][1]


def test_the_group_with_the_oldest_table_counts(cluster: CheckedCluster):
    other = GroupMachine(2)
    cluster.rights.on_group_applied(2, (1, 0), Open((0,), bytes(16)), (Done(1),), other, "g2-1")
    assert cluster.rights.oldest_version() == 0
    assert cluster.rights.is_outdated(0) and not cluster.rights.is_outdated(1)


def test_replicas_with_different_tables_differ():
    """The comparison of members includes the content of the table."""
    machines = [GroupMachine(1) for _ in range(3)]
    bob = User("bob", reads=ALL)
    for machine, users in zip(machines, ((bob,), (bob,), (msgspec.structs.replace(bob, writes=ALL),)), strict=True):
        machine.apply(1, GROUP_COMMANDS.encode(AdoptUsers("c", Users(1, users))))
    same, again, other = [machine.digest() for machine in machines]
    assert same == again != other
