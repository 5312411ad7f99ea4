"""When a member is looked for at another address than that in the log."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.replica.membership.member_changes import ADDRESS_CHECK_SECONDS, Addresses
from twisted_kv.state_machine.members import formed_members
from twisted_kv.transport.peer_messages import Hello

MEMBERS = formed_members({1: "i1", 2: "i2"}, {1: "old1", 2: "old2"})


class Network:
    """Servers by endpoint, each with the id of its directory."""

    def __init__(self, **directories: str) -> None:
        self.directories = directories
        self.started_at: dict[str, float] = {}
        self.asked: list[str] = []

    async def ask(self, endpoint: str) -> Hello | None:
        self.asked.append(endpoint)
        found = self.directories.get(endpoint)
        started_at = self.started_at.get(endpoint, 0.0)
        return found and Hello("group", 7, int(found[1:]), found, "raft", "member", started_at=started_at)


def make(network: Network, **listed: str) -> tuple[Addresses, dict[int, str], Clock]:
    clock, peers = Clock(), {int(node[1:]): endpoint for node, endpoint in listed.items()}
    parts: Any = SimpleNamespace(peers=peers, node=1, clock=clock, log_fields={})
    record: Any = SimpleNamespace(members=MEMBERS, listed=dict(peers))
    addresses = Addresses(parts, record, network.ask)
    peers.clear()
    peers.update(MEMBERS.endpoints)
    return addresses, peers, clock


@pytest.mark.parametrize(
    ("directories", "is_used"),
    [({"new2": "i2"}, True), ({"old2": "i2", "new2": "i2"}, False), ({"new2": "i3"}, False), ({}, False)],
    ids=["moved", "copied", "another one", "off"],
)
def test_a_member_is_found_where_only_its_directory_answers(directories: dict[str, str], is_used: bool) -> None:
    addresses, peers, _ = make(Network(**directories), n1="old1", n2="new2")
    ensureDeferred(addresses.check_listed())
    assert peers == {1: "old1", 2: "new2" if is_used else "old2"}


def test_a_copy_of_a_server_is_logged_once_with_both_addresses(logged_lines: list[str]) -> None:
    network = Network(old2="i2", new2="i2")
    addresses, _, _ = make(network)
    ensureDeferred(addresses.check(2, "new2"))
    assert not logged_lines, "one server can have two addresses"
    network.started_at["new2"] = 5.0
    for _ in range(2):
        ensureDeferred(addresses.check(2, "new2"))
    [line] = logged_lines
    assert "runs at {before} and at {endpoint}" in line


def test_known_addresses_are_not_checked() -> None:
    """And others not all the time."""
    network = Network()
    addresses, _, clock = make(network, n1="old1", n2="new2", n3="new3")
    for _ in range(3):
        ensureDeferred(addresses.check_listed())
    assert network.asked == ["old2", "new2"]
    clock.advance(ADDRESS_CHECK_SECONDS)
    ensureDeferred(addresses.check_listed())
    assert len(network.asked) == 4


def test_the_members_get_the_addresses_at_which_they_were_found() -> None:
    moved = MEMBERS.moved_to({1: "old1", 2: "new2"})
    assert moved.endpoints == {1: "old1", 2: "new2"} and (moved.num, moved.epoch) == (1, 0)
    assert MEMBERS.moved_to({1: "old1"}) is MEMBERS
