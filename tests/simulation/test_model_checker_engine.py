"""The search engine with a simple model: a client that wants five pings acknowledged. The public Paxos course tests its
own model checker with it."""

import time
from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import pytest

from twisted_kv.simulation.cores.model_checker.engine import exhaust, explore, replay, walk

GOAL = 5


class World(NamedTuple):
    """acked: the last acknowledged ping; net: pings ("p", n) and acknowledgments ("a", n) in flight; wrong: a
    violation."""

    acked: int = 0
    net: frozenset[tuple[str, int]] = frozenset({("p", 1)})
    wrong: str = ""


class PingPong:
    """A client sends ping n until it is acknowledged, then n + 1. A server answers.

    Args:
        faults: the network may lose and duplicate messages.
        answers: number of ways in which the server can react to a ping; all except the first are silent.
        cut: there is no connection.
        careless: the client accepts every acknowledgment.
    """

    def __init__(self, faults: bool = False, answers: int = 1, cut: bool = False, careless: bool = False) -> None:
        self.faults, self.answers, self.cut, self.careless = faults, answers, cut, careless

    def initial(self) -> World:
        return World()

    def steps(self, world: World) -> Iterator[tuple[str, World]]:
        if self.cut:
            for message in sorted(world.net):
                yield f"{message} is lost", world._replace(net=world.net - {message})
            return
        if world.acked < GOAL:
            yield "timer", world._replace(net=world.net | {("p", world.acked + 1)})
        for message in sorted(world.net):
            rest = world._replace(net=world.net - {message})
            if self.faults:
                yield f"{message} is dropped", rest
            for way in range(self.answers if message[0] == "p" else 1):
                yield f"{message} comes, {way}", self.take(rest, message, way)
                if self.faults:
                    yield f"{message} comes, {way}, and will again", self.take(world, message, way)

    def take(self, world: World, message: tuple[str, int], way: int) -> World:
        kind, number = message
        if kind == "p":
            return world if way else world._replace(net=world.net | {("a", number)})
        if number != world.acked + 1 and not self.careless:
            return world
        acked = number if not self.careless else world.acked + number
        wrong = "acknowledged by more than one" if acked > world.acked + 1 else ""
        net = world.net | {("p", acked + 1)} if acked < GOAL else world.net
        return World(acked, net, wrong)

    def next_state(self, world: World, step: str) -> World | None:
        return dict(self.steps(world)).get(step)

    def canonical(self, world: World) -> World:
        return world

    def find_violation(self, world: World) -> str:
        return world.wrong

    def describe(self, world: World, step: str) -> str:
        return step

    def covering_key(self, world: World) -> tuple[int, frozenset[tuple[str, int]]]:
        return world.acked, world.net

    def cost(self, world: World) -> int:
        return world.acked


def done(world: World) -> bool:
    return world.acked == GOAL


def test_states_are_equal_whatever_the_path() -> None:
    assert hash(World(0, frozenset({("p", 1), ("a", 1)}))) == hash(World(0, frozenset({("a", 1), ("p", 1)})))
    model = PingPong(faults=True)
    one = replay(model, ["('p', 1) comes, 0", "timer", "('a', 1) comes, 0"])
    other = replay(model, ["('p', 1) comes, 0", "('a', 1) comes, 0, and will again", "('a', 1) is dropped"])
    assert one is not None and other is not None
    assert one.last._replace(net=one.last.net - {("p", 1)}) == other.last


def test_a_state_with_one_message_has_six_successors() -> None:
    """The timer, the loss of the message, and two reactions to it, each with and without a duplicate."""
    assert len(list(PingPong(faults=True, answers=2).steps(World()))) == 6


def test_without_a_connection_the_message_can_only_be_lost() -> None:
    [(_, after)] = PingPong(cut=True).steps(World())
    assert after.net == frozenset()


@pytest.mark.slow
@pytest.mark.parametrize(("model", "depth"), [(PingPong(), 15), (PingPong(True), 11), (PingPong(answers=2), 13)])
def test_explore_visits_all_states_up_to_a_depth(model: PingPong, depth: int) -> None:
    """Each state is counted once."""
    search = explore(model, depth=depth, clock=time.process_time)
    assert search.path is None
    expected = {World()}
    for _ in range(depth):
        expected |= {after for world in expected for _, after in model.steps(world)}
    assert search.states == len(expected)


def test_the_path_to_a_goal_is_a_shortest_one() -> None:
    """Five pings and their acknowledgments are ten steps."""
    search = explore(PingPong(), depth=15, clock=time.process_time, goal=done)
    assert search.path is not None and len(search.path.descriptions) == 2 * GOAL
    assert explore(PingPong(), depth=2 * GOAL - 1, clock=time.process_time, goal=done).path is None


def test_a_violation_is_found_with_its_path() -> None:
    search = explore(PingPong(faults=True, careless=True), clock=time.process_time)
    assert search.path is not None and search.path.text == "acknowledged by more than one"
    again = replay(PingPong(faults=True, careless=True), search.path.model_steps)
    assert again == search.path
    assert search.path.lines()[-1].endswith("acknowledged by more than one")


def test_the_result_says_whether_all_states_were_visited() -> None:
    assert explore(PingPong(), clock=time.process_time).exhausted
    assert not explore(PingPong(), depth=3, clock=time.process_time).exhausted
    ticks = iter(range(1000))
    stopped = explore(PingPong(True), seconds=0.5, clock=lambda: next(ticks))
    assert not stopped.exhausted and "limit reached" in stopped.text


def test_exhaust_leaves_out_covered_states_and_misses_no_violation() -> None:
    """A state covers those with fewer messages. No step of the path can be removed."""
    all_states, covering = (search(PingPong(True), clock=time.process_time) for search in (explore, exhaust))
    assert covering.exhausted and covering.states < all_states.states
    search = exhaust(PingPong(True, careless=True), clock=time.process_time)
    assert search.path is not None
    model = PingPong(True, careless=True)
    for place in range(len(search.path.model_steps)):
        shorter = replay(model, [*search.path.model_steps[:place], *search.path.model_steps[place + 1 :]])
        assert shorter is None or not shorter.text


@pytest.mark.slow
@pytest.mark.parametrize(("walks", "depth"), [(1000, 20), (500, 26)])
def test_random_walks(walks: int, depth: int) -> None:
    """They find a seeded error, and are the same for the same seed."""
    assert walk(PingPong(True), Random(1), walks=walks, depth=depth, clock=time.process_time).path is None
    careless = PingPong(True, careless=True)
    one, other = (walk(careless, Random(2), walks=walks, depth=depth, clock=time.process_time) for _ in range(2))
    assert one.path is not None and one.path == other.path
