from typing import Any

import pytest
import pytest_twisted
from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from tests.support.controller_machine import JOIN_1, JOIN_2, SHARDS, Controller
from twisted_kv.errors import BadRequest, NoSuchGroup, WrongType
from twisted_kv.operations.cluster_status.report import NO_REPORT, Outage
from twisted_kv.operations.hosts.messages import HostSummary, Overview, ServerSummary
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import Leave, Move
from twisted_kv.state_machine.hosts import PlacementSettings
from twisted_kv.state_machine.members import MembersReport, ServerChange, ServerProgress, formed_members, report_of
from twisted_kv.web.console_actions import list_servers, make_change, parse_change, plan


class Clerk:
    """Functions of a ControllerClerk on a state machine."""

    def __init__(self) -> None:
        self.controller = Controller(JOIN_1, JOIN_2)
        self.names = {"query": self.query, "move": self.move, "leave": self.leave}
        self.names |= {"servers": self.servers, "change_servers": self.change_servers}
        self.members = formed_members({1: "a", 2: "b", 3: "c"}, {3: "tcp:c:1"})
        self.changes: list[ServerChange] = []
        self.progress: tuple[ServerProgress, ...] = ()

    def query(self, num: int, *, timeout: float) -> Deferred[Configuration]:
        return succeed(self.controller.configuration(num))

    def servers(self, gid: int) -> Deferred[MembersReport]:
        return succeed(report_of(self.members, 1, self.progress))

    def change_servers(self, change: ServerChange) -> Deferred[None]:
        self.changes.append(change)
        return succeed(None)

    def move(self, shard: int, gid: int, *, timeout: float) -> Deferred[Configuration]:
        return succeed(self.controller.execute(Move(shard, gid)))

    def leave(self, gids: list[int], *, timeout: float) -> Deferred[Configuration]:
        return succeed(self.controller.execute(Leave(tuple(gids))))


@pytest.fixture
def clerk() -> Clerk:
    return Clerk()


def result_of(coroutine: Any) -> Any:
    """Return the result of a coroutine that does not wait."""
    results: list[Any] = []
    ensureDeferred(coroutine).addBoth(results.append)
    if hasattr(results[0], "raiseException"):
        results[0].raiseException()
    return results[0]


def test_a_plan_shows_the_effect_and_changes_nothing(clerk: Clerk) -> None:
    shard = clerk.controller.newest.shards.index(1)
    planned = result_of(plan(clerk.names, {"kind": "move", "shard": shard, "gid": 2}, NO_REPORT))
    assert (planned["configuration"], planned["changes"]) == (2, True)
    assert f"from group 1 to group 2: 1 shard {shard}, of unknown size" in planned["lines"]
    assert clerk.controller.newest.num == 2


def test_the_plan_warns_if_a_group_without_a_majority_is_to_leave(clerk: Clerk) -> None:
    report = replace(NO_REPORT, unserved=[Outage(1, servers=3, voters=1, leader=False)])
    down, sound = (result_of(plan(clerk.names, {"kind": "leave", "gid": gid}, report))["lines"] for gid in (1, 2))
    assert down[-1] == "warning: group 1 cannot serve; until it can, its shards stay unavailable and cannot move"
    assert sound[-1] == "warning: group 1 cannot serve; until it can, 5 shards (5-9) cannot move there"
    assert "warning" not in "".join(result_of(plan(clerk.names, {"kind": "leave", "gid": 1}, NO_REPORT))["lines"])


def test_a_plan_without_effect(clerk: Clerk) -> None:
    shard = clerk.controller.newest.shards.index(1)
    planned = result_of(plan(clerk.names, {"kind": "move", "shard": shard, "gid": 1}, NO_REPORT))
    assert (planned["changes"], planned["lines"]) == (False, ["nothing would change: configuration 2 stays"])


def test_a_planned_change_is_made(clerk: Clerk) -> None:
    shard = clerk.controller.newest.shards.index(1)
    change = {"kind": "move", "shard": shard, "gid": 2, "configuration": 2}
    assert result_of(make_change(clerk.names, change)) == {"configuration": 3}
    assert clerk.controller.newest.shards[shard] == 2
    assert result_of(make_change(clerk.names, {"kind": "leave", "gid": 1, "configuration": 3})) == {"configuration": 4}
    assert clerk.controller.newest.shards == (2,) * SHARDS


def test_a_plan_for_an_older_configuration_is_refused(clerk: Clerk) -> None:
    with pytest.raises(BadRequest, match="configuration 2 was created meanwhile: make a new plan"):
        result_of(make_change(clerk.names, {"kind": "leave", "gid": 1, "configuration": 1}))
    assert clerk.controller.newest.num == 2


REPLACE: dict[str, Any] = {"kind": "servers", "gid": 7, "removed": 3, "node": 4, "endpoint": "tcp:d:1"}


def test_the_servers_of_a_group_are_changed(clerk: Clerk) -> None:
    planned = result_of(plan(clerk.names, REPLACE, NO_REPORT))
    assert (planned["configuration"], planned["changes"]) == (0, True)
    assert planned["lines"][1] == "afterwards: voters 1, 2, 4; survives the failure of 1"
    assert clerk.changes == []
    assert result_of(make_change(clerk.names, {**REPLACE, "configuration": 0})) == {"group": 7}
    removal = {**REPLACE, "gid": 0, "node": 0, "configuration": 0}
    assert result_of(make_change(clerk.names, removal)) == {"group": "controller"}
    assert clerk.changes == [ServerChange(7, (4, "tcp:d:1"), 3), ServerChange(0, None, 3)]
    clerk.members = clerk.members.without(1)
    with pytest.raises(BadRequest, match="the servers were changed meanwhile"):
        result_of(make_change(clerk.names, {**REPLACE, "configuration": 0}))
    assert len(clerk.changes) == 2


def test_the_servers_are_listed_with_the_next_number(clerk: Clerk) -> None:
    """Also those that do not answer: they are the ones to be replaced."""
    clerk.progress = (ServerProgress(2, True, 0), ServerProgress(3, False))
    found = result_of(list_servers(clerk.names, {"gid": 7}))
    assert [(server["node"], server["text"]) for server in found["servers"]] == [
        (1, "leader"),
        (2, "up to date"),
        (3, "no answer"),
    ]
    assert found["next_node"] == 4
    with pytest.raises(WrongType):
        result_of(list_servers(clerk.names, {"gid": "7"}))


@pytest.mark.parametrize("num", [True, 1.0, "1", None, [1]])
def test_the_configuration_of_a_plan_must_be_an_integer(num: Any) -> None:
    clerk = Clerk()
    clerk.controller = Controller(JOIN_1)
    assert clerk.controller.newest.num == 1
    with pytest.raises(WrongType, match="a configuration is an integer"):
        result_of(make_change(clerk.names, {"kind": "leave", "gid": 1, "configuration": num}))
    assert clerk.controller.newest.num == 1


def test_a_plan_that_the_controller_would_refuse(clerk: Clerk) -> None:
    with pytest.raises(NoSuchGroup):
        result_of(plan(clerk.names, {"kind": "move", "shard": 0, "gid": 9}, NO_REPORT))


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({}, BadRequest),
        ({"kind": "join"}, BadRequest),
        ({"kind": "move", "shard": "3", "gid": 1}, WrongType),
        ({"kind": "move", "gid": 1}, WrongType),
        ({"kind": "move", "shard": True, "gid": 1}, WrongType),
        ({"kind": "move", "shard": 0, "gid": True}, WrongType),
        ({"kind": "move", "shard": 0.0, "gid": 1}, WrongType),
        ({"kind": "leave", "gid": [1]}, WrongType),
        ({"kind": "leave", "gid": True}, WrongType),
        ({"kind": "leave", "gid": 1 << 70}, BadRequest),
        ({"kind": "servers", "gid": 7}, WrongType),
        ({**REPLACE, "gid": True}, WrongType),
        ({**REPLACE, "gid": -1}, BadRequest),
        ({**REPLACE, "removed": 0, "node": 0}, BadRequest),
        ({**REPLACE, "endpoint": None}, WrongType),
        ({**REPLACE, "endpoint": "d"}, BadRequest),
    ],
)
def test_invalid_changes(change: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        parse_change(change)


def host_functions(calls: list[tuple[str, str]]) -> Any:
    server = ServerSummary("group-1-2", 1, 2, "tls:b:7002", "voter")
    host = HostSummary("b", "1f", "tls:b:7000", "", 1, "active", 0, 0, 0, (server,))
    overview = Overview("", PlacementSettings(), (host,), (), 1, None, ())
    changes = {name: lambda id, name=name: succeed(calls.append((name, id))) for name in ("remove_host", "keep_host")}
    return {"hosts": lambda: succeed(overview), **changes}


@pytest_twisted.ensureDeferred
@pytest.mark.parametrize(("kind", "text"), [("remove_host", "other hosts: group-1-2"), ("keep_host", "b stays")])
async def test_a_host_is_removed_or_kept_only_after_the_plan(kind: str, text: str) -> None:
    calls: list[tuple[str, str]] = []
    planned = await plan(host_functions(calls), {"kind": kind, "host": "1f"}, NO_REPORT)
    assert text in planned["lines"][0] and not calls
    await make_change(host_functions(calls), {"kind": kind, "host": "1f", "configuration": planned["configuration"]})
    assert calls == [(kind, "1f")]


@pytest_twisted.ensureDeferred
async def test_wrong_removals_of_hosts_are_refused() -> None:
    with pytest.raises(BadRequest, match="no longer in the cluster"):
        await plan(host_functions([]), {"kind": "remove_host", "host": "2e"}, NO_REPORT)
    with pytest.raises(BadRequest, match="only the console of a host"):
        await plan({}, {"kind": "remove_host", "host": "1f"}, NO_REPORT)
    for host in (None, 1, "", "a" * 10_000):
        with pytest.raises(WrongType, match="by its id"):
            await plan(host_functions([]), {"kind": "remove_host", "host": host}, NO_REPORT)
