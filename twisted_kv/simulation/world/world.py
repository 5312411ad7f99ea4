"""The deterministic environment of one run: virtual time, seeded randomness and a trace of all events.

Two runs of one seed have the same trace digest. Random numbers come from ``random()`` and ``getrandbits()`` only,
because these return the same numbers on every version of Python.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from twisted_kv.simulation.world.clock import HostClock, VirtualClock
from twisted_kv.simulation.world.rare_events import COUNTED_EVENTS

EVENTS_KEPT: Final = 4000
_HASHED_LINES: Final = 500


class World:
    """Time, randomness and trace of one simulated run.

    Args:
        seed: runs of the same program with the same seed are identical.
        sink: is called with every event as it happens, to print a trace.

    Attributes:
        reached: how often each rare event has happened; events that never did are missing.
    """

    def __init__(self, seed: int, sink: Callable[[Event], None] | None = None) -> None:
        self.seed = seed
        self.clock = VirtualClock()
        self.trace = Trace(self.clock, sink)
        self.reached: dict[str, int] = {}

    @property
    def events(self) -> int:
        """Number of delayed calls that were due so far."""
        return self.clock.calls

    def reach(self, name: str) -> None:
        """Count a rare event that has certainly happened. ``name`` is listed in ``rare_events``."""
        assert name in COUNTED_EVENTS, f"{name!r} is not listed in RARE"
        self.reached[name] = self.reached.get(name, 0) + 1

    def random_for(self, actor: str) -> Random:
        """Return an actor's random generator. It depends only on the seed and the name, not on others' draws."""
        digest = hashlib.sha256(f"{self.seed}/{actor}".encode()).digest()
        return Random(int.from_bytes(digest[:16], "big"))

    def host(self, name: str) -> Host:
        """Return a newly booted host. Asking for the same name again simulates a restart of that host."""
        return Host(name, HostClock(self.clock, name))

    def run_until(self, predicate: Callable[[], bool], seconds_max: float, interval: float = 0.0) -> bool:
        """Run events until the predicate holds. It is checked whenever time is about to advance.

        Args:
            interval: the minimum virtual time between checks, for an expensive predicate.

        Returns:
            whether it held within ``seconds_max`` seconds of virtual time.
        """
        clock = self.clock
        deadline = clock.seconds() + seconds_max
        next_check = clock.seconds()
        while True:
            clock.run_due()
            due = clock.next_due()
            is_last = due is None or due > deadline
            if is_last or clock.seconds() >= next_check:
                if predicate():
                    return True
                next_check = clock.seconds() + interval
            if is_last:
                clock.advance_to(deadline)
                return False
            clock.step()

    def run_for(self, seconds: float) -> None:
        """Run events for this much virtual time."""
        self.run_until(lambda: False, seconds)


class Host(NamedTuple):
    """One process on a host, from its boot until it ends."""

    name: str
    clock: HostClock


class Event(NamedTuple):
    """One event of the trace: time in seconds, actor, description, and further fields."""

    at: float
    actor: str
    what: str
    facts: tuple[tuple[str, object], ...]

    def __str__(self) -> str:
        return _line_of(self.at, self.actor, self.what, dict(self.facts))


def _line_of(at: float, actor: str, what: str, facts: Mapping[str, object]) -> str:
    words = " ".join([f"{name}={value}" for name, value in facts.items()])
    return f"{at:12.6f} {actor:<16} {what} {words}".rstrip()


class Trace:
    """The events of a run, all of which contribute to its digest.

    ``notable_events`` has the last ``EVENTS_KEPT`` events other than network traffic.
    """

    def __init__(self, clock: VirtualClock, sink: Callable[[Event], None] | None = None) -> None:
        self._clock = clock
        self._sink = sink
        self._sha = hashlib.sha256()
        self._unhashed: list[str] = []
        self.notable_events: deque[Event] = deque(maxlen=EVENTS_KEPT)

    def record(self, actor: str, what: str, **facts: object) -> None:
        """Record an event. Its fields must print the same in every run, as numbers, names and digests do."""
        at = self._clock.seconds()
        self._unhashed.append(_line_of(at, actor, what, facts))
        if len(self._unhashed) >= _HASHED_LINES:
            self._hash_lines()
        if self._sink is not None:
            self._sink(Event(at, actor, what, tuple(facts.items())))

    def record_notable(self, actor: str, what: str, **facts: object) -> None:
        """Record an event, and add it to ``notable_events``."""
        self.record(actor, what, **facts)
        self.notable_events.append(Event(self._clock.seconds(), actor, what, tuple(facts.items())))

    def digest(self) -> str:
        """Return a hash of all events; it is the same for all runs of one seed."""
        self._hash_lines()
        return self._sha.hexdigest()

    def _hash_lines(self) -> None:
        self._sha.update("".join([f"{line}\n" for line in self._unhashed]).encode())
        self._unhashed.clear()


def between(random: Random, low: float, high: float) -> float:
    """Return a number between low and high, uniformly distributed."""
    return low + (high - low) * random.random()


def chance(random: Random, probability: float) -> bool:
    """Return True with this probability.

    It always draws a number, so that changing a probability does not shift later draws.
    """
    return random.random() < probability


def one_of[T](random: Random, choices: Sequence[T]) -> T:
    """Return one of the choices, each with the same probability."""
    return choices[int(random.random() * len(choices))]


def weighted[T](random: Random, weights: Mapping[T, float]) -> T:
    """Return one of the keys, with a probability proportional to its weight. At least one weight is above 0."""
    drawn = random.random() * sum(weights.values())
    for choice, weight in weights.items():
        drawn -= weight
        if drawn < 0:
            return choice
    return choice


def shuffled[T](random: Random, items: Sequence[T]) -> list[T]:
    """Return the items in random order (Fisher-Yates shuffle)."""
    order = list(items)
    for last in range(len(order) - 1, 0, -1):
        other = int(random.random() * (last + 1))
        order[last], order[other] = order[other], order[last]
    return order
