"""Each change is a sequence of requests, which go on where they were interrupted."""

from typing import Any

import msgspec
import pytest
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.operations.admin.member_admin import (
    CATCH_UP_SECONDS,
    ELECTION_RETRY_SECONDS,
    REPORT_SECONDS,
    RETRY_SECONDS,
    MemberAdmin,
)
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.members import encode_report, formed_members, report_of
from twisted_kv.transport.protocol import ADM_MEMBERS, CHANGE_MEMBERS

FORMED = formed_members({1: "a", 2: "b", 3: "c"}, {1: "e1", 2: "e2", 3: "e3"})
MEMBERS = report_of(FORMED.without(3))


class Leader:
    """Records the requests, and refuses as many as ``refused`` says."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, int]] = []
        self.refused: dict[str, int] = {}
        self.error = "Unavailable"
        self.text = "node 4 lacks 5000 entries"
        self.earlier = 0
        """So many times, the members before the last change are shown."""

    def __call__(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        request = CHANGE_MEMBERS.decode(body)
        assert (verb, request.gid, request.cluster, request.identity) == (ADM_MEMBERS, 7, "ours", "joined")
        if request.action == "show":
            self.earlier -= 1
            return succeed(Done(encode_report(MEMBERS if self.earlier < 0 else report_of(FORMED))))
        self.requests.append((request.action, request.node))
        self.endpoints = endpoints
        if self.refused.get(request.action, 0):
            self.refused[request.action] -= 1
            return succeed(ErrorOutcome(self.error, self.text or f"{self.refused[request.action]} entries behind"))
        return succeed(Done(encode_report(MEMBERS)))


@pytest.fixture
def leader() -> Leader:
    return Leader()


def run(leader: Leader, work: str, *arguments: Any) -> tuple[list[Any], list[str], Clock]:
    clock, lines, results = Clock(), [], []  # type: ignore[var-annotated]
    admin = MemberAdmin(7, ["old"], leader, clock, 5.0, lines.append, "ours", "joined")
    ensureDeferred(getattr(admin, work)(*arguments)).addBoth(results.append)
    return results, lines, clock


@pytest.mark.parametrize(("is_dead", "order"), [(True, ["remove", "promote"]), (False, ["promote", "remove"])])
def test_a_dead_server_is_removed_first(leader: Leader, is_dead: bool, order: list[str]) -> None:
    """With three servers, of which one is dead, two remain: they are a majority of three, and not of four."""
    results, _, _ = run(leader, "replace", 2, 4, "e4", is_dead)
    assert results == [MEMBERS]
    assert [action for action, _ in leader.requests] == ["add", "check", *order]
    assert leader.endpoints == ("old", "e1", "e2"), "clients may need other endpoints than the servers"


def test_a_server_that_does_not_exist_is_not_replaced(leader: Leader) -> None:
    """Else the new one would be added, and nobody removed. After an interruption the old one may be gone already."""
    results, _, _ = run(leader, "replace", 9, 4, "e4", True)
    assert results[0].check(BadRequest) and leader.requests == []
    results, _, _ = run(leader, "replace", 9, 2, "e2", True)
    assert results == [MEMBERS]


def test_a_member_replaces_no_other_one(leader: Leader) -> None:
    results, _, _ = run(leader, "replace", 1, 2, "e2", False)
    assert results[0].check(BadRequest) and leader.requests == []


def test_a_new_server_gets_time_to_copy_the_data(leader: Leader) -> None:
    """What it waits for is reported once."""
    leader.refused = {"promote": 5}
    results, lines, clock = run(leader, "add", 4, "e4")
    clock.pump([RETRY_SECONDS] * 4)
    assert results == [] and lines == ["node 4 lacks 5000 entries"]
    clock.pump([RETRY_SECONDS])
    assert results == [MEMBERS]


def test_the_progress_is_reported_now_and_then(leader: Leader) -> None:
    """It is another one at each attempt."""
    leader.refused, leader.text = {"promote": 1 << 30}, ""
    _, lines, clock = run(leader, "add", 4, "e4")
    clock.pump([RETRY_SECONDS] * round(10 * REPORT_SECONDS / RETRY_SECONDS))
    assert len(lines) == len(set(lines)) == 10


def test_it_does_not_wait_for_ever(leader: Leader) -> None:
    leader.refused = {"promote": 1 << 30}
    results, _, clock = run(leader, "add", 4, "e4")
    clock.pump([RETRY_SECONDS] * round(CATCH_UP_SECONDS / RETRY_SECONDS + 1))
    assert results[0].check(Unavailable)


def test_a_timeout_of_the_user_ends_the_wait_for_a_new_server(leader: Leader) -> None:
    leader.refused, clock, results = {"promote": 1 << 30}, Clock(), []
    admin = MemberAdmin(7, ["e1"], leader, clock, 1, lambda _: None, "ours", "joined")
    admin.catch_up_seconds = 5
    ensureDeferred(admin.add(4, "e4")).addBoth(results.append)
    clock.pump([RETRY_SECONDS] * round(6 / RETRY_SECONDS))
    assert results[0].check(Unavailable)


def test_a_change_ends_when_a_changed_voter_leads(leader: Leader) -> None:
    """Until then it can be that only one server knows of the change, which may be lost."""
    leader.earlier = 3
    results, _, clock = run(leader, "remove", 3)
    clock.pump([ELECTION_RETRY_SECONDS] * 2)
    assert results == []
    clock.pump([ELECTION_RETRY_SECONDS])
    assert results == [MEMBERS]


def test_a_refusal_ends_the_change(leader: Leader) -> None:
    leader.refused, leader.error = {"add": 1}, "BadRequest"
    results, _, _ = run(leader, "add", 4, "e4")
    assert results[0].check(BadRequest) and leader.requests == [("add", 4)]


def test_a_server_that_was_just_started_gets_time_to_listen(leader: Leader) -> None:
    leader.refused = {"add": 3}
    results, _, clock = run(leader, "add", 4, "e4")
    clock.pump([RETRY_SECONDS] * 3)
    assert results == [MEMBERS]
    leader.refused = {"add": 1 << 30}
    results, _, clock = run(leader, "add", 4, "e4")
    clock.pump([RETRY_SECONDS] * 12)
    assert results[0].check(Unavailable)


def test_a_server_that_does_not_begin_to_lead_is_reported() -> None:
    answer = Done(encode_report(msgspec.structs.replace(MEMBERS, leader=1)))
    clock, results = Clock(), []  # type: ignore[var-annotated]
    admin = MemberAdmin(7, ["old"], lambda *_: succeed(answer), clock, 5.0, lambda _: None)
    ensureDeferred(admin.lead(2)).addBoth(results.append)
    clock.pump([0.1] * 60)
    assert results[0].check(Unavailable) and "node 1 still leads" in results[0].getErrorMessage()
