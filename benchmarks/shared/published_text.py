"""Turns the results of ``publish`` into the measured sections of the README and of docs/internals/benchmarks.md."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.shared import plot
from benchmarks.shared.comparison_rows import DATA_ROWS, Row, rows_of
from benchmarks.shared.report import Table
from benchmarks.shared.sample_statistics import Cell, Sample, summarize_cells

SECURED: Final = {"hosts": "twisted-kv", "hosts-grpc": "with etcd's client", "secured-etcd": "etcd"}
PLAIN: Final = {"ours": "twisted-kv", "paxos": "with Paxos", "etcd": "etcd"}
"""System of ``throughput`` → heading of its column."""
ROWS: Final = rows_of([1, 64])
SECTION: Final = re.compile(r"(<!-- measured: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)

Cells = Mapping[tuple[str, str], Cell]


@dataclass(frozen=True)
class Turn:
    """One run of a program.

    Attributes:
        words: its name and its options.
        directory: has its results.
        table_count: how many of its tables are published.
        security: says which connections use TLS; "": none does, or the program says so itself.
    """

    name: str
    words: tuple[str, ...]
    directory: Path
    table_count: int = 1
    security: str = ""

    def read(self, file: str) -> Any:
        """Return the contents of a JSON file that the program has written."""
        return json.loads((self.directory / file).read_text())

    def tables(self) -> list[Table]:
        """Return the tables to publish, without the lines of ratios."""
        return [
            Table(tuple(each["head"]), [line for line in each["lines"] if "÷" not in line[0]])
            for each in self.read("tables.json")["tables"][: self.table_count]
        ]


def fill(page: str, texts: Mapping[str, str]) -> str:
    """Replace what stands between each pair of markers in a page."""
    return SECTION.sub(lambda found: f"{found[1]}\n{texts[found[2]]}\n{found[3]}", page)


def sections(turns: Sequence[Turn], description: Sequence[str]) -> dict[str, str]:
    """Return name of a marker → its Markdown.

    Args:
        description: the commit, then the lines of ``Machine``.
    """
    runs = {turn.name: turn for turn in turns}
    throughput, data_calls, fleet = runs.pop("throughput"), runs.pop("data-calls"), runs.pop("fleet")
    versions = {system["name"]: system["version"] for system in throughput.read("results.json")["systems"]}
    machine = [*description, f"twisted-kv {versions['ours']}", versions["etcd"]]
    secured, plain = _rates(throughput, ROWS, SECURED), _rates(throughput, ROWS, PLAIN)
    calls = _rates(data_calls, DATA_ROWS, {system: PLAIN[system] for system in ("ours", "etcd")})
    return {name: _command(turn) + _own_tables(turn) for name, turn in runs.items()} | {
        "machine": "".join(f"- {line}\n" for line in machine),
        "throughput": f"{_command(throughput)}With TLS and authentication:\n\n{secured}\n"
        f"Without TLS or authentication:\n\n{plain}",
        "data-calls": f"{_command(data_calls)}{calls}",
        "fleet": f"{_command(fleet)}{_about(fleet)}{_fleet_failures(fleet)}",
        "figures": _readme(description, versions["etcd"], secured, runs["failover"], runs["silence"])
        + _scaling(runs["groups"])
        + _fleet_failures(fleet),
    }


def draw(throughput: Turn, path: Path) -> None:
    """Plot the throughput."""
    titles = {system: f"twisted-kv {title}" if " " in title else title for system, title in SECURED.items()}
    cells = {place: cell for place, cell in _cells(throughput).items() if place[0] in SECURED}
    plot.draw(cells, ROWS, {system: f"{title} (TLS)" for system, title in titles.items()}, [path])


def _cells(turn: Turn) -> Cells:
    return summarize_cells([Sample(**fields) for fields in turn.read("results.json")["samples"]])


def _command(turn: Turn) -> str:
    return f"```text\npython -m benchmarks {' '.join(turn.words)}\n```\n\n"


def _sentence(line: str) -> str:
    return f"{line[0].upper()}{line[1:]}.\n"


def _about(turn: Turn) -> str:
    return "".join([_sentence(line) for line in (*turn.read("tables.json")["about"], turn.security) if line])


def _own_tables(turn: Turn) -> str:
    return "\n".join([_about(turn), *[table.markdown() for table in turn.tables()]])


def _rates(turn: Turn, rows: Sequence[Row], systems: Mapping[str, str]) -> str:
    """Return the table of a run of ``throughput``."""

    def rate(cell: Cell) -> str:
        return f"{cell.throughput:,.0f}" + (f" ({cell.errors:,} failed)" if cell.errors else "")

    cells = _cells(turn)
    lines = [(row.title, *(rate(cells[system, row.name]) for system in systems)) for row in rows]
    return Table(("operations per second", *systems.values()), lines).markdown()


def _readme(description: Sequence[str], etcd: str, rates: str, killed: Turn, silent: Turn) -> str:
    def medians(turn: Turn) -> list[str]:
        [times] = turn.tables()
        return [line[times.head.index("median (range)")] for line in times.lines]

    lines = [("the leader is killed", *medians(killed)), ("its machine stops responding", *medians(silent))]
    cores, version = description[1].partition(" of ")[0], etcd.partition(",")[0].split()[-1]
    return (
        f"The machine had {cores}. In the comparisons, twisted-kv and etcd {version} each had three replicas,\n"
        "with TLS and authentication.\n\n"
        f"{rates}\n{Table(('time until puts succeed again, ms', 'twisted-kv', 'etcd'), lines).markdown()}"
    )


def _scaling(groups: Turn) -> str:
    """Return the table of each workload's throughput with the most groups, relative to the fewest."""
    lines = groups.tables()[0].lines
    fewest, most = lines[0][1], lines[-1][1]
    ratios = [(workload, ratio) for workload, count, _, ratio in lines if count == most]
    return (
        "\n" + Table(("workload", f"throughput of {most} groups ÷ {fewest}, equal CPU per server"), ratios).markdown()
    )


def _fleet_failures(fleet: Turn) -> str:
    """Return the table of what many client processes notice during each event."""
    figures = {line[0]: line[1] for line in fleet.tables()[0].lines}
    columns = ("longest wait, s", "failed calls", "lost locks")
    events = [found for name in figures if (found := re.fullmatch(r"((\d+) running, (.+)): lost locks", name))]
    lines = [(event[3], *[figures[f"{event[1]}: {column}"] for column in columns]) for event in events]
    return "\n" + Table((f"twisted-kv with {events[0][2]} client processes", *columns), lines).markdown()
