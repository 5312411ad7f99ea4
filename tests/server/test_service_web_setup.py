import builtins
import sys
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from tests.support.fake_access import fake_access
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.server.common_setup import CommonSetup
from twisted_kv.server.web_setup import WebSetup
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.web.monitor import other_servers
from twisted_kv.web.server import controllers_of

LISTEN = "tcp:0:interface=127.0.0.1"
OPEN = fake_access(Clock(), has_tls=False)
PEERS = MappingProxyType({1: "tcp:a:1", 2: "tcp:b:1"})


class FakeWebServer:
    def __init__(self) -> None:
        self.shown: list[Any] = []

    def set_view(self, server: Any, keys: Any, names: Any, readers: Any) -> None:
        self.server, self.shown = server, list(server.members)
        self.keys, self.names, self.readers = keys, names, readers

    def listen(self) -> Deferred[None]:
        return succeed(None)

    def close(self) -> Deferred[None]:
        return succeed(None)


class Member:
    replica = None

    def __init__(self, machine: Any, peers: Mapping[int, str] = PEERS) -> None:
        self.machine = machine
        self.peers = dict(peers)


def test_the_web_server_gets_the_members(tmp_path: Path) -> None:
    setup, web = WebSetup(None, Clock(), ScriptedNetwork(), OPEN), FakeWebServer()  # type: ignore[arg-type]
    setup._web_server = web  # type: ignore[assignment]
    group = Settings("group", tmp_path, LISTEN, 1, PEERS, ("tcp:k:1",), 100)
    controller = Settings("controller", tmp_path, LISTEN, 2, PEERS)
    setup.set_members(None, (controller, Member(ControllerMachine())), (group, Member(GroupMachine(100))))  # type: ignore
    first, second = web.shown
    assert (first.kind, first.gid, first.node, dict(first.peers)) == ("controller", 0, 2, {1: "tcp:a:1"})
    assert (second.kind, second.gid, second.node, dict(second.peers)) == ("group", 100, 1, {2: "tcp:b:1"})
    assert (list(second.controllers), list(first.loads()), second.loads()) == (["tcp:k:1"], [], [])


def test_a_controller_that_joins_follows_the_members(tmp_path: Path) -> None:
    """It knows none until it is added; changes in the console are refused meanwhile."""
    setup, web = WebSetup(None, Clock(), ScriptedNetwork(), OPEN), FakeWebServer()  # type: ignore[arg-type]
    setup._web_server = web  # type: ignore[assignment]
    member = Member(ControllerMachine(), {})
    setup.set_members(None, (Settings("controller", tmp_path, LISTEN, 4, joins=True), member))  # type: ignore[arg-type]
    [view] = web.shown
    assert controllers_of(web.server) == []
    with pytest.raises(Unavailable, match="waits until it is added"):
        web.names("user:root")
    member.peers |= {1: "tcp:a:1", 4: "tcp:d:1"}
    assert web.names("user:root").keys() == {"query", "move", "leave", "servers", "change_servers"}
    assert (controllers_of(web.server), other_servers([view])) == (["tcp:a:1", "tcp:d:1"], {"tcp:a:1"})
    assert setup.close().called


@pytest.mark.parametrize(
    ("listen", "has_tls", "kind", "is_open", "allows_changes", "shows_keys"),
    [
        (LISTEN, False, "controller", True, True, True),
        (LISTEN, False, "group", True, True, True),
        ("tcp:0", False, "controller", False, True, False),
        ("tcp:0", False, "group", False, False, False),
        (LISTEN, True, "controller", False, True, False),
        ("tcp:0", True, "controller", False, True, False),
        (LISTEN, True, "group", False, False, True),
    ],
)
def test_who_may_log_in_to_the_console(
    tmp_path: Path,
    listen: str,
    has_tls: bool,
    kind: Any,
    is_open: bool,
    allows_changes: bool,
    shows_keys: bool,
) -> None:
    """Without TLS, all users of this machine. With TLS, controllers make changes, and groups show keys."""
    setup, web = WebSetup(None, Clock(), ScriptedNetwork(), OPEN), FakeWebServer()  # type: ignore[arg-type]
    setup._web_server, setup._endpoint = web, listen  # type: ignore[assignment]
    setup._access = fake_access(Clock(), has_tls=has_tls)
    machine = GroupMachine(100) if kind == "group" else ControllerMachine()
    is_group = kind == "group"
    settings = Settings(kind, tmp_path, LISTEN, 1, PEERS, ("tcp:k:1",) if is_group else (), 100 if is_group else 0)
    setup.set_members(None, (settings, Member(machine)))  # type: ignore[arg-type]
    assert (web.keys.is_open, web.keys.allows_changes, web.keys.shows_keys) == (is_open, allows_changes, shows_keys)
    assert web.names("user:root").keys() == {"query", "move", "leave", "servers", "change_servers"}
    assert web.readers("user:root").keys() == {"page", "queues", "entry", "failed", "retry", "cancel"}
    assert setup.close().called


def test_without_the_option_nothing_is_observed(tmp_path: Path) -> None:
    settings, member = Settings("group", tmp_path, LISTEN), Member(GroupMachine(100))
    setup = CommonSetup(settings, Clock(), lambda failure: None)
    setup.observe(None, (settings, member))  # type: ignore[arg-type]
    assert setup.web is None
    assert setup.listen(None).called and setup.close().called


def test_without_the_library_the_start_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says how to install it. Servers without --web do not need it."""
    real = builtins.__import__

    def without(name: str, *args: Any, **kwargs: Any) -> Any:
        if name.partition(".")[0] == "prometheus_client":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return real(name, *args, **kwargs)

    for name in [name for name in sys.modules if name.startswith(("prometheus_client", "twisted_kv.web"))]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(StartRefused, match=r"pip install 'twisted-kv\[metrics\]'"):
        WebSetup(LISTEN, Clock(), ScriptedNetwork(), OPEN)  # type: ignore[arg-type]
