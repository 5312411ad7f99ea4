from typing import Any

import pytest

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.availability import find_full_disks, find_outages, outage_text
from twisted_kv.operations.cluster_status.report import AffectedServer, MemberStatus, Outage


def members(*nodes: int, **fields: Any) -> list[MemberStatus]:
    return [from_plain(MemberStatus, {"node": node, "leader": 1, "voter": True, **fields}) for node in nodes]


@pytest.mark.parametrize(
    ("answering", "lack"),
    [
        (members(1, 2), None),
        (members(1, 2, 3), None),
        (members(2), (1, True)),
        ([], (0, False)),
        (members(1, 1, 1), (1, True)),
        (members(1, 2, leader=0), (2, False)),
        ([*members(1, leader=0), *members(2)], None),
        ([*members(1, 2, voter=False), *members(3)], (1, True)),
        (members(1, 2, 3, voter=False, leader=0), (0, False)),
    ],
    ids=["a majority", "all", "one", "none", "the same one", "no leader", "one knows", "wiped copies", "forming"],
)
def test_a_group_needs_a_majority_of_voters_and_a_leader(answering: list[MemberStatus], lack: Any) -> None:
    expected = [] if lack is None else [Outage(7, servers=3, voters=lack[0], leader=lack[1])]
    assert find_outages(1, members(1), {7: 3}, {7: answering}) == expected


def test_half_of_the_servers_is_not_a_majority() -> None:
    assert [lack.group for lack in find_outages(4, members(1, 2), {7: 4, 8: 4}, {7: members(1, 2, 3)})] == [
        "controller",
        8,
    ]


def test_servers_with_new_directories_are_not_the_group_that_joined() -> None:
    """They have a majority and a leader, but no data, and serve nothing."""
    [lack] = find_outages(1, members(1), {7: 3}, {7: members(1, 2, 3, other_group_joined=True)})
    assert lack == Outage(7, servers=3, voters=3, leader=True, other_group_joined=True)
    assert "not using the registered directories" in outage_text(lack)


def test_clients_cannot_find_a_leader_that_is_not_listed() -> None:
    """``readdress`` was given two of three addresses."""
    [lack] = find_outages(1, members(1), {7: 2}, {7: members(1, 2, leader=3)})
    assert lack.unlisted == 3 and "missing the address of its leader, node 3" in outage_text(lack)
    assert find_outages(1, members(1), {7: 2}, {7: members(1, 2, leader=2)}) == []
    # The third one may only be slow.
    assert find_outages(1, members(1), {7: 3}, {7: members(1, 2, leader=3)}) == []


def test_a_single_recovered_server_does_not_stop_its_group() -> None:
    recovered = members(1, other_group_joined=True)
    assert find_outages(1, members(1), {7: 3}, {7: [*recovered, *members(2, 3)]}) == []
    [lack] = find_outages(1, members(1), {7: 3}, {7: [*recovered, *members(2)]})
    assert lack.other_group_joined


def test_a_recovered_group_serves_only_after_some_time() -> None:
    [lack] = find_outages(1, members(1), {7: 1}, {7: members(1, recovering=True)})
    assert outage_text(lack) == ("group 7 cannot serve yet: it was recovered, and can take a minute to find its shards")


def test_a_group_without_its_last_entries_does_not_serve() -> None:
    old = [
        member.updated(last=member.node, missing=9 - member.node)
        for member in members(1, 2, 3, leader=0, configuration=0)
    ]
    [lack] = find_outages(1, members(1), {7: 3}, {7: old})
    assert lack == Outage(7, servers=3, voters=3, leader=False, missing=6)
    assert "missing on all running servers (at least 6)" in outage_text(lack)
    [lack] = find_outages(1, members(1), {7: 3}, {7: [*old[:2], *members(3, leader=0, last=9)]})
    assert not lack.missing, "the third one has all"


def test_messages() -> None:
    [controller, group] = find_outages(3, members(1), {7: 3}, {7: members(1, 2, leader=0)})
    assert outage_text(controller) == (
        "the controllers cannot serve: they have lost their majority (1 of 3 voters available)"
    )
    assert outage_text(group) == "group 7 cannot serve: it has no leader"


def test_a_group_that_reaches_no_controller_serves_nothing() -> None:
    """As one whose options name controllers that were replaced."""
    [lack] = find_outages(1, members(1), {7: 3}, {7: members(1, 2, 3, configuration=0)})
    assert lack.unconfigured and "cannot reach the controllers" in outage_text(lack)
    assert (
        find_outages(1, members(1), {7: 3}, {7: [*members(1, 2, configuration=0), *members(3, configuration=4)]}) == []
    )


def test_full_disks_of_controllers_and_groups() -> None:
    found = find_full_disks(members(1, disk_full=True), {7: [*members(1), *members(2, disk_full=True)]})
    assert found == [AffectedServer("controller", 1), AffectedServer(7, 2)]
