"""Users and their rights, in the table, in a group and in the controllers."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.state_machine.scripted_groups import CLUSTER, Group, History, settle
from tests.state_machine.test_config_controller import Cluster, join
from twisted_kv.state_machine.commands import (
    AdoptUsers,
    Done,
    ErrorOutcome,
    Open,
    Operation,
    Read,
    Scan,
    Scanned,
    Write,
)
from twisted_kv.state_machine.controller import config_controller, user_changes
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    Configured,
    QueryConfiguration,
    QueryUsers,
    RemoveUser,
    SetUser,
)
from twisted_kv.state_machine.users import User, Users, Verifier, prefixes, user_error

PROOF = Verifier(b"s" * 16, 16384, b"k" * 32, b"v" * 32)
BOB = User("bob", reads=("a/", "shared/"), writes=("a/",), verifier=PROOF)
ROOT = User("root", admin=True)
TEXTS = st.text("ab/", max_size=4)


@pytest.mark.slow
@given(st.lists(TEXTS, max_size=4), TEXTS)
def test_a_prefix_allows_the_keys_that_begin_with_it(reads: list[str], key: str) -> None:
    users = Users(1, (User("bob", reads=tuple(prefixes(reads))),))
    assert users.may_read("user:bob", key) == any(key.startswith(prefix) for prefix in reads)
    assert not users.may_write("user:bob", key)


@pytest.mark.parametrize(
    ("caller", "reads", "writes"),
    [
        ("", True, True),
        ("admin:anybody", True, True),
        ("user:root", True, True),
        ("user:bob", True, False),
        ("user:eve", False, False),
        ("user:", False, False),
        ("group:100", False, False),
        ("bob", False, False),
    ],
)
def test_the_rights_of_callers(caller: str, reads: bool, writes: bool) -> None:
    users = Users(3, (BOB, ROOT))
    assert users.may_read(caller, "shared/x") is reads
    assert users.may_write(caller, "shared/x") is writes
    assert users.has_all_permissions(caller) is (reads and writes)


@pytest.mark.parametrize(
    "user",
    [
        User(""),
        User("a b"),
        User("-bob"),
        User("b" * 65),
        User("bob\n"),
        User("bob", reads=tuple(map(str, range(65)))),
        User("bob", writes=("x" * 257,)),
    ],
)
def test_invalid_users(user: User) -> None:
    assert user_error(user)


def test_valid_names() -> None:
    for name in ("bob", "b", "app-1", "ci.bot", "bob@example.org", "B_9", "b" * 64):
        assert user_error(User(name)) is None


# ── in a group ─────────────────────────────────────────────────────────────────────────────────────


def put(key: str, sequence: int, verb: str = "p", value: str | None = "v") -> Operation:
    return Operation(verb, key, value, 1, sequence, sequence)


def guarded() -> Group:
    """Return a group with one shard and two users."""
    history, group = History(1), Group(1)
    history.assign(1)
    settle({1: group}, history)
    assert group.apply(AdoptUsers(CLUSTER, Users(1, (BOB, ROOT)))) == Done(True)
    return group


def by(group: Group, caller: str, operation: Operation) -> object:
    """Execute an operation in the caller's own session, and return its outcome."""
    (opened,) = group.apply(Open((0,), bytes(16), caller))
    (outcome,) = group.apply(Write((msgspec.structs.replace(operation, session=opened.value),), caller))
    return outcome


def test_rights_are_checked_where_a_command_is_applied() -> None:
    group = guarded()
    assert by(group, "user:bob", put("a/x", 1)) == Done()
    refused = by(group, "user:bob", put("shared/x", 2))
    assert isinstance(refused, ErrorOutcome) and refused.error == "NotAuthorized"
    assert "shared" not in refused.text, "refusals may be logged, so they contain no keys"
    assert by(group, "user:root", put("shared/x", 3)) == Done()
    assert by(group, "admin:alice", put("shared/y", 4)) == Done()
    assert by(group, "", put("shared/z", 5)) == Done()
    assert group.machine.query(Read(("a/x", "shared/x", "b"), "user:bob"))[:2] == (Done("v"), Done("v"))
    assert isinstance(group.machine.query(Read(("b",), "user:bob"))[0], ErrorOutcome)


def test_put_hash_needs_both_rights() -> None:
    """It returns the old value."""
    group = guarded()
    group.apply(AdoptUsers(CLUSTER, Users(2, (User("eve", writes=("a/",)),))))
    assert isinstance(by(group, "user:eve", put("a/x", 1, "h", "v")), ErrorOutcome)
    assert by(group, "user:eve", put("a/x", 2)) == Done()


def test_a_retry_of_a_refused_operation_is_refused() -> None:
    """A retry gets the first outcome, even if rights have changed since."""
    group = guarded()
    done = Operation("a", "a/x", "v", session=1, sequence=1, floor=1)
    refused = Operation("p", "b/x", "v", session=1, sequence=2, floor=1)
    first, second = by(group, "user:bob", done), by(group, "user:bob", refused)
    group.apply(AdoptUsers(CLUSTER, Users(2, (User("bob", reads=("",), writes=("b/",)),))))
    assert by(group, "user:bob", done) == first == Done()
    assert by(group, "user:bob", refused) == second
    assert group.get("a/x") == Done("v")
    assert group.get("b/x") == Done(None)
    assert isinstance(by(group, "user:bob", put("a/x", 3)), ErrorOutcome), "removed rights end with the next command"


def test_a_scan_returns_only_keys_that_the_user_may_read() -> None:
    group = guarded()
    for sequence, key in enumerate(("a/1", "b/1", "shared/1", "a/2"), 1):
        by(group, "", put(key, sequence))
    scan = Scan(0, None, 1000, "user:bob")
    assert group.machine.query(scan) == Scanned(("a/1", "a/2", "shared/1"), ("v", "v", "v"), True)
    assert group.machine.query(msgspec.structs.replace(scan, caller="user:eve")) == Scanned((), (), True)
    assert len(group.machine.query(msgspec.structs.replace(scan, caller="")).keys) == 4


def test_a_scan_skips_the_keys_that_the_user_may_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """To check a million keys one by one would block the leader for longer than an election timeout."""
    group, checked = guarded(), []
    names = [f"{prefix}{number:03d}" for prefix in ("a", "a/", "b/", "shared/", "x/") for number in range(100)]
    group.apply(Open((0,), bytes(16)))
    group.apply(Write(tuple([put(key, sequence) for sequence, key in enumerate(names, 1)])))
    may_read = Users.may_read
    monkeypatch.setattr(Users, "may_read", lambda *facts: checked.append(facts) or may_read(*facts))
    found: list[str] = []
    is_last = False
    while not is_last:
        page = group.machine.query(Scan(0, found[-1] if found else None, 100, "user:bob"))
        found, is_last = [*found, *page.keys], page.last
    assert found == [key for key in names if key.startswith(BOB.reads)]
    assert not checked


def test_only_a_newer_table_of_the_same_cluster_is_adopted() -> None:
    group = guarded()
    before = group.machine.users
    assert group.apply(AdoptUsers(CLUSTER, Users(1, ()))) == Done(False)
    assert group.apply(AdoptUsers(CLUSTER, Users(0, ()))) == Done(False)
    assert isinstance(group.apply(AdoptUsers("another", Users(9, ()))), ErrorOutcome)
    assert group.machine.users == before
    assert group.machine.tasks()[0].users == 1
    assert group.apply(AdoptUsers(CLUSTER, Users(5, ()))) == Done(True)
    assert group.machine.tasks()[0].users == 5


def test_the_table_survives_a_restart() -> None:
    group = guarded()
    digest = group.machine.digest()
    group.checkpoint()
    group.restart()
    assert group.machine.users == Users(1, (BOB, ROOT))
    assert group.machine.digest() == digest
    assert group.machine.status().users == 1


# ── in the controllers ─────────────────────────────────────────────────────────────────────────────


def test_each_change_of_the_table_raises_its_version() -> None:
    cluster = Cluster()
    assert isinstance(cluster.administer(SetUser(BOB)), Configured)
    cluster.administer(SetUser(ROOT))
    assert cluster.machine.users == Users(2, (BOB, ROOT))
    cluster.administer(SetUser(ROOT))
    cluster.administer(RemoveUser("eve"))
    assert cluster.machine.users.version == 2, "nothing changed"
    cluster.administer(RemoveUser("bob"))
    assert cluster.machine.users == Users(3, (ROOT,))
    assert cluster.machine.status().users == 3
    assert cluster.machine.query(QueryConfiguration(-1)).configuration.num == 0, "users do not change the configuration"


def test_rights_can_be_changed_without_changing_the_secret() -> None:
    cluster = Cluster()
    cluster.administer(SetUser(BOB))
    cluster.administer(SetUser(User("bob", reads=("",)), keep_secret=True))
    assert cluster.machine.users.by_name["bob"] == User("bob", reads=("",), verifier=PROOF)
    cluster.administer(SetUser(User("bob", reads=("",))))
    assert cluster.machine.users.by_name["bob"].verifier is None


def test_only_administrators_may_change_the_cluster() -> None:
    cluster = Cluster()
    cluster.administer(SetUser(BOB))
    cluster.administer(SetUser(ROOT))
    for caller in ("user:bob", "user:eve", "group:1"):
        refused = cluster.administer(join(1), caller)
        assert isinstance(refused, ErrorOutcome) and refused.error == "NotAuthorized"
    assert cluster.machine.query(QueryConfiguration(-1)).configuration.num == 0
    for caller in ("user:root", "admin:alice"):
        assert isinstance(cluster.administer(join(1), caller), Configured)
    cluster.administer(RemoveUser("root"), "user:root")
    assert isinstance(cluster.administer(join(2), "user:root"), ErrorOutcome), "a removed user has no rights"


def test_impossible_changes_are_refused() -> None:
    cluster = Cluster()
    assert isinstance(cluster.administer(SetUser(User("a b"))), ErrorOutcome)


@pytest.mark.slow
def test_the_number_of_users_is_limited() -> None:
    cluster = Cluster()
    cluster.administer(SetUser(BOB))
    cluster.administer(SetUser(ROOT))
    for number in range(user_changes.USERS_MAX - 2):
        assert isinstance(cluster.administer(SetUser(User(f"user{number}"))), Configured)
    assert isinstance(cluster.administer(SetUser(User("eve"))), ErrorOutcome)
    assert isinstance(cluster.administer(SetUser(User("bob"))), Configured), "known users can still be changed"


def test_the_size_of_the_table_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """The groups get it in one command. An old command may have made it larger."""
    cluster = Cluster()
    many = tuple([f"{number}/" * 40 for number in range(20)])
    assert isinstance(cluster.administer(SetUser(User("ann", reads=many))), Configured)
    monkeypatch.setattr(config_controller, "TABLE_BYTES_MAX", 1000)
    assert isinstance(cluster.administer(SetUser(User("bob", reads=many))), ErrorOutcome)
    assert isinstance(cluster.administer(SetUser(User("ann", reads=many[1:]))), Configured), "it becomes smaller"
    assert isinstance(cluster.administer(RemoveUser("ann")), Configured)
    assert isinstance(cluster.administer(SetUser(User("bob"))), Configured)


def test_only_servers_get_the_verifiers() -> None:
    cluster = Cluster()
    cluster.administer(SetUser(BOB))
    people = cluster.machine.query(QueryUsers())
    assert people == Users(1, (msgspec.structs.replace(BOB, verifier=None),))
    assert cluster.machine.query(QueryConfiguration(-1)).users is None
    assert cluster.machine.query(QueryConfiguration(-1, users=1)).users is None
    assert cluster.machine.query(QueryConfiguration(-1, users=0)).users == Users(1, (BOB,))


def test_the_pepper_never_changes_and_only_servers_get_it() -> None:
    """Also after a restart, and when the user with whom it was set is removed."""
    cluster = Cluster()
    for bad in (b"", b"p" * 31, b"p" * 33):
        cluster.administer(SetUser(BOB), pepper=bad)
        cluster.administer(RemoveUser("bob"))
    assert cluster.machine.users == Users(6)
    cluster.administer(SetUser(BOB), pepper=b"r" * 32)
    cluster.administer(RemoveUser("bob"))
    cluster.administer(SetUser(ROOT), pepper=b"q" * 32)
    assert cluster.machine.users == Users(9, (ROOT,), b"r" * 32)
    assert cluster.machine.query(QueryConfiguration(-1, users=0)).users.pepper == b"r" * 32
    assert cluster.machine.query(QueryUsers()).pepper == b""


def test_a_retry_at_another_server_is_the_same_request() -> None:
    """Each server adds another pepper."""
    cluster = Cluster()
    first, again = (AdminCommand(cluster.session, 1, 1, SetUser(BOB), pepper=letter * 32) for letter in (b"p", b"q"))
    assert cluster.apply(first) == cluster.apply(again)
    assert cluster.machine.users == Users(1, (BOB,), b"p" * 32)


def test_a_stored_table_without_a_pepper_can_be_read() -> None:
    old = Users(3, (BOB,)).to_json().encode()
    assert old.endswith(b',""]')
    assert msgspec.json.decode(old.removesuffix(b',""]') + b"]", type=Users) == Users(3, (BOB,))
