"""The status names the shards whose move waits for a group, and the commands warn about such a group."""

import pytest

from twisted_kv.operations.cluster_status.change_plan import change_warnings, plan_change, plan_lines
from twisted_kv.operations.cluster_status.problems import ProblemKind, Severity, problems
from twisted_kv.operations.cluster_status.report import (
    ClusterReport,
    ConfigurationStatus,
    MemberStatus,
    Outage,
    StalledMove,
)
from twisted_kv.operations.cluster_status.stalled_moves import find_stalled_moves, stalled_move_text
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration, next_configuration
from twisted_kv.state_machine.controller_commands import Leave, Move
from twisted_kv.state_machine.status import PendingShard


def member(*copies):
    pending = [PendingShard(shard=shard, phase=phase, gid=gid) for shard, phase, gid in copies]
    return [MemberStatus(pending=pending, configuration=5)]


def test_each_kind_of_stalled_move_is_found_and_explained():
    source = member((0, "handing", 2), (1, "leaving", 2), (4, "handing", 3))
    groups = {1: source, 2: [], 3: member((1, "pulling", 2), (2, "pulling", 2), (3, "owed", 2))}
    frozen, served, only = find_stalled_moves(groups, {2}, {0: 2, 1: 1})
    assert (frozen, served) == (StalledMove(2, 1, False, False, [1]), StalledMove(2, 1, True, True, [0]))
    assert only == StalledMove(2, 2, False, False, [2])
    committed = stalled_move_text(find_stalled_moves(groups, {2}, {})[1])
    assert committed.endswith("The move cannot be cancelled") and "leave" not in committed
    assert stalled_move_text(frozen).startswith("shard 1 is unavailable: group 1 has frozen it for group 2.")
    assert "twisted-kv abandon 2" in stalled_move_text(frozen) and "twisted-kv leave 2" in stalled_move_text(served)
    assert "only group 2 has the data" in stalled_move_text(only)


def test_the_shards_that_a_dead_destination_already_has_are_listed():
    """Shard 4 is still moving between two other groups, and group 9 was switched off after it had left."""
    groups = {1: member((1, "handing", 2), (4, "handing", 3)), 2: [], 3: member((4, "pulling", 1)), 9: []}
    config = ConfigurationStatus(num=5, shards=[1, 2, 2, 2, 2])
    served, only = find_stalled_moves(groups, {2}, {1: 2}, config)
    assert only == StalledMove(2, 2, False, False, [2, 3])
    assert find_stalled_moves({1: member(), 2: []}, {2}, {}, config) == []
    not_applied = ConfigurationStatus(num=6, shards=config.shards)
    assert find_stalled_moves(groups, {2}, {1: 2}, not_applied) == [served]


@pytest.mark.parametrize(("owners", "severity"), [([1, 2], Severity.DEGRADED), ([2, 2], Severity.OUTAGE)])
def test_a_dead_group_is_no_outage_while_others_serve_all_its_shards(owners, severity):
    facts = {"unserved": [Outage(2, 3, 0, False)], "stalled_moves": [StalledMove(2, 1, True, True, [1])]}
    report = ClusterReport(controller=[], groups={}, config=ConfigurationStatus(shards=owners), unreachable=[], **facts)
    assert [each.severity for each in problems(report) if each.kind is ProblemKind.UNSERVED] == [severity]


def test_a_plan_says_who_still_serves_the_shards_of_a_destination():
    members = [GroupEntry(gid, 1, (f"ep{gid}",)) for gid in (1, 2)]
    newest = next_configuration(empty_configuration(2), members, (1, 2))
    plan = plan_change(newest, Leave((2,)), {1: member((1, "handing", 2)), 2: []})
    assert "from group 2 to group 1: 1 shard 1; group 1 still serves them" in plan_lines(plan)


def warnings(change, *stalled, owners=(1, 2)):
    members = [GroupEntry(gid, 1, (f"ep{gid}",)) for gid in (1, 2)]
    newest = next_configuration(empty_configuration(len(owners)), members, owners)
    facts = {"unserved": [Outage(2, 3, 0, False)], "stalled_moves": [*stalled], "unreachable": []}
    return change_warnings(
        ClusterReport(controller=[], groups={}, config=ConfigurationStatus(), **facts), change, newest
    )


def test_a_change_warns_about_a_destination_that_cannot_serve():
    expected = ["warning: group 2 cannot serve; until it can, 1 shard (0) cannot move there"]
    assert warnings(Move(0, 2)) == warnings(Leave((1,))) == expected


def test_only_the_shards_that_stay_unavailable_are_named():
    [warning] = warnings(Leave((2,)), StalledMove(2, 1, True, True, [1]), owners=(1, 2, 2))
    assert warning.endswith("until it can, 1 shard (2) cannot be served. The other moves to it are cancelled")


def test_shards_that_their_source_still_serves_are_not_called_unavailable():
    assert "its shards stay unavailable" in warnings(Leave((2,)))[0]
    assert warnings(Leave((2,)), StalledMove(2, 1, True, True, [1])) == []
    assert warnings(Leave((2,)), StalledMove(2, 1, True, False, [1])) == warnings(Leave((2,)))
