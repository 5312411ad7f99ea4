"""Paths that the locale cannot encode."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import sqlite3, sys
from twisted_kv.settings.option_values import read_directory
from twisted_kv.storage.sqlite_file import connect

directory = read_directory({})
directory.mkdir()
sqlite3.connect(directory / "file").close()
connect(str(directory / "file"), "rw").close()
"""


@pytest.mark.process
@pytest.mark.parametrize("name", [ascii("dätä"), "sys.argv[1]"], ids=["from a file", "from the command line"])
def test_a_data_directory_has_the_same_name_as_in_a_utf_8_locale(tmp_path: Path, name: str) -> None:
    environment = os.environ | {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    command: list[str | bytes] = [sys.executable, "-c", PROGRAM.format(name), "dätä".encode()]
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=120, check=True)
    assert os.listdir(os.fsencode(tmp_path)) == ["dätä".encode()]
