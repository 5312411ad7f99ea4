"""Password rotations, edits and rate limits in the controllers and in a group."""

from typing import Any

import msgspec
import pytest

from tests.state_machine.scripted_groups import CLUSTER, Group
from tests.state_machine.test_config_controller import Cluster, join
from twisted_kv.state_machine.commands import AdoptUsers, ErrorOutcome, RaiseLevel
from twisted_kv.state_machine.controller_commands import (
    Claim,
    Configured,
    EditUser,
    QueryAudit,
    QueryUsers,
    RemoveUser,
    RotateSecret,
    SetUser,
)
from twisted_kv.state_machine.users import PreviousSecret, User, Users, Verifier


def verifier(number: int, salt: bytes = b"s") -> Verifier:
    return Verifier(salt, 2, bytes([number]), bytes([number]))


ROTATION_LEVEL, RATES_LEVEL = 4, 5
BOB = User("bob", reads=("a/",), writes=("b/",), verifier=verifier(0))


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster()
    made.apply(RaiseLevel(ROTATION_LEVEL, "test"))
    made.administer(SetUser(BOB))
    return made


def rotate(cluster: Cluster, number: int, grace: int, at: float = 1000.0) -> Any:
    return cluster.administer(RotateSecret("bob", verifier(number), grace), at=at)


def ends(cluster: Cluster) -> dict[int, float]:
    return {each.verifier.stored_key[0]: each.until for each in cluster.machine.users.previous}


def test_a_rotation_keeps_the_permissions_and_the_old_password(cluster: Cluster) -> None:
    assert isinstance(rotate(cluster, 1, 60), Configured)
    assert cluster.machine.users.users == (User("bob", False, BOB.reads, BOB.writes, verifier(1)),)
    assert ends(cluster) == {0: 1060}
    assert "rotate the password of user 'bob'" in cluster.machine.query(QueryAudit(-1, 1)).records[0]
    shown = cluster.machine.query(QueryUsers(salt_of="bob"))
    assert shown.users[0].verifier == Verifier(b"s", 2, b"", b"")
    assert shown.previous == (PreviousSecret("bob", Verifier(b"", 0, b"", b""), 1060),)


def test_a_later_rotation_can_shorten_a_grace_period_but_not_extend_it(cluster: Cluster) -> None:
    rotate(cluster, 1, 60)
    rotate(cluster, 2, 600)
    assert ends(cluster) == {0: 1060, 1: 1600}
    rotate(cluster, 3, 100)
    assert ends(cluster) == {0: 1060, 1: 1100, 2: 1100}
    assert "still valid" in rotate(cluster, 4, 100).text
    rotate(cluster, 4, 100, at=1070)
    assert ends(cluster) == {1: 1100, 2: 1100, 3: 1170}
    rotate(cluster, 5, 0, at=1070)
    assert ends(cluster) == {2: 0, 3: 0, 4: 0}


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (SetUser(User("bob"), keep_secret=True), {0: 1060}),
        (SetUser(User("eve")), {0: 1060}),
        (SetUser(User("bob", verifier=verifier(2))), {}),
        (SetUser(msgspec.structs.replace(BOB, verifier=verifier(1))), {}),
        (SetUser(User("bob")), {}),
        (RemoveUser("bob"), {}),
    ],
)
def test_setting_a_password_or_removing_the_user_ends_the_grace_period(
    cluster: Cluster, change: Any, left: Any
) -> None:
    rotate(cluster, 1, 60)
    cluster.administer(change)
    assert ends(cluster) == left


@pytest.mark.parametrize(
    ("name", "new", "grace", "caller"),
    [
        ("eve", verifier(1), 1, ""),
        ("bob", verifier(1, b"other"), 1, ""),
        ("bob", verifier(1), -1, ""),
        ("bob", verifier(1), 1, "user:bob"),
    ],
)
def test_an_invalid_rotation_changes_nothing(cluster: Cluster, name: str, new: Any, grace: int, caller: str) -> None:
    assert isinstance(cluster.administer(RotateSecret(name, new, grace), caller), ErrorOutcome)
    assert cluster.machine.users == Users(1, (BOB,))


def test_a_rotation_needs_the_level_in_every_group(cluster: Cluster) -> None:
    cluster.administer(join(7))
    cluster.apply(Claim(7, 1, "seven"))
    assert "group 7 would reject the old password" in rotate(cluster, 1, 60).text
    cluster.apply(Claim(7, 1, "seven", asks_after=1))
    assert isinstance(rotate(cluster, 1, 60), Configured)


@pytest.mark.parametrize("level", [ROTATION_LEVEL - 1, ROTATION_LEVEL])
def test_a_group_stores_previous_passwords_only_when_all_members_do(level: int) -> None:
    group, users = Group(1), Users(2, (BOB,), b"", (PreviousSecret("bob", verifier(1), 5.0),))
    group.apply(RaiseLevel(level, "test"))
    group.apply(AdoptUsers(CLUSTER, users))
    group.checkpoint()
    group.restart()
    assert group.machine.users == (users if level == ROTATION_LEVEL else Users(2, (BOB,)))


def test_an_edit_changes_only_what_it_names(cluster: Cluster) -> None:
    rotate(cluster, 1, 60)
    cluster.administer(EditUser("bob", add_reads=("c/1", "c/2", "a/x"), rate=50))
    cluster.administer(EditUser("bob", add_writes=("b/x",), remove_reads=("c/",), remove_writes=("b/",)))
    users = cluster.machine.users
    assert users.users == (User("bob", False, ("a/",), ("b/x",), verifier(1)),)
    assert (users.rates, ends(cluster)) == ((("bob", 50),), {0: 1060})
    assert "edit user 'bob': rate limit 50; add reads 'c/1'" in cluster.machine.query(QueryAudit(-2, 1)).records[0]
    cluster.administer(EditUser("bob", add_reads=("a/",), rate=50))
    assert cluster.machine.users is users


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (EditUser("eve", rate=1), "there is no user 'eve'"),
        (EditUser("bob", rate=-1), "a rate limit is 1 to"),
        (EditUser("bob", remove_reads=("a/x",), rate=1), "bob reads all of 'a/'"),
        (EditUser("bob", add_writes=("x" * 257,)), "at most 256 characters"),
        (EditUser("root", remove_writes=("",)), "is an administrator"),
    ],
)
def test_an_invalid_edit_changes_nothing(cluster: Cluster, change: EditUser, text: str) -> None:
    cluster.administer(SetUser(User("root", admin=True)))
    before = cluster.machine.users
    assert text in cluster.administer(change).text and cluster.machine.users == before


def test_a_rate_limit_lasts_until_it_or_its_user_is_removed(cluster: Cluster) -> None:
    cluster.administer(EditUser("bob", rate=50))
    assert isinstance(cluster.administer(EditUser("bob", rate=0), "user:bob"), ErrorOutcome)
    cluster.administer(SetUser(BOB))
    rotate(cluster, 1, 60)
    assert cluster.machine.users.after_loss().rate_of("bob") == cluster.machine.query(QueryUsers()).rate_of("bob") == 50
    cluster.administer(RemoveUser("bob"))
    cluster.administer(SetUser(BOB))
    assert cluster.machine.users.rates == ()


def test_a_group_stores_rate_limits_only_when_all_members_do() -> None:
    group, users = Group(1), Users(2, (BOB,), b"", (PreviousSecret("bob", verifier(1), 5.0),), (("bob", 50),))
    group.apply(RaiseLevel(RATES_LEVEL - 1, "test"))
    group.apply(AdoptUsers(CLUSTER, users))
    assert len(msgspec.json.decode(group.machine.users.to_json())) == 5  # as in version 0.4.0
    group.apply(RaiseLevel(RATES_LEVEL, "test"))
    group.apply(AdoptUsers(CLUSTER, users))
    group.checkpoint()
    group.restart()
    assert group.machine.users == users


def test_a_table_without_previous_passwords_is_stored_as_by_older_versions() -> None:
    assert Users(3, (User("ä"),), b"p").to_json() == '["us",3,[["ä",false,[],[],null]],"cA=="]'
