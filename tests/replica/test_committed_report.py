"""What a server that starts learns from the controllers, and what a leader reports."""

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.consensus.types import Entry, HardState, Position, Restored
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.interfaces import LostAnswer
from twisted_kv.replica.membership.committed_report import ReportCheck
from twisted_kv.replica.membership.fencing import StopReason
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import GroupEntry, empty_configuration
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, ConfigurationAnswer, QueryConfiguration
from twisted_kv.state_machine.members import Members, formed_members
from twisted_kv.transport.peer_messages import INDEX_REQUESTS, Hello, IndexRequest
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, PEER_INDEX, ErrorAnswer, NotLeading

LOG = Restored(HardState(3, 1), Position(), (Entry(1, 2), Entry(2, 3)))
QUERY = QueryConfiguration(-1, 7, cluster="cluster", identity="ours")
REPORTED = ConfigurationAnswer("cluster", empty_configuration(), "ours", committed=(3, 9))


def read(answer: Any, restored: Restored = LOG, peers: Any = None) -> Position | None:
    def ask(verb: str, body: bytes, timeout: float) -> Any:
        assert (verb, CONFIGURATION_QUERIES.decode(body)) == (CTL_QUERY, QUERY)
        return fail(answer) if isinstance(answer, Exception) else succeed(answer)

    def call(endpoint: str, verb: str, body: bytes, timeout: float) -> Any:
        assert (verb, INDEX_REQUESTS.decode(body)) == (PEER_INDEX, IndexRequest(7, "ours"))
        found = peers[endpoint]
        return fail(found) if isinstance(found, Exception) else succeed(ANSWERS.encode(found))

    parts: Any = SimpleNamespace(
        gid=7,
        ask_controllers=ask,
        log_fields={"gid": 7},
        peers={},
        network=SimpleNamespace(call=call),
        clock=Clock(),
    )
    record: Any = SimpleNamespace(
        members=Members(identity="ours"), cluster="cluster", listed=dict(enumerate(peers or ()))
    )
    hello = Hello("group", 7, 2, "x", "raft", "member", reported=(9, 3))
    handshakes: Any = SimpleNamespace(ask=lambda endpoint: succeed(hello))
    found: list[Position | None] = []
    check = ReportCheck(parts, record, handshakes, restored)
    ensureDeferred(check.run()).addCallback(found.append)
    assert check.is_waiting is (not found)
    check.stop()
    parts.clock.advance(1.0)
    return found[0]


@pytest.mark.parametrize(
    ("answer", "found"),
    [
        (REPORTED, Position(9, 3)),
        (ConfigurationAnswer("cluster", empty_configuration(), "another", committed=(3, 9)), Position()),
        (NotLeading(1, 0), None),
        (Unavailable("no controller answers"), None),
    ],
)
def test_the_report_of_this_group_counts(answer: Any, found: Position) -> None:
    assert read(answer) == found


def test_without_the_controllers_only_a_confirmed_leader_counts() -> None:
    silent = Unavailable("no controller answers")
    others = {"a": NotLeading(2, 0), "b": ErrorAnswer(3, "BadRequest", "another group"), "c": LostAnswer()}
    assert read(silent, peers=others) is None
    assert read(silent, peers={**others, "d": Done(8)}) == Position(9, 3)


def test_a_new_directory_lacks_nothing() -> None:
    """Its server does not wait for controllers, which may be started later."""
    assert read(AssertionError("asked"), Restored()) == Position()


@pytest.mark.parametrize(("voters", "is_refused"), [({1: "a"}, True), ({1: "a", 2: "b"}, False)])
def test_the_only_voter_is_refused_if_a_copy_runs_where_clients_look(voters: dict[int, str], is_refused: bool) -> None:
    """With several voters the record says which one is the copy: the configuration may be outdated."""
    answer = replace(REPORTED, configuration=replace(empty_configuration(), members=(GroupEntry(7, 1, ("new",)),)))
    parts: Any = SimpleNamespace(gid=7, ask_controllers=lambda *_: succeed(answer), log_fields={})
    record: Any = SimpleNamespace(members=formed_members(voters, {}, "ours"), cluster="cluster")
    handshakes: Any = SimpleNamespace(find_copy=lambda endpoints: succeed(StopReason(f"a copy at {endpoints[0]}")))
    found: list[Any] = []
    checked = ensureDeferred(ReportCheck(parts, record, handshakes, LOG).run())
    checked.addErrback(lambda failure: failure.trap(StartRefused) and failure.value.text).addCallback(found.append)
    assert found == ["a copy at new" if is_refused else Position(9, 3)]
