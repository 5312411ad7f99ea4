"""Members compare content hashes at one log index; a member that differs from a majority stops."""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock, deferLater
from twisted.logger import globalLogPublisher
from twisted.python.failure import Failure

from tests.replica.fake_parts import some_parts
from tests.replica.handler_fakes import WorksAtOnce
from tests.support.handler_context import context_of
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.tasks.consistency_check import FIRST_SECONDS, NEVER, ConsistencyCheck, DataDiffers
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Open, Operation, Write
from twisted_kv.state_machine.configuration import GroupEntry as Listed
from twisted_kv.state_machine.configuration import empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.peer_messages import MAJORITY_HASHES, MajorityHashes
from twisted_kv.transport.protocol import ANSWERS, PEER_DIGESTS, PEER_VERDICT, ErrorAnswer

GID = 7
SHARDS = 4
SECONDS = 3600


class FakeMember(WorksAtOnce):
    """One member: a real state machine and a fake replica."""

    def __init__(self, group: Group, node: int, seconds: float) -> None:
        self.machine = GroupMachine(GID)
        self.applied = 0
        self.is_leader = self.is_replacing_state = False
        self.voter = True
        self.identity = "the group"
        self.counts = Stats()
        self.failures: list[Failure] = []
        self.waits = LongPolls(group.clock)
        own = {"gid": GID, "node": node, "random": Random(node), "stats": self.counts}
        parts = some_parts(peers=group.peers, network=group, clock=group.clock, **own)
        context = context_of(
            lambda: self,
            node=node,
            gid=GID,
            long_polls=self.waits,
            stats=self.counts,
            cluster=lambda: self.machine.cluster,
        )
        hash_handlers = HashHandlers(context, self.machine)
        self.check = ConsistencyCheck(context, parts, self.machine, hash_handlers, seconds, self.failed)
        self.handlers = {**hash_handlers.handlers, **self.check.handlers}

    def status(self) -> Any:
        return self

    def apply(self, command: bytes) -> Any:
        reply = self.machine.apply(self.applied + 1, command)
        self.applied += 1
        self.waits.check()
        return reply

    def failed(self, failure: Failure) -> None:
        """Stop the check, as ``Member`` does."""
        assert failure.check(DataDiffers), "a host learns the cause from this class"
        self.failures.append(failure)
        self.check.stop()


class Group:
    """Members with one clock, and their network."""

    def __init__(self, size: int = 3, seconds: float = SECONDS) -> None:
        self.clock = Clock()
        self.peers = {node: f"e{node}" for node in range(1, size + 1)}
        self.log: list[bytes] = []
        self.stopped_nodes: set[int] = set()
        self.hash_requests: list[str] = []
        self.verdicts: list[bytes] = []
        self.later: Any = None
        self.lossy = False
        self.members = {node: FakeMember(self, node, seconds) for node in self.peers}
        for member in self.members.values():
            replica: Any = member
            member.check.start(replica, frozenset(self.peers))
        configuration = next_configuration(empty_configuration(SHARDS), (Listed(GID, 1, ("e",)),), (GID,) * SHARDS)
        self.apply(Configure("C", configuration, True))
        self.sessions = [done.value for done in self.apply(Open(tuple(range(SHARDS)), bytes(16)))]
        self.sequence = 0
        for number in range(20):
            self.put(f"k{number}", "v")
        self.put("untouched", "v")

    def apply(self, command: Any, nodes: Any = ()) -> Any:
        """Log a command, let these nodes (default: all) apply it, and return the first reply."""
        self.log.append(GROUP_COMMANDS.encode(command))
        replies = [self.catch_up(node) for node in nodes or self.peers]
        return replies[0]

    def catch_up(self, node: int, lag: int = 0) -> Any:
        member, reply = self.members[node], None
        while member.applied < len(self.log) - lag:
            reply = member.apply(self.log[member.applied])
        return reply

    def put(self, key: str, value: str, nodes: Any = ()) -> None:
        self.sequence += 1
        session = self.sessions[shard_of(key, SHARDS)]
        operation = Operation("p", key, value, session, self.sequence, self.sequence)
        self.apply(Write((operation,)), nodes)

    def flip(self, node: int, key: str = "k1") -> None:
        """Change a value in the memory of one member only."""
        copy = self.members[node].machine.shard_table.serving[shard_of(key, SHARDS)]
        copy.contents.keys.records[key] = "2 2 1\nw"

    def lead(self, node: int) -> None:
        self.members[node].is_leader = True
        self.members[node].check.on_role_change(self.members[node].is_leader)

    def compare(self) -> None:
        """Wait for the leader's next comparison."""
        self.clock.pump([SECONDS / 4] * 5 + [0.05] * 400)

    def stopped(self) -> list[int]:
        return [node for node, member in self.members.items() if member.failures]

    def results(self, node: int) -> dict[str, int]:
        return {result: count for result, count in self.members[node].counts.comparisons.items() if count}

    # INetwork

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float) -> Deferred[bytes]:
        node = int(endpoint[1:])
        if verb == PEER_VERDICT:
            self.verdicts.append(body)
            return fail(LostAnswer("late")) if self.lossy else self.members[node].handlers[verb](body)
        assert verb == PEER_DIGESTS
        self.hash_requests.append(endpoint)
        if node in self.stopped_nodes:
            return fail(NotSent("no listener"))
        answer = self.members[node].handlers[verb](body)
        return answer if self.later is None else answer.addCallback(self.later, node)


@pytest.fixture
def groups() -> Iterator[Any]:
    made: list[Group] = []

    def make(size: int = 3, seconds: float = SECONDS) -> Group:
        made.append(Group(size, seconds))
        return made[-1]

    yield make
    for group in made:
        for member in group.members.values():
            member.check.stop()
            member.waits.close()
        assert group.clock.getDelayedCalls() == []


@pytest.fixture
def events() -> Iterator[Any]:
    """Return the logged events of comparisons."""
    found: list[Any] = []

    def observe(event: Any) -> None:
        if event.get("event", "").startswith("replicas_"):
            found.append(event)

    globalLogPublisher.addObserver(observe)
    yield found
    globalLogPublisher.removeObserver(observe)


def test_equal_members_continue_and_forget_their_hashes(groups: Any) -> None:
    group = groups()
    group.lead(1)
    group.compare()
    assert group.stopped() == []
    assert group.results(1)["same"] > 0 and group.results(2) == {}
    for member in group.members.values():
        assert member.machine.content_hashes.requests == {}
        assert member.machine.content_hashes.current() is None, "a cached hash would not show changes in memory"


@pytest.mark.parametrize("odd", [1, 2, 3])
def test_the_member_that_differs_stops_even_if_it_leads(groups: Any, odd: int, events: list[Any]) -> None:
    """Hazard S16."""
    group = groups()
    group.flip(odd)
    group.lead(1)
    group.compare()
    assert group.stopped() == [odd]
    (failure,) = group.members[odd].failures
    assert failure.check(StartRefused)
    others = ", ".join(str(node) for node in (1, 2, 3) if node != odd)
    shard = shard_of("k1", SHARDS)
    assert f"(members {others}, after entry {group.members[1].applied}): shards {shard}. Start" in str(failure.value)
    assert "v" not in str(failure.value).split() and "k1" not in str(failure.value)
    reported = {(event["event"], event["index"], *event["differ"]) for event in events}
    assert reported == {("replicas_differ", group.members[1].applied, odd)}


def test_a_lost_verdict_is_repeated_by_the_next_comparison(groups: Any) -> None:
    group = groups()
    group.flip(2)
    group.lossy = True
    group.lead(1)
    group.compare()
    assert group.stopped() == []
    group.lossy = False
    group.compare()
    assert group.stopped() == [2]


def test_without_an_agreeing_majority_no_member_stops(groups: Any, events: list[Any]) -> None:
    group = groups()
    group.stopped_nodes.add(3)
    group.flip(2)
    group.lead(1)
    group.compare()
    assert group.stopped() == []
    assert group.results(1)["undecided"] > 0
    assert group.verdicts == []
    assert {event["event"] for event in events} == {"replicas_undecided"}


def test_two_of_three_answers_are_no_majority_of_five(groups: Any) -> None:
    group = groups(5)
    group.stopped_nodes |= {4, 5}
    group.flip(2)
    group.lead(1)
    group.compare()
    assert group.stopped() == []
    assert group.results(1).keys() == {"undecided"}


@pytest.mark.slow
def test_a_single_member_compares_nothing(groups: Any) -> None:
    group = groups()
    group.stopped_nodes |= {2, 3}
    group.lead(1)
    group.compare()
    assert group.results(1).keys() == {"skipped"}
    alone = groups(1)
    alone.lead(1)
    assert alone.clock.getDelayedCalls() == []


def test_a_group_that_has_grown_is_compared(groups: Any) -> None:
    """Its only member had nothing to compare."""
    group = groups(1)
    group.peers[2] = "e2"
    group.stopped_nodes.add(2)
    group.members[1].check.set_voters(frozenset(group.peers))
    group.lead(1)
    group.compare()
    assert group.results(1)["skipped"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("odd", [0, 2])
def test_under_load_members_are_compared_at_a_later_entry(groups: Any, odd: int) -> None:
    """They apply an entry at different times; hashes at different entries must not be compared."""
    group = groups()
    if odd:
        group.flip(odd, "untouched")
    group.lead(1)
    for turn in range(2000):
        group.put(f"k{turn % 7}", f"{turn}", nodes=(1,))
        for node in (2, 3):
            group.catch_up(node, lag=node)
        group.clock.advance(0.05)
    assert group.results(1).keys() == ({"differ"} if odd else {"same"})
    assert group.stopped() == ([odd] if odd else [])


def test_a_verdict_on_a_replaced_state_is_ignored(groups: Any) -> None:
    group = groups()
    group.flip(3)

    def replaced(answer: bytes, node: int) -> bytes:
        if node == 3:
            group.members[3].machine.content_hashes.clear_requests()
        return answer

    group.later = replaced
    group.lead(1)
    group.compare()
    assert group.results(1)["differ"] > 0
    assert group.stopped() == []


def test_members_without_an_answer_do_not_prevent_a_comparison(groups: Any) -> None:
    """Such a member is installing a snapshot, or far behind."""
    group = groups()
    group.members[2].is_replacing_state = True
    group.lead(1)
    group.compare()
    assert group.results(1).keys() == {"same"}
    verdicts = [MAJORITY_HASHES.decode(body) for body in group.verdicts]
    assert {verdict.agreed for verdict in verdicts} == {(1, 3)}


def test_the_members_may_change_during_a_comparison(groups: Any) -> None:
    """The leader's mapping of endpoints is updated in place."""
    group = groups()

    def answer_late(answer: bytes, node: int) -> Any:
        def remove() -> bytes:
            group.peers.pop(3, None)
            return answer

        return deferLater(group.clock, 0.01, remove) if node == 3 else answer

    group.later = answer_late
    group.lead(1)
    group.compare()
    assert group.results(1).keys() == {"same"}


def test_unexpected_verdicts_are_ignored(groups: Any) -> None:
    """Such as a verdict without a requested hash, without a majority, or from an unknown sender."""
    group = groups()
    member = group.members[2]

    def send_verdict(**changes: Any) -> None:
        fields: dict[str, Any] = {
            "gid": GID,
            "sender": 1,
            "at": member.applied,
            "agreed": (1, 3),
            "copies": (),
        } | changes
        member.handlers[PEER_VERDICT](MAJORITY_HASHES.encode(MajorityHashes(**fields)))

    def request_hash() -> None:
        member.machine.content_hashes.advance(10_000)
        member.machine.content_hashes.request_at(member.applied)

    send_verdict()
    request_hash()
    for changes in ({"gid": 8}, {"sender": 4}, {"at": 5}, {"at": 5000}):
        send_verdict(**changes)
        assert member.applied in member.machine.content_hashes.requests
    member.is_replacing_state = True
    send_verdict()
    member.is_replacing_state = False
    for changes in ({"agreed": (1,)}, {"agreed": (1, 9)}, {"agreed": (1, 2)}):
        request_hash()
        send_verdict(**changes)
    assert group.stopped() == []
    request_hash()
    send_verdict()
    assert group.stopped() == [2]
    refused = ANSWERS.decode(member.handlers[PEER_VERDICT](b"nonsense").result)
    assert isinstance(refused, ErrorAnswer)


def test_a_new_leader_compares_soon_and_then_at_the_set_interval(groups: Any) -> None:
    group = groups()
    group.clock.advance(FIRST_SECONDS * 2)
    assert group.hash_requests == [], "there is no leader"
    group.lead(1)
    group.clock.pump([0.7 * FIRST_SECONDS])
    assert group.hash_requests == []
    group.clock.pump([0.6 * FIRST_SECONDS] + [0.05] * 100)
    assert group.results(1) == {"same": 1}
    group.clock.advance(0.7 * SECONDS)
    assert group.results(1) == {"same": 1}
    group.clock.pump([0.6 * SECONDS] + [0.05] * 100)
    assert group.results(1) == {"same": 2}


def test_frequent_leader_changes_do_not_postpone_comparisons(groups: Any) -> None:
    group = groups()
    for _ in range(40):
        group.lead(1)
        group.clock.pump([FIRST_SECONDS / 8])
        group.members[1].is_leader = False
        group.members[1].check.on_role_change(group.members[1].is_leader)
        if group.hash_requests:
            break
        group.lead(1)
    assert group.hash_requests


def test_comparisons_can_be_disabled(groups: Any) -> None:
    group = groups(seconds=NEVER)
    assert group.clock.getDelayedCalls() == []
    group.lead(1)
    group.clock.advance(10 * SECONDS)
    assert group.hash_requests == []


def test_a_bug_in_a_comparison_is_logged_and_the_next_one_runs(groups: Any, logged_errors: list[Any]) -> None:
    group = groups()

    def broken(answer: bytes, node: int) -> bytes:
        raise KeyError("a bug")

    group.later = broken
    group.lead(1)
    group.compare()
    assert {event["event"] for event in logged_errors} == {"comparison_broke"}
    logged_errors.clear()
    group.later = None
    group.compare()
    assert group.results(1).keys() == {"same"}


def test_a_member_that_stops_during_a_comparison_reports_nothing(groups: Any) -> None:
    group = groups()
    never: Deferred[bytes] = Deferred()
    group.later = lambda answer, node: never if node == 2 else answer
    group.lead(1)
    group.clock.advance(2 * FIRST_SECONDS)
    assert group.hash_requests
    group.members[1].check.stop()
    assert group.results(1) == {}
