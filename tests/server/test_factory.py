from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.errors import StartRefused
from twisted_kv.replica.handlers.controller_handlers import FORWARDED
from twisted_kv.server import factory
from twisted_kv.server.factory import CORES, fresh_random, make_controller, make_group_member
from twisted_kv.settings.server_settings import Settings
from twisted_kv.storage.disk_executor import DirectDisk
from twisted_kv.transport import protocol


class Disk(DirectDisk):
    """Counts how often it was closed."""

    closed = 0

    def close(self) -> Deferred[None]:
        type(self).closed += 1
        return succeed(None)


@pytest.fixture(autouse=True)
def inline_disks(monkeypatch: pytest.MonkeyPatch) -> None:
    Disk.closed = 0
    monkeypatch.setattr(factory, "choose_disks", lambda path, reactor, count: tuple(Disk() for _ in range(count)))


def settings(kind: Any, data: Path, **changes: Any) -> Settings:
    given = {"node": 1, "peers": MappingProxyType({1: "tcp:a:1"}), "gid": 7 if kind == "group" else 0} | changes
    return Settings(kind, data, "tcp:0", controllers=("tcp:c:1",), **given)


ASSEMBLE = {"controller": make_controller, "group": make_group_member}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["controller", "group"])
def test_a_single_member_forms_and_leads(kind: str, tmp_path: Path) -> None:
    """A group may have a single member."""
    clock = Clock()
    failures: list[Failure] = []
    member = ASSEMBLE[kind](settings(kind, tmp_path / "d"), clock, ScriptedNetwork(), failures.append)
    started = member.start()
    clock.pump([0.05] * 60)
    assert started.called
    assert failures == []
    status = member.status()
    assert (status.kind, status.role, status.leader, status.voter) == (kind, "leader", 1, True)
    stopped = member.stop()
    clock.pump([0.05] * 10)
    assert stopped.called
    assert Disk.closed == 2
    assert clock.getDelayedCalls() == []


def test_handlers_of_each_kind(tmp_path: Path) -> None:
    """A controller has no handler for data, a group none for configurations."""
    peers = {
        protocol.PEER_HELLO,
        protocol.PEER_STEP,
        protocol.PEER_ROWS,
        protocol.ADM_MEMBERS,
        protocol.WHO,
        protocol.FIND_LEADER,
        protocol.RELAY,
    }
    controller = make_controller(
        settings("controller", tmp_path / "c"), Clock(), ScriptedNetwork(), lambda failure: None
    )
    group = make_group_member(settings("group", tmp_path / "g"), Clock(), ScriptedNetwork(), lambda failure: None)
    try:
        client_verbs = {
            protocol.CTL_ENROLL,
            protocol.CTL_CHANGE,
            protocol.CTL_QUERY,
            protocol.CTL_CLAIM,
            protocol.CTL_END_EPOCH,
            protocol.CTL_USERS,
            protocol.CTL_AUDIT,
        }
        forwarded = {FORWARDED + verb for verb in client_verbs | {protocol.CTL_NEXT}}
        assert controller.handlers.keys() - peers == client_verbs | forwarded | {protocol.CTL_NEXT}
        assert group.handlers.keys() - peers == {
            protocol.ADM_LOAD,
            protocol.KV_WRITE,
            protocol.KV_READ,
            protocol.KV_OPEN,
            protocol.KV_CLOSE,
            protocol.KV_SCAN,
            protocol.KV_WATCH,
            protocol.KV_CONTROLLERS,
            protocol.SHARD_PULL,
            protocol.SHARD_DROP,
            protocol.SHARD_LOCK,
            protocol.SHARD_FINISH,
            protocol.SHARD_ASK,
            protocol.SHARD_USAGE,
            protocol.KV_WAIT,
            protocol.ADM_JOURNAL,
            protocol.ADM_PAUSE,
            protocol.ADM_CUT,
            protocol.ADM_ROWS,
            protocol.ADM_REVISIONS,
            protocol.ADM_DIGESTS,
            protocol.PEER_DIGESTS,
            protocol.PEER_VERDICT,
            protocol.PEER_INDEX,
        }
    finally:
        controller.stop()
        group.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes", "line"),
    [
        ("group", {"node": 2, "peers": {2: "tcp:a:1"}}, "node 1, not 2"),
        ("group", {"gid": 8}, "gid 7, not 8"),
        ("controller", {}, "kind group, not controller"),
    ],
)
def test_the_directory_of_another_replica_is_refused(
    kind: str, changes: dict[str, Any], line: str, tmp_path: Path
) -> None:
    """The error is one line, and its owner can open the directory afterwards."""
    owner = settings("group", tmp_path / "d")
    make_group_member(owner, Clock(), ScriptedNetwork(), lambda failure: None).stop()
    with pytest.raises(StartRefused, match=line):
        ASSEMBLE[kind](settings(kind, tmp_path / "d", **changes), Clock(), ScriptedNetwork(), lambda failure: None)
    make_group_member(owner, Clock(), ScriptedNetwork(), lambda failure: None).stop()


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    member = make_group_member(settings("group", tmp_path / "d"), Clock(), ScriptedNetwork(), lambda failure: None)
    try:
        with pytest.raises(StartRefused, match="in use"):
            make_group_member(settings("group", tmp_path / "d"), Clock(), ScriptedNetwork(), lambda failure: None)
    finally:
        member.stop()


def test_kinds_of_consensus() -> None:
    assert CORES.keys() == {"raft", "paxos"}


def test_every_process_has_another_random_seed() -> None:
    """Servers with the same ids would get the answers of each other."""
    assert fresh_random().getrandbits(128) != fresh_random().getrandbits(128)
