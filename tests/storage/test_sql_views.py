"""The views in the SQLite files, as documented in storage/sql_views.py."""

import base64
import json
import sqlite3
from pathlib import Path
from typing import Any

import pytest
from sqlite_utils import Database

from tests.support.example_directories import (
    CLUSTER,
    SERVERS,
    SHARDS,
    VALUES,
    group_commands,
    make_controller_directory,
    make_group_directory,
)
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import Entry, Ready
from twisted_kv.state_machine.commands import GroupCommand
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, ControllerCommand, OpenAdminSession
from twisted_kv.state_machine.keys.records import make_record
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.storage.sql_views import COMMAND_NAMES


@pytest.fixture
def path(tmp_path: Path) -> Path:
    make_group_directory(tmp_path)
    return tmp_path


def rows(path: Path, file: str, view: str) -> list[dict[str, Any]]:
    database = Database(sqlite3.connect(path / file))
    try:
        return list(database[view].rows)
    finally:
        database.close()


def test_the_view_of_keys(path: Path) -> None:
    shown = {row["key"]: row for row in rows(path, DATA.file, "keys")}
    assert {key: row["value"] for key, row in shown.items()} == {
        **dict(VALUES),
        "picture": base64.b64encode(b"2 2 1\n\x89PNG\r\n").decode(),
    }
    assert (shown["picture"]["kind"], shown["picture"]["bytes"]) == ("bytes", 6)
    assert (shown["city"]["kind"], shown["city"]["bytes"]) == ("text", 7)
    assert all(row["shard"] == shard_of(key, SHARDS) and row["num"] == 1 for key, row in shown.items())


def test_the_view_of_copies_includes_empty_ones(path: Path) -> None:
    copies = rows(path, DATA.file, "copies")
    assert [copy["shard"] for copy in copies] == [*range(SHARDS)]
    assert {copy["phase"] for copy in copies} == {"serving"}
    for copy in copies:
        pairs = [(key, value) for key, value in VALUES if shard_of(key, SHARDS) == copy["shard"]]
        sizes = [len(part.encode() if isinstance(part, str) else part) for items in pairs for part in items]
        assert (copy["keys"], copy["bytes"]) == (len(pairs), sum(sizes))
        assert json.loads(copy["facts"])["num"] == copy["named"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("value", ["hello", "größe\n", b"\x00\xff", b"\n", b"KKCCoo", b"", b"\xff" * 600_000])
def test_the_views_of_keys_with_revisions(tmp_path: Path, value: Any) -> None:
    """The numbers before a value do not count to its size, wherever they end in base64."""
    directory = open_directory(str(tmp_path))
    checkpoint = directory.data.checkpoint()
    numbers = [(10**digits, 10**other, 1) for digits in (0, 1, 2, 18) for other in (0, 1, 2, 18)]
    numbers.append((10**18, 10**18, 10**18))
    stored = [Row(2, 1, "copy", "", '{"num":1,"state":{"phase":"serving"},"revision":9}')]
    stored += [Row(2, 1, "key", f"k{place:02}", make_record(value, *each)) for place, each in enumerate(numbers)]
    write_rows(checkpoint, stored)
    checkpoint.commit(4, 2)
    directory.close()
    size = len(value.encode() if isinstance(value, str) else value)
    shown = rows(tmp_path, DATA.file, "keys")
    assert [row["bytes"] for row in shown] == [size] * len(numbers)
    if isinstance(value, str):
        assert [(row["value"], row["revision"]) for row in shown] == [(value, each[0]) for each in numbers]
    [copy] = rows(tmp_path, DATA.file, "copies")
    assert (copy["phase"], copy["keys"], copy["bytes"]) == ("serving", len(numbers), len(numbers) * (3 + size))


def test_the_view_of_sessions(path: Path) -> None:
    directory = open_directory(str(path))
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(2, 1, "session", f"{1:016d}.{42:016d}", b"answer")])
    checkpoint.commit(4, 2)
    directory.close()
    shown = rows(path, DATA.file, "sessions")
    assert [(row["session"], row["sequence"], row["kind"]) for row in shown if row["shard"] == 2] == [
        (1, None, "session"),
        (1, 42, "answer"),
    ]
    assert len(shown) == SHARDS + 1


def test_the_view_of_configurations(tmp_path: Path) -> None:
    make_group_directory(tmp_path / "group")
    make_controller_directory(tmp_path / "controller")
    [current] = rows(tmp_path / "group", DATA.file, "configurations")
    history = rows(tmp_path / "controller", DATA.file, "configurations")
    assert [row["number"] for row in history] == [0, 1]
    for row in (current, history[-1]):
        assert json.loads(row["groups"]) == {"100": [*SERVERS]}
        assert json.loads(row["shards"]) == [100] * SHARDS
        assert row["cluster"] == CLUSTER
        assert row["value_bytes_max"] == 1 << 21
    assert json.loads(history[0]["groups"]) == {}


def test_the_view_of_the_log(path: Path) -> None:
    assert [(row["idx"], row["term"], row["commands"], row["kind"]) for row in rows(path, LOG.file, "log")] == [
        (1, 2, 0, "nothing"),
        (2, 2, 1, "configure"),
        (3, 2, 1, "open"),
        (4, 2, 1, "write"),
        (5, 2, 2, "open"),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 127, 128, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, (1 << 62)])
@pytest.mark.parametrize("count", [1, 15, 16, 300, 70_000])
def test_the_log_view_decodes_numbers_and_lists_of_any_length(tmp_path: Path, number: int, count: int) -> None:
    directory = open_directory(str(tmp_path))
    command = group_commands()[1]
    directory.log.save(Ready(entries=(Entry(number, number, (command,) * count),)))
    directory.close()
    [row] = rows(tmp_path, LOG.file, "log")
    assert (row["idx"], row["term"], row["kind"]) == (number, number, "open")
    assert row["commands"] == (count if count < 1 << 16 else None)


@pytest.mark.parametrize("size", [10, 300, 70_000])
def test_the_log_view_decodes_commands_of_any_length(tmp_path: Path, size: int) -> None:
    directory = open_directory(str(tmp_path))
    command = CONTROLLER_COMMANDS.encode(OpenAdminSession(b"x" * size))
    directory.log.save(Ready(entries=(Entry(1, 1, (command,)),)))
    directory.close()
    assert rows(tmp_path, LOG.file, "log")[0]["kind"] == "enroll"


def test_entries_of_another_format_have_no_kind(path: Path) -> None:
    connection = sqlite3.connect(path / LOG.file)
    connection.execute("UPDATE entries SET entry = CAST(x'02' || substr(entry, 2) AS BLOB) WHERE idx = 4")
    connection.commit()
    connection.close()
    assert [(row["commands"], row["kind"]) for row in rows(path, LOG.file, "log")][3] == (None, None)


def test_every_command_has_a_name() -> None:
    """Tags are unique over both state machines."""
    kinds = {*GroupCommand.__args__, *ControllerCommand.__args__}  # type: ignore[attr-defined]
    tags = {kind.__struct_config__.tag for kind in kinds}
    assert len(tags) == len(kinds)
    assert tags == COMMAND_NAMES.keys()
