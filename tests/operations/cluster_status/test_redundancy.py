"""What ``status`` says about groups of two and spares, from the answers of their servers."""

from typing import Any

import pytest

from tests.operations.cluster_status.test_collector import FakeServers, controller
from twisted_kv.operations.cluster_status.problems import problems, warning_lines
from twisted_kv.operations.cluster_status.redundancy import find_survived, survived_lines
from twisted_kv.operations.cluster_status.report import MemberStatus, PlacementStatus

SPARE = {"role": "copy", "voter": False, "spare": True}


def learner(node: int, kind: str, behind: int | None = 0) -> dict[str, Any]:
    return {"node": node, "endpoint": f"s{node}", "answers": behind is not None, "behind": behind, kind: True}


def status(listed: int, servers: dict[int, dict[str, Any]], controllers: int = 3, **common: Any) -> Any:
    """Return the report of a group with so many addresses; node 1 leads unless its fields say otherwise."""
    endpoints = [f"s{node}" for node in range(1, listed + 1)]
    answers = {f"c{node}": controller(node, g7=endpoints) for node in range(1, controllers + 1)}
    for node, fields in servers.items():
        role = "leader" if node == 1 else "follower"
        answers[f"s{node}"] = {"node": node, "role": role, "leader": 1, "voter": True, **common, **fields}
    return FakeServers(**answers).report("c1")


def lines(report: Any) -> list[str]:
    return [*survived_lines(report), *warning_lines(report)]


def test_two_servers_survive_a_failure_as_a_pair_with_controllers() -> None:
    both: dict[int, Any] = {1: {}, 2: {}}
    assert lines(status(2, both, voters=2, replicas=2)) == ["group 7: survives 1 further failure"]
    assert lines(status(2, both, voters=2)) == ["group 7: survives no further failure"]
    assert lines(status(2, both, 1, voters=2, replicas=2))[0] == "group 7: survives no further failure"


def test_a_lone_server_serves() -> None:
    lone = {"voters": 1, "alone": True, "learners": [learner(2, "returns", None), learner(3, "spare")]}
    assert lines(status(3, {1: lone, 3: SPARE}, voters=1, replicas=2)) == [
        "group 7: survives no further failure, 1 with spares",
        "unreachable: s2",
        "node 2 of group 7 votes when it has caught up: it does not answer",
        "WARNING: group 7 is degraded: until its second server votes again, new writes are on one disk only",
    ]


def test_a_former_leader_does_not_count() -> None:
    """It is cut off from the other server, but not from the administrator."""
    lone = {"role": "leader", "leader": 2, "term": 3, "voters": 1, "alone": True, "learners": [learner(1, "returns")]}
    report = status(2, {1: {"term": 2, "voters": 2}, 2: lone}, replicas=2)
    assert (report.alone, report.survives[0].now, report.unserved) == ([7], 0, [])


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"leader": 0, "voters": 2}, "(1 of 2 voters available); the remaining server's log says why it cannot"),
        ({"voter": False, "voters": 1}, "(0 of 2 voters available); start the most recent voter"),
    ],
)
def test_one_of_two_that_cannot_serve(fields: dict[str, Any], advice: str) -> None:
    unreachable, outage = lines(status(2, {2: fields}, replicas=2))
    assert unreachable == "unreachable: s1" and advice in outage


def test_spares_are_no_problem_and_no_voters() -> None:
    leader = {"learners": [learner(4, "spare"), learner(5, "spare")]}
    servers = {1: leader, 2: {}, 3: {}, 4: SPARE, 5: SPARE}
    assert lines(status(5, servers, voters=3)) == ["group 7: survives 1 further failure, 3 with spares"]
    del servers[3]
    assert lines(status(5, servers, voters=3)) == [
        "group 7: survives no further failure, 2 with spares",
        "unreachable: s3",
    ]


def test_the_leader_that_a_spare_remembers_does_not_count() -> None:
    report = status(4, {2: {"leader": 0}, 3: {"leader": 0}, 4: SPARE}, voters=3)
    assert lines(report) == ["unreachable: s1", "group 7 cannot serve: it has no leader"]


def test_a_spare_needs_an_address() -> None:
    report = status(2, {1: {"learners": [learner(3, "spare")]}, 2: {}}, voters=2, replicas=2)
    assert report.missing_addresses == {7: 3}


def test_servers_that_catch_up_are_no_copies() -> None:
    leader = {"commit": 12, "applied": 12, "lagging": [3], "learners": [learner(4, "spare", 2) | {"late": True}]}
    assert lines(status(4, {1: leader, 2: {}, 3: {"commit": 10, "applied": 10}, 4: SPARE}, voters=3)) == [
        "group 7: survives no further failure",
        "node 4, a spare of group 7, is not ready: 2 entries behind",
        "node 3 of group 7 is catching up, and does not count as a copy until then",
    ]


def test_a_leader_that_only_this_command_does_not_reach_is_no_missing_leader() -> None:
    report = status(3, {2: {"role": "candidate", "leader": 0}, 3: {}}, voters=3)
    assert lines(report)[-1].startswith("node 1 leads group 7 but does not respond to this machine: if that")
    assert not any("no leader" in problem.details for problem in problems(report) if problem.group == 7)


def test_a_broken_link_to_a_leader_is_named_and_hosts_get_no_advice_about_a_file() -> None:
    report = status(3, {1: {}, 2: {"role": "candidate", "leader": 0}, 3: {}}, voters=3)
    text = "node 2 of group 7 cannot reach its leader: check the network link between s1 and s2"
    assert warning_lines(report)[0].startswith(f"{text}; if it has moved")
    report.placement = PlacementStatus(0, None, [])
    assert warning_lines(report) == [text]


def test_a_group_whose_followers_do_not_reach_each_other_needs_its_leader() -> None:
    placement = PlacementStatus(0, None, [], limited_by_links={7: 0})
    groups: Any = status(3, {1: {}, 2: {}, 3: {}}, voters=3).groups
    assert find_survived(groups, ())[0].now == 1
    assert find_survived({"controller": [MemberStatus(role="leader", placement=placement)], **groups}, ())[0].now == 0
