import io
import json
import sys
from typing import Any

import msgspec
import pytest
from twisted.internet.defer import succeed

from tests.cli.fake_command_line import CommandLine
from twisted_kv.cli.commands import groups
from twisted_kv.client.controller_clerk import Owner
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import CommandRefused, NotAuthorized, Overloaded
from twisted_kv.operations.admin import group_changes, lost_groups
from twisted_kv.operations.cluster_status import collector
from twisted_kv.operations.cluster_status.availability import find_outages
from twisted_kv.operations.cluster_status.report import ClusterReport, ConfigurationStatus, MemberStatus
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.transport.protocol import GroupLoad, Iam

CONFIGURATION = Configuration(
    3, (100, 100), (GroupEntry(100, 1, ("tcp:a:1", "tcp:b:1")),), (ShardOwner(100, 1, 1),) * 2, (None,) * 2
)


def test_arguments_are_passed_to_the_controllers(command_line: CommandLine) -> None:
    """Several groups in one join or leave make one call, so one configuration."""
    command_line.answer = CONFIGURATION
    status, out, errors = command_line.run("join", "--unchecked", "100=tcp:a:1,tcp:b:1", r"101=unix:/x\,y")
    assert (status, errors) == (0, "")
    assert out.decode().startswith("configuration 3: 2 shards\n")
    command_line.run("leave", "101", "102")
    command_line.run("move", "3", "100")
    command_line.run("readdress", "--unchecked", "100=tcp:c:1")
    command_line.run("query")
    command_line.run("query", "-1")
    command_line.run("query", "2")
    at = {"timeout": 10.0}
    assert command_line.calls == [
        ("join", {100: ["tcp:a:1", "tcp:b:1"], 101: [r"unix:/x\,y"]}, {"identities": {}, **at}),
        ("query", -1, at),
        ("leave", [101, 102], at),
        ("query", -1, at),
        ("move", 3, 100, at),
        ("readdress", 100, ["tcp:c:1"], at),
        ("query", -1, at),
        ("query", -1, at),
        ("query", 2, at),
    ]
    assert json.loads(command_line.run("query", "--json")[1])["groups"] == {"100": ["tcp:a:1", "tcp:b:1"]}


@pytest.mark.parametrize("command", [["join", "--unchecked"], ["plan", "join"]])
def test_a_group_has_all_its_endpoints_in_one_argument(command_line: CommandLine, command: list[str]) -> None:
    """Otherwise it would join with the last one only, and clients could not reach it when this server is down."""
    status, _, errors = command_line.run(*command, "100=tcp:a:1", "100=tcp:b:1")
    assert status == 2 and "group 100 is given twice: list its endpoints after one =, separated by commas" in errors
    assert command_line.calls == []


def test_unknown_groups_and_configurations_are_reported(command_line: CommandLine) -> None:
    """A leave with nothing to do and a query of the future warn and exit with 0. A leave is never done in part."""
    command_line.answer = CONFIGURATION
    status, out, errors = command_line.run("leave", "100", "7")
    assert (status, errors) == (1, "twisted-kv: there is no group 7; nothing was changed\n")
    assert "leave" not in [call[0] for call in command_line.calls]
    status, out, errors = command_line.run("leave", "7", "8", "7")
    assert status == 0 and errors.endswith("twisted-kv: warning: skipped, because not in configuration 3: 7, 8\n")
    assert out.startswith(b"configuration 3")
    status, out, errors = command_line.run("query", "99", "--json")
    assert (status, errors) == (0, "twisted-kv: warning: there is no configuration 99 yet; this is the newest, 3\n")
    assert json.loads(out)["num"] == 3


def use_terminal(monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    """Let commands read this text from a terminal."""
    terminal = io.StringIO(typed)
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", terminal)


@pytest.mark.parametrize(
    ("typed", "options", "leaves"),
    [(None, [], False), ("leave\n", [], True), ("yes\n", [], False), ("", [], False), ("", ["--yes"], True)],
    ids=["script", "confirmed", "another word", "end of input", "--yes"],
)
def test_the_last_group_leaves_after_a_question(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch, typed: str | None, options: list[str], leaves: bool
) -> None:
    command_line.answer = CONFIGURATION
    if typed is not None:
        use_terminal(monkeypatch, typed)
    status, _, errors = command_line.run("leave", *map(str, CONFIGURATION.groups), *options)
    assert "no key can be read or written" in errors
    assert (status, "leave" in [call[0] for call in command_line.calls]) == ((0, True) if leaves else (1, False))


@pytest.mark.parametrize(
    ("typed", "changes"),
    [(None, False), ("readdress\n", True), ("no\n", False)],
    ids=["script", "confirmed", "another word"],
)
def test_a_new_address_without_an_answer_is_named_after_a_question(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch, typed: str | None, changes: bool
) -> None:
    """A script whose servers start later gives --unchecked."""

    async def verify(*_: Any) -> group_changes.CheckedServers:
        return group_changes.CheckedServers([{}], ["tcp:c:1"], ["tcp:c:1"])

    monkeypatch.setattr(group_changes, "verify_readdress", verify)
    command_line.answer = CONFIGURATION
    if typed is not None:
        use_terminal(monkeypatch, typed)
    status, _, errors = command_line.run("readdress", "100=tcp:c:1")
    assert "no answer from tcp:c:1" in errors
    assert (f"query {CONFIGURATION.num - 1} shows its former addresses" in errors) == changes
    assert (status, "readdress" in [call[0] for call in command_line.calls]) == ((0, True) if changes else (1, False))


def test_a_group_without_servers_is_refused(command_line: CommandLine) -> None:
    for command in ("join", "readdress"):
        status, _, errors = command_line.run(command, "100=")
        assert (status, errors.count("\n")) == (1, 1) and "group 100 has no servers" in errors
    assert command_line.calls == []


@pytest.fixture(autouse=True)
def owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """The owner of every gid, which is queried before a change: cluster "ours"."""

    def known(command_line: CommandLine, gid: int, timeout: float, claimed_by: Any = ()) -> Any:
        return succeed(Owner("ours", "x"))

    monkeypatch.setattr(CommandLine, "owner", known, raising=False)


@pytest.mark.parametrize(
    ("answering", "is_other", "is_warned"),
    [(2, False, False), (1, False, True), (3, True, True), (0, False, True)],
    ids=["majority", "minority", "other disks", "none"],
)
def test_a_group_that_cannot_hand_over_its_shards_leaves_with_a_warning(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch, answering: int, is_other: bool, is_warned: bool
) -> None:
    async def look(self: Any) -> ClusterReport:
        facts = {"leader": 1, "voters": 3, "voter": True, "other_group_joined": is_other}
        roles = ["leader", "follower", "follower"][:answering]
        members = [MemberStatus(node=node, role=role, **facts) for node, role in enumerate(roles, 1)]
        unserved = find_outages(0, [], {100: 3}, {100: members})
        return ClusterReport(controller=[], groups={}, config=ConfigurationStatus(), unreachable=[], unserved=unserved)

    def probed(endpoints: tuple[str, ...], timeout: float) -> Any:
        server = Iam(100, 1, "y" if is_other else "x")
        return succeed({each: server if index < answering else None for index, each in enumerate(endpoints)})

    owner = Owner("ours", "x", ("tcp:a:1", "tcp:b:1", "tcp:c:1"))
    monkeypatch.setattr(command_line, "owner", lambda gid, timeout: succeed(owner), raising=False)
    monkeypatch.setattr(command_line, "probe", probed, raising=False)
    monkeypatch.setattr(collector.StatusCollector, "collect", look)
    command_line.answer = CONFIGURATION
    status, _, errors = command_line.run("leave", "100", "--yes")
    assert (status, command_line.calls[-1][0]) == (0, "leave")
    assert ("group 100 cannot serve; until it can, its shards stay unavailable" in errors) == is_warned


@pytest.mark.parametrize(
    ("options", "typed", "status", "is_abandoned"),
    [
        ((), "", 1, False),
        ((), "8\n", 1, False),
        ((), "7\n", 0, True),
        (("--json",), "7\n", 0, False),
        (("--yes",), "", 0, True),
        (("--json", "--yes"), "", 0, True),
    ],
)
def test_abandon_needs_a_confirmation(command_line, monkeypatch, options, typed, status, is_abandoned):
    group, abandoned = GroupEntry(7, 1, ("tcp:a:1",)), []
    loss = lost_groups.ShardLosses(group, {}, {100: [1]}, {}, [2, 3])
    monkeypatch.setattr(lost_groups, "find_loss", lambda *_: succeed(loss))
    monkeypatch.setattr(lost_groups, "overflow_warning", lambda *_: succeed(""))
    monkeypatch.setattr(groups, "abandon_group", lambda _, member, timeout: succeed(abandoned.append(member)))
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    ended, out, _ = command_line.run("abandon", "7", *options)
    assert (ended, abandoned) == (status, [group] * is_abandoned)
    if "--json" in options:
        assert json.loads(out) == loss.to_plain() | {"abandoned": is_abandoned}
    else:
        assert b"shards 2-3: only group 7 has the data, so ALL KEYS ARE LOST" in out


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Return the recorded identity checks; the one of group 9 fails."""
    asked: list[tuple[Any, ...]] = []

    async def identity(admin: Any, clock: Any, gid: int, endpoints: list[str], timeout: float, cluster: str) -> str:
        asked.append((gid, endpoints, timeout))
        assert cluster == "ours"
        if gid == 9:
            raise group_changes.CommandRefused("not up")
        return f"identity of {gid}"

    async def unconfigured(admin: Any, clock: Any, groups: Any) -> list[int]:
        return [gid for gid in groups if gid == 8]

    async def complete(admin: Any, endpoints: list[str], identity: str) -> list[str]:
        return [*endpoints, "tcp:z:1"] if identity == "identity of 6" else endpoints

    monkeypatch.setattr(group_changes, "verify_group", identity)
    monkeypatch.setattr(group_changes, "complete_endpoints", complete)
    monkeypatch.setattr(group_changes, "find_unconfigured", unconfigured)
    return asked


def test_join_checks_the_identity_of_the_groups(command_line: CommandLine, asked: list[tuple[Any, ...]]) -> None:
    """The identities are a part of the call; if the check fails, there is none."""
    command_line.answer = CONFIGURATION
    assert command_line.run("join", "100=tcp:a:1", "--timeout", "3")[0] == 0
    assert asked == [(100, ["tcp:a:1"], 3.0)]
    assert command_line.calls[-1][-1]["identities"] == {100: "identity of 100"}
    command_line.calls.clear()
    assert command_line.run("join", "100=tcp:a:1", "9=tcp:b:1") == (1, b"", "twisted-kv: not up\n")
    assert command_line.calls == []
    assert "group 6 has more servers, which join too: tcp:z:1" in command_line.run("join", "6=tcp:a:1")[2]
    assert command_line.calls[-1][1] == {6: ["tcp:a:1", "tcp:z:1"]}


@pytest.mark.usefixtures("asked")
def test_a_group_that_reaches_no_controller_is_named_after_it_has_joined(command_line: CommandLine) -> None:
    command_line.answer = CONFIGURATION
    status, _, errors = command_line.run("join", "7=tcp:a:1", "8=tcp:b:1")
    assert status == 0 and "group 8 has joined, but receives no configuration" in errors and "group 7" not in errors
    assert command_line.run("join", "8=tcp:b:1", "--unchecked")[2] == ""


@pytest.mark.usefixtures("asked")
@pytest.mark.parametrize(
    ("server", "groups", "left", "status"),
    [
        (Iam(100, 1, "empty"), {}, {100: "needed"}, 1),
        (Iam(100, 1, "empty"), {100: ["tcp:a:1"]}, {}, 1),
        (Iam(100, 1, "empty"), {}, {100: "free"}, 0),
        (Iam(100, 1, "recovered", former_identities=("x",)), {}, {100: "needed"}, 0),
    ],
)
def test_empty_servers_do_not_join_at_the_addresses_of_a_group_that_is_needed(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch, server: Iam, groups: Any, left: Any, status: int
) -> None:
    """The shards could move only if each set of directories ran there in turn."""

    async def collect(_: Any) -> Any:
        report = {"controller": [], "groups": {}, "config": {"groups": groups}, "left": left, "unreachable": []}
        return from_plain(ClusterReport, report)

    monkeypatch.setattr(collector.StatusCollector, "collect", collect)
    monkeypatch.setattr(command_line, "owner", lambda *_, **__: succeed(Owner("ours", "x", ("tcp:a:1",))))
    monkeypatch.setattr(command_line, "probe", lambda *_, **__: succeed({"tcp:a:1": server}))
    command_line.answer = CONFIGURATION
    found, _, errors = command_line.run("join", "100=tcp:a:1")
    assert found == status and ("not its directories" in errors) is bool(status)
    assert command_line.run("join", "100=tcp:elsewhere:1")[0] == 0


def test_readdress_is_refused_while_a_server_that_may_be_recovered_still_loads(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other one is left of the former group, so its identity proves nothing."""
    known = {"tcp:a:1": Iam(100, 1, ""), "tcp:b:1": Iam(100, 2, "x")}
    monkeypatch.setattr(command_line, "probe", lambda *_, **__: succeed(known), raising=False)
    monkeypatch.setattr(command_line, "owner", lambda *_, **__: succeed(Owner("ours", "x")), raising=False)
    monkeypatch.setattr(group_changes, "wait_for_servers", lambda *_: succeed([]))
    status, _, errors = command_line.run("readdress", "100=tcp:a:1,tcp:b:1")
    assert status == 1 and "the servers at tcp:a:1 do not know their group yet" in errors


def test_readdress_checks_the_servers(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A server of another group is refused; a present one that does not answer is reported."""
    known = {"tcp:a:1": Iam(100, 1, "x"), "tcp:b:1": None}

    async def probed(endpoints: list[str], timeout: float) -> dict[str, Iam | None]:
        return {endpoint: known[endpoint] for endpoint in endpoints}

    monkeypatch.setattr(command_line, "probe", probed, raising=False)
    monkeypatch.setattr(
        command_line, "owner", lambda gid, timeout: succeed(Owner("ours", "x", ("tcp:b:1",))), raising=False
    )
    command_line.answer = CONFIGURATION
    status, _, errors = command_line.run("readdress", "100=tcp:a:1,tcp:b:1")
    assert (status, errors.count("\n")) == (0, 1) and "no answer from tcp:b:1" in errors
    assert [call[0] for call in command_line.calls] == ["readdress"]
    command_line.answer = NotAuthorized("not for you")
    status, _, errors = command_line.run("readdress", "100=tcp:a:1,tcp:b:1")
    assert (status, errors) == (1, "twisted-kv: NotAuthorized: not for you\n"), (
        "no warning, because nothing was readdressed"
    )
    command_line.calls.clear()
    status, _, errors = command_line.run("readdress", "9=tcp:a:1")
    assert (status, errors) == (
        1,
        "twisted-kv: tcp:a:1 is a server of group 100, not a server of group 9; nothing was changed\n",
    )
    assert command_line.calls == []


def test_readdress_gives_the_claim_to_a_recovered_group(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """But not if another server at these endpoints belongs to the group as it was before."""
    recovered = Iam(100, 3, "recovered", "ours", ("w", "x"), (9, 2), recovered_index=40)
    known = {"tcp:a:1": recovered, "tcp:b:1": Iam(100, 2, "x", "ours")}
    monkeypatch.setattr(
        command_line, "probe", lambda asked, timeout: succeed({each: known[each] for each in asked}), raising=False
    )
    command_line.answer = CONFIGURATION
    assert "former group 100; the present one keeps its addresses" in command_line.run("readdress", "100=tcp:a:1")[2]
    command_line.answer = msgspec.structs.replace(CONFIGURATION, members=(GroupEntry(100, 1, ("tcp:a:1",)),))
    assert command_line.run("readdress", "100=tcp:a:1")[::2] == (0, "")
    expected = {"claimant": "recovered", "known_index": 40, "timeout": group_changes.CLAIM_SECONDS}
    assert [call[-1] for call in command_line.calls[-2:]] == [
        {"disclaimed": "x", "known_epoch": 2, **expected},
        {"disclaimed": "w", "known_epoch": 9, **expected},
    ]
    assert command_line.run("readdress", "--newer-servers-lost", "100=tcp:a:1")[0] == 0
    assert command_line.calls[-1][-1] == {"disclaimed": "w", "known_epoch": None, **expected, "known_index": None}
    configuration, command_line.answer = command_line.answer, Overloaded("node 1 was busy")
    assert "former servers of group 100 are silent; nothing happened" in command_line.run("readdress", "100=tcp:a:1")[2]
    command_line.answer = configuration
    command_line.calls.clear()
    assert "another group 100" in command_line.run("readdress", "100=tcp:a:1,tcp:b:1")[2]
    assert command_line.calls == []
    known["tcp:a:1"] = msgspec.structs.replace(recovered, configuration=CONFIGURATION.num + 1)
    assert "which the controllers have lost" in command_line.run("readdress", "100=tcp:a:1")[2]
    assert [call[0] for call in command_line.calls] == ["query"]


@pytest.fixture
def status_report(monkeypatch: pytest.MonkeyPatch) -> None:
    async def look(self: Any) -> ClusterReport:
        member = {"role": "leader", "applied": 1, "copies": 2, "bytes": 1000, "pending": []}
        return from_plain(ClusterReport, {"controller": [], "groups": {100: [member]}, "config": {}, "unreachable": []})

    async def check_join(*arguments: Any) -> dict[int, str]:
        if 9 in arguments[4]:
            raise CommandRefused("no server of group 9 answers; nothing was changed")
        return {}

    def load_of_leader(pool: Any, endpoints: tuple[str, ...], *arguments: Any) -> Any:
        shards = ((0, 1, 1, 0), (1, 1, 1, 0)) if "tcp:a:1" in endpoints else ()
        return succeed(GroupLoad(1, 3, False, shards, (300 << 20,) * len(shards), (700 if shards else 400) << 20))

    monkeypatch.setattr(collector.StatusCollector, "collect", look)
    monkeypatch.setattr(group_changes, "check_join", check_join)
    monkeypatch.setattr(LeaderPool, "__call__", load_of_leader)


@pytest.mark.usefixtures("status_report")
def test_a_plan_runs_the_checks_of_the_change(command_line: CommandLine) -> None:
    members = (*CONFIGURATION.members, GroupEntry(101, 1, ("tcp:c:1",)))
    command_line.answer = msgspec.structs.replace(CONFIGURATION, members=members)
    assert command_line.run("plan", "move", "0", "101")[0] == 0
    status, _, errors = command_line.run("plan", "leave", "100")
    assert status == 1 and "group 101" in errors and "--memory-max" in errors
    assert "there is no group 1000" in command_line.run("plan", "leave", "101", "1000")[2]
    status, out, _ = command_line.run("plan", "join", "9=tcp:d:1")
    assert status == 0 and b"warning: join would fail now: no server of group 9 answers\n" in out


@pytest.mark.usefixtures("status_report")
def test_a_plan_changes_nothing(command_line: CommandLine) -> None:
    command_line.answer = CONFIGURATION
    status, out, errors = command_line.run("plan", "join", "7=tcp:c:1", "--json")
    assert (status, errors) == (0, "")
    assert json.loads(out) == {
        "configuration": 3,
        "changes": True,
        "moves": [{"from": 100, "to": 7, "parked_at": None, "shards": [1], "bytes_about": 500}],
        "balance": {"7": 1, "100": 1},
    }
    assert b"2 shards would get another owner" in command_line.run("plan", "leave", "100")[1]
    assert command_line.run("plan", "move", "0", "100")[1] == b"nothing would change: configuration 3 stays\n"
    assert {call[0] for call in command_line.calls} == {"query"}


@pytest.mark.usefixtures("status_report")
def test_a_plan_is_refused_as_the_change_would_be(command_line: CommandLine) -> None:
    """With one line and exit status 1, also if the client itself refuses it."""
    command_line.answer = CONFIGURATION
    for arguments, text in [
        (("move", "5", "100"), "NoSuchShard: shard 5 is not one of 0 … 1"),
        (("move", "0", "9"), "NoSuchGroup: group 9 is not in configuration 3"),
        (("join", "100=tcp:z:1"), "GroupExists: group 100 is there with other servers; see readdress"),
        (("leave", "9" * 30), "BadRequest: the gid " + "9" * 30 + " is out of range: it must fit into 64 bits"),
    ]:
        assert command_line.run("plan", *arguments) == (1, b"", f"twisted-kv: {text}\n")
    assert command_line.run("plan", "join", "nonsense")[0] == 2
    assert command_line.run("plan")[0] == 2
