"""The present version opens, serves and writes directories of older versions.

``write_old_directory.py`` wrote the archives. Each has the directories of a controller and a group that were killed,
with a checkpoint, sessions, shards that were parked and returned, and entries that are only in the log. Archives are
never written again, since the version that wrote them counts.
"""

from __future__ import annotations

import base64
import json
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from write_old_directory import APPENDED, DELETED, HASHED, HERE, LATE, OCTETS, TEXTS

from twisted_kv.admin.local_cluster import free_ports, twistd
from twisted_kv.blocking import Clerk

ARCHIVES = {
    "af9ac92": "without users",
    "86e330f": "with users",
}


@pytest.fixture(params=ARCHIVES)
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """The directory of a kv-node of an older version."""
    with tarfile.open(HERE / f"written_by_{request.param}.tar.xz") as tar:
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)  # Python 3.11.2 has none
        tar.extractall(tmp_path / "kv")
    return tmp_path / "kv"


def test_every_archive_is_opened() -> None:
    assert {path.name.partition(".")[0].removeprefix("written_by_") for path in HERE.glob("*.tar.*")} == ARCHIVES.keys()


def rows(file: Path, query: str) -> list[tuple[object, ...]]:
    with closing(sqlite3.connect(file)) as connection:
        return connection.execute(query).fetchall()


def test_archives_contain_all_kinds_of_data(store: Path) -> None:
    """Rows of every kind, and log entries after the checkpoint."""
    group = store / "group"
    [(applied,)] = rows(group / "data.sqlite3", "select idx from position")
    [(last,)] = rows(group / "log.sqlite3", "select max(idx) from entries")
    spaces = {space for (space,) in rows(group / "data.sqlite3", "select distinct space from rows")}
    assert 0 < applied < last
    assert {"key", "session"} <= spaces


@contextmanager
def serve(store: Path) -> Iterator[str]:
    """Run a kv-node of the present version; yield its endpoint."""
    port = free_ports(1)[0]
    listen = f"tcp:{port}:interface=127.0.0.1"
    command = [*twistd(), "-n", "--pidfile=", "kv-node", "--data", str(store), "--listen", listen]
    process = subprocess.Popen(command, cwd=store.parent, stdout=subprocess.DEVNULL)
    try:
        yield f"tcp:127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(timeout=120)


@pytest.mark.long
@pytest.mark.process
def test_an_old_directory_is_served_and_written(store: Path) -> None:
    """All keys are read, and an append continues the old value."""
    with serve(store) as endpoint:
        command = [sys.executable, "-m", "twisted_kv.cli", "-c", endpoint, "--timeout", "60", "dump"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (result.returncode, result.stderr) == (0, "")
        dump = [json.loads(line) for line in result.stdout.splitlines()]
        with Clerk([endpoint]) as clerk:
            clerk.append("appended", "four")
            appended = clerk.get("appended")
    found = {each["key"]: each.get("value", base64.b64decode(each.get("value_base64", ""))) for each in dump}
    assert found.pop(HASHED).isdigit()
    assert DELETED not in found
    assert found == {**TEXTS, **OCTETS, **APPENDED, **LATE}
    assert appended == APPENDED["appended"] + "four"
