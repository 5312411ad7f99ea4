"""The model of three consensus cores: symmetry, covered states, budgets and plans."""

import time
from collections.abc import Mapping
from random import Random

import msgspec
import pytest

from twisted_kv.simulation.cores.model_checker.core_adapters import CORE_ADAPTERS, RaftAdapter
from twisted_kv.simulation.cores.model_checker.engine import exhaust, explore, walk
from twisted_kv.simulation.cores.model_checker.epochs import CHANGES
from twisted_kv.simulation.cores.model_checker.model import ClusterModel
from twisted_kv.simulation.cores.model_checker.reactions import EVENT_KINDS
from twisted_kv.simulation.cores.model_checker.run import PLANS

pytestmark = pytest.mark.pure


def random_state(model: ClusterModel, seed: int, depth: int) -> bytes:
    """Return the state at the end of a random walk."""
    random, state = Random(seed), model.initial()
    for _ in range(depth):
        choices = [after for _, after in model.steps(state)]
        if choices:
            state = choices[int(random.random() * len(choices))]
    return state


def all_events(amount: int) -> dict[str, int]:
    """Return this budget for every event that leaves the voters as they are, and can be combined with the others."""
    return {kind: amount for kind in EVENT_KINDS if kind not in (*CHANGES, "interruptions", "recoveries")}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_equal_states_have_equal_successors(seed: int) -> None:
    """After an exchange of names, the same steps are possible, and lead to equivalent states."""
    model = ClusterModel(RaftAdapter(), all_events(1) | {"elections": 2, "proposals": 2})
    for depth in (2, 6, 12, 25):
        state = random_state(model, seed, depth)
        following = {model.canonical(after) for _, after in model.steps(state)}
        for other in model.equivalent_states(state):
            assert model.canonical(other) == model.canonical(state)
            assert {model.canonical(after) for _, after in model.steps(other)} == following


class RecordingCluster(ClusterModel):
    """Records the nodes and the history of every state that the search checks."""

    def __init__(self, budgets: Mapping[str, int], core: str = "raft") -> None:
        super().__init__(CORE_ADAPTERS[core], budgets)
        self.judged: set[tuple[object, ...]] = set()

    def find_violation(self, state: bytes) -> str:
        self.judged.add((self.nodes(state), self.history(state)))
        return super().find_violation(state)


@pytest.mark.long
@pytest.mark.parametrize(
    ("core", "budgets"),
    [
        ("raft", {"elections": 1, "crashes": 1}),
        ("raft", {"elections": 1, "stalls": 1}),
        ("raft", {"elections": 1, "interruptions": 1}),
        ("paxos", {"elections": 1, "compactions": 1}),
    ],
)
def test_leaving_out_covered_states_misses_nothing(core: str, budgets: Mapping[str, int]) -> None:
    """With and without covered states, the nodes reach the same states, except for their names."""
    complete, covering = RecordingCluster(budgets, core), RecordingCluster(budgets, core)
    visited = explore(complete, clock=time.process_time)
    covered = exhaust(covering, clock=time.process_time)
    assert visited.exhausted and covered.exhausted and covered.path is None and visited.path is None
    assert covered.states < visited.states
    # The two choose their own names; the number of different logs and terms does not depend on them.
    assert states_without_names(complete) == states_without_names(covering)


def states_without_names(model: RecordingCluster) -> set[tuple[object, ...]]:
    """Return the recorded states without names."""
    found = set()
    for nodes, past in model.judged:
        disks = sorted(
            repr((node.disk.hard_state.term, node.disk.boundary, node.disk.entries, node.applied, node.saving is None))
            for node in nodes  # type: ignore[attr-defined]
        )
        found.add((tuple(disks), past.committed, len(past.leaders)))  # type: ignore[attr-defined]
    return found


def test_without_events_there_is_one_state() -> None:
    search = exhaust(ClusterModel(RaftAdapter(), {}), clock=time.process_time)
    assert (search.states, search.exhausted) == (1, True)


@pytest.mark.slow
def test_one_timeout_elects_one_leader() -> None:
    model = RecordingCluster({"elections": 1})
    search = exhaust(model, clock=time.process_time)
    assert search.exhausted and search.path is None
    assert {len(past.leaders) for _, past in model.judged} == {0, 1}  # type: ignore[attr-defined]
    assert any(past.committed for _, past in model.judged)  # type: ignore[attr-defined]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("budgets", "goal"),
    [
        ({"elections": 1, "proposals": 1}, lambda model, state: model.history(state).read_index_min == 2),
        ({"elections": 1, "reads": 1}, lambda model, state: model.history(state).read_index_min == 1),
        ({"elections": 1, "compactions": 1}, lambda model, state: any(it.boundary.index for it in model.views(state))),
        (
            {"elections": 1, "transfers": 1},
            lambda model, state: sorted(it.term for it in model.views(state) if it.is_leader)[-1:] == [2],
        ),
        (
            {"elections": 1, "silences": 1},
            lambda model, state: model.history(state).leaders and not leading(model, state),
        ),
    ],
)
def test_every_event_with_a_budget_happens(budgets, goal) -> None:  # type: ignore[no-untyped-def]
    """Otherwise a plan could be empty by mistake."""
    model = ClusterModel(RaftAdapter(), budgets)
    search = explore(model, clock=time.process_time, seconds=60, goal=lambda state: goal(model, state))
    assert search.path is not None and search.path.text == ""


def leading(model: ClusterModel, state: bytes) -> bool:
    return any(view.is_leader for view in model.views(state))


def test_invalid_budgets_are_refused() -> None:
    with pytest.raises(ValueError, match="there is no event 'tides'; the events are elections, "):
        ClusterModel(RaftAdapter(), {"tides": 1})
    with pytest.raises(ValueError, match="reads: -1 is negative"):
        ClusterModel(RaftAdapter(), {"reads": -1})


@pytest.mark.long
@pytest.mark.parametrize(("core", "name"), [("raft", "silences"), ("raft", "stalls"), ("paxos", "silences")])
def test_plans_are_searched_completely(core: str, name: str) -> None:
    """The other plans take longer."""
    search = exhaust(ClusterModel(CORE_ADAPTERS[core], PLANS[name]), clock=time.process_time, seconds=60)
    assert search.exhausted and search.path is None


@pytest.mark.long
@pytest.mark.parametrize("core", CORE_ADAPTERS)
def test_random_walks_with_larger_budgets(core: str) -> None:
    budgets = all_events(2) | {"elections": 5, "proposals": 3, "crashes": 3}
    walks = walk(ClusterModel(CORE_ADAPTERS[core], budgets), Random(1), walks=10, depth=80, clock=time.process_time)
    assert walks.path is None and walks.steps > 150


@pytest.mark.slow
def test_a_node_can_follow_each_start_of_an_epoch() -> None:
    """Paxos nodes can have the entry that began it with different ballots."""
    model, found = ClusterModel(CORE_ADAPTERS["paxos"], {"elections": 1, "removals": 1}), []

    def last_is_behind(state: bytes) -> bool:
        found[:] = [state]
        return [node.disk.membership is None for node in model.nodes(state)] == [False, False, True]

    assert explore(model, clock=time.process_time, goal=last_is_behind).path is not None
    first, *others = model._layout.unpack(found[0])
    node = model._nodes.by_number[first]
    index, ballot = start = node.disk.membership.start
    later = msgspec.structs.replace(node.disk.membership, start=(index, ballot + 1))
    changed = model._nodes[node._replace(disk=node.disk._replace(membership=later))]
    steps = [step for step, _ in model.steps(model._layout.pack(changed, *others))]
    assert {step.event[1].start for step in steps if step.event[0] == "follow"} == {start, later.start}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "is_reached"), [("crashes", False), ("interruptions", True)])
def test_only_an_interruption_loses_an_entry_that_the_leader_has_sent(kind: str, is_reached: bool) -> None:
    model = ClusterModel(RaftAdapter(), {"elections": 1, kind: 1})

    def is_lost(state: bytes) -> bool:
        nodes, leaders = model.nodes(state), model.history(state).leaders
        has_lost = any(nodes[node - 1].saving is None and not nodes[node - 1].disk.entries for _, node in leaders)
        return has_lost and any(node.disk.entries for node in nodes)

    assert (explore(model, clock=time.process_time, goal=is_lost).path is not None) == is_reached


@pytest.mark.long
def test_an_interruption_reaches_the_disks_of_a_crash_in_a_stall() -> None:
    reached = []
    for budgets in ({"interruptions": 1}, {"crashes": 1, "stalls": 1}):
        model = RecordingCluster({"elections": 1, **budgets})
        assert exhaust(model, clock=time.process_time).exhausted
        logs = [sorted(repr((it.disk.hard_state.term, it.disk.entries)) for it in nodes) for nodes, _ in model.judged]
        reached.append({*map(tuple, logs)})
    assert reached[0] == reached[1]


def test_interruptions_with_stalls_are_refused() -> None:
    with pytest.raises(ValueError, match="with stalls, use crashes"):
        ClusterModel(RaftAdapter(), {"interruptions": 1, "stalls": 1})
