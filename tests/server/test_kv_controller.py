from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.server import controller
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.directory import ReplicaDirectory

PEERS = {1: "tcp:a:1", 2: "tcp:b:1", 3: "tcp:c:1"}


class FakeParts:
    """A network, a member and a client in one."""

    replica = security = None
    peers = PEERS

    def __init__(self) -> None:
        self.handlers = {"ctl_query": succeed}
        self.plain: dict[str, Any] = {}

    def listen(
        self, endpoint: str, handlers: object, plain: dict[str, Any], authenticate: object = None
    ) -> Deferred[FakeParts]:
        self.endpoint, self.plain = endpoint, plain
        return succeed(self)

    def getHost(self) -> None: ...

    def overview(self) -> None: ...

    def add_to(self, status: Any) -> Any:
        return status

    def start(self) -> Deferred[None]:
        return succeed(None)


def test_the_parts_of_a_controller_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has the plain calls join leave move readdress query status, through a client of all controllers."""
    parts = FakeParts()
    made: list[object] = []
    opened: list[ReplicaDirectory] = []

    failures: list[Failure] = []
    monkeypatch.setattr("twisted_kv.server.common_setup.make_network", lambda *args: parts)
    monkeypatch.setattr(
        controller, "make_controller", lambda *args: made.append(args[:4]) or opened.append(args[4]) or parts
    )
    monkeypatch.setattr(controller, "make_arranger", lambda *args: parts)
    monkeypatch.setattr(
        "twisted_kv.server.server_clients.ControllerClerk",
        lambda known, clock, _, network, __, caller, ___: made.append((tuple(known), clock, network, caller)) or parts,
    )
    settings = Settings("controller", tmp_path / "d", "tcp:0:interface=127.0.0.1", node=2, peers=PEERS)
    clock = Clock()
    server = controller.controller_server(settings, clock, failures.append)
    assert made == []
    assert server.start().called
    assert parts.endpoint == settings.listen
    assert parts.plain.keys() == {"join", "leave", "move", "readdress", "query", "status", "report_backups"}
    assert made == [(settings, clock, parts, failures.append), (tuple(PEERS.values()), clock, parts, "")]
    [directory] = opened
    assert directory.path == str(settings.data)
    directory.close()


def test_a_controller_that_is_added_to_others_gets_their_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Scripts can use it without a restart."""
    parts = FakeParts()
    parts.peers = {}
    opened: list[ReplicaDirectory] = []
    monkeypatch.setattr("twisted_kv.server.common_setup.make_network", lambda *args: parts)
    monkeypatch.setattr(controller, "make_controller", lambda *args: opened.append(args[4]) or parts)
    monkeypatch.setattr(controller, "make_arranger", lambda *args: parts)
    monkeypatch.setattr("twisted_kv.server.server_clients.ControllerClerk", lambda *args: parts)
    settings = Settings("controller", tmp_path / "d", "tcp:0:interface=127.0.0.1", node=4, joins=True)
    controller.controller_server(settings, Clock(), lambda failure: None).start()
    assert parts.plain.keys() == {"status", "report_backups"}
    parts.peers = PEERS
    assert parts.plain.keys() == {"join", "leave", "move", "readdress", "query", "status", "report_backups"}
    assert parts.plain.get("query") is not None
    opened[0].close()
