"""Events at a single node: the order within a Ready, held saves, crashes, and violations of one node alone."""

from typing import Any

import pytest

from twisted_kv.consensus.raft.messages import Append, AppendAck, PreVoteRequest, VoteAnswer, VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Entry, HardState, Position, Ready
from twisted_kv.simulation.cores.model_checker.core_adapters import Disk, RaftAdapter
from twisted_kv.simulation.cores.model_checker.node import EventRunner, ImpossibleEvent, Node, Reaction

pytestmark = pytest.mark.pure

VOTERS = frozenset({1, 2, 3})
REQUEST = VoteRequest(2, 1, 1, 0, 0, False)


@pytest.fixture
def runner() -> EventRunner:
    return EventRunner(RaftAdapter(), VOTERS)


def react(runner: EventRunner, node: Node, *event: Any, held: bool = False) -> Reaction:
    reaction = runner.react(node, event, held)
    assert reaction.violation == ""
    return reaction


def test_a_vote_is_sent_after_its_save(runner: EventRunner) -> None:
    node = runner.start(1, Disk())
    reaction = react(runner, node, "step", REQUEST)
    assert reaction.messages == (VoteAnswer(1, 2, 1, True),)
    assert reaction.node.disk.hard_state == HardState(1, 2)


def test_messages_wait_for_a_held_save(runner: EventRunner) -> None:
    """If the node crashes meanwhile, the save is lost, or it is complete and nothing was sent."""
    held = react(runner, runner.start(1, Disk()), "step", REQUEST, held=True)
    assert held.messages == () and held.node.saving is not None and held.node.disk == Disk()
    assert react(runner, held.node, "saved").messages == (VoteAnswer(1, 2, 1, True),)
    assert react(runner, held.node, "crash", False).node == runner.start(1, Disk())
    durable = react(runner, held.node, "crash", True)
    assert durable.messages == () and durable.node.disk.hard_state == HardState(1, 2)


def test_equal_events_have_equal_results(runner: EventRunner) -> None:
    node = runner.start(1, Disk())
    assert react(runner, node, "step", REQUEST) == react(runner, node, "step", REQUEST)
    assert node == runner.start(1, Disk())


@pytest.mark.parametrize(
    "event",
    [("saved",), ("crash", True), ("compact",), ("rows", None), ("propose", b"1"), ("read", 1), ("elapse", "silence")],
)
def test_impossible_events_are_refused(runner: EventRunner, event: tuple[Any, ...]) -> None:
    with pytest.raises(ImpossibleEvent):
        runner.react(runner.start(1, Disk()), event, False)


def test_a_checkpoint_truncates_the_log(runner: EventRunner) -> None:
    disk = Disk(HardState(1, 2), entries=(Entry(1, 1), Entry(2, 1)))
    node = react(runner, runner.start(1, disk), "step", Append(2, 1, 1, 2, 1, 2, ())).node
    assert node.applied == 2
    cut = react(runner, node, "compact").node
    assert cut.disk.boundary == Position(2, 1) and cut.disk.entries == ()
    again = react(runner, cut, "crash", False).node
    assert again.applied == 2


def test_the_disk_after_a_save() -> None:
    disk = Disk(HardState(1), entries=(Entry(1, 1), Entry(2, 1)))
    after = disk.after_save(Ready(hard_state=HardState(2), cut=2, entries=(Entry(2, 2),)))
    assert after == Disk(HardState(2), entries=(Entry(1, 1), Entry(2, 2)))
    assert (
        after.has_entry(2, 2) and not after.has_entry(2, 1) and after.after_truncation(Position(1, 1)).has_entry(1, 1)
    )


def with_methods(**methods: Any) -> EventRunner:
    return EventRunner(RaftAdapter(type("Faulty", (RaftNode,), methods)), VOTERS)


def test_an_exception_is_a_violation() -> None:
    def step(self: Any, message: Any) -> None:
        assert message is None, "what is this?"

    runner = with_methods(step=step)
    wrong = runner.react(runner.start(1, Disk()), ("step", REQUEST), False).violation
    assert wrong.startswith("assertion: AssertionError in step, ") and "what is this?" in wrong


def test_a_core_that_always_has_another_ready_is_detected() -> None:
    def advance(self: Any, ready: Ready) -> None:
        RaftNode.advance(self, ready)
        if self.state.term:
            self._saved = HardState(99)

    runner = with_methods(advance=advance)
    wrong = runner.react(runner.start(1, Disk()), ("step", REQUEST), False).violation
    assert wrong.startswith("settles: ")


@pytest.mark.parametrize(
    ("before", "state", "wrong"),
    [
        (HardState(5, 0), HardState(4, 0), "term monotonic: "),
        (HardState(5, 2), HardState(5, 3), "one vote per term: "),
    ],
)
def test_saving_an_older_term_or_another_vote_is_detected(before: HardState, state: HardState, wrong: str) -> None:
    def step(self: Any, message: Any) -> None:
        self.state.term, self.state.vote = state.term, state.vote

    runner = with_methods(step=step)
    found = runner.react(runner.start(1, Disk(before)), ("step", REQUEST), False).violation
    assert found.startswith(wrong)


@pytest.mark.parametrize(
    ("message", "disk", "problem"),
    [
        (VoteAnswer(1, 2, 3, True), Disk(HardState(2)), "1 sends term 3"),
        (VoteAnswer(1, 2, 3, True), Disk(HardState(3, 3)), "1 votes for 2"),
        (VoteAnswer(1, 2, 3, False), Disk(HardState(3, 3)), ""),
        (VoteRequest(1, 2, 3, 0, 0, False), Disk(HardState(3)), "1 votes for 1"),
        (PreVoteRequest(1, 2, 4, 0, 0), Disk(HardState(3)), ""),
        (AppendAck(1, 2, 3, 1), Disk(HardState(3)), "1 acknowledges entry 1"),
        (AppendAck(1, 2, 2, 1), Disk(HardState(3)), "1 acknowledges entry 1"),
    ],
)
def test_messages_that_promise_unsaved_state(message: Any, disk: Disk, problem: str) -> None:
    assert RaftAdapter().find_unsaved_promise(message, disk).startswith(problem)
    assert bool(RaftAdapter().find_unsaved_promise(message, disk)) == bool(problem)
