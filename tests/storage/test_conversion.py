"""The files of older versions are converted when their directory is opened: all of them, or nothing is changed."""

import errno
import os
import shutil
import sqlite3
import tarfile
from collections.abc import Callable
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.row_helpers import read_rows
from twisted_kv.errors import StartRefused
from twisted_kv.state_machine.replay.old_commands import OLD_MARK
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.errors import Damaged
from twisted_kv.storage.migrations import conversion
from twisted_kv.storage.schema import DATA, LOG


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The directory of a group of the first release that was killed, with write-ahead logs."""
    member = "cluster/group-2-3"
    with tarfile.open(Path(__file__).parents[1] / "upgrades" / "archives" / "1e0e027.tar.xz") as tar:
        tar.extractall(tmp_path, [each for each in tar if each.name.startswith(member)], filter="tar")
    return (tmp_path / member).rename(tmp_path / "group")


def contents(path: Path) -> tuple[Any, ...]:
    with closing(open_directory(str(path), ballast_bytes=0)) as directory:
        return directory.log.identity(), directory.log.restore(), directory.data.position(), read_rows(directory.data)


def converted_copy(path: Path) -> tuple[Any, ...]:
    return contents(Path(shutil.copytree(path, path.with_name("copy"))))


def execute(file: Path, sql: str) -> list[Any]:
    with closing(sqlite3.connect(file, isolation_level=None)) as connection:
        return connection.execute(sql).fetchall()


def formats(path: Path) -> list[int]:
    return [execute(path / kind.file, "PRAGMA user_version")[0][0] for kind in (LOG, DATA)]


def test_keys_get_records_and_commands_are_marked_once(old: Path) -> None:
    first = _, restored, _, rows = contents(old)
    assert formats(old) == [LOG.format, DATA.format]
    revision = 2 << 40  # the first of configuration 2, in which its shard arrived
    assert {row.name: row.value for row in rows if row.space == "key"}[
        "text/3"
    ] == f"{revision} {revision} 1\nvalue 3 é"
    assert {command[:1] for entry in restored.entries for command in entry.commands} == {OLD_MARK}
    assert contents(old) == first
    assert {file.name for file in old.iterdir()} <= {"lock", "ballast", LOG.file, DATA.file}
    assert {file.stat().st_mode & 0o777 for file in old.iterdir()} == {0o600}


@pytest.mark.slow
def test_a_kill_at_any_step_is_harmless(old: Path) -> None:
    expected, found = converted_copy(old), set()
    for step in count():
        path = Path(shutil.copytree(old, old.with_name(str(step))))
        if not (child := os.fork()):
            try:
                exit_at_call(step)
                contents(path)
            finally:
                os._exit(0)
        was_killed = os.waitpid(child, 0)[1]
        found.add(tuple(formats(Path(shutil.copytree(path, old.with_name(f"{step} as left"))))))
        assert contents(path) == expected, step
        if not was_killed:
            break
    assert found == {(1, 1), (1, DATA.format), (LOG.format, DATA.format)}


def test_new_files_replace_the_old_ones_only_when_all_is_on_disk(old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a power failure, a new file must be complete, and the write-ahead log of the old one must be gone."""
    steps: list[tuple[str, str, bool]] = []
    rename = os.rename

    def record(what: str, path: str) -> None:
        steps.append((what, os.path.basename(path), any(old.glob("*-wal"))))

    monkeypatch.setattr(os, "rename", lambda source, target: (record("rename", target), rename(source, target)))
    conversion.convert_directory(str(old), lambda path: record("sync", path))
    assert [step[:2] for step in steps] == [
        *[("sync", name) for name in (f"{DATA.file}.new", f"{LOG.file}.new", "group")],
        *[("rename", name) for name in (DATA.file, LOG.file)],
        ("sync", "group"),
    ]
    assert steps[0][2] and not steps[2][2]


def exit_at_call(number: int) -> None:
    """End this process, without any cleanup, before so many steps that write."""
    calls = count()

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda *arguments: os._exit(1) if next(calls) == number else function(*arguments)

    for module, name in ((os, "fsync"), (os, "rename"), (os, "pwrite"), (conversion, "_copy")):
        setattr(module, name, counted(getattr(module, name)))
    conversion.write_state = counted(conversion.write_state)


@pytest.mark.slow
@pytest.mark.parametrize("where", [DATA.file, LOG.file, "sync"])
def test_a_full_disk_changes_nothing(old: Path, where: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected, connect, fsync = converted_copy(old), conversion.connect, os.fsync

    def connect_without_room(path: str, mode: str) -> sqlite3.Connection:
        connection = connect(path, mode)
        if path.endswith(f"{where}.new"):
            connection.execute("PRAGMA max_page_count = 1")
        return connection

    def sync_without_room(descriptor: int) -> None:
        if where == "sync" and any(old.glob("*.new")):
            raise OSError(errno.ENOSPC, "No space left on device")
        fsync(descriptor)

    with monkeypatch.context() as full:
        full.setattr(conversion, "connect", connect_without_room)
        full.setattr(os, "fsync", sync_without_room)
        with pytest.raises(StartRefused, match=r"too full to convert .* up to \d MB: make room, then start again$"):
            contents(old)
    assert formats(old) == [1, 1] and not [*old.glob("*.new")]
    assert contents(old) == expected


def test_a_file_that_another_program_reads_is_not_replaced(old: Path) -> None:
    """Its write-ahead log would stay, and count for the new file."""
    with closing(sqlite3.connect(old / LOG.file)) as reader:
        reader.execute("SELECT * FROM boundary").fetchall()
        with pytest.raises(StartRefused, match="another program has it open"):
            contents(old)
    assert formats(old) == [1, 1]


@pytest.mark.parametrize(
    ("file", "sql", "complaint"),
    [
        (DATA.file, "UPDATE rows SET value = 'other' WHERE name = 'text/3'", "a row of copy"),
        (DATA.file, "UPDATE rows SET value = 5 WHERE name = 'text/3'", "a row of copy"),
        (DATA.file, "DELETE FROM rows WHERE name = 'text/3'", "rows were read"),
        (DATA.file, "UPDATE position SET idx = idx + 1", "the position"),
        (LOG.file, "UPDATE entries SET term = term + 1", "entry"),
        (LOG.file, "UPDATE identity SET value = '2' WHERE name = 'node'", "identity"),
    ],
)
def test_damage_gets_no_new_checksum(old: Path, file: str, sql: str, complaint: str) -> None:
    execute(old / file, sql)
    with pytest.raises(Damaged, match=complaint):
        contents(old)
    assert formats(old) == [1, 1] and not [*old.glob("*.new")]


@pytest.mark.parametrize("kind", [LOG, DATA], ids=["log", "data"])
def test_a_file_with_a_damaged_format_number_is_not_converted_again(old: Path, kind: Any) -> None:
    contents(old)
    execute(old / kind.file, f"PRAGMA user_version = {kind.first - 1}")
    with pytest.raises(Damaged, match="the number of its format"):
        contents(old)
