"""Changes of the servers of a group; tests/cli/test_commands_members has those of the configuration."""

from typing import Any

import msgspec
import pytest
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.client.controller_clerk import Owner
from twisted_kv.errors import BadRequest, KVError, NoSuchGroup, Reason
from twisted_kv.operations.admin.group_servers import open_group
from twisted_kv.operations.admin.member_admin import RETRY_SECONDS
from twisted_kv.state_machine.commands import Done, ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.members import ServerChange, encode_report, formed_members, report_of
from twisted_kv.transport.protocol import CHANGE_MEMBERS, KV_CONTROLLERS, PresentControllers

MEMBERS = formed_members({1: "a", 2: "b", 3: "c"}, {1: "e1", 2: "e2", 3: "e3"})


class Clerk:
    """Knows the owner of group 7, and the endpoint of a controller; records requests to the leader."""

    def __init__(self, *refusals: ErrorOutcome) -> None:
        self.asked: list[Any] = []
        self.refusals = list(refusals)
        """The first answers to the request to add a server."""

    controllers = ("c1", "c2")

    def query(self, *, timeout: float) -> Deferred[Any]:
        return succeed(Configuration(1, members=(GroupEntry(7, 1, ("e1",)),)))

    def owner(self, gid: int, *, timeout: float) -> Deferred[Owner]:
        return succeed(Owner("ours", "x", ("e1",) if gid == 7 else ()))

    def probe(self, endpoints: Any, *, timeout: float) -> Deferred[Any]:
        return succeed(dict.fromkeys(endpoints))

    def call_leader(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        request = CHANGE_MEMBERS.decode(body)
        self.asked.append((next(iter(endpoints)), request.action, request.node))
        if request.action == "add" and self.refusals:
            return succeed(self.refusals.pop(0))
        return succeed(Done(encode_report(report_of(MEMBERS))))

    def begin(self, change: ServerChange) -> Any:
        async def begin() -> None:
            facts: Any = (self, change.gid, ["c1"], self.call_leader, clock, 5.0, print)
            await (await open_group(*facts)).begin(change)

        clock, ended = Clock(), list[Any]()
        ensureDeferred(begin()).addBoth(ended.append)
        clock.pump([RETRY_SECONDS] * 11)
        return ended[0]


def test_a_change_begins_with_the_new_server() -> None:
    """It copies the data then, also if nobody waits for the end of the change."""
    clerk = Clerk()
    assert clerk.begin(ServerChange(7, (4, "e4"), 2)) is None
    assert clerk.begin(ServerChange(0, (4, "e4"))) is None
    assert clerk.begin(ServerChange(7, None, 2)) is None
    assert [each for each in clerk.asked if each[1] != "show"] == [("e1", "add", 4), ("c1", "add", 4)]


@pytest.mark.parametrize(
    ("change", "error"),
    [(ServerChange(8, (4, "e4")), NoSuchGroup), (ServerChange(7, (4, "e4"), 9), BadRequest)],
)
def test_impossible_changes_do_not_begin(change: ServerChange, error: type[KVError]) -> None:
    clerk = Clerk()
    assert clerk.begin(change).check(error)
    assert "add" not in [each[1] for each in clerk.asked]


SILENT = ErrorOutcome("Unavailable", "e2 does not answer")
IN_USE = ErrorOutcome("BadRequest", f"e2 {Reason.ADDRESS_IN_USE.value}")


@pytest.mark.parametrize(
    ("refusals", "requests"),
    [
        ([SILENT] * 20, {"add"}),
        ([ErrorOutcome("BadRequest", "e2 is node 5, not 4")], {"add"}),
        ([SILENT, IN_USE], {"add", "remove"}),
    ],
    ids=["none", "another one", "the new one"],
)
def test_a_server_is_removed_first_only_if_the_new_one_answers_at_its_address(
    refusals: list[ErrorOutcome], requests: set[str]
) -> None:
    """Else the group would be left with fewer servers."""
    clerk = Clerk(*refusals)
    error = clerk.begin(ServerChange(7, (4, "e2"), 2))
    assert {each[1] for each in clerk.asked} - {"show"} == requests
    assert (error is None) == ("remove" in requests)


class Controllers(Clerk):
    """The controllers were changed before. Group 7 learns of e2 and e3 after some time; None: never."""

    def __init__(self, known_after: int | None) -> None:
        super().__init__()
        self.known_after = known_after
        self.reports: list[str] = []

    def call_leader(self, endpoints: Any, verb: str, body: bytes, timeout: float) -> Deferred[Any]:
        if verb != KV_CONTROLLERS:
            answer = super().call_leader(endpoints, verb, body, timeout)
            return answer.addCallback(lambda _: Done(encode_report(report_of(msgspec.structs.replace(MEMBERS, num=1)))))
        self.asked.append((next(iter(endpoints)), "controllers", 0))
        asked = [each for each in self.asked if each[1] == "controllers"]
        is_known = self.known_after is not None and len(asked) > self.known_after
        return succeed(PresentControllers(1, ("e2", "e3") if is_known else ("e1",)))


@pytest.mark.parametrize("known_after", [0, 3, None])
def test_a_controller_is_removed_when_all_groups_know_another_one(known_after: int | None) -> None:
    """The groups knew only the removed one, if that was the last of the old ones, and never found the others."""
    clerk, clock, ended = Controllers(known_after), Clock(), list[Any]()

    async def remove() -> None:
        facts: Any = (clerk, 0, ["c1"], clerk.call_leader, clock, 5.0, clerk.reports.append)
        await (await open_group(*facts)).complete(ServerChange(0, None, 1))

    ensureDeferred(remove()).addBoth(ended.append)
    clock.pump([0.1] * 70)
    assert ended == [None]
    actions = [action for _, action, _ in clerk.asked]
    assert actions.index("remove") > actions.index("controllers")
    assert len(clerk.reports) == (known_after is None)


class Contended(Clerk):
    """Just before each change of the endpoints of group 7, another command sets the next of some lists."""

    def __init__(self, *others: tuple[str, ...], has_effect: bool = True) -> None:
        super().__init__()
        self.history, self.others, self.has_effect = [("e1", "e2")], [*others], has_effect

    def query(self, num: int = -1, *, timeout: float) -> Deferred[Any]:
        return succeed(Configuration(num % len(self.history), members=(GroupEntry(7, 1, self.history[num]),)))

    def owner(self, gid: int, *, timeout: float) -> Deferred[Owner]:
        return succeed(Owner("ours", "x", self.history[-1 if self.has_effect else 0]))

    def readdress(self, gid: int, endpoints: Any, *, timeout: float) -> Deferred[Any]:
        self.history += [*self.others[:1], tuple(endpoints)]
        del self.others[:1]
        return self.query(timeout=timeout)

    def list_new_server(self) -> Any:
        async def work() -> None:
            facts: Any = (self, 7, ["c1"], self.call_leader, Clock(), 5.0, print)
            await (await open_group(*facts))._list(4, "e4")

        ensureDeferred(work()).addBoth((ended := list[Any]()).append)
        return ended[0]


def test_a_concurrent_change_of_the_endpoints_is_kept() -> None:
    clerk = Contended(("e1", "e5"), ("e1", "e2", "e4", "e6"))
    assert clerk.list_new_server() is None
    assert {*clerk.history[-1]} == {"e1", "e4", "e5", "e6"}


def test_a_server_that_cannot_be_listed_is_not_promoted() -> None:
    assert "keep changing the endpoints" in Contended(has_effect=False).list_new_server().value.text
