"""``twisted-kv host``, with prepared answers in place of a cluster."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred, succeed
from twisted.internet.task import Clock, deferLater

from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_clients import CommandClients
from twisted_kv.cli.command_runner import ExitStatus, error_line
from twisted_kv.cli.commands import hosts, status
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.operations.cluster_status.report import NO_REPORT, MemberStatus, Outage
from twisted_kv.operations.cluster_status.versions import version_lines
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.operations.hosts.messages import HostSummary, Overview, ServerSummary, StepSummary, as_answer
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.operations.placement.layout import Action
from twisted_kv.state_machine.hosts import PlacementSettings
from twisted_kv.state_machine.members import ServerProgress, formed_members, report_of
from twisted_kv.transport.protocol import ADM_MEMBERS, CHANGE_MEMBERS, ChangeMember
from twisted_kv.web.console_state import placement_part

BLOCKED = StepSummary(Action.BLOCKED, "add a host")


def overview(state, *steps, silent_seconds=0):
    server = ServerSummary("group-1-2", 1, 2, "tcp:kv2:7002", "unneeded" if state == "removed" else "voter")
    host = HostSummary("kv2", "b", "tcp:kv2:7000", "", 1, state, silent_seconds, 0, 0, (server,))
    return Overview("c", PlacementSettings(), (host,), steps, 1, None, ())


class PreparedAdmin:
    """Answers a removal, and then with these overviews."""

    def __init__(self, overviews):
        self._overviews = overviews

    async def remove(self, _):
        return overview("leaving")

    async def wait(self, is_done, *_):
        ends = [*filter(is_done, self._overviews)]
        assert ends, "the command would wait for ever"
        return ends[0]


@pytest.mark.parametrize(
    ("overviews", "expected", "text"),
    [
        ([overview("leaving"), overview("active")], ExitStatus.NO, "the removal of kv2 was cancelled"),
        ([overview("leaving", BLOCKED)], ExitStatus.NO, "continues as soon as this is resolved: add a host"),
        (
            [overview("removed", BLOCKED), overview("removed", BLOCKED, silent_seconds=6)],
            ExitStatus.DONE,
            "Removed, and safe to switch off: kv2",
        ),
    ],
    ids=["cancelled", "blocked", "something else is blocked"],
)
def test_the_end_of_a_removal(monkeypatch, overviews, expected, text):
    async def run(work):
        return await work(PreparedAdmin(overviews))

    monkeypatch.setattr(hosts, "_with_admin", lambda _, work: ensureDeferred(run(work)).result)
    result = CliRunner().invoke(cli, ["host", "remove", "kv2"], standalone_mode=False)
    assert result.return_value == expected and text in result.output


@pytest.mark.parametrize(("seen_after", "ends_after"), [(0, 0), (3, 3), (99, 10), (None, 0)])
def test_the_wait_for_a_recovered_group_ends_when_it_is_seen_and_never_fails(seen_after, ends_after):
    async def prepared():
        if seen_after is None:
            raise BadRequest("refused")
        return three_hosts(roles=("leader" if clock.seconds() >= seen_after else "unknown", "unknown", "unknown"))

    clock, ended = Clock(), []
    admin = HostAdmin(None, None, clock, 10)
    admin.overview = prepared
    ensureDeferred(admin.wait_for_leaders({1})).addCallback(lambda _: ended.append(clock.seconds()))
    clock.pump([1] * 20)
    assert ended == [ends_after]


@pytest.mark.parametrize("option", ["--replace-after", "--balance-after"])
def test_a_time_that_no_message_can_carry_is_refused(option):
    """The host would store it before it sends it, and then fail at each start."""
    result = CliRunner().invoke(cli, ["host", "init", option, "9" * 20])
    assert result.exit_code == ExitStatus.UNPARSED and "is out of range" in result.output


def three_hosts(*steps, zones="abc", roles=("leader", "voter", "voter"), third="active", **fields):
    states = ("active", "active", third)
    rows = [
        HostSummary(f"kv{n}", str(n), "", zone, 1, state, 0, 0, 0, (ServerSummary(f"group-1-{n}", 1, n, "", role),))
        for n, (zone, state, role) in enumerate(zip(zones, states, roles, strict=True))
    ]
    return Overview("c", PlacementSettings(), tuple(rows), steps, 1, len({*zones}) == 3, (), **fields)


def with_first(**fields):
    shown = three_hosts(roles=("voter", "leader", "voter"))
    return replace(shown, hosts=(replace(shown.hosts[0], **fields), *shown.hosts[1:]), level=3)


def run_with(monkeypatch, shown, *words, **group):
    """Run a command on a cluster with this overview, whose only group has a leader with these fields."""
    clock, leader = Clock(), MemberStatus(node=1, role="leader")
    report = replace(NO_REPORT, controller=[leader], groups={1: [replace(leader, **group)]}, placement=judge(shown))

    def finish(work):
        results = []
        ensureDeferred(work).addBoth(results.append)
        clock.pump([0.3] * 20)
        return results[0] if isinstance(results[0], int) else results[0].raiseException()

    admin = HostAdmin(None, None, clock, 1)
    admin._request, admin.report = lambda *_, **__: succeed(shown), lambda _: succeed(report)
    monkeypatch.setattr(hosts, "_with_admin", lambda _, work: finish(work(admin)))
    monkeypatch.setattr(status, "run_with_clients", lambda options, work: finish(work(CommandClients(options, clock))))
    monkeypatch.setattr(status.collector, "cluster_status", lambda *_: succeed(report))
    return CliRunner().invoke(cli, words, standalone_mode=False, catch_exceptions=False), report


@pytest.mark.parametrize(
    ("shown", "group", "statuses", "text"),
    [
        (three_hosts(), {}, (0, 0), "any one host, or of any one zone"),
        (three_hosts(BLOCKED), {}, (1, 1), "blocked: add a host"),
        (three_hosts(zones="aab"), {}, (0, 0), "the failure of one zone would stop a group"),
        (three_hosts(roles=("leader", "voter", "unneeded"), third="removed"), {}, (1, 1), "only 2 of 3 copies"),
        (three_hosts(), {"full": True}, (1, 4), "group 1 is full"),
        (with_first(slow_disk=True, sync_ms=200.0), {}, (0, 0), "host kv0 has a slow disk: a sync takes 200 ms"),
        (replace(three_hosts(), broken_links=(("kv0", "kv1"),)), {}, (0, 0), "between the hosts kv0 and kv1 is broken"),
        (replace(three_hosts(), hosts_survived=-1), {}, (0, 0), "it is unknown what the cluster survives"),
        (
            with_first(version="0.2.0", too_old_for=(1,)),
            {},
            (0, 0),
            "0.2.0, and could not take over a server of group 1",
        ),
    ],
    ids=["healthy", "blocked", "two zones", "copies lost", "full", "slow disk", "broken link", "no answer", "old"],
)
def test_list_status_and_console_agree(monkeypatch, shown, group, statuses, text):
    for words, expected in zip([("host", "list"), ("status", "--check")], statuses, strict=True):
        result, report = run_with(monkeypatch, shown, *words, **group)
        assert result.return_value == expected and result.output.count(text) == 1
    part = placement_part(shown, report)
    assert group or text in " ".join([part["survives"], *part["troubles"]])


@pytest.mark.parametrize(("deleted_at", "seconds"), [(2, 2), (99, hosts.DELETION_SECONDS)])
def test_a_wait_reports_only_after_the_servers_of_a_merged_group_are_deleted(monkeypatch, deleted_at, seconds):
    clock, results, reported_at = Clock(), [], []
    admin, merged = HostAdmin(None, None, clock, 1), three_hosts(roles=("leader", "voter", "unneeded"))
    admin.overview = lambda: succeed(merged if clock.seconds() < deleted_at else three_hosts())
    admin.report = lambda _: succeed(reported_at.append(clock.seconds()) or NO_REPORT)

    def run(_, work):
        ensureDeferred(work(admin)).addBoth(results.append)
        clock.pump([0.1] * 150)
        return results[0]

    monkeypatch.setattr(hosts, "_with_admin", run)
    result = CliRunner().invoke(cli, ["--json", "host", "list", "--wait"], standalone_mode=False)
    assert result.return_value == ExitStatus.DONE and reported_at == [pytest.approx(seconds, abs=0.7)]
    assert '"at_rest"' in result.output and "groups_plan" not in result.output


@pytest.mark.parametrize("words", [("list", "--wait"), ("list", "--hosts", "9"), ("remove", "kv2")])
def test_a_timeout_ends_the_waiting(monkeypatch, words):
    shown = three_hosts(StepSummary(Action.WAIT, "group 1 has no leader"), third="leaving")
    with pytest.raises(Unavailable, match=r"after --timeout 5, .*; waiting: group 1 has no leader") as raised:
        run_with(monkeypatch, shown, "--timeout", "5", "host", *words)
    assert "nothing happened" not in error_line(raised.value)


def test_controllers_that_do_not_answer_are_not_asked_again_at_the_end_of_the_timeout():
    async def give_up():
        await deferLater(clock, 59.9)  # an attempt ends shortly before its deadline
        raise Unavailable("no answer")

    clock, results = Clock(), []
    admin = HostAdmin(None, None, clock, 60)
    admin.overview = give_up
    ensureDeferred(admin.wait(bool, print, 60)).addErrback(lambda failure: results.append(failure.type))
    clock.advance(59.9)
    assert results == [Unavailable]


def test_the_list_looks_again_before_it_reports_an_outage_that_the_controllers_do_not_see(monkeypatch):
    reports, clock = [replace(NO_REPORT, unserved=[Outage(1, 3, 3, False)]), replace(NO_REPORT)], Clock()
    monkeypatch.setattr(status.collector.StatusCollector, "collect", lambda _: succeed(reports.pop(0)))
    asking = ensureDeferred(HostAdmin(SimpleNamespace(controllers=()), None, clock, 1).report(three_hosts()))
    clock.advance(1)
    assert not asking.result.unserved


@pytest.mark.parametrize(
    ("fields", "expected", "text"),
    [
        ({"maintenance_seconds": 60.0}, ExitStatus.DONE, "kv0 may stop now."),
        ({"stop_obstacle": "a reason"}, ExitStatus.NO, "kv0 may not stop now: a reason. Nothing was changed."),
        ({"stop_obstacle": "a reason", "maintenance_seconds": 60.0}, ExitStatus.NO, "--end ends it"),
    ],
)
def test_the_exit_status_says_whether_a_host_may_stop(monkeypatch, fields, expected, text):
    result, _ = run_with(monkeypatch, with_first(**fields), "host", "maintain", "kv0")
    assert result.return_value == expected and text in result.output


def test_the_versions_are_those_of_the_hosts_or_else_of_their_servers(monkeypatch):
    result, report = run_with(monkeypatch, with_first(version="0.2.0"), "host", "list")
    assert " 0.2.0 " in result.output.splitlines()[1]
    assert version_lines(report) == ["versions: 0.2.0 on kv0; unknown on kv1, kv2"]
    servers = [MemberStatus(endpoint=f"tcp:kv{n}:7001", version=version) for n, version in enumerate("112")]
    assert version_lines(replace(NO_REPORT, controller=servers)) == ["versions: 1 on kv0, kv1; 2 on kv2"]
    assert version_lines(replace(NO_REPORT, controller=servers[:2])) == []


@pytest.mark.parametrize(
    ("voters", "replicas", "dead", "change", "is_refused"),
    [
        (3, 3, 0, {"action": "remove", "node": 2}, True),
        (3, 3, 0, {"action": "replace", "node": 2}, True),
        (2, 2, 0, {"action": "set", "replicas": 3}, True),
        (3, 3, 0, {"action": "remove", "node": 1}, False),
        (3, 3, 2, {"action": "remove", "node": 2}, False),
        (5, 5, 0, {"action": "remove", "node": 2}, False),
        (3, 3, 0, {"action": "promote", "node": 4}, False),
    ],
)
def test_no_change_of_members_needs_a_host_in_maintenance(voters, replicas, dead, change, is_refused):
    """That host has node 1."""
    nodes, sent = range(1, voters + 1), []
    members = formed_members(dict.fromkeys(nodes, "x"), {node: f"e{node}" for node in nodes}).with_replicas(replicas)
    progress = tuple(ServerProgress(node, node != dead, None if node == dead else 0) for node in nodes[1:])
    admin, server = HostAdmin(None, None, Clock(), 1), ServerSummary("group-1-1", 1, 1, "e1", "leader")
    admin._request = lambda *_: succeed(with_first(maintenance_seconds=60, servers=(server,)))
    admin._call_leader = lambda *call: (
        sent.append(CHANGE_MEMBERS.decode(call[2]).action) or succeed(as_answer(report_of(members, 1, progress)))
    )
    failures = []
    admin.call_leader(["e1"], ADM_MEMBERS, CHANGE_MEMBERS.encode(ChangeMember(1, **change)), 1).addErrback(
        failures.append
    )
    assert sent == ["show", change["action"]][: 1 if is_refused else 2]
    assert ["without kv0, which is in maintenance" in each.value.text for each in failures] == [True] * is_refused


@pytest.mark.parametrize("value", ["0", "-1", "1.5", "", "all", "9" * 20])
@pytest.mark.parametrize("command", ["host init --groups", "host set --groups", "plan groups --"])
def test_an_invalid_number_of_groups_is_refused(command, value):
    result = CliRunner().invoke(cli, [*command.split(), value])
    assert result.exit_code == ExitStatus.UNPARSED
    assert "is out of range" in result.output or "is not auto, max or a whole number" in result.output
