"""Reads and writes found.tsv: for each mutant, after how many simulation runs it was found, and by which checker.

``hunt.py`` writes the file with ``--table``, and draws quickly found mutants from it with ``--rotate``. Columns:

- mutant: its name.
- runs: simulation runs until it was found; empty if the simulation did not find it.
- plan, seed: of the run that found it.
- found by: the checkers that reported it, or the id of the directed test that fails on it.
"""

import csv
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.mutants.mutant_list import HERE

TABLE: Final = HERE / "found.tsv"
_HEAD: Final = ("mutant", "runs", "plan", "seed", "found by")


class Row(NamedTuple):
    """One line of the file; see the columns above."""

    mutant: str
    runs: str
    plan: str
    seed: str
    found_by: str


def write(path: Path, names: Iterable[str], verdicts: Mapping[str, Mapping[str, Any]]) -> None:
    """Write the table, sorted by name; the rows of mutants without a new verdict stay as they are.

    Args:
        path: of the table; it may be missing.
        names: of all mutants; rows of others are dropped.
        verdicts: name → verdict of ``hunt.py``.
    """
    rows = dict(read(path)) if path.exists() else {}
    rows |= {name: _row(verdict) for name, verdict in verdicts.items()}
    with path.open("w", newline="") as file:
        writer = csv.writer(file, delimiter="\t", lineterminator="\n")
        writer.writerow(_HEAD)
        writer.writerows(rows[name] for name in sorted(set(names) & set(rows)))


def read(path: Path = TABLE) -> Mapping[str, Row]:
    """Return name of a mutant → its row."""
    with path.open(newline="") as file:
        head, *lines = csv.reader(file, delimiter="\t")
    assert tuple(head) == _HEAD, f"{path} has the columns {head}"
    return {line[0]: Row(*line) for line in lines}


def runs(name: str) -> int:
    """Return how many simulation runs it took to find a mutant; 0 if the simulation did not, or it is not listed."""
    row = _known().get(name)
    return int(row.runs) if row is not None and row.runs else 0


@cache
def _known() -> Mapping[str, Row]:
    return read()


def _row(verdict: Mapping[str, Any]) -> Row:
    if verdict["verdict"] == "caught":
        return Row(verdict["name"], str(verdict["runs"]), verdict["plan"], str(verdict["seed"]), verdict["by"])
    if verdict["verdict"] == "directed test":
        return Row(verdict["name"], "", "", "", verdict["by"])
    return Row(verdict["name"], "", "", "", f"{verdict['verdict']} ({verdict['runs']} runs)")
