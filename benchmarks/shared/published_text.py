"""Turns the results of ``publish`` into the measured sections of the README and of docs/internals/benchmarks.md."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from benchmarks.shared import plot
from benchmarks.shared.comparison_rows import DATA_ROWS, Row, rows_of
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Cell, Sample, summarize_cells

COMPILED, PURE = "compiled", "pure"
BUILDS: Final = {COMPILED: "compiled", PURE: "pure Python"}
NATIVE: Final = {f"ours {COMPILED}": "compiled", f"ours {PURE}": "pure Python", "etcd": "etcd"}
"""System → heading of its column."""
WITH_PAXOS: Final = {f"paxos {COMPILED}": "compiled, Paxos"} | NATIVE
BY_GRPC: Final = {f"grpc {COMPILED}": "compiled", f"grpc {PURE}": "pure Python", "etcd": "etcd"}
ROWS: Final = rows_of([1, 64])
SECTION: Final = re.compile(r"(<!-- measured: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)

Cells = Mapping[tuple[str, str], Cell]


@dataclass(frozen=True)
class Turn:
    """One run of a program on one build; ``words`` are its name and options, and ``directory`` has its results."""

    name: str
    build: str
    round: int
    words: tuple[str, ...]
    directory: Path

    def read(self, file: str) -> Any:
        """Return the contents of a JSON file that the program has written."""
        return json.loads((self.directory / file).read_text())

    def tables(self) -> list[Table]:
        """Return the tables that the program has written."""
        return [Table(tuple(each["head"]), each["lines"]) for each in self.read("tables.json")["tables"]]


def fill(page: str, texts: Mapping[str, str]) -> str:
    """Replace what stands between each pair of markers in a page."""
    return SECTION.sub(lambda found: f"{found[1]}\n{texts[found[2]]}\n{found[3]}", page)


def sections(turns: Sequence[Turn], description: Sequence[str]) -> dict[str, str]:
    """Return name of a marker → its Markdown.

    Args:
        description: the commit, then the lines of ``Machine``.
    """
    runs = {turn.name: [each for each in turns if each.name == turn.name] for turn in turns}
    throughput, data_calls = runs.pop("throughput"), runs.pop("data-calls")
    cells = _cells(throughput)
    systems = [system for turn in throughput for system in turn.read("results.json")["systems"]]
    ours = dict.fromkeys(f"twisted-kv {system['version']}" for system in systems if system["name"] == "ours")
    etcd = next(system["version"] for system in systems if system["name"] == "etcd")
    return {name: _commands(own) + _own_tables(own) for name, own in runs.items()} | {
        "machine": "".join(f"- {line}\n" for line in [*description, *ours, etcd]),
        "throughput": _commands(throughput) + _comparison(cells, ROWS, WITH_PAXOS),
        "grpc": _comparison(cells, ROWS, BY_GRPC),
        "data-calls": _commands(data_calls) + _rates(_cells(data_calls), DATA_ROWS, NATIVE).markdown(),
        "figures": _readme(cells, runs, description),
    }


def draw(turns: Sequence[Turn], path: Path) -> None:
    """Plot the throughput."""
    titles = {system: f"twisted-kv, {title}" for system, title in NATIVE.items()}
    titles |= {system: f"twisted-kv by gRPC, {title}" for system, title in BY_GRPC.items()} | {"etcd": "etcd"}
    plot.draw(_cells([turn for turn in turns if turn.name == "throughput"]), ROWS, titles, [path])


def _cells(turns: Sequence[Turn]) -> Cells:
    """Summarize runs of ``throughput`` as the rounds of one comparison, in which each build is a system."""
    samples = []
    for turn in turns:
        for fields in turn.read("results.json")["samples"]:
            system = "etcd" if fields["system"] == "etcd" else f"{fields['system']} {turn.build}"
            samples.append(replace(Sample(**fields), system=system, round=turn.round))
    return summarize_cells(samples)


def _commands(turns: Sequence[Turn]) -> str:
    rounds = turns[-1].round + 1
    repeated = f", {rounds} times" if rounds > 1 else ""
    first = [turn for turn in turns if turn.round == 0]
    lines = [f"python -m benchmarks {' '.join(turn.words)}  # {BUILDS[turn.build]}{repeated}\n" for turn in first]
    return f"```text\n{''.join(lines)}```\n\n"


def _own_tables(turns: Sequence[Turn]) -> str:
    """Return the tables of a program; with both builds, each table has the lines of both."""
    tables = []
    for same in zip(*(turn.tables() for turn in turns), strict=True):
        lines = [
            (title, *figures, *([BUILDS[turn.build]] if len(turns) > 1 else []))
            for turn, table in zip(turns, same, strict=True)
            for title, *figures in table.lines
        ]
        tables.append(Table((*same[0].head, *(["our build"] if len(turns) > 1 else [])), lines).markdown())
    about = [line[0].upper() + line[1:] + ".\n" for line in turns[0].read("tables.json")["about"]]
    return "\n".join(["".join(about), *tables])


def _table(
    title: str, figure: Callable[[Cell], str], cells: Cells, rows: Sequence[Row], systems: Mapping[str, str]
) -> Table:
    lines = [(row.title, *(figure(cells[system, row.name]) for system in systems)) for row in rows]
    return Table((title, *systems.values()), lines)


def _rates(cells: Cells, rows: Sequence[Row], systems: Mapping[str, str]) -> Table:
    def rate(cell: Cell) -> str:
        return f"{cell.throughput.median:,.0f}" + (f" ({cell.errors:,} failed)" if cell.errors else "")

    return _table("operations per second", rate, cells, rows, systems)


def _comparison(cells: Cells, rows: Sequence[Row], systems: Mapping[str, str]) -> str:
    details: dict[str, Callable[[Cell], str]] = {
        "lowest and highest round": lambda cell: f"{cell.throughput.least:,.0f} to {cell.throughput.greatest:,.0f}",
        "latency in ms: median, 99th percentile": lambda cell: f"{cell.p50_ms:.1f}, {cell.p99_ms:.1f}",
        "processor time of client and servers, µs": lambda cell: (
            f"{cell.load_cpu_us + cell.busiest_cpu_us + cell.others_cpu_us:,.0f}"
        ),
    }
    tables = [_table(title, figure, cells, rows, systems) for title, figure in details.items()]
    return "\n".join(table.markdown() for table in [_rates(cells, rows, systems), *tables])


def _figure(turn: Turn, line: str, column: str) -> str:
    table = turn.tables()[0]
    return next(each for each in table.lines if each[0].startswith(line))[table.head.index(column)]


def _beside(turns: Sequence[Turn], title: str, ours: str, peer: str, loads: Sequence[str]) -> Table:
    """Each build has its own rounds, in which the peer was measured again."""
    head = [title for turn in turns for title in (BUILDS[turn.build], f"{peer} beside it")]
    lines = [(load, *(_figure(turn, store, load) for turn in turns for store in (ours, peer))) for load in loads]
    return Table((title, *head), lines)


def _readme(cells: Cells, runs: Mapping[str, Sequence[Turn]], description: Sequence[str]) -> str:
    native = _rates(cells, ROWS, NATIVE)
    lines = [*native.lines]
    for row, (_, *figures) in zip(ROWS, _rates(cells, ROWS, BY_GRPC).lines, strict=True):
        if row.clients > row.connections:
            lines.append((f"{row.kind} with etcd's own client, {row.clients} clients", *figures))
    title = "ms for a call, one thread in Python, three hosts with TLS"
    one_thread = _beside(runs["one-thread"], title, "twisted-kv", "etcd", ("put", "get", "lock and release"))
    title = "operations per second, Redis' own benchmark, one server"
    redis = _beside(runs["redis"], title, "kv-node, database 0", "Redis", ("SET", "GET"))
    [failover] = runs["failover"]
    return (
        f"The machine had {description[1].partition(',')[0]}.\n\n"
        f"{Table(native.head, lines).markdown()}\n"
        f"{one_thread.markdown()}\n"
        f"{redis.markdown()}\n"
        f"After a leader was killed, the next put took {_figure(failover, 'twisted-kv', 'median')} ms in the median "
        f"(etcd: {_figure(failover, 'etcd', 'median')} ms).\n"
    )
