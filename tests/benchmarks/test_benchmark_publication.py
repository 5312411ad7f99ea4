"""The command that writes the figures of the manual goes on where it stopped, and leaves no figure to the prose."""

import json
import re
from dataclasses import asdict
from pathlib import Path

import pytest

from benchmarks import groups
from benchmarks.__main__ import FILES
from benchmarks.publish import PAGES, PROGRAMS, Program, run_turn, turn_of
from benchmarks.shared.child_processes import ROOT
from benchmarks.shared.published_text import SECTION, Turn, _fleet_failures, _own_tables, _scaling, fill

PROGRAM = """
import pathlib, sys
here = pathlib.Path(__file__).parent
with open(here / "calls", "a") as calls:
    print(sys.argv[1], file=calls)
sys.exit((here / sys.argv[1]).exists())
"""


def test_other_options_get_another_directory(tmp_path: Path) -> None:
    whole, tiny = (turn_of(Program("name", "file --keys 9", "--keys 1"), tmp_path, each) for each in (False, True))
    assert [" ".join(turn.words) for turn in (whole, tiny)] == ["file --keys 9", "file --keys 9 --keys 1"]
    assert whole.directory != tiny.directory


@pytest.mark.process
def test_only_a_program_that_has_failed_is_run_again(tmp_path: Path) -> None:
    programs = tmp_path / "benchmarks"
    programs.mkdir()
    (programs / "__main__.py").write_text(PROGRAM)
    (programs / "__init__.py").touch()
    (programs / "broken").touch()
    turns = [Turn(name, (name,), tmp_path / name) for name in ("broken", "sound")]
    assert [run_turn(turn, tmp_path) for turn in turns] == [False, True]
    (programs / "broken").unlink()
    assert [run_turn(turn, tmp_path) for turn in turns] == [True, True]
    assert (programs / "calls").read_text().split() == ["broken", "sound", "broken"]


def test_the_first_table_replaces_the_old_section_without_its_ratios(tmp_path: Path) -> None:
    table = {"head": ["rate", "put"], "lines": [["node", "2"], ["node ÷ other", "0.5"]]}
    (tmp_path / "tables.json").write_text(json.dumps({"about": ["few keys"], "tables": [table, table]}))
    text = _own_tables(Turn("name", ("file",), tmp_path))
    assert fill("a\n<!-- measured: name -->\nold\n<!-- end -->\nb\n", {"name": text}) == (
        "a\n<!-- measured: name -->\n\nFew keys.\n\n| rate | put |\n| --- | ---: |\n| node | 2 |\n\n<!-- end -->\nb\n"
    )


def test_every_event_of_the_fleet_is_published(tmp_path: Path) -> None:
    figures = {"lost locks": "1", "failed calls": "2", "longest wait, s": "0.8", "connection attempts": "9"}
    events = ("a host is killed", "rolling restart")
    lines = [[f"150 running, {event}: {name}", value] for event in events for name, value in figures.items()]
    (tmp_path / "tables.json").write_text(json.dumps({"tables": [{"head": ["", "twisted-kv"], "lines": lines}]}))
    head, _, *rows = _fleet_failures(Turn("fleet", (), tmp_path)).strip().splitlines()
    assert "150 client processes" in head and rows == [f"| {event} | 0.8 | 2 | 1 |" for event in events]


def test_the_readme_shows_how_each_workload_scales(tmp_path: Path) -> None:
    rates = {("put", 1): 10, ("put", 2): 20, ("put", 4): 39, ("job", 1): 10, ("job", 2): 9, ("job", 4): 5}
    samples = [groups.Sample(*place, 0, rate, 1, 1, 1, {}, {"group": 0.1}) for place, rate in rates.items()]
    (tmp_path / "tables.json").write_text(json.dumps({"tables": [*map(asdict, groups.tables(samples))]}))
    head, _, *rows = _scaling(Turn("groups", (), tmp_path)).strip().splitlines()
    assert "4 groups ÷ 1" in head and rows == ["| put | 3.90 |", "| job | 0.50 |"]


def test_every_figure_comes_from_three_rounds_or_more() -> None:
    assert [each.name for each in PROGRAMS if not re.search(r"--rounds [3-9]", each.command)] == []


def test_every_program_exists_and_has_its_section() -> None:
    marked = [found[2] for page in PAGES for found in SECTION.finditer((ROOT / page).read_text())]
    assert sorted(marked) == sorted([*(program.name for program in PROGRAMS), "figures", "machine"])
    assert [each.name for each in PROGRAMS if each.command.split()[0] not in FILES] == []


def test_the_prose_has_no_figures() -> None:
    readme = (ROOT / "README.md").read_text().partition("## Performance")[2].partition("\n## ")[0]
    prose = SECTION.sub("", readme + (ROOT / "docs" / "internals" / "benchmarks.md").read_text())
    assert re.findall(r".*(?<!database )(?<!HTTP/)\b\d.*", prose) == []
