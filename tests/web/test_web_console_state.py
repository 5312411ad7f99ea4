import json
from typing import Any

import pytest

from tests.web.example_reports import healthy, member, report, sample
from twisted_kv.operations.cluster_status.stalled_moves import find_stalled_moves
from twisted_kv.web.console_state import Parts, moving_shards, state_parts


def state_of(now: dict[str, Any], **loads: Any) -> Parts:
    return state_parts(sample(now), loads.get("now", {}), loads.get("before", {}))


def group(parts: Parts, gid: Any) -> dict[str, Any]:
    [found] = [each for each in parts["groups"] if each["group"] == gid]
    return found  # type: ignore[no-any-return]


def test_a_healthy_cluster_has_no_trouble() -> None:
    parts = state_of(healthy())
    fields = {"configuration": 5, "shards": [100, 200] * 2, "unreachable": [], "strangers": [], "trouble": None}
    assert parts["cluster"] == fields | {"backups": "", "backup_troubles": []}
    assert [each["group"] for each in parts["groups"]] == ["controller", 100, 200]
    assert [each["trouble"] for each in parts["groups"]] == [None] * 3
    assert (group(parts, 100)["up"], group(parts, 100)["servers"], group(parts, 100)["leader"]) == (3, 3, 1)
    assert parts["moves"] == []
    json.dumps(parts)


@pytest.mark.parametrize(
    ("facts", "percent", "trouble"),
    [
        ({"memory_need": 79 << 20}, 79, ""),
        ({"memory_need": 80 << 20}, 80, "group 100 has used 80% of its memory for data (node 1 has 80 MiB"),
        ({"memory_need": 101 << 20, "full": True}, 101, "group 100 is full, and refuses further data"),
        ({"memory_demanded": 200 << 20}, 0, "node 1 of group 100 has too little memory"),
        ({"waiting_for_memory": [2, 3]}, 0, "group 100 lacks the memory to receive shards 2"),
    ],
)
def test_a_group_that_fills_up_needs_attention(facts: dict[str, Any], percent: int, trouble: str) -> None:
    now = healthy()
    now["groups"][100][0] |= {"memory_limit": 300 << 20, "memory_capacity": 100 << 20} | facts
    shown = group(state_of(now), 100)
    assert shown["memory_percent"] == percent
    assert trouble in shown["trouble"] if trouble else shown["trouble"] is None


def test_a_dead_destination_shows_who_has_its_shards_and_what_to_do() -> None:
    stalled = {"waits_for": 200, "data_at": 100, "is_served": True, "can_cancel": True, "shards": [1, 3]}
    outage = {"group": 200, "servers": 3, "voters": 0, "leader": False}
    trouble = group(state_of(healthy() | {"stalled_moves": [stalled], "unserved": [outage]}), 200)["trouble"]
    assert trouble.startswith("group 200 cannot serve")
    assert "group 100 continues to serve them" in trouble and trouble.endswith("twisted-kv leave 200")


def test_shards_without_a_group_need_attention() -> None:
    """For example, after the only group has left."""
    assert state_of(report({}, [0] * 4) | {"ownerless": 4})["cluster"]["trouble"] == "4 shards belong to no group"


def test_a_group_that_cannot_serve_needs_attention_also_while_it_leaves() -> None:
    """The report has the outage of a group that has left only while its data is needed."""
    now = healthy() | {"unserved": [{"group": 100, "servers": 3, "voters": 3, "leader": True, "recovering": True}]}
    assert group(state_of(now), 100)["trouble"].startswith("group 100 cannot serve yet: it was recovered")
    del now["config"]["groups"][100]
    assert group(state_of(now), 100)["trouble"].startswith("group 100 cannot serve yet")
    assert group(state_of(now | {"unserved": []}), 100)["trouble"] is None


def test_before_the_first_answer() -> None:
    silent = {"controller": [], "groups": {}, "config": {}, "unreachable": ["tcp:c:1"]}
    parts = state_of(silent | {"unserved": [{"group": "controller", "servers": 3, "voters": 0, "leader": False}]})
    assert (parts["cluster"]["configuration"], parts["cluster"]["trouble"]) == (None, None)
    assert group(parts, "controller")["trouble"].endswith(
        "cannot serve: they have lost their majority (0 of 3 voters available)"
    )
    [line] = group(parts, "controller")["members"]
    assert (line["endpoint"], line["role"], line["wrong"]) == ("tcp:c:1", "silent", "does not answer")


def test_servers_that_are_being_added_are_shown() -> None:
    """Controllers are found by their peers before they vote; servers of a group are in no configuration yet."""
    now = healthy()
    now["joining"] = [{"group": 100, "node": 4, "endpoint": "tcp:g100:4", "answers": True, "behind": 12}]
    now["joining"].append({"group": "controller", "node": 1, "endpoint": "tcp:c:1", "answers": True, "behind": 0})
    parts = state_of(now)
    line = group(parts, 100)["members"][-1]
    assert (line["node"], line["role"], line["lag"], line["wrong"]) == (4, "joining", 12, None)
    assert group(parts, 100)["under_way"] == ["node 4 is being added to group 100: 12 entries behind"]
    assert [line["role"] for line in group(parts, "controller")["members"]] == ["joining"]
    assert (group(parts, 100)["trouble"], group(parts, 200)["under_way"]) == (None, [])
    json.dumps(parts)


def test_silent_members_are_shown_in_their_group() -> None:
    reported = {100: [member(100, node) for node in (1, 2)], 200: [member(200, node) for node in (1, 2, 3)]}
    parts = state_of(report(reported, [100, 200], unreachable=("tcp:g100:3",)))
    assert [(line["endpoint"], line["role"]) for line in group(parts, 100)["members"]] == [
        ("tcp:g100:1", "leader"),
        ("tcp:g100:2", "follower"),
        ("tcp:g100:3", "silent"),
    ]
    assert group(parts, 100)["trouble"] == "1 of the servers of group 100 does not answer"
    assert group(parts, "controller")["trouble"] is None


@pytest.mark.parametrize(
    ("fields", "trouble"),
    [
        ({"role": "follower"}, "group 100 has no leader"),
        ({"commit": 5000, "applied": 90}, "group 100: node 1 is 4910 entries behind"),
        ({"stall_ms": 900.0}, "group 100: node 1 was blocked for 900 ms"),
    ],
)
def test_problems_of_groups(fields: dict[str, Any], trouble: str) -> None:
    reported = {100: [member(100, 1, **fields), member(100, 2), member(100, 3)]}
    assert group(state_of(report(reported, [100])), 100)["trouble"] == trouble


@pytest.mark.parametrize(
    ("fields", "role", "wrong"),
    [
        ({"role": "forming", "voter": False}, "forming", "node 2 waits for its peers"),
        ({"role": "stopped", "voter": True}, "stopped", "node 2 has stopped"),
        ({"voter": False}, "learner", "node 2 is a learner and does not vote"),
    ],
)
def test_members_that_do_not_vote(fields: dict[str, Any], role: str, wrong: str) -> None:
    reported = {100: [member(100, 1), member(100, 2, **fields), member(100, 3)]}
    line = group(state_of(report(reported, [100])), 100)["members"][1]
    assert (line["role"], line["wrong"]) == (role, wrong)


def test_stalled_moves_name_the_group_that_is_down() -> None:
    copies = [("handing", 300), ("leaving", 300), ("pulling", 300), ("leaving", 200)]
    pending = [{"shard": shard, "num": 4, "phase": phase, "gid": gid} for shard, (phase, gid) in enumerate(copies)]
    found = sample(report({100: [member(100, 1, pending=pending)], 200: [member(200, 1)]}, [100] * 4)).report
    found.stalled_moves = find_stalled_moves(found.groups, [300], {})
    moves = [(each.get("waits_for"), each.get("is_served")) for each in moving_shards(found)]
    assert moves == [(300, True), (300, False), (300, False), (None, None)]


def test_each_move_is_listed_once() -> None:
    """As reported by the destination, which knows the progress; by the source only if the destination is silent."""
    pulling = {"shard": 0, "num": 5, "phase": "pulling", "gid": 200, "bytes": 30, "total_bytes": 300}
    waiting = {"shard": 2, "num": 5, "phase": "pulling", "gid": 200, "bytes": 0, "total_bytes": 0}
    handing = {"shard": 0, "num": 4, "phase": "handing", "gid": 100, "bytes": 300}
    leaving = {"shard": 3, "num": 4, "phase": "leaving", "gid": 300, "bytes": 10}
    parked = {"shard": 1, "num": 4, "phase": "parked", "gid": 0, "bytes": 10}
    arriving = [{"shard": 0, "from": 200, "bytes": 30, "total_bytes": 300, "bytes_per_second": 90, "seconds_left": 3.0}]
    reported = {
        100: [member(100, 1, pending=[pulling, waiting], arriving=arriving)],
        200: [member(200, 1, pending=[handing, leaving, parked])],
    }
    moves = moving_shards(sample(report(reported, [100] * 4)).report)
    assert [(each["shard"], each["from"], each["to"], each["phase"]) for each in moves] == [
        (0, 200, 100, "coming"),
        (2, 200, 100, "coming"),
        (3, 200, 300, "leaving"),
    ]
    assert (moves[0]["bytes"], moves[0]["total_bytes"], moves[0]["seconds_left"]) == (30, 300, 3.0)
    assert (moves[1]["bytes"], moves[1]["total_bytes"]) == (None, 0)


def test_the_load_of_each_shard() -> None:
    """The rate is unknown without a previous sample, or if the counters have restarted."""
    now = {0: (1, 10, 50, 50), 1: (2, 20, 5, 0), 3: (4, 40, 9, 9), 99: (1, 1, 1, 1)}
    before = {0: (1, 10, 40, 20), 1: (2, 20, 900, 0)}
    parts = state_parts(sample(healthy(), healthy(), 2.0), now, before)
    assert parts["loads"] == {
        "keys": [1, 2, None, 4],
        "bytes": [10, 20, None, 40],
        "operations": [20.0, None, None, None],
    }


def test_the_state_of_a_large_cluster_is_small() -> None:
    """100 groups and 1,024 shards: what a new browser gets."""
    gids = tuple(range(1, 101))
    loads = dict.fromkeys(range(1024), (1000, 10**6, 10**6, 10**6))
    parts = state_parts(sample(healthy(1024, gids)), loads, loads)
    assert len(json.dumps(parts, separators=(",", ":"))) < 150_000


def test_a_group_of_two_with_a_spare() -> None:
    """The server that is away has one line, and the spare is no trouble."""
    spare = member(100, 3, role="copy", voter=False, spare=True)
    now = report({100: [member(100, 1, replicas=2), member(100, 2), spare]}, [100])
    now["survives"] = [{"group": 100, "now": 1, "with_spares": 2}]
    now["spares"] = [{"group": 100, "node": 3, "answers": True, "behind": 0, "spare": True}]
    shown = group(state_of(now), 100)
    assert (shown["is_pair"], shown["survives"]) == (True, "survives 1 further failure, 2 with spares")
    assert (shown["trouble"], shown["under_way"], shown["members"][2]["role"]) == (None, [], "spare")

    del now["groups"][100][1]
    away = {"group": 100, "node": 2, "endpoint": "tcp:g100:2", "answers": False, "behind": None, "returns": True}
    shown = group(state_of(now | {"alone": [100], "joining": [away], "unreachable": ["tcp:g100:2"]}), 100)
    assert shown["trouble"].startswith("group 100 is degraded")
    assert [line["role"] for line in shown["members"]] == ["leader", "spare", "silent"]
