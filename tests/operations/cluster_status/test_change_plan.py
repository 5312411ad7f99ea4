from typing import Any

import pytest

from tests.support.controller_machine import JOIN_1, JOIN_2, JOIN_3, SHARDS, Controller
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import GroupExists, KVError, NoSuchGroup, NoSuchShard
from twisted_kv.operations.cluster_status.change_plan import plan_change, plan_lines
from twisted_kv.operations.cluster_status.report import MemberStatus
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller_commands import Change, Join, Leave, Move


@pytest.mark.parametrize(
    ("before", "change"),
    [
        ([], JOIN_1),
        ([JOIN_1], JOIN_2),
        ([JOIN_1, JOIN_2], JOIN_3),
        ([JOIN_1, JOIN_2], Leave((1,))),
        ([JOIN_1, JOIN_2, JOIN_3], Leave((1, 3))),
        ([JOIN_1], Leave((1,))),
        ([JOIN_1, Leave((1,))], JOIN_2),
        ([JOIN_1, JOIN_2], Move(0, 2)),
        ([JOIN_1, JOIN_2], Move(0, 1)),
        ([JOIN_1, JOIN_2], Leave((9,))),
    ],
)
def test_a_plan_matches_what_the_controller_does(before: list[Change], change: Change) -> None:
    controller = Controller(*before)
    newest = controller.newest
    plan = plan_change(newest, change, {})
    following = controller.execute(change)
    moved = {shard: (move["from"], move["to"]) for move in plan["moves"] for shard in move["shards"]}
    owners = zip(newest.shards, following.shards, strict=True)
    assert moved == {shard: pair for shard, pair in enumerate(owners) if pair[0] != pair[1]}
    assert plan["balance"] == {str(gid): following.shards.count(gid) for gid in following.groups}
    assert plan["changes"] == (following.num > newest.num)
    assert newest.num == plan["configuration"] and newest.num == len(before)


@pytest.mark.parametrize(
    ("change", "kind"),
    [(Join(((1, ("tcp:z:1",)),)), GroupExists), (Move(SHARDS, 1), NoSuchShard), (Move(0, 9), NoSuchGroup)],
)
def test_a_plan_fails_with_the_error_of_the_controller(change: Change, kind: type[Exception]) -> None:
    controller = Controller(JOIN_1)
    refused = controller.execute(change)
    assert isinstance(refused, ErrorOutcome)
    with pytest.raises(kind) as caught:
        plan_change(controller.newest, change, {})
    assert isinstance(caught.value, KVError) and caught.value.text == refused.text


def member(**facts: Any) -> MemberStatus:
    return from_plain(MemberStatus, {"role": "leader", "applied": 9, "copies": 10, "bytes": 1_000_000, **facts})


def test_bytes_are_estimated_from_the_mean_of_the_source() -> None:
    newest = Controller(JOIN_1).newest
    behind = member(role="follower", bytes=7)
    [move] = plan_change(newest, JOIN_2, {1: [behind, member()]})["moves"]
    assert (move["from"], move["to"], len(move["shards"]), move["bytes_about"]) == (1, 2, 5, 500_000)
    [move] = plan_change(newest, JOIN_2, {1: []})["moves"]
    assert move["bytes_about"] is None
    [move] = plan_change(newest, JOIN_2, {1: [member(copies=0, bytes=0)]})["moves"]
    assert move["bytes_about"] == 0


def test_parked_shards_have_exact_sizes() -> None:
    newest = Controller(JOIN_1, Leave((1,))).newest
    parked = [{"shard": shard, "phase": "parked", "gid": 0, "bytes": shard} for shard in range(SHARDS)]
    plan = plan_change(newest, JOIN_2, {1: [member(pending=parked)]})
    [move] = plan["moves"]
    assert (move["from"], move["to"], move["parked_at"], move["bytes_about"]) == (0, 2, 1, sum(range(SHARDS)))
    assert (
        "from nobody to group 2: 10 shards 0-9, their data from group 1, 0.0 MB if all are of mean size"
        in plan_lines(plan)
    )


def test_messages() -> None:
    two = Controller(JOIN_1, JOIN_2).newest
    assert plan_lines(plan_change(two, JOIN_3, {1: [member(copies=5)], 2: []})) == [
        "configuration 3 would follow 2; 3 shards would get another owner",
        "from group 1 to group 3: 1 shard 4, 0.2 MB if all are of mean size",
        "from group 2 to group 3: 2 shards 8-9, of unknown size",
        "then: group 1 has 4, group 2 has 3, group 3 has 3",
        "most and fewest differ by 1",
        "nothing was changed",
    ]
    assert plan_lines(plan_change(two, Leave((1, 2)), {}))[1:] == [
        "from group 1 to nobody: 5 shards 0-4; their data stays with group 1",
        "from group 2 to nobody: 5 shards 5-9; their data stays with group 2",
        "then: no group has any",
        "nothing was changed",
    ]
    assert plan_lines(plan_change(two, Leave((9,)), {})) == ["nothing would change: configuration 2 stays"]
    fresh = Controller().newest
    assert plan_lines(plan_change(fresh, JOIN_1, {}))[1] == "from nobody to group 1: 10 shards 0-9, which begin empty"
