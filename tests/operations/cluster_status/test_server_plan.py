import pytest

from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.server_plan import plan_servers, server_plan_lines
from twisted_kv.state_machine.members import (
    CONTROLLERS,
    GroupMember,
    MembersReport,
    ServerChange,
    ServerProgress,
    formed_members,
    report_of,
)

MEMBERS = formed_members({1: "a", 2: "b", 3: "c"}, {1: "e1", 2: "e2", 3: "e3"})


def report(*silent: int) -> MembersReport:
    """Return three members, of which node 1 leads and these do not answer."""
    return report_of(MEMBERS, 1, tuple([ServerProgress(node, node not in silent, 0) for node in (2, 3)]))


@pytest.mark.parametrize(
    ("change", "silent", "voters", "survives", "now"),
    [
        (ServerChange(7, (4, "e4")), (), [1, 2, 3, 4], 1, 1),
        (ServerChange(7, (4, "e4")), (2,), [1, 2, 3, 4], 1, 0),
        (ServerChange(7, None, 3), (), [1, 2], 0, 0),
        (ServerChange(7, None, 3), (2,), [1, 2], 0, -1),
        (ServerChange(7, (4, "e4"), 3), (3,), [1, 2, 4], 1, 1),
        (ServerChange(CONTROLLERS, (4, "e4"), 3), (2,), [1, 2, 4], 1, 0),
        (ServerChange(7, (4, "e3"), 3), (3,), [1, 2, 4], 1, 1),
    ],
)
def test_survived_failures(
    change: ServerChange, silent: tuple[int, ...], voters: list[int], survives: int, now: int
) -> None:
    """A server that does not answer counts as one of them."""
    plan = plan_servers(report(*silent), change)
    assert plan["before"] == {"voters": [1, 2, 3], "survives": 1, "survives_now": 1 - len(silent)}
    assert plan["after"] == {"voters": voters, "survives": survives, "survives_now": now}
    assert (server_plan_lines(plan)[-1] == "the change would be refused") == (now < 0)


def test_a_copy_does_not_vote() -> None:
    """It has the number of a voter, and answers."""
    present = report_of(MEMBERS, 1, (ServerProgress(2, True, 0, is_copy=True), ServerProgress(3, True, 0)))
    plan = plan_servers(present, ServerChange(7, None, 3))
    assert (plan["before"]["survives_now"], plan["after"]["survives_now"]) == (0, -1)


def test_an_interrupted_change_is_continued() -> None:
    """The new server is a learner already, or the old one is gone."""
    learning = MEMBERS.with_learner(GroupMember(4, "d", "e4"))
    assert plan_servers(report_of(learning), ServerChange(7, (4, "e4")))["after"]["voters"] == [1, 2, 3, 4]
    done = plan_servers(report_of(learning.with_voter(4).without(2)), ServerChange(7, (4, "e4"), 2))
    assert not done["changes"]
    assert server_plan_lines(done) == ["nothing would change: group 7: voters 1, 3, 4; survives the failure of 1"]


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (ServerChange(7, (3, "e4")), "node 3 is at e3"),
        (ServerChange(7, (4, "e2")), "e2 is the address of another member"),
        (ServerChange(7, None, 9), "there is no node 9"),
        (ServerChange(7, (4, "e4"), 9), "there is no node 9 to replace"),
        (ServerChange(7, (3, "e3"), 2), "node 3 is a member already"),
    ],
)
def test_impossible_changes_are_refused(change: ServerChange, text: str) -> None:
    with pytest.raises(BadRequest, match=text):
        plan_servers(report(), change)


PAIR = formed_members({1: "a", 2: "b"}, {1: "e1", 2: "e2"}, replicas=2)
WITH_SPARE = report_of(PAIR.with_learner(GroupMember(3, "c", "e3", is_spare=True)))


def test_two_voters_survive_a_failure_only_as_a_pair() -> None:
    assert server_plan_lines(plan_servers(report(), ServerChange(7, None, 3)))[-1].endswith("set 7 --replicas 2")
    assert server_plan_lines(plan_servers(report_of(PAIR), ServerChange(7, (3, "e3")))) == [
        "group 7 now: voters 1, 2; survives the failure of 1",
        "afterwards: voters 1, 2, 3; survives the failure of 1",
    ]


@pytest.mark.parametrize(
    ("change", "is_spare", "afterwards"),
    [
        (ServerChange(7, (4, "e4")), True, "voters 1, 2; survives the failure of 1; 3 with spares (node 3, node 4)"),
        (ServerChange(7, (4, "e4"), 3), False, "voters 1, 2; survives the failure of 1; 2 with spares (node 4)"),
        (ServerChange(7, (3, "e3"), 2), False, "voters 1, 3; survives the failure of 1"),
        (ServerChange(7, None, 3), False, "voters 1, 2; survives the failure of 1"),
        (ServerChange(7, None, 2), False, "voters 1; survives no failure; 0 with spares (node 3)"),
    ],
)
def test_spares(change: ServerChange, is_spare: bool, afterwards: str) -> None:
    assert server_plan_lines(plan_servers(WITH_SPARE, change, is_spare)) == [
        "group 7 now: voters 1, 2; survives the failure of 1; 2 with spares (node 3)",
        f"afterwards: {afterwards}",
    ]


def test_a_spare_that_is_added_again_stays_one() -> None:
    assert not plan_servers(WITH_SPARE, ServerChange(7, (3, "e3")))["changes"]
