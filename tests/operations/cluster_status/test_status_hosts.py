"""What ``status`` and the plans say about hosts, from the answers of the servers. Hosts are named by letters."""

from typing import Any

import pytest

from tests.operations.cluster_status.test_collector import FakeServers
from twisted_kv.cli.render import lines_below_table, write_status
from twisted_kv.common.status_fields import to_plain
from twisted_kv.operations.cluster_status.change_plan import change_warnings
from twisted_kv.operations.cluster_status.hosts import GroupHosts, count_survived
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.cluster_status.server_plan import server_warnings
from twisted_kv.state_machine.controller_commands import Join
from twisted_kv.state_machine.members import ServerChange, formed_members
from twisted_kv.web.console_state import state_parts

SPREAD = ": spread the voters and controllers over more hosts"


def endpoints(hosts: str, gid: int) -> dict[int, str]:
    return {node: f"tcp:{host}:{gid}0{node}" for node, host in enumerate(hosts, 1)}


def cluster(controllers: str, group: str, spare: str = "", dead: str = "", ask: str = "") -> ClusterReport:
    """Return the report of a cluster with group 7; the first server that runs leads. Two voters are a group of two."""
    own = endpoints(group + spare, 7)
    answers: dict[str, Any] = {}
    for peers, voters, fields in (
        (endpoints(controllers, 1), len(controllers), {"config": {"num": 1, "groups": {7: [*own.values()]}}}),
        (own, len(group), {"replicas": len(group)}),
    ):
        running = {node: at for node, at in peers.items() if at[4] not in dead}
        spares = [
            {"node": node, "endpoint": peers[node], "spare": True, "behind": 0} for node in peers if node > voters
        ]
        for node, at in running.items():
            role = {"role": "leader", "learners": spares} if node == min(running) else {"role": "follower"}
            answers[at] = {"node": node, "leader": min(running), "voter": node <= voters, "voters": voters}
            answers[at] |= role | fields | {"peers": peers}
    given = [*endpoints(controllers, 1).values()]
    return FakeServers(**answers, **{ask: answers.get(given[0])}).report(*([ask] if ask else given))


def test_a_cluster_on_three_hosts(capfd: pytest.CaptureFixture[str]) -> None:
    report = cluster("abc", "abc")
    write_status(report, as_json=False)
    assert capfd.readouterr().out.splitlines()[7:] == [
        "host  up      servers",
        "a     2 of 2  node 1 of the controllers (leader), node 1 of group 7 (leader)",
        "b     2 of 2  node 2 of the controllers, node 2 of group 7",
        "c     2 of 2  node 3 of the controllers, node 3 of group 7",
        "configuration 1, 1 group, 0 shards",
        "controllers, group 7: survives 1 further host failure",
    ]
    assert to_plain(report)["hosts"][1] == {
        "address": "b",
        "servers": [
            {"group": "controller", "node": 2, "endpoint": "tcp:b:102", "answers": True},
            {"group": 7, "node": 2, "endpoint": "tcp:b:702", "answers": True},
        ],
    }


def test_two_voters_on_one_host_make_it_critical() -> None:
    report = cluster("abc", "acc")
    assert lines_below_table(report) == [
        "controllers: survives 1 further host failure",
        "group 7: survives no further host failure",
        f"WARNING: host c is a single point of failure for group 7{SPREAD}",
    ]
    assert report.survives[1].now == 1, "the released field counts servers"


def test_a_group_of_two_needs_the_hosts_of_the_controllers() -> None:
    assert lines_below_table(cluster("abc", "ab", spare="c")) == [
        "controllers, group 7: survives 1 further host failure"
    ]
    assert (
        lines_below_table(cluster("def", "ab", spare="c"))[1]
        == "group 7: survives 1 further host failure, 2 with spares"
    )
    assert lines_below_table(cluster("abc", "bc", dead="a")) == [
        "controllers, group 7: survives no further host failure",
        "unreachable: tcp:a:101 (node 1 of the controllers)",
        f"WARNING: host b is a single point of failure for group 7{SPREAD}",
        f"WARNING: host c is a single point of failure for group 7{SPREAD}",
    ]


def test_a_dead_host_is_one_line_and_one_alarm() -> None:
    report = cluster("abc", "abc", dead="b")
    line = "unreachable: host b, with node 2 of the controllers, node 2 of group 7"
    assert lines_below_table(report) == ["controllers, group 7: survives no further host failure", line]
    parts = state_parts(StatusSample(report), {}, {})
    assert [each["trouble"] for each in parts["hosts"] + parts["groups"]] == [None, line, None, None, None]
    assert [(each["node"], each["role"]) for each in parts["groups"][1]["members"]][1] == (2, "silent")


def test_on_one_host_servers_are_counted() -> None:
    """Another name by which the user reaches a controller is no further host."""
    assert lines_below_table(cluster("a", "aaa", ask="tcp:alias:101")) == [
        "controllers: survives no further failure",
        "group 7: survives 1 further failure",
        "all servers are on machine a, so the cluster stops if that machine fails",
    ]


@pytest.mark.parametrize(
    ("voters", "spares", "controllers", "survived"),
    [
        ("abcde", "", "a", 2),
        ("aabcd", "", "a", 1),
        ("aabbc", "", "a", 1),
        ("abc", "de", "a", 3),
        ("abc", "a", "a", 1),
        ("aa", "", "cde", 0),
        ("ab", "", "a", 0),
        ("ab", "", "c", 1),
        ("ab", "cd", "efghi", 3),
        ("ab", "cd", "efg", 2),
    ],
)
def test_hosts_fail_in_the_worst_order(voters: str, spares: str, controllers: str, survived: int) -> None:
    group = GroupHosts(tuple(voters), len(voters), len(voters) == 2, tuple(spares), len(voters))
    assert count_survived(group, GroupHosts(tuple(controllers), len(controllers))) == survived


@pytest.mark.parametrize(
    ("before", "gid", "host", "stopped"),
    [
        (("abc", "abc"), 7, "c", "host c is a single point of failure for group 7"),
        (("abc", "abc", "", "b"), 7, "c", "host c is a single point of failure for group 7"),
        (("abc", "abc", "", "b"), 7, "d", ""),
        (("abc", "ac"), 0, "c", "host c is a single point of failure for the controllers, group 7"),
        (("abc", "acc"), 7, "c", ""),
        (("aaa", "aaa"), 7, "a", ""),
    ],
    ids=["second voter", "for a dead one", "own host", "controllers of a pair", "was critical before", "one host"],
)
def test_a_replacement_that_makes_a_host_critical_is_warned_of(before: Any, gid: int, host: str, stopped: str) -> None:
    listed = endpoints(before[1 if gid else 0], gid or 1)
    change = ServerChange(gid, (4, f"tcp:{host}:999"), 2)
    warnings = server_warnings(cluster(*before), formed_members(listed, listed), change)
    assert warnings == ([f"warning: after this change, {stopped}"] if stopped else [])


def test_a_new_group_that_depends_on_a_host_is_warned_of() -> None:
    join = Join(tuple((gid, (*endpoints(hosts, gid).values(),)) for gid, hosts in ((8, "abb"), (9, "abc"))))
    assert change_warnings(cluster("abc", "abc"), join) == [
        "warning: after this change, host b is a single point of failure for group 8"
    ]
