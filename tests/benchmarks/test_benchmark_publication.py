"""The command that writes the figures of the manual goes on where it stopped, and leaves no figure to the prose."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from benchmarks.__main__ import FILES
from benchmarks.publish import PAGES, PROGRAMS, Program, run_turn, turns_of
from benchmarks.shared.child_processes import ROOT
from benchmarks.shared.published_text import SECTION, Turn, _beside, _own_tables, fill

PROGRAM = """
import pathlib, sys
here = pathlib.Path(__file__).parent
with open(here / "calls", "a") as calls:
    print(sys.argv[1], file=calls)
sys.exit((here / sys.argv[1]).exists())
"""


def test_the_builds_take_turns_and_other_options_get_another_directory(tmp_path: Path) -> None:
    program = Program("name", "file --keys 9", "--keys 1", {"compiled": "--all", "pure": ""}, rounds=2)
    turns, tiny = (list(turns_of([program], tmp_path, is_tiny)) for is_tiny in (False, True))
    assert [(turn.build, turn.round) for turn in turns] == [("compiled", 0), ("pure", 0), ("compiled", 1), ("pure", 1)]
    assert [" ".join(turn.words) for turn in tiny] == ["file --keys 9 --all --keys 1", "file --keys 9 --keys 1"]
    assert len({turn.directory for turn in [*turns, *tiny]}) == 6


@pytest.mark.process
def test_only_a_program_that_has_failed_is_run_again(tmp_path: Path) -> None:
    programs = tmp_path / "benchmarks"
    programs.mkdir()
    (programs / "__main__.py").write_text(PROGRAM)
    (programs / "__init__.py").touch()
    (programs / "broken").touch()
    turns = [Turn(name, "pure", 0, (name,), tmp_path / name) for name in ("broken", "sound")]
    assert [run_turn(turn, tmp_path) for turn in turns] == [False, True]
    (programs / "broken").unlink()
    assert [run_turn(turn, tmp_path) for turn in turns] == [True, True]
    assert (programs / "calls").read_text().split() == ["broken", "sound", "broken"]


def test_the_tables_of_both_builds_become_one_and_replace_the_old_section(tmp_path: Path) -> None:
    turns = [Turn("name", build, 0, ("file",), tmp_path / build) for build in ("compiled", "pure")]
    for turn, figure in zip(turns, "21", strict=True):
        turn.directory.mkdir()
        tables = [{"head": ["rate", "put"], "lines": [["node", figure]]}]
        (turn.directory / "tables.json").write_text(json.dumps({"about": ["few keys"], "tables": tables}))
    assert fill("a\n<!-- measured: name -->\nold\n<!-- end -->\nb\n", {"name": _own_tables(turns)}) == (
        "a\n<!-- measured: name -->\n\nFew keys.\n\n| rate | put | our build |\n| --- | ---: | ---: |\n"
        "| node | 2 | compiled |\n| node | 1 | pure Python |\n\n<!-- end -->\nb\n"
    )


def test_each_build_stands_beside_from_its_own_rounds(tmp_path: Path) -> None:
    turns = [Turn("redis", build, 0, ("file",), tmp_path / build) for build in ("compiled", "pure")]
    for turn, (ours, theirs) in zip(turns, ("29", "18"), strict=True):
        turn.directory.mkdir()
        lines = [["Redis", theirs, f"{theirs}0"], ["kv-node, database 0", ours, f"{ours}0"]]
        (turn.directory / "tables.json").write_text(
            json.dumps({"tables": [{"head": ["", "SET", "GET"], "lines": lines}]})
        )
    assert _beside(turns, "", "kv-node", "Redis", ("SET", "GET")).lines == [
        ("SET", "2", "9", "1", "8"),
        ("GET", "20", "90", "10", "80"),
    ]


def test_every_program_exists_and_has_its_section() -> None:
    marked = [found[2] for page in PAGES for found in SECTION.finditer((ROOT / page).read_text())]
    assert sorted(marked) == sorted([*(program.name for program in PROGRAMS), "figures", "grpc", "machine"])
    assert [each.name for each in PROGRAMS if each.command.split()[0] not in FILES] == []


def test_the_prose_has_no_figures() -> None:
    readme = (ROOT / "README.md").read_text().partition("## Figures")[2].partition("\n## ")[0]
    prose = SECTION.sub("", readme + (ROOT / "docs" / "internals" / "benchmarks.md").read_text())
    assert re.findall(r".*(?<!database )(?<!HTTP/)\b\d.*", prose) == []
