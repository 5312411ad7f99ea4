"""Searches the states of a model for the first one with a violation, and returns the path to it.

- ``explore``: breadth first. Equivalent states are visited once, and the path is a shortest one.
- ``exhaust``: for models in which one state can *cover* another, because everything that can follow the other can also
  follow it (``CoveringModel``). Covered states are left out, and states with the least cost are visited first. The path
  is shortened until no step can be removed.
- ``walk``: at random, for models that are too large to visit completely.
"""

from array import array
from collections.abc import Callable, Hashable, Iterable, Sequence
from heapq import heappop, heappush
from random import Random
from typing import Any, Protocol

import msgspec


class Model[State: Hashable, Step](Protocol):
    """A graph of states. All methods are pure functions, and states are immutable."""

    def initial(self) -> State:
        """Return the first state."""

    def steps(self, state: State) -> Iterable[tuple[Step, State]]:
        """Return every possible step, with the next state."""

    def next_state(self, state: State, step: Step) -> State | None:
        """Return the state after this step, or None if the step is impossible."""

    def canonical(self, state: State) -> State:
        """Return the canonical representative of all states that are equivalent to this one."""

    def find_violation(self, state: State) -> str:
        """Return the violation in this state, or ""."""

    def describe(self, state: State, step: Step) -> str:
        """Return a description of this step, taken from this state."""


class CoveringModel[State: Hashable, Step](Model[State, Step], Protocol):
    """A model in which extra elements in a state, such as messages that may never arrive, never disable a step."""

    def covering_key(self, state: State) -> tuple[Hashable, frozenset[Any]]:
        """Split a state into a key and a set of additional elements.

        One state *covers* another if their keys are equal and its set is a superset of the other's. The search skips
        covered states, because the covering state allows all the same steps.
        """

    def cost(self, state: State) -> int:
        """Return the cost of this state as a whole number. Steps never reduce it."""


class Layer(msgspec.Struct, frozen=True):
    """The progress of a search after one layer (one depth or cost).

    Attributes:
        depth: steps from the initial state.
        new: states first seen at this depth; ``states``: all so far.
        seconds: since the search began.
    """

    depth: int
    new: int
    states: int
    seconds: float


class Path(msgspec.Struct, frozen=True):
    """The steps to a state.

    Attributes:
        text: the violation in the last state, or "" if the state was a goal.
        descriptions: a description of each step.
        model_steps: the steps themselves.
        last: the last state.
    """

    text: str
    descriptions: tuple[str, ...]
    model_steps: tuple[Any, ...]
    last: Any

    def lines(self) -> Sequence[str]:
        """Return the numbered steps and the violation."""
        numbered = [f"{number:4}  {step}" for number, step in enumerate(self.descriptions, 1)]
        return [*numbered, f"      {self.text}"] if self.text else numbered


class Search(msgspec.Struct, frozen=True):
    """The result of a search.

    Attributes:
        states: number of states visited.
        steps: number of steps tried.
        depth: all states up to this number of steps were visited; after ``exhaust``, up to this cost.
        exhausted: whether all reachable states were visited.
        path: the path to the first violation or goal, or None if no visited state has one.
    """

    states: int
    steps: int
    depth: int
    seconds: float
    exhausted: bool
    path: Path | None = None

    @property
    def text(self) -> str:
        """The result in one line."""
        rate = self.states / self.seconds if self.seconds else 0.0
        end = "exhausted" if self.exhausted else "stopped at a result" if self.path else "limit reached"
        return f"{self.states:,} states visited, depth {self.depth}, {end} ({self.seconds:.1f} s, {rate:,.0f} states/s)"


def explore[State: Hashable, Step](
    model: Model[State, Step],
    *,
    depth: int | None = None,
    seconds: float | None = None,
    clock: Callable[[], float],
    start: State | None = None,
    goal: Callable[[State], bool] | None = None,
    on_layer: Callable[[Layer], None] = lambda layer: None,
) -> Search:
    """Visit all states within the limits, nearest first, until one has a violation or is the goal.

    Args:
        depth: number of steps; None: no limit.
        seconds: the time limit on ``clock``, or None for no limit.
        start: begin here instead of the initial state.
        goal: called with each canonical state that has no violation.
        on_layer: called after each complete layer.
    """
    began = clock()
    origin = model.initial() if start is None else start
    start_state = model.canonical(origin)
    parents = array("l", [-1])
    seen: dict[State, int] = {start_state: 0}
    layer, reached, steps = [start_state], 0, 0
    if _is_end(model, start_state, goal):
        return Search(1, 0, 0, clock() - began, False, retrace(model, origin, [start_state]))
    while layer and (depth is None or reached < depth):
        next_layer: list[State] = []
        for place, state in enumerate(layer):
            if seconds is not None and not place & 63 and clock() - began > seconds:
                return Search(len(seen), steps, reached, clock() - began, False)
            parent = seen[state]
            for _, successor in model.steps(state):
                steps += 1
                successor = model.canonical(successor)
                if successor in seen:
                    continue
                seen[successor] = len(parents)
                parents.append(parent)
                if _is_end(model, successor, goal):
                    path = retrace(model, origin, _chain(seen, parents, successor))
                    return Search(len(seen), steps, reached, clock() - began, False, path)
                next_layer.append(successor)
        layer = next_layer
        if layer:
            reached += 1
            on_layer(Layer(reached, len(layer), len(seen), clock() - began))
    return Search(len(seen), steps, reached, clock() - began, not layer)


def _is_end[State: Hashable, Step](
    model: Model[State, Step], state: State, goal: Callable[[State], bool] | None
) -> bool:
    return bool(model.find_violation(state)) or (goal is not None and goal(state))


def exhaust[State: Hashable, Step](
    model: CoveringModel[State, Step],
    *,
    cost_max: int | None = None,
    seconds: float | None = None,
    clock: Callable[[], float],
    on_layer: Callable[[Layer], None] = lambda layer: None,
) -> Search:
    """Visit all states except covered ones, those with the least cost first, until one has a violation.

    Args:
        cost_max: greatest cost to visit; None: no limit.
        seconds: the time limit on ``clock``, or None for no limit.
        on_layer: called after all states of one cost, which is then ``Layer.depth``.
    """
    began = clock()
    start = model.canonical(model.initial())
    seen: dict[State, int] = {start: 0}
    parents, steps, reached, seen_before = array("l", [-1]), 0, 0, 0
    if model.find_violation(start):
        return Search(1, 0, 0, clock() - began, False, retrace(model, model.initial(), [start]))
    key, extra = model.covering_key(start)
    uncovered: dict[Hashable, list[frozenset[Any]]] = {key: [extra]}
    queue: list[tuple[int, int, int, State]] = [(model.cost(start), -len(extra), 0, start)]
    expanded = 0
    while queue:
        spent, _, number, state = heappop(queue)
        if spent > reached:
            on_layer(Layer(reached, len(seen) - seen_before, len(seen), clock() - began))
            seen_before = len(seen)
            if cost_max is not None and spent > cost_max:
                return Search(len(seen), steps, reached, clock() - began, False)
            reached = spent
        expanded += 1
        if seconds is not None and not expanded & 63 and clock() - began > seconds:
            return Search(len(seen), steps, reached - 1, clock() - began, False)
        key, extra = model.covering_key(state)
        if any(extra < other for other in uncovered[key]):
            continue
        for _, successor in model.steps(state):
            steps += 1
            successor = model.canonical(successor)
            if successor in seen:
                continue
            key, extra = model.covering_key(successor)
            others = uncovered.get(key)
            if others is None:
                others = uncovered[key] = []
            elif any(extra <= other for other in others):
                continue
            others[:] = [other for other in others if not other < extra]
            others.append(extra)
            number_of = seen[successor] = len(parents)
            parents.append(number)
            if model.find_violation(successor):
                path = shorten(model, retrace(model, model.initial(), _chain(seen, parents, successor)))
                return Search(len(seen), steps, reached, clock() - began, False, path)
            heappush(queue, (model.cost(successor), -len(extra), number_of, successor))
    on_layer(Layer(reached, len(seen) - seen_before, len(seen), clock() - began))
    return Search(len(seen), steps, reached, clock() - began, True)


def _chain[State: Hashable](seen: dict[State, int], parents: Sequence[int], state: State) -> list[State]:
    """Return the chain of canonical states from the initial state to ``state``."""
    order = list(seen)
    chain, at = [], seen[state]
    while at >= 0:
        chain.append(order[at])
        at = parents[at]
    return chain[::-1]


def retrace[State: Hashable, Step](model: Model[State, Step], origin: State, chain: Sequence[State]) -> Path:
    """Return the concrete path that corresponds to a chain of canonical states, with consistent node names.

    Canonicalization may rename nodes at each step. The chain is therefore followed again from ``origin``, each time
    taking a step whose result is equivalent to the next state in the chain.
    """
    state, steps = origin, []
    assert model.canonical(state) == chain[0], "the chain does not begin with the origin"
    for target in chain[1:]:
        for step, successor in model.steps(state):
            if model.canonical(successor) == target:
                steps.append(step)
                state = successor
                break
        else:
            raise AssertionError("equivalent states have different successors: the model's symmetry is wrong")
    path = replay(model, steps, origin)
    assert path is not None
    return path


def replay[State: Hashable, Step](
    model: Model[State, Step], steps: Sequence[Step], origin: State | None = None
) -> Path | None:
    """Return the path of these steps up to the first violation, or None if one of them is impossible.

    Args:
        origin: first state; by default the initial state.
    """
    states = [model.initial() if origin is None else origin]
    for step in steps:
        state = model.next_state(states[-1], step)
        if state is None:
            return None
        states.append(state)
        if model.find_violation(state):
            break
    lines = [model.describe(state, step) for state, step in zip(states, steps, strict=False)]
    return Path(model.find_violation(states[-1]), tuple(lines), tuple(steps[: len(states) - 1]), states[-1])


def shorten[State: Hashable, Step](model: Model[State, Step], path: Path) -> Path:
    """Remove steps from the path as long as it still ends with a violation."""
    size = len(path.model_steps)
    while size:
        place, is_shorter = len(path.model_steps) - size, False
        while place > -size:
            kept = (*path.model_steps[: max(place, 0)], *path.model_steps[place + size :])
            candidate = replay(model, kept)
            if candidate is not None and candidate.text:
                path, is_shorter = candidate, True
            place -= size
        size = size if is_shorter and size == 1 else size // 2
    return path


class Walks(msgspec.Struct, frozen=True):
    """The result of random walks: their count, their total steps, and the path to the first violation, if any."""

    walks: int
    steps: int
    seconds: float
    path: Path | None = None

    @property
    def text(self) -> str:
        """The result in one line."""
        end = "one found a violation" if self.path else "no violation"
        return f"{self.walks:,} walks, {self.steps:,} steps, {end} ({self.seconds:.1f} s)"


def walk[State: Hashable, Step](
    model: Model[State, Step],
    random: Random,
    *,
    walks: int,
    depth: int,
    clock: Callable[[], float],
    seconds: float | None = None,
    goal: Callable[[State], bool] | None = None,
) -> Walks:
    """Walk at random from the initial state, several times, until a state has a violation or is the goal.

    Args:
        walks: number of walks; ``depth``: steps of each, fewer if no step is possible.
        seconds: the time on ``clock`` after which no more walks start, or None for no limit.
    """
    began, steps = clock(), 0
    for number in range(walks):
        if seconds is not None and clock() - began > seconds:
            return Walks(number, steps, clock() - began)
        state, steps_taken = model.initial(), list[Step]()
        for _ in range(depth):
            choices = list(model.steps(state))
            if not choices:
                break
            step, successor = choices[int(random.random() * len(choices))]
            steps_taken.append(step)
            state, steps = successor, steps + 1
            if _is_end(model, state, goal):
                return Walks(number + 1, steps, clock() - began, replay(model, steps_taken))
    return Walks(walks, steps, clock() - began)
