from types import SimpleNamespace
from typing import Any

import pytest

from twisted_kv._version import __version__, is_compiled
from twisted_kv.operations.cluster_status.member_status import controller_status, group_loads
from twisted_kv.operations.cluster_status.report import ConfigurationStatus
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.group.shard_group import GroupMachine, ShardStats

HERE = GroupEntry(100, 2, ("tcp:a:1",))
LEFT = GroupEntry(101, 1, ("tcp:b:1",))
BACK = GroupEntry(100, 1, ("tcp:old:1",))


class Answer:
    claimed_by = ""
    configuration = Configuration(
        num=3,
        shards=(100, 100, 0, 0),
        members=(HERE,),
        holders=(ShardOwner(100, 2, 3), ShardOwner(100, 2, 3), ShardOwner(101, 1, 1), None),
        sources=(ShardOwner(101, 1, 1), None, None, None),
        former=(BACK, LEFT, GroupEntry(102, 1, ("tcp:long-gone:1",))),
    )


class FakeMember:
    machine: Any

    def __init__(self) -> None:
        self.peers = {1: "tcp:c:1", 2: "tcp:d:1"}
        self.machine = self
        self.queries: list[int] = []

    def query(self, query: Any) -> Answer:
        self.queries.append(query.num)
        return Answer()

    def status(self) -> ReplicaStatus:
        return ReplicaStatus(node=2, role="leader")


def test_a_controller_reports_its_newest_configuration() -> None:
    """It includes groups that left, while they may hold data."""
    member = FakeMember()
    assert controller_status(member).set_fields() == {
        "node": 2,
        "role": "leader",
        "config": ConfigurationStatus(3, [100, 100, 0, 0], {100: ["tcp:a:1"]}),
        "former": {101: ["tcp:b:1"]},
        "earlier": {102: ["tcp:long-gone:1"]},
        "keepers": [101],
        "peers": {1: "tcp:c:1", 2: "tcp:d:1"},
        "version": __version__,
    } | ({"compiled": True} if is_compiled() else {})
    assert member.queries == [-1, LEFT.joined, 1]


def test_a_member_of_a_group_reports_the_load_of_each_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    member = FakeMember()
    member.machine = GroupMachine(100)
    member.stats = Stats()
    member.meter = SimpleNamespace(slow_calls=lambda now: [{"ms": 200.0, "user": "user:ann", "key": "secret"}])
    assert group_loads(member, float)["loads"] == []
    loads = [ShardStats(3, 1, 10, 5, 6), ShardStats(4, 2, 20, 7, 8)]
    monkeypatch.setattr(GroupMachine, "loads", lambda self: loads)
    loads_and_slow = group_loads(member, float)
    assert loads_and_slow.pop("requests")["errors"] == member.stats.errors
    assert loads_and_slow == {"loads": [3, 1, 10, 5, 6, 4, 2, 20, 7, 8], "slow": [{"ms": 200.0}]}
