"""Losing access ends every waiting call and stream, on every listener, and no others.

The console is not in the table: its only stream is public, and each of its other requests checks the login.
"""

import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from tests.listeners.access.waiting_calls import ETCD, SECONDS, WAITING, Call, Node, until
from tests.listeners.etcd.etcd_server import EtcdTestServer
from tests.listeners.etcd.grpc_client import GrpcClient
from tests.support.fake_access import fake_access
from twisted_kv import Credentials
from twisted_kv.client.controller_clerk import rotate_secret
from twisted_kv.listeners import script_api
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.access.revocations import ENDED_PER_CHECK, InvalidLogin
from twisted_kv.listeners.etcd.errors import INVALID_TOKEN
from twisted_kv.state_machine.controller_commands import RotateSecret
from twisted_kv.state_machine.users import PreviousSecret, User, Users
from twisted_kv.transport import scram

OLD, NEW = (scram.make_verifier(secret, bytes(16)) for secret in ("old", "new"))
HOST = "host-a"


def prefixes(user: str) -> list[str]:
    return [f"{space}{user}/" for space in ("", ETCD, "redis:", "{redis:channels}")]


async def set_user(node: Node, user: str, **changed: Any) -> None:
    await node.admin.set_user(user, **{"reads": prefixes(user), "writes": prefixes(user), "verifier": OLD} | changed)
    await node.wait_for_users()


async def expire_password(node: Node, user: str) -> None:
    """The user table does not change when a grace period ends."""
    await rotate_secret(node.admin, RotateSecret(user, NEW, 3600), SECONDS)
    await node.wait_for_users()
    node.setup.access.revocations.check()
    node.setup.access.wall_time = lambda: time.time() + 3601


async def revoke_certificate(node: Node, user: str) -> None:
    node.server.revoke([user.removeprefix("host-")])


LOSSES = {
    "password replaced": ("bob", "rw", lambda node, user: set_user(node, user, verifier=NEW)),
    "password expired": ("bob", "rw", expire_password),
    "user removed": ("bob", "rw", lambda node, user: node.admin.remove_user(user)),
    "user with a certificate removed": (HOST, "rw", lambda node, user: node.admin.remove_user(user)),
    "certificate revoked": (HOST, "rw", revoke_certificate),
    "read permission removed": ("bob", "r", lambda node, user: set_user(node, user, reads=["other/"])),
    "write permission removed": ("bob", "w", lambda node, user: set_user(node, user, writes=["other/"])),
    "other permission added": ("bob", "", lambda node, user: set_user(node, user, reads=[*prefixes(user), "other/"])),
}
"""Name → the user, the permissions that are lost, and the function that takes them away."""


@pytest_twisted.async_yield_fixture()
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(script_api, "WATCH_SECONDS", 10 * SECONDS)
    made = Node(tmp_path)
    await made.start()
    yield made
    await made.stop()


async def start_all(node: Node, user: str) -> dict[str, Call]:
    await set_user(node, user)
    password = Credentials(node.certificates.ca, user=user, secret="old")
    credentials = node.certificates.of(f"client/{user}") if user == HOST else password
    return {kind: await waiting.start(node, credentials, f"{user}/{kind}") for kind, waiting in WAITING.items()}


async def wake_all(node: Node, user: str) -> None:
    for kind, waiting in WAITING.items():
        if waiting.wake is not None:
            await waiting.wake(node, f"{user}/{kind}", "new-value")


def failed(calls: dict[str, Call]) -> set[str]:
    return {kind for kind, call in calls.items() if call.has_failed}


async def check_served(node: Node, user: str, calls: dict[str, Call]) -> None:
    """The calls are still waiting, and get the changes for which they wait."""
    assert not failed(calls)
    before = {kind: call.received for kind, call in calls.items() if WAITING[kind].wake}
    await wake_all(node, user)
    await until(lambda: all(calls[kind].received != received for kind, received in before.items()))
    assert not failed(calls)


@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES)
@pytest_twisted.ensureDeferred
async def test_losing_access_ends_the_waiting_calls_that_need_it(node: Node, loss: str) -> None:
    user, lost, revoke = LOSSES[loss]
    calls, others = await start_all(node, user), await start_all(node, "eve")
    assert not failed(calls)
    await revoke(node, user)
    expected = {kind for kind, waiting in WAITING.items() if {*waiting.needs} & {*lost}}
    with suppress(AssertionError):
        await until(lambda: failed(calls) >= expected)
    node.setup.access.revocations.check()
    assert failed(calls) == expected
    await check_served(node, "eve", others)
    await check_served(node, user, {kind: call for kind, call in calls.items() if kind not in expected})


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_a_revoked_password_receives_nothing_before_the_next_check(node: Node) -> None:
    calls, others = await start_all(node, "bob"), await start_all(node, "eve")
    before = {kind: call.received for kind, call in calls.items()}
    node.setup._access_checks.stop()
    await set_user(node, "bob", verifier=NEW)
    await wake_all(node, "bob")
    await check_served(node, "eve", others)
    for kind, call in calls.items():
        new = call.received.removeprefix(before[kind])
        assert not new or (INVALID_TOKEN[1].encode() in new and b'"result"' not in new), kind


def test_a_grpc_request_that_arrives_long_after_its_headers_needs_a_valid_login() -> None:
    server = EtcdTestServer(User("bob", admin=True, verifier=OLD), is_closed=True)
    client = GrpcClient(server)
    call = client.begin("Range", {"token": client.ask("Authenticate", name="bob", password="old")["token"]})
    client.exchange()
    server.users = Users(2, (User("bob", admin=True, verifier=NEW),))
    assert call.send({"key": b"k"}, ends=True).take() == [] and call.status == INVALID_TOKEN
    server.close()


def test_many_calls_end_over_several_checks_but_not_before_the_grace_period_ends() -> None:
    users = Users(2, (User("bob", verifier=NEW),), b"", (PreviousSecret("bob", OLD, 100.0),))
    clock, ended = Clock(), []
    access = fake_access(clock, lambda: users)
    access.wall_time = clock.seconds
    for _ in range(ENDED_PER_CHECK + 1):
        call = access.revocations.guard(Login("user:bob", OLD), Deferred())
        call.addErrback(lambda failure: ended.append(failure.trap(InvalidLogin)))
    counts = []
    for seconds in (99, 1, 0):
        clock.advance(seconds)
        access.revocations.check()
        counts.append(len(ended))
    assert counts == [0, ENDED_PER_CHECK, ENDED_PER_CHECK + 1]
    assert not access.revocations._holders
