from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.address import IPv4Address, IPv6Address, UNIXAddress
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.endpoints import clientFromString
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.errors import GroupExists, Unavailable
from twisted_kv.server.node import (
    ANNOUNCE_PAUSE_SECONDS,
    SINGLE,
    Announcement,
    client_endpoint,
    replica_settings,
    single_members,
)
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.transport.protocol import ANSWERS, CHANGE_MEMBERS, ChangeMember, WrongCluster

HERE = "tcp:127.0.0.1:7000"


class FakeClerk:
    """A ControllerClerk with one configuration; ``answers`` come first."""

    def __init__(self, configuration: Configuration, *answers: Any) -> None:
        self.configuration = configuration
        self.answers = list(answers)
        self.calls: list[tuple[Any, ...]] = []

    def query(self, num: int = -1) -> Deferred[Configuration]:
        self.calls.append(("query", num))
        answer = self.answers.pop(0) if self.answers else self.configuration
        if isinstance(answer, Deferred):
            return answer
        return fail(answer) if isinstance(answer, Exception) else succeed(answer)

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any) -> Deferred[Configuration]:
            self.calls.append((name, *args))
            return succeed(self.configuration)

        return call


def announce(admin: FakeClerk) -> tuple[Clock, list[Failure], Announcement]:
    clock = Clock()
    failures: list[Failure] = []
    return clock, failures, Announcement(admin, HERE, clock, failures.append)


def listed(*endpoints: str) -> Configuration:
    return Configuration(num=1, shards=(1,), members=(GroupEntry(1, 1, endpoints),))


@pytest.mark.parametrize(
    ("configuration", "calls"),
    [
        (Configuration(), [("join", {1: [HERE]})]),
        (listed(HERE), []),
        (listed("tcp:127.0.0.1:1"), [("readdress", 1, [HERE])]),
        (Configuration(num=2), []),
    ],
    ids=["new", "known", "moved", "left"],
)
def test_the_configuration_gets_the_endpoint_of_the_node(configuration: Configuration, calls: list[Any]) -> None:
    """A new node joins gid 1, one with another port readdresses it. After a leave it stays out."""
    admin = FakeClerk(configuration)
    announce(admin)
    assert admin.calls == [("query", -1), *calls]


def test_it_is_retried_until_the_controller_answers() -> None:
    admin = FakeClerk(Configuration(), Unavailable("forming"), Unavailable("forming"))
    clock, failures, _ = announce(admin)
    assert admin.calls == [("query", -1)]
    clock.pump([ANNOUNCE_PAUSE_SECONDS] * 2)
    assert admin.calls[-1] == ("join", {1: [HERE]})
    assert failures == []
    assert clock.getDelayedCalls() == []


def test_it_is_retried_after_a_refusal() -> None:
    admin = FakeClerk(listed(HERE), GroupExists("other servers"))
    clock, failures, _ = announce(admin)
    clock.advance(ANNOUNCE_PAUSE_SECONDS)
    assert len(admin.calls) == 2
    assert failures == []


def test_close_ends_the_retries() -> None:
    admin = FakeClerk(Configuration(), Unavailable("forming"))
    clock, failures, announcement = announce(admin)
    assert announcement.close().called
    assert clock.getDelayedCalls() == []
    assert failures == []


def test_it_is_not_retried_after_a_bug() -> None:
    clock, failures, _ = announce(FakeClerk(Configuration(), ZeroDivisionError()))
    assert failures[0].check(ZeroDivisionError)
    assert clock.getDelayedCalls() == []


@pytest.mark.parametrize(
    ("host", "endpoint"),
    [
        (IPv4Address("TCP", "127.0.0.1", 7000), "tcp:127.0.0.1:7000"),
        (IPv4Address("TCP", "0.0.0.0", 7001), "tcp:127.0.0.1:7001"),
        (IPv6Address("TCP", "::1", 7000), r"tcp:\:\:1:7000"),
        (IPv6Address("TCP", "::", 7000), r"tcp:\:\:1:7000"),
        (UNIXAddress("/run/kv:1"), r"unix:/run/kv\:1"),
    ],
)
def test_client_endpoints_of_bound_addresses(host: Any, endpoint: str) -> None:
    """The default of --advertise; with port 0 it has the real port."""
    assert client_endpoint(host) == endpoint
    clientFromString(Clock(), endpoint)


def test_settings_of_the_two_replicas_of_a_node() -> None:
    """The same files as in a cluster, in DIR/controller and DIR/group."""
    settings = Settings("node", Path("/d"), "tcp:0", shards=7, log_bytes_max=3)
    controller, group = replica_settings(settings, "controller", HERE), replica_settings(settings, "group", HERE)
    assert (controller.data, group.data) == (Path("/d/controller"), Path("/d/group"))
    assert (controller.gid, group.gid) == (0, 1)
    assert (controller.controllers, group.controllers) == ((), (HERE,))
    assert dict(controller.peers) == dict(group.peers) == {1: HERE}
    assert replace(controller, kind="node", data=Path("/d"), peers=settings.peers) == settings


def test_its_members_are_shown_and_not_changed() -> None:
    """Each request goes to the replica that it is for, since both are behind one endpoint."""
    controller, group = ANSWERS.encode(Done("controller")), ANSWERS.encode(Done("group"))
    handle = single_members(lambda body: succeed(controller), lambda body: succeed(group))
    answers = []
    for request in (ChangeMember(0, "show"), ChangeMember(1, "show"), ChangeMember(1, "add", 2, "tcp:b:1")):
        handle(CHANGE_MEMBERS.encode(request)).addCallback(answers.append)
    handle(b"nonsense").addCallback(answers.append)
    assert (answers[0], answers[1], answers[3]) == (controller, group, group)
    assert ANSWERS.decode(answers[2]).text == SINGLE


def test_a_change_for_another_cluster_gets_the_answer_after_which_clients_go_on() -> None:
    foreign, answers = ANSWERS.encode(WrongCluster(1, "ours", "theirs")), []
    handle = single_members(lambda body: succeed(b""), lambda body: succeed(foreign))
    handle(CHANGE_MEMBERS.encode(ChangeMember(1, "lead", 2, "", "theirs"))).addCallback(answers.append)
    assert answers == [foreign]
