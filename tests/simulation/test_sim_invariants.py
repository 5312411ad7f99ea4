"""Each invariant is violated on purpose, and the violation is found."""

from types import SimpleNamespace

import pytest

from tests.simulation.core_harness import observed
from twisted_kv.consensus.raft.messages import MESSAGES, AppendAck, HeartbeatAck, VoteAnswer, VoteRequest
from twisted_kv.consensus.types import Entry, HardState, InvariantViolated, Position, Ready, Restored, Role, SoftState
from twisted_kv.simulation.checkers.checkers import LOG_MATCHING, ONE_OWNER, Violation
from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.checkers.invariants import (
    DIGEST_INTERVAL,
    VIOLATIONS_MAX,
    InvariantChecker,
    check_exactly_once,
)
from twisted_kv.simulation.checkers.raft_kind import RaftInvariants
from twisted_kv.simulation.nemesis.observed_member import ObservedNetwork
from twisted_kv.transport.peer_messages import STEP, PeerStep
from twisted_kv.transport.protocol import PEER_STEP

CORE = SimpleNamespace(log=SimpleNamespace(boundary=Position(0, 0)))
"""A core whose log begins at index 0."""


def watched(checker, *readys, name="a", gid=1, applied=0):
    """Check some Readys of a core."""
    for ready in readys:
        checker.on_ready(gid, CORE, ready, applied, name)
        applied = ready.committed[-1].index if ready.committed else applied


def leads(term):
    return Ready(soft_state=SoftState(Role.LEADER, term, 1))


def applies(*entries):
    return Ready(committed=tuple(Entry(index, term, (command,)) for index, term, command in entries))


def test_two_leaders_in_one_term():
    """Election safety, Raft Figure 3. Leaders of other groups and terms are no violation."""
    checker = InvariantChecker()
    elections = []
    checker.on_elected = lambda: elections.append(1)
    watched(checker, leads(3), leads(3))
    watched(checker, leads(3), name="b", gid=2)
    watched(checker, leads(4), name="b")
    assert (checker.violations, len(elections)) == ([], 3)
    watched(checker, leads(3), name="b")
    assert "two leaders in term 3" in str(checker.violations[0])


@pytest.mark.parametrize("other", [(1, 1, b"y"), (1, 2, b"x")])
def test_two_entries_at_one_index(other):
    """State machine safety, Raft Figure 3: entries differ in their commands or terms."""
    checker = InvariantChecker()
    watched(checker, applies((1, 1, b"x"), (2, 1, b"z")))
    watched(checker, applies((1, 1, b"x")), name="b")
    assert checker.violations == []
    watched(checker, applies(other), name="c")
    assert "two entries at 1" in str(checker.violations[0])


def test_a_missing_or_repeated_entry():
    for indices in ((1, 3), (1, 1)):
        checker = InvariantChecker()
        watched(checker, applies(*((index, 1, b"x") for index in indices)))
        assert "after 1" in str(checker.violations[0])
    checker = InvariantChecker()
    watched(checker, applies((8, 1, b"x")), applied=7)
    assert checker.violations == []


def restart(checker, restored=None):
    checker.on_restored("a", restored or Restored())


def save(checker, *readys):
    for ready in readys:
        checker.on_saved("a", ready)


@pytest.mark.parametrize(
    ("term", "vote", "last", "wrong"),
    [
        (2, 3, 5, False),
        (3, 0, 6, False),
        (2, 0, 5, True),
        (2, 1, 5, True),
        (1, 3, 5, True),
        (2, 3, 4, True),
    ],
)
def test_a_term_a_vote_or_an_entry_that_was_forgotten(term, vote, last, wrong):
    """A later term is no violation."""
    checker = InvariantChecker()
    restart(checker)
    save(checker, Ready(hard_state=HardState(2, 3), entries=(Entry(4, 1), Entry(5, 1))))
    restart(checker, Restored(hard_state=HardState(term, vote), entries=(Entry(last, 1),)))
    assert bool(checker.violations) is wrong
    checker.violations.clear()
    checker.on_wiped("a")
    restart(checker)
    assert checker.violations == []


@pytest.mark.parametrize(
    ("term", "vote", "wrong"), [(1, 0, True), (2, 0, True), (2, 1, True), (2, 3, False), (3, 0, False), (3, 1, False)]
)
def test_a_save_that_lowers_the_term_or_changes_the_vote(term, vote, wrong):
    """Raft §5.2."""
    checker = InvariantChecker()
    restart(checker)
    save(checker, Ready(hard_state=HardState(2, 3)), Ready(hard_state=HardState(term, vote)))
    assert bool(checker.violations) is wrong


def test_deleted_and_unsaved_state_may_be_missing():
    checker = InvariantChecker()
    restart(checker)
    save(checker, Ready(entries=(Entry(5, 1),)), Ready(cut=3))
    restart(checker, Restored(boundary=Position(2, 1)))
    checker.on_log_reset("a", 9)
    restart(checker, Restored(boundary=Position(9, 1)))
    assert checker.violations == []


@pytest.mark.parametrize(
    ("message", "kept"),
    [
        (AppendAck(1, 2, 4, 7), True),
        (AppendAck(1, 2, 4, 8), False),
        (AppendAck(1, 2, 5, 7), False),
        (AppendAck(1, 2, 3, 8), True),
        (VoteRequest(1, 2, 4, 7, 4, False), False),
        (VoteRequest(1, 2, 3, 7, 3, False), True),
        (VoteAnswer(1, 2, 4, True), True),
        (VoteAnswer(1, 3, 4, True), False),
        (VoteAnswer(1, 3, 4, False), True),
        (VoteAnswer(1, 2, 5, True), False),
        (HeartbeatAck(1, 2, 9, 1), True),
    ],
)
def test_a_promise_before_it_is_durable(message, kept):
    """Raft Figure 2. Term 4, a vote for 2 and entries up to 7 are on disk.

    Entries that were acknowledged in term 3 may have been deleted in term 4.
    """
    checker, sent = InvariantChecker(), []
    restart(checker)
    save(checker, Ready(hard_state=HardState(4, 2), entries=(Entry(7, 4),)))
    real = SimpleNamespace(send=lambda *what: sent.append(what), call="call", watch="watch", close="close")
    network = ObservedNetwork(real, observed(checker, "a"), lambda: 0)
    network.send("sim:b", PEER_STEP, STEP.encode(PeerStep(1, 1, 0, "", 2, MESSAGES.encode((message,)))))
    network.send("sim:b", "another verb", b"")
    assert (checker.violations == []) is kept
    assert (len(sent), network.close) == (2, "close")


def test_an_acknowledgment_of_deleted_entries_is_only_valid_right_after_the_term_ended():
    checker = InvariantChecker()
    restart(checker)
    save(checker, Ready(hard_state=HardState(4, 0), entries=(Entry(5, 4),)), Ready(hard_state=HardState(6, 0), cut=5))
    for term in (4, 5):
        checker.on_message("a", AppendAck(1, 2, term, 7))
    assert checker.violations == []
    checker.on_message("a", AppendAck(1, 2, 3, 7))
    assert len(checker.violations) == 1
    save(checker, Ready(entries=(Entry(5, 6),)))
    checker.on_message("a", AppendAck(1, 2, 4, 7))
    assert len(checker.violations) == 2
    restart(checker, Restored(hard_state=HardState(6, 0), entries=(Entry(5, 6),)))
    checker.on_message("a", AppendAck(1, 2, 5, 7))
    assert len(checker.violations) == 3


def test_the_invariants_are_checked_for_each_group(monkeypatch):
    """The invariants themselves are tested with the consensus cores."""
    checks = []

    def observe(self, cores):
        checks.append((self, cores))
        raise InvariantViolated("Log Matching", "parted")

    monkeypatch.setattr(RaftInvariants, "observe", observe)
    invariant_checker = InvariantChecker()
    watched(invariant_checker, leads(3), leads(4))
    watched(invariant_checker, leads(3), gid=2)
    assert [violation.text[:7] for violation in invariant_checker.violations] == ["group 1", "group 1", "group 2"]
    assert {violation.checker for violation in invariant_checker.violations} == {LOG_MATCHING}
    assert checks[0] == checks[1] == (checks[0][0], (CORE,))
    assert checks[2][0] is not checks[0][0]


@pytest.fixture(autouse=True)
def scripted_cores(monkeypatch):
    """Scripted cores have no log to check."""
    monkeypatch.setattr(RaftInvariants, "observe", lambda self, cores: None)


class Machine:
    """A state machine with a given digest and given phases of its shards."""

    def __init__(self, digest=1, phases=()):
        self._digest = digest
        self.phases = dict(phases)

    def digest(self):
        return self._digest

    @property
    def serving(self):
        return frozenset(shard for shard, phase in self.phases.items() if phase in ("serving", "handing"))


def test_two_states_at_one_place():
    """Digests are compared at every 16th entry, after each of its commands."""
    checker, place = InvariantChecker(), (DIGEST_INTERVAL, 0)
    checker.on_applied(1, place, Machine(1), "a")
    checker.on_applied(1, (DIGEST_INTERVAL, 1), Machine(3), "a")
    checker.on_applied(1, place, Machine(1), "b")
    checker.on_applied(2, place, Machine(2), "b")
    assert checker.violations == []
    checker.on_applied(1, place, Machine(2), "c")
    assert "c and a differ" in str(checker.violations[0])


def test_one_shard_in_two_groups():
    """The latest state of each group counts, so a slow replica causes no violation."""
    checker = InvariantChecker()
    giver, destination = Machine(phases={1: "handing", 2: "serving"}), Machine(phases={1: "pulling"})
    lagging = Machine(phases={1: "serving"})
    checker.on_applied(100, (1, 0), giver, "a")
    checker.on_applied(101, (1, 0), destination, "b")
    giver.phases[1] = "leaving"
    checker.on_applied(100, (2, 0), giver, "a")
    destination.phases[1] = "serving"
    checker.on_applied(101, (2, 0), destination, "b")
    checker.on_applied(100, (1, 0), lagging, "c")
    assert checker.violations == []
    giver.phases[1] = "serving"
    checker.on_applied(100, (3, 0), giver, "a")
    assert checker.violations == [Violation(ONE_OWNER, "shards [1] are served by groups 101 and 100")]


def test_the_number_of_violations_is_limited():
    checker = InvariantChecker()
    for _ in range(100):
        checker.report_stopped("x")
    assert len(checker.violations) == VIOLATIONS_MAX


@pytest.mark.parametrize(
    ("final", "complaint"),
    [
        ("<1><2><3>", ""),
        ("<1><2>", ""),
        ("<3><1><2>", ""),
        ("<1>", "<2> of a was acknowledged and is lost"),
        ("<1><2><2>", "<2> of a is stored 2 times"),
        ("<1><2><3><3>", "<3> of a is stored 2 times"),
        ("<2><1>", "<2> of a comes before"),
        (None, "<1> of a was acknowledged and is lost"),
    ],
)
def test_lost_duplicated_and_reordered_tokens(final, complaint):
    """The outcome of <3> is unknown: it may be missing or anywhere, but not twice."""
    history = CallHistory()
    for token in ("<1>", "<2>", "<3>"):
        call = history.begin("a", "append", "k", token, 0.0)
        if token == "<3>":
            history.unknown(call)
        else:
            history.succeeded(call, None)
    wrong = check_exactly_once(history, {"k": final})
    assert bool(wrong) == bool(complaint)
    assert complaint in "".join(map(str, wrong))


def test_only_keys_with_appends_are_checked():
    history = CallHistory()
    history.succeeded(history.begin("a", "append", "k", "<1>", 0.0), None)
    history.succeeded(history.begin("a", "put", "k", "<2>", 0.0), None)
    assert check_exactly_once(history, {"k": "<2>"}) == []
    assert check_exactly_once(history, {}) == []
