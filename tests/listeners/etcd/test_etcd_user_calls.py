"""Users and roles of etcd in our table of users."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient
from twisted_kv.errors import Unavailable
from twisted_kv.state_machine.users import OutdatedUsers, User
from twisted_kv.transport import scram

ROOT = User("root", admin=True, verifier=scram.make_verifier("right", bytes(16), 2))
JOBS, LOGS = {"key": b"job/", "range_end": b"job0"}, {"key": b"log/", "range_end": b"log0"}
DENIED = (7, "etcdserver: permission denied")


def log_in(server: EtcdTestServer, name: str, password: str = "right") -> GrpcClient:
    return GrpcClient(server, token=GrpcClient(server).ask("Authenticate", name=name, password=password)["token"])


def change(client: GrpcClient, method: str, /, **fields: Any) -> None:
    answer = client.ask(method, **fields)
    assert isinstance(answer, dict), answer


@pytest.fixture
def root(monkeypatch: pytest.MonkeyPatch) -> Iterator[GrpcClient]:
    """An administrator. The user ann has the role workers, which may read and write jobs."""
    make_verifier = scram.make_verifier
    monkeypatch.setattr(scram, "make_verifier", lambda secret, salt: make_verifier(secret, salt, 2))
    server = EtcdTestServer(ROOT, is_closed=True)
    client = log_in(server, "root")
    change(client, "UserAdd", name="ann", password="right")
    change(client, "RoleAdd", name="workers")
    change(client, "UserGrantRole", user="ann", role="workers")
    change(client, "RoleGrantPermission", name="workers", perm={"permType": "READWRITE", **JOBS})
    yield client
    server.close()


def rights(root: GrpcClient) -> tuple[bool, ...]:
    """Return whether ann can read and write jobs."""
    ann = log_in(root.server, "ann")
    return tuple(ann.ask(method, key=b"job/1") != DENIED for method in ("Range", "Put"))


def test_what_was_set_is_shown(root: GrpcClient) -> None:
    change(root, "RoleGrantPermission", name="workers", perm={"key": b"\0", "range_end": b"\0"})
    change(root, "RoleGrantPermission", name="workers", perm={"permType": "WRITE", **LOGS})
    everything = {"key": b"\0", "range_end": b"\0"}
    assert root.ask("RoleGet", role="workers")["perm"] == [everything, {"permType": 2, **JOBS}, {"permType": 1, **LOGS}]
    assert root.ask("UserList")["users"] == ["ann", "root"] and root.ask("RoleList")["roles"] == ["root", "workers"]
    assert [root.ask("UserGet", name=name)["roles"] for name in ("ann", "root")] == [["workers"], ["root"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "fields", "left"),
    [
        ("RoleGrantPermission", {"name": "workers", "perm": JOBS}, (True, False)),
        ("RoleRevokePermission", {"role": "workers", **JOBS}, (False, False)),
        ("UserRevokeRole", {"name": "ann", "role": "workers"}, (False, False)),
        ("RoleDelete", {"role": "workers"}, (False, False)),
    ],
)
@pytest.mark.parametrize("failing", [0, 1, 9])
def test_rights_are_revoked(root: GrpcClient, method: str, fields: Any, left: Any, failing: int) -> None:
    """Also if a step of the call fails, and the client repeats it."""
    assert rights(root) == (True, True)
    root.server.admin.errors = {failing: Unavailable("no leader")}
    if root.ask(method, **fields) == (14, "etcdserver: request timed out"):
        change(root, method, **fields)
    assert rights(root) == left


def test_rights_from_elsewhere_are_kept(root: GrpcClient) -> None:
    server = root.server
    server.admin.set_user("ann", reads=(*server.users.by_name["ann"].reads, "native/"), keep_secret=True)
    change(root, "RoleAdd", name="readers")
    change(root, "RoleGrantPermission", name="readers", perm=JOBS)
    change(root, "UserGrantRole", user="ann", role="readers")
    change(root, "RoleDelete", role="workers")
    assert server.users.by_name["ann"].reads == ("native/", "{etcd-role}readers", "{etcd:default}job/")


def test_secrets_and_administrators(root: GrpcClient) -> None:
    change(root, "UserChangePassword", name="ann", password="new")
    ann = log_in(root.server, "ann", "new")
    assert ann.ask("UserGrantRole", user="ann", role="root") == DENIED
    change(root, "UserGrantRole", user="ann", role="root")
    change(ann, "UserAdd", name="bob", password="ignored", options={"no_password": True})
    assert root.server.users.by_name["bob"] == User("bob") and root.server.admin.caller == "user:ann"
    change(root, "UserRevokeRole", name="ann", role="root")
    assert ann.ask("UserDelete", name="bob") == DENIED
    change(root, "UserDelete", name="ann")
    assert ann.ask("Range", key=b"job/1") == (16, "etcdserver: invalid auth token")


@pytest.mark.parametrize(
    ("method", "fields", "text"),
    [
        ("UserAdd", {"name": "ann"}, "user name already exists"),
        ("UserAdd", {"name": "x@role"}, "are those of roles"),
        ("UserAdd", {"name": "x", "hashedPassword": "x"}, "not its hash"),
        ("UserAdd", {"name": "x", "password": "x" * 1025}, "at most 1024"),
        ("UserChangePassword", {"name": "workers@role", "password": "x"}, "user name not found"),
        ("UserGrantRole", {"user": "ann", "role": "x"}, "role name not found"),
        ("UserRevokeRole", {"name": "ann", "role": "root"}, "role is not granted to the user"),
        ("RoleAdd", {"name": "workers"}, "role name already exists"),
        ("RoleDelete", {"role": "root"}, "invalid auth management"),
        ("RoleGrantPermission", {"name": "workers", "perm": {"key": b"one"}}, "for prefixes only"),
        ("RoleGrantPermission", {"name": "workers", "perm": {"key": b"a", "range_end": b"\0"}}, "for prefixes only"),
        ("RoleGrantPermission", {"name": "workers"}, "for prefixes only"),
        ("RoleRevokePermission", {"role": "workers", **LOGS}, "permission is not granted to the role"),
        ("AuthDisable", {}, "if its servers have certificates"),
    ],
)
def test_refusals_change_nothing(root: GrpcClient, method: str, fields: Any, text: str) -> None:
    before = root.server.users
    assert text in root.ask(method, **fields)[1]
    assert root.server.users is before


def test_a_table_that_may_be_old_is_not_changed(root: GrpcClient) -> None:
    """Rights that were revoked since would be written again."""
    root.server.users = OutdatedUsers(1, root.server.users.users)
    assert root.ask("UserGrantRole", user="ann", role="root") == (14, "etcdserver: no leader")


def test_a_member_of_a_group_only_shows_users(root: GrpcClient) -> None:
    server = root.server
    server.http.disconnect()
    server.http.connect(server.clerk_of)
    root = log_in(server, "root")
    assert root.ask("UserList")["users"] == ["ann", "root"]
    assert root.ask("UserDelete", name="ann")[1].endswith("use twisted-kv user set")


def test_users_can_be_prepared_without_authentication(client: GrpcClient) -> None:
    change(client, "UserAdd", name="ann")
    assert client.ask("UserList")["users"] == ["ann"]
    assert client.ask("AuthEnable")[0] == 12
