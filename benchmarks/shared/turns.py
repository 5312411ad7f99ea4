"""Measures systems by turns, and compares them within each round, since the speed of a shared machine drifts.

All systems run throughout, and one at a time gets a load. Their order is reversed in every other round.
"""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import click

from benchmarks.shared.machine import cpu_seconds_with_children
from benchmarks.shared.measurement import Results, Workspace, out_option, run_measurement
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Spread
from benchmarks.shared.trees import Tree, against_option, trees_of


class Timing(NamedTuple):
    """What a load reports. ``median_ms`` is that of one operation, and ``cpu_seconds`` are those of the clients."""

    operations: int
    seconds: float
    median_ms: float = 0.0
    cpu_seconds: float = 0.0


@dataclass(frozen=True)
class System:
    """What is measured.

    Attributes:
        kind: its title, without the version.
        servers: the names of its processes.
        tree: its version, if it is twisted-kv.
    """

    kind: str
    servers: tuple[str, ...]
    tree: Tree | None = None

    @property
    def title(self) -> str:
        """Its name in tables."""
        return f"{self.kind} ({self.tree.name})" if self.tree and self.tree.name else self.kind

    def is_compared_with(self, other: System) -> bool:
        """Every version is compared with other stores, and that of this clone also with the other versions."""
        if self.tree is None or other.tree is None:
            return self.tree is not None
        return self.kind == other.kind and not self.tree.name and bool(other.tree.name)


@dataclass(frozen=True)
class Turn:
    """One load on one system.

    Attributes:
        run: executes about so many operations.
        first_count: operations of the warm-up, which shows how many fit into a turn.
        prepare: is called before ``run`` with the same number, and is not measured.
    """

    system: System
    load: str
    run: Callable[[int], Timing]
    first_count: int = 100
    prepare: Callable[[int], object] = lambda count: None


@dataclass(frozen=True)
class TurnSample:
    """The result of a turn. The CPU times are those of one operation."""

    system: str
    load: str
    rate: float
    median_ms: float
    servers_us: float
    clients_us: float


class Figure(NamedTuple):
    """The subject of a table: a field of the samples, and its format."""

    title: str
    field: str
    format: str


RATE: Final = Figure("operations per second", "rate", ",.0f")
LATENCY: Final = Figure("median latency, ms", "median_ms", ",.2f")
SERVERS_CPU: Final = Figure("server CPU time, µs", "servers_us", ",.1f")
CLIENTS_CPU: Final = Figure("client CPU time, µs", "clients_us", ",.0f")


class Clients:
    """Load processes that execute what they are asked (loads/dialogue)."""

    def __init__(self, workspace: Workspace, name: str, command: Sequence[str], count: int = 1) -> None:
        self._children = workspace.children
        self._names = [f"{name}-{number + 1}" for number in range(count)]
        for each in self._names:
            self._children.start_dialogue(each, command)

    def run(self, load: str, count: int, processes: int = 1) -> Timing:
        """Have so many processes execute a load at the same time, each its share of the operations. Raises Failed."""
        names = self._names[: min(processes, count)]
        for number, name in enumerate(names):
            self._children.write_line(name, f"{load} {(count + number) // len(names)}")
        timings = [Timing(*json.loads(self._children.read_line(name))) for name in names]
        operations, seconds, medians, cpu_seconds = zip(*timings, strict=True)
        return Timing(sum(operations), max(seconds), median(medians), sum(cpu_seconds))


def take_turn(workspace: Workspace, turn: Turn, count: int) -> TurnSample:
    """Run one turn with about so many operations. Raises Failed."""

    def used() -> float:
        workspace.children.check()
        pids = workspace.children.pids()
        return cpu_seconds_with_children([pids[name] for name in turn.system.servers])

    turn.prepare(count)
    before = used()
    done, seconds, median_ms, clients = turn.run(count)
    servers = used() - before
    return TurnSample(
        turn.system.title, turn.load, done / seconds, median_ms, 1e6 * servers / done, 1e6 * clients / done
    )


def table(figure: Figure, systems: Sequence[System], samples: Sequence[TurnSample]) -> Table:
    """Return a figure's median and range for each system and load, and then the same for the ratios in each round."""
    loads = list(dict.fromkeys(sample.load for sample in samples))
    values: dict[tuple[str, str], list[float]] = {(system.title, load): [] for system in systems for load in loads}
    for sample in samples:
        values[sample.system, sample.load].append(getattr(sample, figure.field))

    def middle(system: System, load: str) -> str:
        return format(Spread.of(own), figure.format) if (own := values[system.title, load]) else ""

    def ratio(system: System, base: System, load: str) -> str:
        pairs = zip(values[system.title, load], values[base.title, load], strict=False)
        ratios = [one / other for one, other in pairs if other]
        return f"{Spread.of(ratios):.2f}" if ratios else ""

    lines = [(system.title, *(middle(system, load) for load in loads)) for system in systems]
    lines += [
        (f"{system.title} ÷ {base.title}", *(ratio(system, base, load) for load in loads))
        for system in systems
        for base in systems
        if system.is_compared_with(base)
    ]
    return Table((figure.title, *loads), lines)


def turn_options[F: Callable[..., Any]](rounds: int, seconds: float) -> Callable[[F], F]:
    """Return a decorator that gives a command the options of ``run_by_turns``, with these defaults."""
    options = [
        click.option("--rounds", default=rounds, type=click.IntRange(1), help="In each, every system has its turns."),
        click.option("--seconds", default=seconds, type=click.FloatRange(0), help="Approximate duration of a turn."),
        against_option,
        out_option,
    ]
    return lambda function: options[0](options[1](options[2](options[3](function))))


def run_by_turns(
    name: str,
    start: Callable[[Workspace, Sequence[Tree]], Iterable[Turn]],
    figures: Sequence[Figure],
    about: list[str],
    rounds: int,
    seconds: float,
    against: Sequence[str],
    out: Path | None,
) -> int:
    """Run a benchmark, write a table for each figure, and return the exit status.

    Args:
        start: starts the systems for these versions, and returns their turns. It may add lines to ``about``.
    """
    turns: list[Turn] = []
    samples: list[TurnSample] = []

    def measure(workspace: Workspace) -> None:
        trees = trees_of(against, workspace.servers)
        about.extend(tree.describe() for tree in trees[:-1])
        turns.extend(start(workspace, trees))
        rates = {turn: take_turn(workspace, turn, turn.first_count).rate for turn in turns}
        for number in range(rounds):
            for load in dict.fromkeys(turn.load for turn in turns):
                for turn in [each for each in turns if each.load == load][:: -1 if number % 2 else 1]:
                    samples.append(take_turn(workspace, turn, max(1, int(seconds * rates[turn]))))
                    rates[turn] = samples[-1].rate
            workspace.log(f"round {number + 1} of {rounds} has ended")

    def get_results() -> Results:
        systems = list(dict.fromkeys(turn.system for turn in turns))
        tables = [table(figure, systems, samples) for figure in figures if samples]
        return Results(about, tables, [*map(asdict, samples)])

    return run_measurement(name, out, measure, get_results)
