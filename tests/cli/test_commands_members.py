import json
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed

from tests.cli.fake_command_line import CommandLine
from twisted_kv.cli.commands import members
from twisted_kv.client.controller_clerk import Owner
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.members import (
    GroupMember,
    Members,
    ServerProgress,
    encode_report,
    formed_members,
    report_of,
)
from twisted_kv.transport.protocol import CHANGE_MEMBERS, Iam

PROXIES = {node: f"tcp:proxy{node}:1" for node in (1, 2, 3)}


class Group:
    """A group of three whose leader executes each request; clients reach it through proxies."""

    def __init__(self, changes: list[Any]) -> None:
        self._changes = changes
        inner = {node: f"tcp:inner{node}:1" for node in PROXIES}
        self.members: Members = formed_members(dict.fromkeys(PROXIES, "a"), inner)
        self.listed = tuple(PROXIES.values())
        self.silent: set[int] = set()
        self.requests: list[Any] = []

    def call(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        request = CHANGE_MEMBERS.decode(body)
        self.requests.append(request)
        present = self.members.find(request.node)
        if request.action == "add" and request.endpoint in [voter.endpoint for voter in self.members.voters]:
            return succeed(ErrorOutcome("BadRequest", "this is the address of another member"))
        if request.action == "add" and present is None:
            self.members = self.members.with_learner(GroupMember(request.node, "new", request.endpoint))
        elif request.action == "promote" and request.node not in self.members.incarnations:
            self.members = self.members.with_voter(request.node)
        elif request.action == "set":
            self.members = self.members.with_replicas(request.replicas)
        elif request.action == "remove" and present is not None:
            self.members = self.members.without(request.node)
        return succeed(Done(encode_report(report_of(self.members))))

    def owner(self, gid: int, timeout: float) -> Deferred[Owner]:
        made = [call[2] for call in self._changes if call[0] == "readdress"]
        return succeed(Owner("ours", "x", (made or [self.listed])[-1] if gid == 100 else ()))

    def readdress(self, gid: int, endpoints: Any, timeout: float) -> Deferred[Configuration]:
        self._changes.append(("readdress", gid, endpoints))
        return self.query(len(self._changes), timeout)

    def query(self, num: int = 0, timeout: float = 0) -> Deferred[Configuration]:
        made = [call[2] for call in self._changes[:num] if call[0] == "readdress"]
        return succeed(Configuration(num, members=(GroupEntry(100, 1, (made or [self.listed])[-1]),)))

    def probe(self, endpoints: list[str], timeout: float) -> Deferred[dict[str, Iam | None]]:
        nodes = {endpoint: node for node, endpoint in PROXIES.items() if node not in self.silent}
        return succeed({each: Iam(100, nodes[each], "x") if each in nodes else None for each in endpoints})

    def actions(self) -> list[str]:
        """Return the changes since the last call."""
        made, self.requests = self.requests, []
        return [request.action for request in made if request.action != "show"]


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch, command_line: CommandLine) -> Group:
    group = Group(command_line.calls)
    monkeypatch.setattr(members, "LeaderPool", lambda *arguments: group.call)
    for name in ("owner", "probe", "query", "readdress"):
        monkeypatch.setattr(command_line, name, getattr(group, name), raising=False)
    monkeypatch.setattr(command_line, "controllers", (), raising=False)
    return group


def test_the_members_are_listed(command_line: CommandLine, group: Group) -> None:
    status, out, errors = command_line.run("member", "list", "100")
    assert (status, errors) == (0, "")
    assert out == b"1\ttcp:inner1:1\tvoter\n2\ttcp:inner2:1\tvoter\n3\ttcp:inner3:1\tvoter\n"
    status, out, _ = command_line.run("member", "list", "controller", "--json")
    assert json.loads(out)["members"][0] == {"node": 1, "endpoint": "tcp:inner1:1", "voter": True}
    assert [(request.gid, request.cluster) for request in group.requests] == [(100, "ours"), (0, "ours")]


def test_list_and_lead_change_no_configuration(command_line: CommandLine, group: Group) -> None:
    group.members = group.members.without(3)
    for arguments in (("list", "100"), ("lead", "100", "1")):
        assert command_line.run("member", *arguments)[0] == 0
    assert command_line.calls == []


def test_only_the_changed_servers_change_in_the_configuration(command_line: CommandLine, group: Group) -> None:
    """The other endpoints are those of clients, and stay."""
    assert command_line.run("member", "add", "100", "4=tcp:d:1")[::2] == (0, "")
    assert group.actions() == ["add", "check", "promote"]
    assert command_line.calls[-1][:3] == ("readdress", 100, (*PROXIES.values(), "tcp:d:1"))
    group.silent = {2}
    assert command_line.run("member", "replace", "100", "2", "5=tcp:e:1")[::2] == (0, "")
    assert group.actions() == ["add", "check", "remove", "check", "promote"]
    assert command_line.calls[-1][:3] == ("readdress", 100, (PROXIES[1], PROXIES[3], "tcp:d:1", "tcp:e:1"))


def test_a_server_that_answers_is_removed_last(command_line: CommandLine, group: Group) -> None:
    """Also if only its proxy can be reached from here."""
    assert command_line.run("member", "replace", "100", "2", "4=tcp:d:1")[0] == 0
    assert group.actions() == ["add", "check", "check", "promote", "remove"]


def test_two_commands_at_once_lose_no_address(command_line: CommandLine, group: Group) -> None:
    """Another command has read the configuration before, and overwrites the change of this one."""
    original, before, after = group.call, group.listed, (*group.listed, "tcp:d:1")

    def call(endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        if CHANGE_MEMBERS.decode(body).action == "promote":
            command_line.calls.append(("readdress", 100, before))
        return original(endpoints, verb, body, timeout)

    group.call = call  # type: ignore[method-assign]
    assert command_line.run("member", "add", "100", "4=tcp:d:1")[0] == 0
    assert [call[2] for call in command_line.calls] == [after, before, after]


def test_a_new_server_can_have_the_address_of_the_lost_one(command_line: CommandLine, group: Group) -> None:
    """Two members cannot, so the lost one is removed first."""
    assert command_line.run("member", "replace", "100", "2", "4=tcp:inner2:1")[0] == 1
    assert group.actions() == ["add"], "a server that still runs is not removed"
    group.silent = {2}
    assert command_line.run("member", "replace", "100", "2", "4=tcp:inner2:1")[0] == 0
    assert group.actions() == ["add", "remove", "add", "add", "check", "promote"]


def test_a_group_of_two_and_its_spare_are_listed(command_line: CommandLine, group: Group) -> None:
    group.members = group.members.without(3).with_learner(GroupMember(4, "d", "tcp:inner4:1", is_spare=True))
    status, out, errors = command_line.run("member", "set", "100", "--replicas", "2")
    assert (status, out.splitlines()[-1]) == (0, b"4\ttcp:inner4:1\tspare")
    assert errors == "twisted-kv: replicas = 2: either voter can go on alone\n"
    group.members = group.members.without_vote_of(2)
    assert "is degraded" in command_line.run("member", "list", "100")[2]
    found = json.loads(command_line.run("member", "list", "100", "--json")[1])
    assert (found["replicas"], [row.get("spare") for row in found["members"]]) == (2, [None, None, True])


def test_a_repeated_command_completes_the_configuration(command_line: CommandLine, group: Group) -> None:
    """It was interrupted after the change of the members."""
    group.silent, group.members = {2}, group.members.without(2)
    assert command_line.run("member", "remove", "100", "2")[0] == 0
    assert command_line.calls[-1][:3] == ("readdress", 100, (PROXIES[1], PROXIES[3]))


def test_an_endpoint_that_may_belong_to_another_server_stays(command_line: CommandLine, group: Group) -> None:
    group.silent = {2, 3}
    status, _, errors = command_line.run("member", "remove", "100", "2")
    assert (status, command_line.calls) == (0, [])
    assert f"one of {PROXIES[2]}, {PROXIES[3]}, which do not answer" in errors


def test_a_plan_shows_how_many_failures_are_survived(command_line: CommandLine, group: Group) -> None:
    """And changes nothing."""
    status, out, errors = command_line.run("plan", "member", "add", "100", "4=tcp:d:1")
    assert (status, errors) == (0, "")
    assert out.decode().splitlines() == [
        "group 100 now: voters 1, 2, 3; survives the failure of 1",
        "afterwards: voters 1, 2, 3, 4; survives the failure of 1",
        "an even number of voters survives no more failures: add another server",
        "nothing was changed",
    ]
    out = command_line.run("plan", "member", "remove", "controller", "3", "--json")[1]
    assert json.loads(out)["after"] == {"voters": [1, 2], "survives": 0, "survives_now": 0}
    assert command_line.run("plan", "member", "replace", "100", "2", "4=tcp:d:1")[0] == 0
    assert "there is no node 9" in command_line.run("plan", "member", "remove", "100", "9")[2]
    assert (group.actions(), command_line.calls) == ([], [])


def test_a_plan_that_would_be_refused_fails(command_line: CommandLine, group: Group) -> None:
    report = report_of(group.members, 1, (ServerProgress(2, False), ServerProgress(3, True, 0)))
    group.call = lambda *_: succeed(Done(encode_report(report)))  # type: ignore[method-assign]
    status, out, _ = command_line.run("plan", "member", "remove", "100", "3")
    assert status == 1 and "the change would be refused" in out.decode()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("list", "x"), "'x' is neither the number of a group nor 'controller'"),
        (("list", "0"), "'0' is neither"),
        (("list", "101"), "there is no group 101"),
        (("add", "100", "tcp:d:1"), "is not N=ENDPOINT"),
        (("add", "100", "4=d:1"), "write tcp:d:1, or tls:d:1"),
    ],
)
def test_wrong_arguments_are_refused(
    command_line: CommandLine, group: Group, arguments: tuple[str, ...], text: str
) -> None:
    status, _, errors = command_line.run("member", *arguments)
    assert status != 0 and text in errors and group.requests == []


@pytest.mark.parametrize(
    "arguments", [("lead", "100", f"{2**64}"), ("remove", "100", f"{2**64}"), ("add", "100", f"{2**64}=tcp:new:1")]
)
def test_a_number_that_no_server_can_have_is_refused(
    command_line: CommandLine, group: Group, arguments: tuple[str, ...]
) -> None:
    status, out, errors = command_line.run("member", *arguments)
    assert (status, out, errors) == (
        1,
        b"",
        f"twisted-kv: BadRequest: {2**64} is not the number of a server: twisted-kv member list shows the numbers\n",
    )


def test_a_gid_with_thousands_of_digits_is_refused(command_line: CommandLine) -> None:
    """Python does not convert such a text."""
    status, _, errors = command_line.run("member", "list", "9" * 5000)
    assert status == 2 and "neither the number of a group" in errors


def test_an_interrupted_change_says_how_to_complete_it(
    command_line: CommandLine, group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members, "LeaderPool", lambda *_: lambda *_: fail(CancelledError()))
    status, _, error = command_line.run("member", "replace", "100", "2", "4=tcp:new:1")
    assert status == 130 and "give the same command again" in error
