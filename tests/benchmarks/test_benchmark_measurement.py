"""A measurement stops its processes and writes its results however it ends; clusters of any size have correct
commands."""

import json
import signal
from pathlib import Path

import pytest

from benchmarks.shared.child_processes import Failed
from benchmarks.shared.command_line import Interrupted
from benchmarks.shared.measurement import Results, Workspace, run_measurement
from benchmarks.shared.our_cluster import Cluster
from benchmarks.shared.report import Table


def found() -> Results:
    return Results(["what was done"], [Table(("head", "n"), [("line", "1")])], {"facts": 1})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("raised", "status", "words"),
    [
        (None, 0, "what was done"),
        (Failed("no such thing"), 1, "FAILED: no such thing"),
        (Interrupted(2), 130, "ended early"),
    ],
)
def test_results_are_written_however_it_ends(
    tmp_path: Path, raised: BaseException | None, status: int, words: str
) -> None:
    def measure(measurement: Workspace) -> None:
        (measurement.servers / "data").write_text("x")
        if raised is not None:
            raise raised

    assert run_measurement("name", tmp_path / "out", measure, found) == status
    assert words in (tmp_path / "out" / "name.txt").read_text()
    assert "| line | 1 |" in (tmp_path / "out" / "name.md").read_text()
    assert json.loads((tmp_path / "out" / "name.json").read_text())["samples"] == {"facts": 1}
    assert not (tmp_path / "out" / "servers").exists()


def test_every_process_is_stopped(tmp_path: Path) -> None:
    stages: list[Workspace] = []

    def measure(measurement: Workspace) -> None:
        stages.append(measurement)
        measurement.children.start("sleeper", ["sleep", "600"])
        raise Interrupted(signal.SIGTERM)

    assert run_measurement("name", tmp_path, measure, found) == 128 + signal.SIGTERM
    assert stages[0].children.pids() == {}


def test_every_server_has_the_right_peers_and_controllers(tmp_path: Path) -> None:
    cluster = Cluster([100, 200], controllers=2, replicas=3)
    commands = cluster.commands(tmp_path)
    groups = [f"group-{gid}-{node}" for gid in (100, 200) for node in (1, 2, 3)]
    assert list(commands) == ["controller-1", "controller-2", *groups]
    words = commands["group-200-3"]
    assert "kv-group" in words and "--gid=200" in words and "--node=3" in words
    assert [word for word in words if word.startswith("--controller=")] == [
        f"--controller={endpoint}" for endpoint in cluster.endpoints()
    ]
    assert [word.partition("=")[2] for word in words if word.startswith("--peer=")] == [
        f"{node}={endpoint}" for node, endpoint in enumerate(cluster.servers(200), 1)
    ]
    assert len({*cluster.endpoints(), *cluster.servers(100), *cluster.servers(200)}) == 8
