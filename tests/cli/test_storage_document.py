"""Runs the examples of docs/internals/storage.md, and compares the docstrings on the format with the code."""

import ast
import json
import re
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from sqlite_utils.cli import cli as sqlite_utils_cli

from tests.support import example_directories
from twisted_kv.cli.all_commands import cli
from twisted_kv.storage.schema import DATA, LOG

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "internals" / "storage.md").read_text()


def shown() -> list[tuple[str, str]]:
    """Return command line and output of every example."""
    found = []
    for block in re.findall(r"^```console\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE):
        for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            line, _, output = part.partition("\n")
            found.append((line, output))
    return found


def items_of(module: str) -> list[list[str]]:
    """Return the quoted names in each item of the list in a module's docstring, which a compiled module lacks."""
    text = ast.get_docstring(ast.parse((ROOT / "twisted_kv" / module).read_text())) or ""
    return [re.findall(r"``(\w+)``", item) for item in text.split("\n- ")[1:]]


def run(command: Any) -> int:
    """Run a command that never waits, without a reactor."""
    try:
        command(None).send(None)
    except StopIteration as ended:
        return int(ended.value)
    raise AssertionError("the command waits")


def test_the_examples_have_the_output_of_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    example_directories.make_group_directory(tmp_path / "replica")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("twisted_kv.cli.command_runner.run", run)
    examples = shown()
    assert len(examples) >= 5
    for line, output in examples:
        program, *arguments = shlex.split(line)
        command = {"sqlite-utils": sqlite_utils_cli, "twisted-kv": cli}[program]
        ended = CliRunner().invoke(command, arguments)
        assert ended.exit_code == 0, (line, ended.output)
        assert ended.output == output, line


@pytest.mark.long
@pytest.mark.skipif(find_spec("datasette") is None, reason="Datasette comes with the extra docs")
def test_datasette_opens_both_files(tmp_path: Path) -> None:
    """With the command of the page; it lists all views."""
    example_directories.make_group_directory(tmp_path / "copy")
    [line] = re.findall(r"`datasette (copy/data.sqlite3 --get \S+)`", PAGE)

    def got(*arguments: str) -> Any:
        command = [sys.executable, "-m", "datasette", *arguments]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True)
        return json.loads(ended.stdout)

    assert {row["key"] for row in got(*shlex.split(line))} == {"city", "picture", "user:1", "user:2"}
    for kind in (DATA, LOG):
        listed = got(f"copy/{kind.file}", "--get", f"/{Path(kind.file).stem}.json")
        assert {view["name"] for view in listed["views"]} == set(kind.views)


@pytest.mark.parametrize("kind", [DATA, LOG])
def test_every_view_and_its_columns_are_in_the_docstring(kind: Any, tmp_path: Path) -> None:
    from sqlite_utils import Database

    example_directories.make_group_directory(tmp_path)
    database = Database(tmp_path / kind.file)
    rows = {view: columns for view, *columns in items_of("storage/sql_views.py")}
    assert set(kind.views) <= rows.keys()
    for view in kind.views:
        for column in database[view].columns:
            assert column.name in rows[view], (view, column.name)
    database.close()


def test_every_space_is_in_the_docstring() -> None:
    spaces = {
        name
        for module in (ROOT / "twisted_kv" / "state_machine").rglob("*.py")
        for name in re.findall(r'^_?[A-Z_]+_SPACE: Final = "(\w+)"', module.read_text(), re.MULTILINE)
    } - {"revision", "entry"}  # only while a shard moves; only before a conversion
    assert {name for item in items_of("state_machine/rows.py") for name in item} == spaces
