"""``inspect`` of running, stopped and damaged replicas; it never changes their files."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any, get_args, get_type_hints

import pytest
from click.testing import CliRunner

from tests.support import example_directories
from tests.support.row_helpers import write_rows
from tests.support.ticking_time import ticking_time
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.commands.replicas import write_report
from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin import inspect
from twisted_kv.operations.admin.inspect import decode_command, find_replicas, inspect_replica, read_table
from twisted_kv.state_machine.batch_commands import (
    BatchedTransaction,
    BatchPart,
    CommitBatch,
    ExchangeBatch,
    Finish,
    GroupVotes,
    PartVote,
    ResolveBatch,
    make_batch_id,
)
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Operation, Write
from twisted_kv.state_machine.commit_commands import BranchResults, CommitSteps, LockPart
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, OpenAdminSession
from twisted_kv.state_machine.move_commands import Drop, Install
from twisted_kv.state_machine.replay.old_commands import OLD_MARK, OldCursor, OldInstall
from twisted_kv.state_machine.rows import BEGINNING, Batch, Row
from twisted_kv.state_machine.runs import encode_batch
from twisted_kv.state_machine.transactions import TRANSACTIONS, Condition, Step, Transaction
from twisted_kv.storage.directory import ReplicaDirectory, open_directory
from twisted_kv.storage.schema import DATA, LOG


def make_directory(path: Path) -> ReplicaDirectory:
    """Return an open directory with an identity, one log entry and two keys."""
    directory = open_directory(str(path))
    directory.bind({"kind": "group", "gid": "7", "node": "2"})
    directory.log.save(Ready(hard_state=HardState(3, 2), entries=(Entry(1, 3, (b"secret command",)),)))
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(5, 1, "key", "k", "2 2 1\nvalue"), Row(5, 1, "key", "raw", b"3 3 1\n\xff")])
    checkpoint.commit(1, 3)
    return directory


def test_a_running_replica_can_be_inspected(tmp_path: Path) -> None:
    """The replica can still write to its files afterwards."""
    directory = make_directory(tmp_path / "d")
    try:
        report = inspect_replica(tmp_path / "d", check=True)
        assert report["identity"].items() >= {"kind": "group", "gid": "7", "node": "2"}.items()
        assert report["process"] == os.getpid()
        assert report["hard_state"] == {"term": 3, "vote": 2}
        assert report["log"] | {"bytes": 0} == {"entries": 1, "first": 1, "last": 1, "bytes": 0}
        assert report["position"] == {"idx": 1, "term": 3}
        assert report["rows"] == {"key": 2}
        assert [(copy["shard"], copy["num"], copy["keys"]) for copy in report["copies"]] == [(5, 1, 2)]
        assert report["checked"] == {"entries": 1, "rows": 2}
        assert report["problems"] == []
        directory.log.save(Ready(entries=(Entry(2, 3, (b"more",)),)))
    finally:
        directory.close()
    report = inspect_replica(tmp_path / "d")
    assert report["log"]["entries"] == 2
    assert report["process"] is None


def test_the_report_of_a_stopped_replica(tmp_path: Path) -> None:
    example_directories.make_group_directory(tmp_path)
    report = inspect_replica(tmp_path, check=True)
    assert report["formats"] == {"log": 2, "data": 3}
    assert report["cluster"] == example_directories.CLUSTER
    assert report["configuration"]["number"] == 1
    assert report["configuration"]["groups"] == {"100": [*example_directories.SERVERS]}
    assert report["boundary"] == {"idx": 0, "term": 0}
    assert (report["log"]["first"], report["log"]["last"]) == (1, 5)
    assert report["sessions"] == example_directories.SHARDS
    assert [copy["phase"] for copy in report["copies"]] == ["serving"] * example_directories.SHARDS
    assert [copy["sessions"] for copy in report["copies"]] == [1] * example_directories.SHARDS
    assert report["files"].keys() >= {LOG.file, DATA.file}
    assert report["problems"] == []
    json.dumps(report)


def test_files_are_not_changed(tmp_path: Path) -> None:
    """SQLite's read-only mode would leave files that a server of another user cannot write."""
    example_directories.make_group_directory(tmp_path)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    inspect_replica(tmp_path, check=True)
    list(read_table(tmp_path, "keys"))
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_killed_replica_is_read_with_its_write_ahead_log(tmp_path: Path) -> None:
    directory = make_directory(tmp_path / "d")
    shutil.copytree(tmp_path / "d", tmp_path / "killed")
    directory.close()
    assert (tmp_path / "killed" / f"{LOG.file}-wal").stat().st_size
    report = inspect_replica(tmp_path / "killed", check=True)
    assert (report["problems"], report["checked"]) == ([], {"entries": 1, "rows": 2})
    assert report["process"] is None


def test_rows_of_a_table_or_view(tmp_path: Path) -> None:
    make_directory(tmp_path).close()
    assert [(row["key"], row["value"]) for row in read_table(tmp_path, "keys")] == [("k", "value"), ("raw", "/w==")]
    assert next(read_table(tmp_path, "log"))["idx"] == 1
    with pytest.raises(CommandRefused, match="hard_state") as refused:
        list(read_table(tmp_path, 'x"; DROP TABLE entries; --'))
    assert str(refused.value).count("_sqlite_migrations") == 1, "both files have it"


def test_entries_and_sessions_are_decoded(tmp_path: Path) -> None:
    """They are encoded, so SQL cannot show them. Values are not shown."""
    example_directories.make_group_directory(tmp_path)
    entries = list(read_table(tmp_path, "entries"))
    assert [entry["idx"] for entry in entries] == [1, 2, 3, 4, 5]
    assert entries[0]["commands"] == []
    assert entries[1]["commands"][0]["kind"] == "configure"
    operations = entries[3]["commands"][0]["operations"]
    assert operations[0] == {
        "verb": "put",
        "key": "user:1",
        "session": 1,
        "sequence": 1,
        "floor": 1,
        "value_bytes": 3,
    }
    assert "Grace" not in json.dumps(entries)
    sessions = [row for row in read_table(tmp_path, "sessions") if "session" in row]
    assert {row["session"] for row in sessions} == {1}
    assert all(row.keys() == {"shard", "num", "session", "floor", "last_use", "answers"} for row in sessions)
    assert decode_command(CONTROLLER_COMMANDS.encode(OpenAdminSession(b"n"))) == {
        "kind": "enroll",
        "nonce": "bg==",
        "cluster": "",
    }


def test_written_values_are_shown_on_request(tmp_path: Path) -> None:
    """Those since the last checkpoint are nowhere else."""
    example_directories.make_group_directory(tmp_path)
    operations = list(read_table(tmp_path, "entries", with_values=True))[3]["commands"][0]["operations"]
    assert (operations[0]["key"], operations[0]["value"]) == ("user:1", "Ada")
    transaction = TRANSACTIONS.encode(Transaction((), (Step("p", "k", "value"),)))
    write = Write((Operation("t", "k", transaction, 1, 1, 1),))
    (decoded,) = decode_command(GROUP_COMMANDS.encode(write), with_values=True)["operations"]
    assert "value" in json.dumps(decoded["value"])


def test_every_operation_can_be_decoded() -> None:
    verbs = get_args(get_type_hints(Operation)["verb"])
    write = Write(tuple([Operation(verb, "k", "value", 1, 1, 1) for verb in verbs]))
    decoded = decode_command(GROUP_COMMANDS.encode(write))["operations"]
    names = {verb: operation["verb"] for verb, operation in zip(verbs, decoded, strict=True)}
    assert names == names | {"p": "put", "h": "puthash", "t": "transact", "l": "lease"}


def test_the_steps_of_a_commit_have_values_only_on_request() -> None:
    command = GROUP_COMMANDS.encode(CommitSteps((LockPart((1, 2, 3), b"secret", "app"),)))
    step = {"step": "lockpart", "id": (1, 2, 3), "caller": "app"}
    assert decode_command(command) == {"kind": "commitsteps", "steps": [step | {"part_bytes": 6}]}
    assert decode_command(command, with_values=True)["steps"] == [step | {"part": "c2VjcmV0"}]


@pytest.mark.parametrize("with_values", [False, True])
def test_the_commands_of_a_batch_have_values_only_on_request(with_values: bool) -> None:
    batch, tokens = make_batch_id(1, 0, 9), ((2, 7),)
    transaction = Transaction((Condition("c", "value", "=", text="secret-1"),), (Step("p", "k", "secret-2"),))
    operation = Operation("x", "k", TRANSACTIONS.encode(transaction), 1, 1, 1)
    vote = PartVote(True, BranchResults(("secret-3", b"\xff")), BranchResults())
    commands = (
        ExchangeBatch((Finish(batch, tokens, {0: "then"}),), batch, (BatchPart(0, transaction, "app"),)),
        CommitBatch(batch, (GroupVotes(tokens, {0: vote}),), (BatchedTransaction(0, operation, "app"),)),
        ResolveBatch(batch),
    )
    shown = [json.dumps(decode_command(GROUP_COMMANDS.encode(each), with_values)) for each in commands]
    assert [(json.loads(each)["kind"], json.loads(each)["batch"]) for each in shown] == [
        (kind, [*batch]) for kind in ("exchange", "commitbatch", "resolvebatch")
    ]
    assert [each.count("secret-") for each in shown] == ([2, 3, 0] if with_values else [0, 0, 0])
    assert '"k"' in shown[0] and '"k"' in shown[1]
    assert ("value" in json.loads(shown[1])["candidates"][0]["operation"]) == with_values


def test_a_chunk_of_a_moving_shard_has_no_values() -> None:
    """Nor as single rows, in an old command."""
    batch = Batch(0, 1, "key", {"a": "secret", "b": "secret"})
    new = GROUP_COMMANDS.encode(Install(0, 2, 0, tuple(encode_batch(batch, 0)), BEGINNING, True, False, 14))
    old = GROUP_COMMANDS.encode(OldInstall(0, 2, 0, tuple(batch.rows()), OldCursor(), True, False, 14))
    for command in (new, OLD_MARK + old[1:]):
        decoded = decode_command(command)
        assert decoded["rows"] == 2 and "runs" not in decoded


def test_commands_of_a_move_keep_the_names_of_their_fields() -> None:
    assert decode_command(GROUP_COMMANDS.encode(Install(0, 2, 0, (), BEGINNING, True, False, 0)))["level"] is True
    assert decode_command(GROUP_COMMANDS.encode(Drop(0, 2, 1, 7)))["taker"] == 7


def test_a_node_has_two_replicas(tmp_path: Path) -> None:
    """DIR/controller and DIR/group."""
    for name in ("controller", "group"):
        make_directory(tmp_path / name).close()
    assert find_replicas(tmp_path) == [tmp_path / "controller", tmp_path / "group"]
    assert find_replicas(tmp_path / "group") == [tmp_path / "group"]


def test_other_files_are_reported_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(CommandRefused, match="is not a replica directory"):
        find_replicas(tmp_path)
    for name in ("log.sqlite3", "data.sqlite3"):
        (tmp_path / name).write_text("no database at all, but long enough to be looked at" * 100)
    report = inspect_replica(tmp_path, check=True)
    assert len(report["problems"]) == 2
    assert all("not a database" in problem for problem in report["problems"])
    (tmp_path / "log.sqlite3").unlink()
    assert any("log.sqlite3 cannot be opened" in problem for problem in inspect_replica(tmp_path)["problems"])


def test_files_that_do_not_belong_together_are_reported(tmp_path: Path) -> None:
    example_directories.make_group_directory(tmp_path / "one")
    directory = open_directory(str(tmp_path / "two"))
    directory.log.save(Ready(hard_state=HardState(1, 1)))
    directory.close()
    shutil.copy(tmp_path / "two" / LOG.file, tmp_path / "one" / LOG.file)
    [problem] = inspect_replica(tmp_path / "one")["problems"]
    assert "do not belong together (the log is at term 1, the data at 2)" in problem


def test_a_running_replica_is_read_for_a_limited_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = make_directory(tmp_path)
    checkpoint = directory.data.checkpoint()
    write_rows(checkpoint, [Row(5, 1, "key", f"k{number}", "2 2 1\nv") for number in range(5000)])
    checkpoint.commit(2, 3)
    monkeypatch.setattr(inspect, "time", ticking_time(2 * inspect.READ_SECONDS_MAX))
    try:
        report = inspect_replica(tmp_path)
        assert any("was not read to the end within 10 s" in problem for problem in report["problems"])
        with pytest.raises(CommandRefused, match="was not read to the end"):
            list(read_table(tmp_path, "keys"))
    finally:
        directory.close()
    assert inspect_replica(tmp_path)["problems"] == []


@pytest.mark.long
@pytest.mark.parametrize("file", [LOG.file, DATA.file])
def test_damage_is_reported_and_never_a_traceback(tmp_path: Path, file: str) -> None:
    """Flipped bits, zeroed pages and truncated files are reported, or harmless."""
    example_directories.make_group_directory(tmp_path / "d")
    right = (tmp_path / "d" / file).read_bytes()
    sound = {name: list(read_table(tmp_path / "d", name)) for name in ("rows", "position", "entries", "hard_state")}
    chance = Random(file)
    found = 0
    for _ in range(150):
        content = bytearray(right)
        place = chance.randrange(len(content))
        match chance.randrange(3):
            case 0:
                content[place] ^= 1 << chance.randrange(8)
            case 1:
                page = place - place % 4096
                content[page : page + 4096] = bytes(4096)
            case 2:
                del content[place:]
        (tmp_path / "d" / file).write_bytes(content)
        report = inspect_replica(tmp_path / "d", check=True)
        json.dumps(report)
        assert all("\n" not in problem for problem in report["problems"])
        found += bool(report["problems"])
        if not report["problems"]:
            assert {name: list(read_table(tmp_path / "d", name)) for name in sound} == sound
    assert found > 60


def test_the_text_of_a_report(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    example_directories.make_group_directory(tmp_path)
    report = inspect_replica(tmp_path, check=True)
    write_report(report, as_json=False)
    output = capfd.readouterr().out
    assert "gid 100" in output
    assert "process: none, the replica is stopped" in output
    assert "configuration: 1, groups 100, 4 shards" in output
    assert "all data verified" in output
    connection = sqlite3.connect(tmp_path / DATA.file)
    connection.execute("UPDATE runs SET rows = CAST(replace(CAST(rows AS TEXT), 'Ada', 'Eve') AS BLOB)")
    connection.commit()
    connection.close()
    write_report(inspect_replica(tmp_path, check=True), as_json=False)
    output = capfd.readouterr().out
    assert "PROBLEM: " in output and "is damaged" in output
    assert "all data verified" not in output


def test_a_problem_gives_exit_status_1(tmp_path: Path) -> None:
    from twisted_kv.cli import command_runner

    (tmp_path / LOG.file).write_text("nothing")

    def run(command: Any) -> int:
        coroutine = command(None)
        try:
            coroutine.send(None)
        except StopIteration as ended:
            return int(ended.value)
        raise AssertionError

    original, command_runner.run = command_runner.run, run
    try:
        ended = CliRunner().invoke(cli, ["inspect", "--json", str(tmp_path)], standalone_mode=False)
    finally:
        command_runner.run = original
    assert ended.return_value == command_runner.ExitStatus.NO
    assert json.loads(ended.output)["problems"]


@pytest.mark.process
def test_an_interrupt_ends_the_command_at_once(tmp_path: Path) -> None:
    """It does not return to the reactor before it has read everything, which can take minutes."""
    make_directory(tmp_path).close()
    program = f"""if True:
        from twisted_kv.cli.commands import replicas
        from twisted_kv.cli.all_commands import main

        def read_table(directory, table, with_values):
            while True:
                yield {{"row": 1}}

        replicas.read_table = read_table
        main(["inspect", {str(tmp_path)!r}, "keys"])
    """
    command = [sys.executable, "-c", program]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b'{"row": 1}\n'
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=120)
            assert process.returncode == 130
        finally:
            process.kill()
