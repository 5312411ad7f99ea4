"""Tests of the public Paxos course for its model checker, with three production cores. Each names the original test.

The model of the course decides one value, and its servers propose at once. Here a server first asks for pre-promises,
and a no-op is chosen before the first command. So *consensus* means that a server knows a chosen command. Messages may
be lost, late or duplicated, which costs no steps.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from random import Random

import pytest

from twisted_kv.consensus.paxos.ballots import owner_of
from twisted_kv.consensus.paxos.messages import Accept, Accepted, BallotRefused, Prepare, PrePromiseRequest, Promise
from twisted_kv.consensus.types import Entry, HardState
from twisted_kv.simulation.cores.model_checker.core_adapters import Disk, PaxosAdapter
from twisted_kv.simulation.cores.model_checker.engine import Path, explore, walk
from twisted_kv.simulation.cores.model_checker.model import ClusterModel, ModelStep

pytestmark = pytest.mark.pure

Goal = Callable[[bytes], bool]


class PaxosCluster(ClusterModel):
    """Three servers, each of them proposer, acceptor and learner.

    Args:
        budgets: as for ``ClusterModel``.
        disks: values accepted before.
        cut: pairs of servers without a connection.
        only: the only command that may be chosen, if there is one.
    """

    def __init__(
        self,
        budgets: Mapping[str, int],
        disks: Mapping[int, Disk] | None = None,
        cut: Collection[frozenset[int]] = (),
        only: bytes = b"",
    ) -> None:
        super().__init__(PaxosAdapter(), budgets, disks=disks)
        self._cut = cut
        self._only = only

    def steps(self, state: bytes) -> Iterator[tuple[ModelStep, bytes]]:
        for step, after in super().steps(state):
            message = step.event[1] if step.event[0] in ("step", "late") else None
            if frozenset({getattr(message, "sender", 0), step.node}) not in self._cut:
                yield step, after

    def find_violation(self, state: bytes) -> str:
        others = [command for command in self.chosen(state) if self._only and command != self._only]
        return f"{others} were chosen" if others else super().find_violation(state)

    def chosen(self, state: bytes) -> list[bytes]:
        """Return the commands known to be chosen, in order."""
        return [command for entry in self.history(state).committed for command in entry.commands]

    def knows(self, state: bytes, server: int) -> list[bytes]:
        """Return the commands that this server knows to be chosen."""
        return self.chosen(state)[: self.views(state)[server - 1].commit]

    def leads(self, state: bytes, server: int) -> bool:
        return self.views(state)[server - 1].is_leader

    def refuses(self, state: bytes, proposer: int, other: int) -> bool:
        """Whether A2 refuses the proposals of one server because it has promised a ballot of the other one."""
        ballot = self.views(state)[proposer - 1].term
        return self.leads(state, proposer) and any(
            isinstance(it, BallotRefused) and (it.sender, it.to) == (2, proposer)
            for it in self.sent(state)
            if it.ballot > ballot and owner_of(it.ballot) == other
        )

    def proposes(self, state: bytes, command: bytes, server: int = 0) -> bool:
        """Whether this server, or any, has proposed this command."""
        return any(
            server in (0, it.sender) and any(command in entry.commands for entry in it.entries)
            for it in self.sent(state)
            if isinstance(it, Accept)
        )


def paths_through(
    model: PaxosCluster, *goals: Goal, start: bytes | None = None, depth: int | None = None
) -> list[Path]:
    """Return a shortest path to the first goal, from there to the next one, and so on, each with at most ``depth``
    steps."""
    paths, state = list[Path](), model.initial() if start is None else start
    for number, goal in enumerate(goals, 1):
        search = explore(model, depth=depth, start=state, goal=goal, clock=time.process_time)
        assert search.path is not None, f"no path to goal {number}: {search.text}"
        assert search.path.text == ""
        paths.append(search.path)
        state = search.path.last
    return paths


ONE_COMMAND = {"elections": 1, "proposals": 1}


def test_unit() -> None:
    """TestUnit: the effect of each step. Once a majority has accepted, the proposer may get the answer or still
    wait."""
    model = PaxosCluster(ONE_COMMAND)
    [path] = paths_through(model, lambda state: model.history(state).committed != ())
    assert [step.event[0] for step in path.model_steps] == ["elapse", "step", "step", "step", "step", "step"]
    proposer = path.model_steps[0].node
    sent, states = [], [model.initial()]
    for step in path.model_steps:
        after = model.next_state(states[-1], step)
        assert after is not None
        sent.append({type(it) for it in model.sent(after) - model.sent(states[-1]) if it.sender == proposer})
        states.append(after)
    assert sent[0] == {PrePromiseRequest} and sent[1] == {Prepare} and sent[2] == set() and Accept in sent[3]
    accepted = {it for it in model.sent(states[-2]) if isinstance(it, Accepted)}
    assert {type(it) for it in model.sent(states[3]) if it.to == proposer} >= {Promise} and len(accepted) == 1
    following = [model.history(after).committed for _, after in model.steps(states[-2])]
    assert () in following and (Entry(1, 0),) in following


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_basic(seed: int) -> None:
    """TestBasic, TestBasic2: consensus within 10,000 random steps."""
    model = PaxosCluster(ONE_COMMAND)
    walks = walk(model, Random(seed), walks=10_000, depth=100, clock=time.process_time, goal=partial(is_agreed, model))
    assert walks.path is not None and walks.path.text == "" and walks.steps <= 10_000


def is_agreed(model: PaxosCluster, state: bytes) -> bool:
    return model.chosen(state) != []


@pytest.mark.slow
def test_bfs_1() -> None:
    """TestBfs1: consensus within 10 steps."""
    model = PaxosCluster(ONE_COMMAND)
    paths_through(model, partial(is_agreed, model), depth=10)


def test_bfs_2() -> None:
    """TestBfs2: consensus within 5 steps after the proposals were sent."""
    model = PaxosCluster(ONE_COMMAND)
    [proposed] = paths_through(model, lambda state: model.proposes(state, b"1"))
    paths_through(model, partial(is_agreed, model), start=proposed.last, depth=5)


@pytest.mark.long
def test_bfs_3() -> None:
    """TestBfs3: all states up to 8 steps, with two proposers."""
    search = explore(PaxosCluster({"elections": 2, "proposals": 1}), depth=8, clock=time.process_time)
    assert search.path is None and search.depth == 8 and search.states > 1000


def accepted(ballot: int, *commands: bytes) -> Disk:
    """Return the disk of an acceptor that has accepted this in slot 1."""
    return Disk(HardState(ballot), entries=(Entry(1, ballot, commands),))


TWO_HAVE_V3 = {1: accepted(1003, b"v3"), 2: accepted(1003, b"v3"), 3: accepted(1001, b"v1")}


@pytest.mark.long
def test_invariant() -> None:
    """TestInvariant: once two acceptors have v3, no other value is ever chosen. All states up to 7 steps."""
    model = PaxosCluster({"elections": 3}, TWO_HAVE_V3, only=b"v3")
    search = explore(model, depth=7, clock=time.process_time)
    assert search.path is None and search.states > 1000


@pytest.mark.long
def test_invariant_at_random() -> None:
    """TestInvariant, with 5,000 random walks of 100 steps."""
    model = PaxosCluster({"elections": 2}, TWO_HAVE_V3, only=b"v3")
    walks = walk(model, Random(1), walks=5000, depth=100, clock=time.process_time)
    assert walks.path is None and walks.walks == 5000


@pytest.mark.slow
def test_one_acceptor_is_no_majority() -> None:
    """If only one acceptor has v3, v1 may be chosen. So the test above could fail."""
    disks = {**TWO_HAVE_V3, 2: Disk()}
    model = PaxosCluster({"elections": 1}, disks)
    paths_through(model, lambda state: model.chosen(state) == [b"v1"])


def test_partition_1() -> None:
    """TestPartition1: one server is isolated, and the two others reach consensus within 8 steps after an election."""
    alone = [frozenset({1, 3}), frozenset({2, 3})]
    model = PaxosCluster(ONE_COMMAND, cut=alone)
    [led] = paths_through(model, lambda state: model.leads(state, 1))
    [agreed] = paths_through(model, partial(is_agreed, model), start=led.last, depth=8)
    assert model.views(agreed.last)[2].entries == ()


@pytest.mark.slow
def test_partition_2() -> None:
    """TestPartition2: S1 and S3 have no connection. S3 chooses the value that S1 has chosen, and no other."""
    model = PaxosCluster(
        {"elections": 2}, {1: accepted(1001, b"v1"), 2: accepted(1001, b"v1")}, [frozenset({1, 3})], only=b"v1"
    )
    paths_through(
        model,
        lambda state: model.knows(state, 1) == [b"v1"],
        lambda state: model.leads(state, 3),
        lambda state: model.knows(state, 3) == [b"v1"],
    )


@pytest.mark.slow
def test_case_5_failures() -> None:
    """TestCase5Failures: A2 refuses the proposals of P1, and S3 still reaches consensus."""
    model = PaxosCluster({"elections": 2, "proposals": 1})
    paths_through(
        model,
        lambda state: model.leads(state, 1),
        lambda state: model.refuses(state, 1, 3),
        lambda state: model.leads(state, 3),
        lambda state: model.proposes(state, b"1", 3),
        lambda state: model.knows(state, 3) == [b"1"],
    )


@pytest.mark.slow
def test_not_terminate() -> None:
    """TestNotTerminate: two proposers refuse each other three times, and nothing is chosen."""
    model = PaxosCluster({"elections": 4})
    paths = paths_through(
        model,
        lambda state: model.leads(state, 1),
        lambda state: model.refuses(state, 1, 3),
        lambda state: model.leads(state, 3),
        lambda state: model.refuses(state, 3, 1),
        lambda state: model.leads(state, 1) and model.views(state)[0].term > 2000,
        lambda state: model.refuses(state, 1, 3) and model.views(state)[0].term > 2000,
    )
    assert model.history(paths[-1].last).committed == ()


@pytest.mark.slow
@pytest.mark.parametrize("winner", [b"1", b"2"])
def test_concurrent_proposer(winner: bytes) -> None:
    """TestConcurrentProposer: P1 and P3 propose at the same time, and the value of either may be chosen first."""
    model = PaxosCluster({"elections": 2, "proposals": 2})
    paths = paths_through(
        model,
        lambda state: model.leads(state, 1),
        lambda state: model.proposes(state, b"1"),
        # P3 learns the first value only if A2 has accepted it.
        lambda state: winner == b"2" or any(entry.commands for entry in model.views(state)[1].entries),
        lambda state: model.leads(state, 1) and model.leads(state, 3),
        lambda state: model.proposes(state, b"2", 3),
        lambda state: model.chosen(state)[:1] == [winner],
    )
    assert model.leads(paths[-1].last, 3)


@pytest.mark.slow
def test_fail_checks() -> None:
    """TestFailChecks: a search through several goals, with at most 5 steps between them, fails if there is no path."""
    model = PaxosCluster({"elections": 2})
    stages: tuple[Goal, ...] = (
        lambda state: model.leads(state, 1),
        lambda state: model.refuses(state, 1, 3),
        lambda state: model.leads(state, 3),
    )
    assert all(len(path.model_steps) <= 5 for path in paths_through(model, *stages, depth=5))
    with pytest.raises(AssertionError, match="no path to goal 2"):
        paths_through(
            model, stages[0], lambda state: model.leads(state, 1) and model.views(state)[0].term > 2000, depth=5
        )
