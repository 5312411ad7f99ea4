"""The answers of the controllers' leader to hosts and administrators, with the real table but without consensus."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from twisted_kv.errors import BadRequest, NotAuthorized
from twisted_kv.operations.hosts.backup_schedule import BackupSchedule
from twisted_kv.operations.hosts.messages import (
    HOST_REPORTS,
    SILENT_SECONDS,
    Overview,
    ReportAnswer,
    ServerReport,
    SupervisorReport,
    TimedReport,
    from_answer,
    hash_of,
    token_id,
)
from twisted_kv.operations.hosts.observer import ClusterObserver
from twisted_kv.operations.hosts.registry import HostRegistry
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import Done, RaiseLevel
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.hosts import (
    DROPPED_KEPT_SECONDS,
    HostAddress,
    HostRow,
    HostsChange,
    HostsHeader,
    HostTable,
    ServerRow,
)
from twisted_kv.transport.protocol import ADM_HOSTS, ANSWERS, HOST_REPORT, HOSTS_REQUESTS, Busy, HostsRequest

ADDRESS = HostAddress("tcp", "kv2", 7000)
OTHER = replace(ADDRESS, host="kv3")


class Leader(HostRegistry):
    """Leads a table with these rows, whose hosts are all silent, and accepts the token "t"."""

    def __init__(self, *rows, take_backup=None):
        self.machine, clock = ControllerMachine(), Clock()
        self.machine.apply(0, CONTROLLER_COMMANDS.encode(RaiseLevel(FEATURE_LEVEL, "")))
        self.machine.apply(0, CONTROLLER_COMMANDS.encode(CreateCluster("c", 4, 100)))
        self.machine.hosts.apply(HostsChange(HostsHeader(tokens=((hash_of("t"), 1e9),)), rows))
        context = HandlerContext(1, 0, lambda: None, LongPolls(clock), Stats(), lambda: "c")
        member = SimpleNamespace(parts=SimpleNamespace(clock=clock), context=context, peers={1: ""})
        self.clock, self.observer, self.is_outrun = (
            clock,
            ClusterObserver(self.machine, dict, None, clock, clock.seconds),
            False,
        )
        self.schedule = BackupSchedule(take_backup, clock.seconds)
        super().__init__(member, self.machine, self.observer, self.schedule, clock.seconds)
        clock.advance(SILENT_SECONDS)

    async def confirm(self):
        return None

    async def commit(self, command):
        if self.is_outrun:  # by another change of the table
            return self._try_again()
        assert self.machine.apply(0, CONTROLLER_COMMANDS.encode(command)) == Done(True)
        return None

    def ask(self, action, **fields):
        answer = self.handlers[ADM_HOSTS](HOSTS_REQUESTS.encode(HostsRequest(action, **fields)))
        return from_answer(ANSWERS.decode(answer.result), Overview)

    def remove(self, host):
        return {each.id: each.state for each in self.ask("remove", host=host).hosts}

    def report(self, id, address, version=0, *servers):
        """Return the row for the host; None if it has to try again."""
        report = SupervisorReport(id, "secret", address, "", 1, version, servers, token="t")
        answer = ANSWERS.decode(self.handlers[HOST_REPORT](HOST_REPORTS.encode(report)).result)
        return None if isinstance(answer, Busy) else from_answer(answer, ReportAnswer).assignment.row


def test_an_address_that_two_hosts_have_had_removes_neither():
    """One has died, and the other was restarted with its address."""
    leader = Leader(HostRow("a", "", ADDRESS), HostRow("b", "", ADDRESS))
    with pytest.raises(BadRequest, match=r"several hosts .* a \(silent\), b \(silent\)"):
        leader.remove("kv2")
    assert leader.remove("b") == {"a": "active", "b": "leaving"}


def test_an_address_means_the_host_that_was_not_removed():
    other = HostRow("c", "", OTHER)
    leader = Leader(HostRow("a", "", ADDRESS, state="removed"), HostRow("b", "", ADDRESS), other)
    assert leader.remove("kv2") == {"a": "removed", "b": "leaving", "c": "active"}
    assert leader.remove("a")["a"] == "removed"


def test_several_hosts_are_removed_together_or_not_at_all():
    leader = Leader(HostRow("a", "", ADDRESS), HostRow("b", "", OTHER), HostRow("c", "", replace(OTHER, port=1)))
    for names, reason in (("a typo", "there is no host 'typo'"), ("a b c", "no host would remain")):
        with pytest.raises(BadRequest, match=reason):
            leader.remove(names)
        assert {row.state for row in leader.machine.hosts.hosts.values()} == {"active"}
    assert leader.remove("a kv2 b") == {"a": "leaving", "b": "leaving", "c": "active"}


def test_silence_of_half_of_the_hosts_needs_an_administrator_once_it_has_lasted():
    leader = Leader(HostRow("a", "", ADDRESS))
    assert not leader.overview().is_at_rest
    leader.clock.advance(leader.machine.hosts.header.settings.replace_seconds)
    assert [step.action for step in leader.overview().steps] == ["blocked"]


def test_a_host_with_a_lost_disk_gets_its_servers_back_at_the_address_of_a_removed_host():
    moved = HostRow("b", "", ADDRESS).with_server(1, 2, "raft")
    leader = Leader(HostRow("a", "", ADDRESS, state="removed"), moved)
    assert leader.report("c", ADDRESS).servers == moved.servers
    assert "b" not in leader.machine.hosts.hosts


def test_removed_and_replaced_hosts_stay_revoked_when_their_rows_are_deleted():
    servers = (ServerRow(1, 2, 2, stage="deletes"),)
    leader = Leader(
        HostRow("removed", "", ADDRESS, state="removed", servers=servers),
        HostRow("lost disk", "", OTHER).with_server(1, 3, "raft"),
    )
    assert leader.machine.hosts.revoked == ("removed", "group/1/2") and "dropped" not in str(
        [*leader.machine.hosts.rows()]
    )
    leader.report("a", ADDRESS), leader.report("b", OTHER)
    restarted = HostTable()
    for row in leader.machine.hosts.rows():
        restarted.load(*row)
    assert (restarted.hosts.keys(), restarted.revoked) == ({"a", "b"}, ("removed", "group/1/2", "lost disk"))
    leader.clock.advance(DROPPED_KEPT_SECONDS)
    leader.report("c", OTHER)
    assert leader.machine.hosts.revoked == ("b",), "the certificates of the others have expired"


def test_a_removed_host_gets_no_server_by_reporting_one():
    leader = Leader(HostRow("a", hash_of("secret"), ADDRESS, state="removed"))
    assert leader.report("a", ADDRESS, 1, ServerReport(0, 9, 1, "raft")).servers == ()


def test_a_revoked_token_lets_no_host_join():
    leader = Leader(HostRow("a", "", OTHER))

    def ask(action, **fields):
        return [token.id for token in leader.ask(action, **fields).tokens]

    first, second = token_id(hash_of("t")), token_id(hash_of("u"))
    ask("token", token_hash=hash_of("expired"), token_seconds=1)
    leader.clock.advance(1)
    assert ask("token", token_hash=hash_of("u"), token_seconds=9) == [first, second]
    assert ask("revoke", token_hash=first) == ask("revoke", token_hash=first) == [second]
    with pytest.raises(NotAuthorized, match="revoked"):
        leader.report("b", ADDRESS)
    assert ask("revoke") == []


@pytest.fixture
def moving():
    """A leader that has just heard host "a" at one address, and then at another one."""
    leader = Leader(HostRow("a", hash_of("secret"), ADDRESS))
    assert leader.report("a", ADDRESS) is not None and leader.report("a", OTHER) is None
    return leader


def test_a_clone_is_refused_while_the_original_reports(moving):
    moving.clock.advance(2)
    moving.report("a", ADDRESS)
    with pytest.raises(BadRequest, match="a host with the same id runs at kv2"):
        moving.report("a", OTHER)


def test_a_host_whose_move_has_to_be_repeated_is_no_clone_of_itself(moving):
    moving.clock.advance(SILENT_SECONDS)
    moving.is_outrun = True
    assert moving.report("a", OTHER) is None
    moving.is_outrun = False
    assert moving.report("a", OTHER).address == OTHER


def test_a_host_that_moves_during_a_pause_of_the_leader_is_no_clone(moving):
    moving.clock.advance(SILENT_SECONDS + 1)
    moving.observer.note_leadership()
    assert moving.report("a", OTHER) is None
    moving.clock.advance(SILENT_SECONDS)
    assert moving.report("a", OTHER).address == OTHER


def observing_leader(*rows):
    leader = Leader(*rows)
    leader.observer.observe = lambda: succeed(None)
    return leader


def test_the_settings_for_leaders_are_checked_and_can_be_undone():
    leader = observing_leader(HostRow("a", "", ADDRESS, "z"))
    with pytest.raises(BadRequest, match="no host is in the zone 'y': the zones are z"):
        leader.ask("set", leader_zone="y")
    leader.ask("set", leader_zone="z", no_leaders="kv2")
    assert leader.report("b", ADDRESS).no_leaders, "it has returned with an empty directory"
    assert leader.ask("set", replicas=5).settings.leader_zone == "z"
    overview = leader.ask("set", leader_zone="", allow_leaders="kv2")
    assert not overview.settings.leader_zone and not overview.hosts[0].no_leaders


def test_a_new_leader_does_not_call_most_hosts_silent_before_they_could_report():
    leader = observing_leader(HostRow("a", "", ADDRESS), HostRow("b", "", OTHER))
    leader.clock.advance(10)  # another controller leads meanwhile
    leader.observer.note_leadership()
    assert "waits for the hosts to report" in leader.ask("list").steps[0].text
    for _ in range(2):
        leader.clock.advance(4)
        leader.observer.note_leadership()
    assert "at least half of the hosts are unresponsive" in leader.ask("list").steps[0].text


def test_a_maintenance_is_not_decided_while_a_step_is_taken():
    leader = observing_leader(HostRow("a", "", ADDRESS))
    leader.deciding.acquire()
    leader.handlers[ADM_HOSTS](HOSTS_REQUESTS.encode(HostsRequest("maintain", "kv2", maintenance_seconds=9)))
    assert not leader.machine.hosts.hosts["a"].maintenance_ends_at
    leader.deciding.release()
    assert leader.machine.hosts.hosts["a"].maintenance_ends_at


def test_a_maintenance_delays_the_replacement_of_one_host_for_a_bounded_time():
    others = [HostRow(id, hash_of("secret"), replace(ADDRESS, host=id)) for id in "cde"]
    leader = observing_leader(HostRow("a", "", ADDRESS), HostRow("b", "", OTHER), *others)

    def lost_after(seconds):
        leader.clock.advance(seconds)
        for row in others:
            leader.report(row.id, row.address)
        return [host.row.id for host in leader.observer.layout().hosts if host.is_lost]

    assert lost_after(0) == []
    leader.ask("maintain", host="kv2", maintenance_seconds=1000)
    assert lost_after(999) == ["b"]
    assert lost_after(1) == ["a", "b"]


def test_a_failing_server_is_not_replaced_if_no_server_is_to_be():
    leader = Leader(HostRow("a", "", ADDRESS))
    leader.observer.add_report(TimedReport("a", "", ADDRESS, "", 1, 0, (), failing=((1, 2),)))
    assert leader.observer.layout().failing == {(1, 2)}
    leader.ask("set", replace_seconds=-1)
    assert not leader.observer.layout().failing


def test_the_number_of_groups_is_checked_and_stored():
    leader = Leader(HostRow("a", hash_of("secret"), ADDRESS))
    assert leader.ask("set", replicas=2).groups.setting is None
    assert not any("groups" in text or "slots" in text for _, _, text in leader.machine.hosts.rows())
    assert not leader._assignment(leader.machine.hosts.hosts["a"]).pools_memory

    for groups in (0, 5):
        with pytest.raises(BadRequest, match="must be 1 to 4, the number of shards"):
            leader.ask("set", groups=groups)
    preview = leader.ask("list", groups=4)
    assert preview.groups_plan.after == 1 and preview.groups.setting is None
    overview = leader.ask("set", groups=4)
    assert (overview.settings.groups, overview.history[-1].text) == (4, "set groups to 4")
    assert leader._assignment(leader.machine.hosts.hosts["a"]).pools_memory
