"""The environment of a run: time, random numbers and trace depend only on the seed."""

import pytest

from twisted_kv.simulation.world.rare_events import RARE_EVENTS
from twisted_kv.simulation.world.world import World, between, one_of, shuffled


def test_random_numbers_depend_only_on_seed_and_actor():
    """The draws of one actor do not change those of another."""
    first, second = World(7), World(7)
    first.random_for("someone else").random()
    assert first.random_for("a").getrandbits(64) == second.random_for("a").getrandbits(64)
    assert first.random_for("a").getrandbits(64) != first.random_for("b").getrandbits(64)
    assert World(8).random_for("a").getrandbits(64) != second.random_for("a").getrandbits(64)


def test_random_numbers_are_the_same_on_every_python():
    """The numbers were drawn on Python 3.11."""
    random = World(1).random_for("a")
    assert (random.getrandbits(32), round(random.random(), 9)) == (64362761, 0.587957176)


def test_random_choices_are_within_their_bounds():
    random = World(3).random_for("a")
    assert all(2 <= between(random, 2, 3) < 3 for _ in range(200))
    assert {one_of(random, "abc") for _ in range(200)} == set("abc")
    orders = {tuple(shuffled(random, "abc")) for _ in range(300)}
    assert len(orders) == 6


def test_run_until_stops_when_the_predicate_holds_or_time_is_up():
    world, ran = World(0), []
    for second in range(1, 6):
        world.clock.callLater(second, ran.append, second)
    assert world.run_until(lambda: len(ran) == 3, 10)
    assert world.clock.seconds() == 3
    assert not world.run_until(lambda: False, 1.5)
    assert (ran, world.clock.seconds()) == ([1, 2, 3, 4], 4.5)
    world.run_for(100)
    assert world.clock.seconds() == 104.5


def test_the_predicate_is_checked_only_when_time_advances():
    """Everything that happens at one time belongs together."""
    world, ran, asked = World(0), [], []
    for name in "ab":
        world.clock.callLater(1, ran.append, name)
    world.run_until(lambda: asked.append(len(ran)) or len(ran) >= 1, 5)
    assert asked == [0, 2]


def test_the_digest_depends_on_every_event_and_its_time():
    def digest_of(seconds, word):
        world = World(0)
        world.run_for(seconds)
        world.trace.record("a", "spoke", word=word)
        return world.trace.digest()

    assert digest_of(1, "x") == digest_of(1, "x")
    assert len({digest_of(1, "x"), digest_of(2, "x"), digest_of(1, "y")}) == 3


def test_the_sink_gets_each_event_at_once():
    lines = []
    world = World(0, lambda event: lines.append(str(event)))
    world.trace.record("a", "spoke", word="x")
    assert lines == ["    0.000000 a                spoke word=x"]


def test_only_listed_rare_events_are_counted():
    world = World(0)
    name = next(iter(RARE_EVENTS))
    world.reach(name)
    world.reach(name)
    assert world.reached == {name: 2}
    with pytest.raises(AssertionError):
        world.reach("something else")
