from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv._version import __version__, is_compiled
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.server import group
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.storage.directory import ReplicaDirectory


class FakeParts:
    """A network, a member and a client in one."""

    replica = security = None

    def __init__(self) -> None:
        self.handlers = {"kv_write": succeed}
        self.machine = GroupMachine(7)
        self.plain: dict[str, Any] = {}
        self.peers = {2: "tcp:b:1"}
        self.router = self

    def listen(
        self, endpoint: str, handlers: object, plain: dict[str, Any], authenticate: object = None
    ) -> Deferred[FakeParts]:
        self.plain = plain
        return succeed(self)

    def getHost(self) -> None: ...

    def start(self) -> Deferred[None]:
        return succeed(None)

    def status(self) -> ReplicaStatus:
        return ReplicaStatus(kind="group", node=2)


def test_the_parts_of_a_group_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has the plain calls for keys, status and loads, through a client of the controllers."""
    parts = FakeParts()
    made: list[object] = []
    opened: list[ReplicaDirectory] = []

    failures: list[Failure] = []
    monkeypatch.setattr("twisted_kv.server.common_setup.make_network", lambda *args: parts)
    monkeypatch.setattr(
        group, "make_group_member", lambda *args: made.append(args[:4]) or opened.append(args[4]) or parts
    )
    monkeypatch.setattr(
        "twisted_kv.server.server_clients.Clerk",
        lambda known, clock, _, network, caller, __: made.append((tuple(known), clock, network, caller)) or parts,
    )
    settings = Settings("group", tmp_path / "d", "tcp:0", gid=7, node=2, peers={2: "tcp:b:1"}, controllers=("tcp:c:1",))
    clock = Clock()
    group.group_server(settings, clock, failures.append).start()
    others = "get entry items watch transact status loads activity time"
    assert parts.plain.keys() == {*OPERATION_NAMES.values(), *others.split()}
    own = {"node": 2, "peers": parts.peers, "version": __version__, "compiled": is_compiled(), "stall_ms": 0.0}
    assert parts.plain["status"]().items() >= own.items()
    assert made == [(settings, clock, parts, failures.append), (("tcp:c:1",), clock, parts, "")]
    [directory] = opened
    assert directory.path == str(settings.data)
    directory.close()
