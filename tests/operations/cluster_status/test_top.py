from typing import Any

import pytest

from twisted_kv.common.status_fields import from_plain, to_plain
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.cluster_status.top import SORTS, frame

CONFIG = {"num": 5, "shards": [100, 101], "groups": {100: ["a", "b"], 101: ["x"]}}


def member(endpoint: str, **facts: Any) -> dict[str, Any]:
    usual = {"kind": "group", "node": 1, "role": "follower", "term": 3, "voter": True, "applied": 90, "commit": 90}
    counts = {"keys": 5, "bytes": 50, "shards": 1, "writes": 100, "reads": 10, "stall_ms": 1.0, "pending": []}
    return {**usual, **counts, "configuration": 5, "endpoint": endpoint, **facts}


CONTROLLER = {"kind": "controller", "node": 1, "role": "leader", "term": 7, "applied": 4, "commit": 4, "endpoint": "c"}


def report(*controllers: dict[str, Any], unreachable: tuple[str, ...] = (), **groups: Any) -> ClusterReport:
    by_gid = {int(name[1:]): members for name, members in groups.items()}
    return from_plain(
        ClusterReport,
        {"controller": list(controllers), "groups": by_gid, "config": CONFIG, "unreachable": list(unreachable)},
    )


def lines(found: dict[str, Any]) -> dict[str, Any]:
    """Return endpoint → line of every member."""
    return {line["endpoint"]: line for group in found["groups"] for line in group["members"]}


def test_lag_counts_from_the_highest_commit_index_of_any_member() -> None:
    sample = StatusSample(
        report(g100=[member("a", role="leader", commit=120, applied=118), member("b", commit=100, applied=95)])
    )
    found = frame(sample, "group")
    assert [lines(found)[at]["lag"] for at in "ab"] == [2, 25]
    assert next(group["lag"] for group in found["groups"] if group["group"] == 100) == 25
    forming = {"kind": "group", "node": 2, "role": "forming", "term": 0, "applied": 0, "voter": False, "endpoint": "x"}
    assert lines(frame(StatusSample(report(g101=[forming])), "group"))["x"]["lag"] is None


def test_operations_per_second_need_two_reports() -> None:
    first = report(g100=[member("a", role="leader"), member("b", reads=0)])
    assert lines(frame(StatusSample(first), "group"))["a"]["operations_per_second"] is None
    second = report(g100=[member("a", role="leader", writes=140, reads=30), member("b", writes=140, reads=0)])
    found = frame(StatusSample(second, first, 2.0), "group")
    assert [lines(found)[at]["operations_per_second"] for at in "ab"] == [30.0, 20.0]
    [group] = [group for group in found["groups"] if group["group"] == 100]
    assert group["operations_per_second"] == 30.0, "a follower applies the same operations"


def test_a_restarted_or_new_server_has_no_rate() -> None:
    first = report(g100=[member("a")])
    second = report(g100=[member("a", writes=3, reads=0), member("b")])
    assert [
        line["operations_per_second"] for line in lines(frame(StatusSample(second, first, 2.0), "group")).values()
    ] == [
        None,
        None,
    ]


def test_figures_of_a_group_are_those_of_its_leader() -> None:
    members = [member("a", keys=7, bytes=70, applied=99), member("b", role="leader", node=2, keys=8, bytes=80)]
    [controller, group] = frame(StatusSample(report(CONTROLLER, g100=members)), "group")["groups"]
    assert (group["group"], group["up"], group["servers"], group["leader"]) == (100, 2, 2, 2)
    assert (group["keys"], group["bytes"]) == (8, 80)
    assert (controller["group"], controller["leader"], controller["keys"]) == ("controller", 1, None)
    [_, leaderless] = frame(StatusSample(report(g100=[member("a", keys=7), member("b", keys=6, applied=80)])), "group")[
        "groups"
    ]
    assert (leaderless["leader"], leaderless["keys"]) == (None, 7)


def test_stalls_and_pending_shards() -> None:
    pending = [{"shard": 1, "phase": "leaving"}] * 3
    members = [member("a", role="leader", pending=pending, pending_untold=2), member("b", stall_ms=250.5)]
    [_, group] = frame(StatusSample(report(g100=members)), "group")["groups"]
    assert (group["stall_ms"], group["pending"]) == (250.5, 5)


def test_a_moving_shard_is_listed_once_per_group() -> None:
    copy = {"shard": 7, "from": 101, "bytes": 10, "total_bytes": 90, "bytes_per_second": 5, "seconds_left": 16.0}
    members = [member("a", arriving=[copy]), member("b", arriving=[{**copy, "bytes": 5}])]
    assert frame(StatusSample(report(g100=members)), "group")["arriving"] == [{**copy, "to": 100}]


def test_unreachable_servers() -> None:
    found = frame(StatusSample(report(g100=[member("a")], g101=[], unreachable=("c", "b", "x"))), "group")
    assert found["unreachable"] == ["c", "b", "x"]
    assert [(group["group"], group["up"], group["servers"]) for group in found["groups"]] == [
        ("controller", 0, None),
        (100, 1, 2),
        (101, 0, 1),
    ]
    assert (found["configuration"], found["seconds"]) == (5, None)


def test_a_group_that_left_is_not_listed() -> None:
    groups = frame(StatusSample(report(CONTROLLER, g100=[], g99=[member("z")])), "group")["groups"]
    assert {group["group"]: group["listed"] for group in groups} == {"controller": True, 100: True, 99: False}


def test_other_fields_of_the_report_are_included() -> None:
    found = {"left": {99: "free"}, "strangers": [{"endpoint": "b", "listed": 100, "gid": 7}], "not_joined": {8: ["d"]}}
    sample = frame(StatusSample(from_plain(ClusterReport, to_plain(report(CONTROLLER, g100=[])) | found)), "group")
    assert {name: sample[name] for name in found} == found
    assert "unserved" not in sample


@pytest.mark.parametrize("sort", SORTS)
def test_sorting_puts_the_largest_first_and_unknown_last(sort: str) -> None:
    first = report(CONTROLLER, g100=[member("a"), member("b")], g101=[member("x")])
    large = {"applied": 50, "keys": 9, "bytes": 99, "shards": 9, "writes": 300, "stall_ms": 9.0, "pending": [{}]}
    second = report(CONTROLLER, g100=[member("a"), member("b")], g101=[member("x", commit=99, **large)])
    groups = [group["group"] for group in frame(StatusSample(second, first, 1.0), sort)["groups"]]
    assert groups.index(101) == (2 if sort == "group" else 0)
    assert groups.index("controller") == (
        0 if sort in ("group", "lag") and sort == "group" else 1 if sort == "lag" else 2
    )
    second = report(g100=[member("a"), member("b", commit=90, **large)], g101=[])
    members = next(group for group in frame(StatusSample(second, first, 1.0), sort)["groups"] if group["group"] == 100)[
        "members"
    ]
    assert [line["endpoint"] for line in members] == (["a", "b"] if sort == "group" else ["b", "a"])
