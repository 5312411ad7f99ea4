"""The answers of the controllers' leader to hosts and administrators, with the real table but without consensus."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from twisted.internet.task import Clock

from twisted_kv.errors import BadRequest
from twisted_kv.hosts.messages import (
    HOST_REPORTS,
    HOSTS_REQUESTS,
    SILENT_SECONDS,
    HostsRequest,
    Overview,
    ReportAnswer,
    SupervisorReport,
    from_answer,
    hash_of,
)
from twisted_kv.hosts.observer import ClusterObserver
from twisted_kv.hosts.registry import HostRegistry
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster
from twisted_kv.state_machine.hosts import HostAddress, HostRow, HostsChange, HostsHeader
from twisted_kv.transport.protocol import ADM_HOSTS, ANSWERS, HOST_REPORT

ADDRESS = HostAddress("tcp", "kv2", 7000)


class Leader(HostRegistry):
    """Leads a table with these rows, whose hosts are all silent, and accepts the token "t"."""

    def __init__(self, *rows):
        self.machine, clock = ControllerMachine(), Clock()
        self.machine.apply(0, CONTROLLER_COMMANDS.encode(CreateCluster("c", 4, 100)))
        self.machine.hosts.apply(HostsChange(HostsHeader(tokens=((hash_of("t"), 1e9),)), rows))
        member = SimpleNamespace(parts=SimpleNamespace(node=1, clock=clock), stats=None, cluster="c")
        super().__init__(member, self.machine, ClusterObserver(self.machine, dict, None, clock), clock.seconds)
        clock.advance(SILENT_SECONDS)

    async def confirm(self):
        return None

    async def commit(self, command):
        assert self.machine.apply(0, CONTROLLER_COMMANDS.encode(command)) == Done(True)

    def remove(self, host):
        answer = self.handlers[ADM_HOSTS](HOSTS_REQUESTS.encode(HostsRequest("remove", host)))
        return {each.id: each.state for each in from_answer(ANSWERS.decode(answer.result), Overview).hosts}

    def join(self, id, address):
        report = SupervisorReport(id, "secret", address, "", 1, 0, (), token="t")
        answer = self.handlers[HOST_REPORT](HOST_REPORTS.encode(report))
        return from_answer(ANSWERS.decode(answer.result), ReportAnswer).assignment.row


def test_an_address_that_two_hosts_have_had_removes_neither():
    """One has died, and the other was restarted with its address."""
    leader = Leader(HostRow("a", "", ADDRESS), HostRow("b", "", ADDRESS))
    with pytest.raises(BadRequest, match=r"several hosts .* a \(silent\), b \(silent\)"):
        leader.remove("kv2")
    assert leader.remove("b") == {"a": "active", "b": "leaving"}


def test_an_address_means_the_host_that_was_not_removed():
    other = HostRow("c", "", replace(ADDRESS, host="kv3"))
    leader = Leader(HostRow("a", "", ADDRESS, state="removed"), HostRow("b", "", ADDRESS), other)
    assert leader.remove("kv2") == {"a": "removed", "b": "leaving", "c": "active"}
    assert leader.remove("a")["a"] == "removed"


def test_a_host_with_a_lost_disk_gets_its_servers_back_at_the_address_of_a_removed_host():
    moved = HostRow("b", "", ADDRESS).with_server(1, 2, "raft")
    leader = Leader(HostRow("a", "", ADDRESS, state="removed"), moved)
    assert leader.join("c", ADDRESS).servers == moved.servers
    assert "b" not in leader.machine.hosts.hosts
