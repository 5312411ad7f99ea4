"""``recover`` of a directory whose group has lost its other servers."""

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.support import example_directories
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.commands import recover
from twisted_kv.consensus.types import Restored
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.membership.fencing import EXCLUDED_FACT
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.log_store import LogStore
from twisted_kv.storage.sqlite_file import SqliteFile


@pytest.fixture
def group(tmp_path: Path) -> Path:
    """The directory of one of three servers, with entries 1 to 5."""
    example_directories.make_group_directory(tmp_path / "g")
    return tmp_path / "g"


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Return a function that runs the command; a test process has only one reactor."""

    def without_reactor(work: Any) -> int:
        try:
            work(None).send(None)
        except StopIteration as ended:
            return int(ended.value)
        raise AssertionError("the command waits for something")

    monkeypatch.setattr("twisted_kv.cli.command_runner.run", without_reactor)

    def run_command(*arguments: str, typed: str = "") -> Any:
        return CliRunner().invoke(cli, ["recover", *arguments], input=typed, standalone_mode=False)

    yield run_command


def content(path: Path) -> tuple[dict[str, str], Restored]:
    directory = open_directory(str(path), create=False)
    try:
        return dict(directory.log.identity()), directory.log.restore()
    finally:
        directory.close()


def test_it_shows_what_is_left_and_asks(run: Any, group: Path) -> None:
    before = content(group)
    result = run(str(group), typed="101")
    assert result.return_value == 1 and content(group) == before
    header, row, *lines = result.stdout.splitlines()
    assert header.split() == ["directory", "group", "node", "epoch", "index", "term", "applied", "written"]
    assert row.split()[:7] == [str(group), "100", "1", "0", "5", "2", "4"]
    assert "Lost: nodes 2, 3 of group 100." in lines
    assert run(str(group), typed=" 100\n").return_value == 0
    facts, log = content(group)
    assert facts["incarnation"] != before[0]["incarnation"] and log.entries[:5] == before[1].entries
    assert log.entries[5].index == 6


def test_json_changes_nothing_without_yes(run: Any, group: Path) -> None:
    before = content(group)
    report = json.loads(run(str(group), "--json").stdout)
    assert content(group) == before
    assert (report["group"], report["chosen"], report["lost"], report["recovered"]) == (100, str(group), [2, 3], False)
    assert report["index"] == 5
    assert json.loads(run(str(group), "--json", "--yes").stdout) == {**report, "recovered": True}
    assert content(group) != before


def test_an_attempt_does_not_make_a_directory_look_new(run: Any, group: Path) -> None:
    """A server was killed, and has left its write-ahead log."""
    directory = example_directories.make_group_directory(group.with_name("running"), close=False)
    copy = shutil.copytree(group.with_name("running"), group.with_name("copy"))
    directory.close()
    for file in copy.iterdir():
        os.utime(file, (1e9, 1e9))
    for _ in range(2):
        assert json.loads(run(str(copy), "--json").stdout)["directories"][0]["written_at"] == 1e9


@pytest.mark.parametrize(
    ("options", "reason"), [([], "no controller is named"), (["-c", "tls:a:1", "--tls-ca", "gone.pem"], "gone.pem")]
)
def test_it_goes_on_if_it_cannot_ask_the_others(run: Any, group: Path, options: list[str], reason: str) -> None:
    result = run(str(group), "--yes", *options)
    assert result.return_value == 0 and recover.NOT_ASKED in result.stderr and reason in result.stderr


def test_a_second_recovery_of_a_group_advises_to_move_shards_back(run: Any, group: Path) -> None:
    assert recover.HANDED_OVER not in run(str(group)).stdout
    assert recover.HANDED_OVER in run(str(group), "--again").stdout


def test_a_directory_in_use_is_refused(run: Any, tmp_path: Path, group: Path) -> None:
    directory = example_directories.make_group_directory(tmp_path / "h", close=False)
    assert "h is in use by process" in str(run(str(group), str(tmp_path / "h"), "--yes").exception)
    directory.close()


def test_other_directories_of_the_group_are_marked(run: Any, tmp_path: Path, group: Path) -> None:
    other = example_directories.make_group_directory(tmp_path / "h", close=False)
    other.log.bind({"node": "2"})
    other.close()
    assert run(str(tmp_path / "h"), str(group), "--yes").return_value == 0
    marked = [path for path in (group, tmp_path / "h") if content(path)[0].get(EXCLUDED_FACT)]
    assert len(marked) == 1
    refused = run(*map(str, marked), "--yes").exception
    assert f"the group was recovered without {marked[0]}" in str(refused) and "--again" in str(refused)
    assert run(*map(str, marked), "--again", "--yes").return_value == 0
    assert not content(marked[0])[0][EXCLUDED_FACT]


def test_a_directory_that_cannot_be_marked_does_not_undo_the_recovery(
    run: Any, tmp_path: Path, group: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its disk is full. The group is recovered already, so the command cannot be repeated."""
    other = example_directories.make_group_directory(tmp_path / "h", close=False)
    other.log.bind({"node": "2"})
    other.close()

    def refuse(*arguments: Any) -> None:
        raise SaveRefused("the disk is full")

    monkeypatch.setattr(LogStore, "bind", refuse)
    result = run(str(tmp_path / "h"), str(group), "--yes")
    assert result.return_value == 0 and "Recovered. Start the server of" in result.stdout


@pytest.mark.parametrize("failing", [0, 1, 2, 3, 4, 5])
def test_it_is_recovered_completely_or_not_at_all(
    run: Any, group: Path, monkeypatch: pytest.MonkeyPatch, failing: int
) -> None:
    """The process dies before one of the statements in the transaction."""
    before = content(group)
    begin = LogStore.begin_epoch

    def begin_and_die(self: LogStore, *arguments: Any) -> None:
        write = SqliteFile.write

        def write_some(file: SqliteFile, statements: Any, size: int) -> None:
            write(file, [*statements[:failing], ("INSERT INTO nowhere VALUES (1)", ())], size)

        monkeypatch.setattr(SqliteFile, "write", write_some)
        try:
            begin(self, *arguments)
        finally:
            monkeypatch.setattr(SqliteFile, "write", write)

    monkeypatch.setattr(LogStore, "begin_epoch", begin_and_die)
    assert run(str(group), "--yes").exception is not None
    assert content(group) == before


def test_a_full_disk_is_one_line(run: Any, group: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: Any) -> None:
        raise SaveRefused("the disk is full")

    monkeypatch.setattr(LogStore, "begin_epoch", refuse)
    assert "make room on the disk" in str(run(str(group), "--yes").exception)


def test_the_controllers(run: Any, tmp_path: Path) -> None:
    example_directories.make_controller_directory(tmp_path / "c")
    directory = open_directory(str(tmp_path / "c"))
    directory.log.bind(example_directories.FORMED)
    directory.close()
    result = run(str(tmp_path / "c"), typed="controller")
    assert result.return_value == 0
    assert "readdress" not in result.stdout and "member add controller" in result.stdout


def test_a_directory_can_be_named_twice(run: Any, group: Path) -> None:
    """It was called in use, by this very process."""
    assert run(str(group), f"{group}/../{group.name}", "--yes").return_value == 0


def test_a_damaged_directory_is_left_out(run: Any, group: Path) -> None:
    """The usual advice, to replace it by a copy of the others, needs a majority."""
    (group / "log.sqlite3").write_bytes(b"no database" * 1000)
    refused = str(run(str(group), "--yes").exception)
    assert refused.endswith(": leave this directory out, or restore a backup; nothing was changed")


@pytest.mark.parametrize("index", [30, 49])
def test_entries_of_other_directories_are_mentioned(index: int) -> None:
    """With Paxos, the chosen directory can look like the worst one."""
    directories = [{"directory": "a", "index": 30}, {"directory": "b", "index": index}]
    report = {"group": 7, "directories": directories, "chosen": "a", "lost": [], "index": index, "empty_slots": 0}
    assert any(f"up to {index} from the other" in line for line in recover.warnings(report)) is (index > 30)
