from pathlib import Path
from typing import Any

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from tests.support.fake_access import fake_access
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.listeners.access import client_cache
from twisted_kv.listeners.etcd.members import MemberList, Registration
from twisted_kv.server.common_setup import CommonSetup
from twisted_kv.server.etcd_setup import EtcdSetup
from twisted_kv.server.server_clients import ServerClients
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.commands import ShardPosition


class FakeServer:
    def __init__(self, events: list[str], error: Exception | None = None) -> None:
        self.events = events
        self.error = error
        self.clerk_of: Any = None

    def listen(self, port: Any = None) -> Deferred[None]:
        self.events.append("listen")
        return succeed(None) if self.error is None else fail(self.error)

    def connect(self, clerk_of: Any, admin_of: Any, members: Any) -> None:
        self.clerk_of, self.admin_of, self.members = clerk_of, admin_of, members

    def getHost(self) -> IPv4Address:
        return IPv4Address("TCP", "0.0.0.0", 2379)

    def disconnect(self) -> None:
        self.events.append("disconnect")

    def close(self) -> Deferred[None]:
        self.events.append("close")
        return succeed(None)


def connected(
    path: Path, server: FakeServer, kind: Any = "group", security: Any = None, own: str | None = None
) -> EtcdSetup:
    settings = Settings(kind, path, "tcp:0", etcd="tcp:0")
    setup = EtcdSetup(settings, Clock(), security, fake_access(Clock(), has_tls=False))
    setup.server = server  # type: ignore[assignment]
    setup.connect(ServerClients(Clock(), ScriptedNetwork(), lambda: ("tcp:c:1",)), own)  # type: ignore[arg-type]
    return setup


def test_without_the_options_there_are_no_front_ends(tmp_path: Path) -> None:
    setup = CommonSetup(Settings("group", tmp_path, "tcp:0"), Clock(), lambda failure: None)
    assert setup.front_ends == []
    assert setup.listen(None).called and setup.drain().called and setup.close().called


def test_each_user_has_a_clerk_and_all_are_closed(tmp_path: Path) -> None:
    """First the calls end, so that their clients get answers."""
    events: list[str] = []
    server = FakeServer(events)
    setup = connected(tmp_path, server)
    bob, eve = server.clerk_of("user:bob"), server.clerk_of("user:eve")
    assert (bob.caller, eve.caller) == ("user:bob", "user:eve") and server.clerk_of("user:bob") is bob
    assert setup.close().called
    assert bob.is_closed and eve.is_closed
    assert events == ["disconnect", "close"]


@pytest.mark.parametrize(("kind", "security"), [("group", None), ("node", object()), ("group", object())])
def test_users_are_changed_where_the_controllers_accept_it(tmp_path: Path, kind: Any, security: Any) -> None:
    server = FakeServer([])
    connected(tmp_path, server, kind, security)
    assert (server.admin_of is None) == (kind == "group" and security is not None)


def test_a_clerk_whose_user_waits_for_changes_stays_open(tmp_path: Path) -> None:
    """Otherwise the watches of a user would end, and his places in queues for locks, because of other users."""
    server = FakeServer([])
    setup = connected(tmp_path, server)
    bob = server.clerk_of("user:bob")
    bob.watch_requests.wait({0: ShardPosition(0, 7)}, ("k", None), lambda answer: False)
    eve = server.clerk_of("user:eve")
    for number in range(client_cache.CALLERS_MAX - 1):
        server.clerk_of(f"user:{number}")
    assert eve.is_closed and not bob.is_closed
    setup.close()


def test_listeners_on_all_interfaces_register_the_names_of_their_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    registered: dict[str, Registration] = {}
    monkeypatch.setattr(MemberList, "register", lambda members, own, _: registered.update({members.name: own}))
    for own, security in ((None, None), ("tcp:kv1:7000", None), ("tls:kv2:7000", object()), ("tcp:[::1]:7000", None)):
        connected(tmp_path, FakeServer([]), "group", security, own)
    assert [*registered.values()] == [
        Registration("http://kv1:2379", "kv1"),
        Registration("https://kv2:2379", "kv2"),
        Registration("http://[::1]:2379"),
    ]


def test_several_listeners_start_and_stop_together(tmp_path: Path) -> None:
    events: list[str] = []
    listeners = CommonSetup(Settings("group", tmp_path, "tcp:0"), Clock(), lambda failure: None)
    listeners.web = FakeServer(events, OSError("in use"))
    listeners.front_ends = [FakeServer(events), FakeServer(events)]
    failures: list[Any] = []
    listeners.listen(None).addErrback(failures.append)
    assert failures[0].check(OSError)
    assert listeners.close().called
    assert events[-3:] == ["close"] * 3
