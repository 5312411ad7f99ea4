"""Changes of servers that were requested in the console; the leader of the group is a fake one."""

from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.logger import LogEvent, globalLogPublisher

from twisted_kv.client.controller_clerk import Owner
from twisted_kv.errors import BadRequest
from twisted_kv.operations.admin.member_admin import RETRY_SECONDS
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.members import GroupMember, ServerChange, encode_report, formed_members, report_of
from twisted_kv.transport.protocol import CHANGE_MEMBERS, Iam
from twisted_kv.web import server_changes
from twisted_kv.web.server_changes import ServerChanges


class Cluster:
    """Group 7 with three servers. A new server copies the data until ``has_caught_up``."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.members = formed_members({1: "a", 2: "b", 3: "c"}, {node: f"e{node}" for node in (1, 2, 3)})
        self.endpoints: tuple[str, ...] = ("e1", "e2", "e3")
        self.has_caught_up = False

    def owner(self, gid: int, *, timeout: float) -> Deferred[Owner]:
        return succeed(Owner("ours", "x", self.endpoints))

    def probe(self, endpoints: Any, *, timeout: float) -> Deferred[dict[str, Iam | None]]:
        return succeed({endpoint: Iam(7, int(endpoint[1:]), "x") for endpoint in endpoints})

    def readdress(self, gid: int, endpoints: Any, *, timeout: float) -> Deferred[Any]:
        self.earlier, self.endpoints = self.endpoints, tuple(endpoints)
        return succeed(Configuration(2))

    def query(self, num: int, *, timeout: float) -> Deferred[Configuration]:
        return succeed(Configuration(num, members=(GroupEntry(7, 1, self.earlier),)))

    def call_leader(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        request = CHANGE_MEMBERS.decode(body)
        if request.endpoint == "wrong":
            return succeed(ErrorOutcome("BadRequest", "wrong is a controller"))
        if request.action == "add" and self.members.find(request.node) is None:
            self.members = self.members.with_learner(GroupMember(request.node, "new", request.endpoint))
        elif request.action in ("check", "promote") and not self.has_caught_up:
            return succeed(ErrorOutcome("Unavailable", "node 4 copies the data"))
        elif request.action == "promote":
            assert f"e{request.node}" in self.endpoints, "clients could not find it as leader"
            self.members = self.members.with_voter(request.node)
        elif request.action == "remove":
            self.members = self.members.without(request.node)
        return succeed(Done(encode_report(report_of(self.members))))


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.fixture
def changes(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> ServerChanges:
    monkeypatch.setattr(server_changes, "LeaderPool", lambda *arguments: cluster.call_leader)
    return ServerChanges(lambda: ["c1"], cluster.clock, None)  # type: ignore[arg-type]


@pytest.fixture
def events() -> Any:
    seen: list[LogEvent] = []
    globalLogPublisher.addObserver(seen.append)
    yield lambda: [event["event"] for event in seen if event.get("event", "").startswith("servers_")]
    globalLogPublisher.removeObserver(seen.append)


def test_a_new_server_is_added_after_the_request(cluster: Cluster, changes: ServerChanges, events: Any) -> None:
    """The browser need not wait for it."""
    ended: list[Any] = []
    changes.functions(cluster)["change_servers"](ServerChange(7, (4, "e4"))).addBoth(ended.append)
    assert ended == [None]
    assert [learner.node for learner in cluster.members.learners] == [4]
    cluster.clock.pump([RETRY_SECONDS] * 10)
    assert cluster.endpoints == ("e1", "e2", "e3")
    cluster.has_caught_up = True
    cluster.clock.pump([RETRY_SECONDS] * 4)
    assert sorted(cluster.members.incarnations) == [1, 2, 3, 4]
    assert cluster.endpoints == ("e1", "e2", "e3", "e4")
    assert events() == ["servers_changing", "servers_changed"]


def test_a_removal_is_complete_with_its_answer(cluster: Cluster, changes: ServerChanges) -> None:
    functions = changes.functions(cluster)
    functions["change_servers"](ServerChange(7, None, 3))
    assert cluster.endpoints == ("e1", "e2")
    reports: list[Any] = []
    functions["servers"](7).addBoth(reports.append)
    assert sorted(reports[0].incarnations) == [1, 2]


def test_a_refused_change_is_the_answer(cluster: Cluster, changes: ServerChanges) -> None:
    ended: list[Any] = []
    changes.functions(cluster)["change_servers"](ServerChange(7, (4, "wrong"))).addBoth(ended.append)
    assert ended[0].check(BadRequest)
    assert cluster.clock.getDelayedCalls() == []


def test_a_change_under_way_stops_with_its_server(cluster: Cluster, changes: ServerChanges, events: Any) -> None:
    """The same request goes on with it later."""
    changes.functions(cluster)["change_servers"](ServerChange(7, (4, "e4")))
    changes.close()
    assert cluster.clock.getDelayedCalls() == [] and events() == []
    cluster.has_caught_up = True
    changes.functions(cluster)["change_servers"](ServerChange(7, (4, "e4")))
    cluster.clock.pump([RETRY_SECONDS] * 2)
    assert 4 in cluster.members.incarnations
