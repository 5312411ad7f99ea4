import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cli.fake_command_line import CommandLine
from tests.support.real_processes import COMMAND, RealServers, run_kv
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.operations.cluster_status import collector
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner


def test_status_exits_with_4_if_no_controller_answers(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: list[dict[str, Any]] = [
        {"controller": [], "groups": {}, "config": {}, "unreachable": ["tcp:a:1"]},
        {"controller": [{"node": 1}], "groups": {}, "config": {}, "unreachable": []},
    ]

    async def found(*args: Any) -> ClusterReport:
        return from_plain(ClusterReport, reports.pop(0))

    monkeypatch.setattr(collector, "cluster_status", found)
    status, out, errors = command_line.run("status", "--json")
    assert (status, json.loads(out)["unreachable"], errors) == (4, ["tcp:a:1"], "")
    assert command_line.run("status", "--json")[0] == 0


UNSERVED = [{"group": 100, "servers": 3, "voters": 1, "leader": True}]


def test_status_of_a_group_that_cannot_serve(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is shown, but the exit status is 4 only with --check."""

    async def found(*args: Any) -> ClusterReport:
        return from_plain(ClusterReport, REPORT | {"unserved": UNSERVED, "not_joined": {101: ["tcp:d:1", "tcp:e:1"]}})

    monkeypatch.setattr(collector, "cluster_status", found)
    status, out, errors = command_line.run("status")
    assert (status, errors) == (0, "")
    assert out.decode().splitlines()[-3:] == [
        "not joined: group 101 at tcp:d:1,tcp:e:1",
        "unreachable: tcp:b:1",
        "group 100 cannot serve: it has lost its majority (1 of 3 voters available)",
    ]
    assert command_line.run("status", "--check")[::2] == (4, "")
    status, out, _ = command_line.run("status", "--check", "--json")
    assert (status, json.loads(out)["unserved"]) == (4, UNSERVED)


def test_status_of_shards_without_a_group(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    """This is so before the first join, and after the last group has left."""

    async def found(*args: Any) -> ClusterReport:
        return from_plain(ClusterReport, REPORT | {"ownerless": 128})

    monkeypatch.setattr(collector, "cluster_status", found)
    status, out, _ = command_line.run("status")
    assert (status, out.decode().splitlines()[-1]) == (0, "128 shards belong to no group")
    assert command_line.run("status", "--check")[::2] == (4, "")
    assert json.loads(command_line.run("status", "--check", "--json")[1])["ownerless"] == 128


def test_lost_configurations_fail_the_check(command_line: CommandLine, report: dict[str, Any]) -> None:
    """New clients look for shards where they are not."""
    assert command_line.run("status", "--check")[0] == 0
    report["ahead"] = {100: 5}
    assert command_line.run("status", "--check")[0] == 4


def test_watch_with_check_exits_with_the_last_status(command_line: CommandLine, report: dict[str, Any]) -> None:
    command_line.seconds = 1
    assert command_line.run("status", "--watch", "--check")[0] == 0
    report["unserved"] = UNSERVED
    assert command_line.run("status", "--watch", "--check")[0] == 4
    assert command_line.run("status", "--watch")[0] == 0
    assert command_line.run("status", "--watch", "--check", "--json")[0] == 4


def test_inspect_refuses_other_directories(command_line: CommandLine, tmp_path: Path) -> None:
    status, out, errors = command_line.run("inspect", str(tmp_path))
    assert (status, out) == (1, b"")
    assert "is not a replica directory" in errors
    assert command_line.run("inspect", str(tmp_path / "none"))[0] == 2


REPORT: dict[str, Any] = {
    "controller": [{"node": 1, "kind": "controller", "role": "leader", "term": 1, "endpoint": "tcp:a:1"}],
    "groups": {},
    "config": {"num": 1, "shards": [0], "groups": {}},
    "unreachable": ["tcp:b:1"],
}


@pytest.fixture
def report(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Return the status report of the cluster; tests can change it."""
    report = dict(REPORT)

    async def look(self: Any) -> ClusterReport:
        return from_plain(ClusterReport, report)

    monkeypatch.setattr(collector.StatusCollector, "collect", look)
    return report


def test_status_is_repeated_until_ctrl_c(command_line: CommandLine, report: dict[str, Any]) -> None:
    command_line.seconds = 4.9
    status, out, errors = command_line.run("status", "--watch")
    assert (status, errors) == (0, "")
    assert out.decode().count("unreachable: tcp:b:1\n\n") == 3, "at once, and every two seconds"
    status, out, _ = command_line.run("status", "--watch", "1", "--json")
    assert [json.loads(line)["unreachable"] for line in out.splitlines()] == [["tcp:b:1"]] * 5
    assert command_line.run("status", "--watch", "0.05")[0] == 2


def test_top_until_ctrl_c(command_line: CommandLine, report: dict[str, Any]) -> None:
    """Without a terminal, it prints one frame of text per interval."""
    command_line.seconds = 4.9
    status, out, errors = command_line.run("top", "--interval", "4")
    assert (status, errors) == (0, "")
    assert out.decode().count("configuration 1") == 2
    status, out, _ = command_line.run("top", "--json")
    assert [json.loads(line)["seconds"] for line in out.splitlines()] == [None, 2.0, 2.0]


def test_top_prints_the_findings_of_status(command_line: CommandLine, report: dict[str, Any]) -> None:
    command_line.seconds = 10
    arriving = [{"shard": 7, "from": 9, "bytes": 2_000_000, "total_bytes": 8_000_000}]
    report["groups"] = {9: [], 100: [{"node": 1, "role": "leader", "endpoint": "tcp:g:1", "arriving": arriving}]}
    report |= {"left": {100: "free", 9: "needed"}, "strangers": [{"endpoint": "tcp:x:1", "listed": 100, "gid": 0}]}
    assert command_line.run("top", "--once")[1].decode().splitlines()[-6:-1] == [
        "shard 7 moves from group 9 to 100: 2.0 of 8.0 MB, 0.00 MB/s",
        "group 100 has left and holds nothing more: it may be shut down",
        "group 9 has left and is still needed for data that it holds; none of its servers answers",
        "wrong address in group 100: tcp:x:1 is a controller",
        "unreachable: tcp:b:1",
    ]


def test_top_once_prints_one_frame_with_rates(command_line: CommandLine, report: dict[str, Any]) -> None:
    command_line.seconds = 10
    status, out, errors = command_line.run("top", "--once", "--json", "--sort", "keys")
    assert (status, errors) == (0, "")
    assert json.loads(out)["seconds"] == 2.0
    report["controller"] = []
    assert command_line.run("top", "--once")[0] == 4
    assert command_line.run("top", "--sort", "nonsense")[0] == 2


def test_shard_explain(command_line: CommandLine, report: dict[str, Any]) -> None:
    holders = (ShardOwner(100, 1, 1), None)
    command_line.answer = Configuration(1, (100, 0), (GroupEntry(100, 1, ("tcp:g:1",)),), holders, (None, None))
    status, out, errors = command_line.run("shard", "explain", "0", "--timeout", "3")
    assert (status, errors) == (0, "")
    assert out.decode().splitlines()[0] == "shard 0 belongs to group 100 at tcp:g:1 since configuration 1"
    assert command_line.calls == [("query", -1, {"timeout": 3.0})]
    found = json.loads(command_line.run("shard", "explain", "--key", "0", "--json")[1])
    assert (found["key"], found["shards"], found["quorum"]) == ("0", 2, True)
    assert command_line.run("shard", "explain", "2")[::2] == (
        1,
        "twisted-kv: NoSuchShard: shard 2 is not one of 0 … 1; use --key if it is a key\n",
    )


def test_shard_explain_without_a_quorum(command_line: CommandLine, report: dict[str, Any]) -> None:
    """Uses the status of single servers; exits with 4 only if none answers."""
    command_line.answer = Unavailable("no answer")
    status, out, errors = command_line.run("shard", "explain", "0")
    assert (status, errors) == (0, "")
    assert "no quorum of the controllers answered" in out.decode()
    report["config"] = {}
    assert command_line.run("shard", "explain", "0")[:2] == (4, b"")
    command_line.answer = NotAuthorized("no")
    assert command_line.run("shard", "explain", "0")[0] == 1


@pytest.mark.long
@pytest.mark.process
def test_top_on_a_running_node(real_servers: RealServers) -> None:
    """Frames have rates; Ctrl-C ends it with status 0."""
    kv = ["-c", real_servers.start_node()]
    for verb in (["put", "{a}1", "v"], ["get", "{a}1"]):
        run_kv(*kv, *verb, status=0)
    top = subprocess.Popen(
        [*COMMAND, *kv, "top", "--json", "--interval", "0.1"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert top.stdout is not None
    frames = [json.loads(top.stdout.readline()) for _ in range(3)]
    top.send_signal(signal.SIGINT)
    _, errors = top.communicate(timeout=120)
    assert (top.returncode, errors) == (0, "")
    assert frames[0]["seconds"] is None and frames[2]["seconds"] > 0
    [controller, group] = frames[2]["groups"]
    assert (controller["group"], controller["leader"]) == ("controller", 1)
    assert (group["group"], group["keys"], group["lag"], group["pending"]) == (1, 1, 0, 0)
    assert group["operations_per_second"] is not None
    explained = run_kv(*kv, "shard", "explain", "{a}1", status=0)
    assert explained.output.splitlines()[-2:] == ["group 1 serves it", "nothing is pending"]
