"""A rotation needs the feature level, and waits for the servers."""

from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from tests.support.old_user_tables import old_user_tables
from twisted_kv.client.controller_clerk import find_user
from twisted_kv.errors import BadRequest, Reason
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.admin import passwords
from twisted_kv.state_machine.controller_commands import RotateSecret
from twisted_kv.state_machine.group.group_state import GroupState
from twisted_kv.state_machine.users import User, Users, Verifier
from twisted_kv.testing import SimulatedCluster

OLD, NEW = Verifier(b"salt", 2, b"old", b"old"), Verifier(b"salt", 2, b"new", b"new")
CHANGE = RotateSecret("bob", NEW, 60)


@pytest.mark.slow
def test_a_found_user_has_only_the_salt_and_cost_of_its_verifier() -> None:
    with SimulatedCluster(groups=2, members=1, controllers=1, shards=2) as cluster:
        admin = cluster.controller_clerk()
        cluster.run(admin.set_user("bob", verifier=OLD))
        assert cluster.run(find_user(admin, "bob", 10)).verifier == Verifier(b"salt", 2, b"", b"")


class Servers:
    """A ControllerClerk and a network. Server "b" gets version 2 of the user table at ``learns_at``; "c" is down."""

    controllers = ("a",)

    def __init__(self, learns_at: float) -> None:
        self.clock, self.learns_at, self.groups = Clock(), learns_at, {1: ("b", "c")}
        self.elects_at = 0.0

    def users(self, timeout: float) -> Any:
        return succeed(Users(2))

    def query(self, num: int, timeout: float) -> Any:
        return succeed(self)

    def ask(self, endpoint: str, name: str, timeout: float) -> Any:
        is_behind = endpoint == "b" and self.clock.seconds() < self.learns_at
        status = {"users": 1 if is_behind else 2, "leader": int(self.clock.seconds() >= self.elects_at)}
        return fail(NotSent()) if endpoint == "c" else succeed(status)

    def _change(self, change: Any, timeout: float) -> Any:
        return fail(BadRequest(Reason.OLD_SERVERS.value)) if self.clock.seconds() < self.learns_at else succeed(None)

    def run(self, work: Any) -> tuple[Any, int]:
        results: list[Any] = []
        ensureDeferred(work).addBoth(results.append)
        while not results:
            self.clock.advance(0.25)
        return getattr(results[0], "type", results[0]), round(self.clock.seconds())


@pytest.mark.parametrize(("learns_at", "expected"), [(0, (True, 0)), (3, (True, 3)), (99, (False, 10))])
def test_the_wait_ends_when_the_responsive_servers_know_the_password(learns_at: float, expected: Any) -> None:
    servers: Any = Servers(learns_at)
    assert servers.run(passwords.wait_for_servers(servers, servers, servers.clock, 10)) == expected


@pytest.mark.parametrize(("elects_at", "expected"), [(1, (True, 3)), (99, (False, 2))])
def test_the_wait_outlasts_an_election_but_not_a_lost_majority(elects_at: float, expected: Any) -> None:
    servers: Any = Servers(elects_at + 2)
    servers.elects_at = elects_at
    assert servers.run(passwords.wait_for_servers(servers, servers, servers.clock, 10)) == expected


def test_the_wait_respects_a_short_timeout() -> None:
    servers: Any = Servers(99)
    assert servers.run(passwords.wait_for_servers(servers, servers, servers.clock, 1)) == (False, 1)


@pytest.mark.parametrize(("learns_at", "expected"), [(3, (None, 4)), (99, (BadRequest, 10))])
def test_a_rotation_waits_for_groups_that_have_just_started(learns_at: float, expected: Any) -> None:
    servers: Any = Servers(learns_at)
    assert servers.run(passwords.rotate(servers, CHANGE, servers.clock, 60)) == expected


@pytest.mark.slow
def test_a_group_that_is_upgraded_in_a_grace_period_gets_the_old_password(monkeypatch: pytest.MonkeyPatch) -> None:
    tables, set_users = [], GroupState.set_users
    monkeypatch.setattr(
        GroupState, "set_users", lambda self, users: (set_users(self, users), tables.append(self.users))
    )
    with (
        old_user_tables(monkeypatch) as older,
        SimulatedCluster(groups=1, members=1, controllers=1, shards=2) as cluster,
    ):
        admin = cluster.controller_clerk()
        cluster.run(admin.set_user("bob", verifier=OLD))
        cluster.run(passwords.rotate(admin, CHANGE, admin._clock, 3))
        cluster.pass_time(2)
        assert (tables[-1].version, tables[-1].previous) == (2, ())
        older.undo()
        cluster.pass_time(10)
        assert [each.verifier for each in tables[-1].previous] == [OLD]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answers", "keeps_salt"), [([True, False], True), ([False, NotSent()], False), ([NotSent(), NotSent()], True)]
)
def test_a_chosen_password_gets_a_new_salt_if_the_controllers_say_that_it_is_new(answers, keeps_salt) -> None:
    class Network:
        def ask(self, endpoint, name, user, stored_key, timeout):
            assert (name, user) == ("has_password", "bob")
            return fail(answers[endpoint]) if isinstance(answers[endpoint], Exception) else succeed(answers[endpoint])

    made = ensureDeferred(passwords.verifier_for("chosen", User("bob", verifier=OLD), Network(), [0, 1])).result
    assert (made.salt == OLD.salt) == keeps_salt
