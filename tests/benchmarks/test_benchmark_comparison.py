"""The whole command with real processes, and its messages for missing systems."""

import json
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from benchmarks.peers import etcd
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.measured_system import Missing
from benchmarks.peers.redis import Redis
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.throughput import PEERS, command

ROOT = Path(__file__).resolve().parent.parent.parent
RUN = [sys.executable, "-m", "benchmarks", "throughput"]


def still_running(out: Path) -> list[str]:
    """Return the command lines of the processes that log to a directory of results."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "fd" / "2").readlink().is_relative_to(out):
                found.append((process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace"))
    return found


@pytest.mark.long
@pytest.mark.process
def test_a_comparison_with_the_limits(tmp_path: Path) -> None:
    out = tmp_path / "out"
    arguments = ["--peers", "ours,fsync,fdatasync,echo", "--clients", "1,4", "--rounds", "2"]
    arguments += ["--seconds", "0.2", "--warmup", "0.1", "--keys", "50", "--out", str(out)]
    ended = subprocess.run([*RUN, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    written: dict[str, Any] = json.loads((out / "results.json").read_text())
    assert written["plan"]["rows"] == ["put 1", "put 4", "put 4x4", "get 4"]
    measured = [(each["round"], each["system"], each["row"]) for each in written["samples"]]
    rows = {"ours": written["plan"]["rows"], "fsync": ["put 1", "put 4"]}
    rows |= {"fdatasync": rows["fsync"], "echo": ["put 1", "put 4", "put 4x4"]}
    assert measured == [(number, system, row) for number in range(2) for system in rows for row in rows[system]]
    for each in written["samples"]:
        assert each["errors"] == 0, each
        assert 0 < each["p50_ms"] <= each["p99_ms"] <= each["p999_ms"] <= each["max_ms"]
    assert {"controller-1", "group-100-1", "group-100-2", "group-100-3"} == set(written["samples"][0]["server_cpu_us"])
    assert (out / "table.txt").read_text().strip() in ended.stdout
    for text in ((out / "table.txt").read_text(), (out / "table.md").read_text()):
        assert "linearizable get, 4 clients, one connection" in text
        assert "this run has no etcd" in text
    assert not (out / "servers").exists()
    assert still_running(out) == []


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_leaves_no_process_and_writes_its_results(tmp_path: Path, signum: int) -> None:
    out = tmp_path / "out"
    arguments = ["--peers", "fsync,ours", "--clients", "1", "--seconds", "0.1", "--warmup", "0", "--keys", "10"]
    arguments += ["--rounds", "1000", "--out", str(out)]
    running = subprocess.Popen([*RUN, *arguments], cwd=ROOT, stderr=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert running.stderr is not None
    for line in running.stderr:
        if "twisted-kv: 10 keys" in line:
            assert len(still_running(out)) >= 4
            running.send_signal(signum)
            break
    output, _ = running.communicate(timeout=240)
    assert running.returncode == 128 + signum
    assert "the run was ended early" in output
    assert json.loads((out / "results.json").read_text())["samples"][0]["system"] == "fsync"
    assert still_running(out) == []
    assert not (out / "servers").exists()


@pytest.mark.process
def test_an_active_alarm_does_not_keep_the_process_alive() -> None:
    """An interrupted run once stayed for a quarter of an hour."""
    code = "from benchmarks.shared.rounds import _Alarm; _Alarm(None, 'load', 600.0).__enter__()"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, timeout=120, check=True)


@pytest.mark.process
def test_a_child_is_stopped_although_a_signal_arrived_during_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []

    def start_and_signal(*arguments: Any, **options: Any) -> Any:
        started.append(start(*arguments, **options))
        signal.raise_signal(signal.SIGINT)
        return started[0]

    start = subprocess.Popen
    monkeypatch.setattr(subprocess, "Popen", start_and_signal)
    children = Children(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        children.start("sleeper", ["sleep", "60"])
    children.stop()
    assert started[0].returncode == -signal.SIGTERM


@pytest.mark.process
def test_children_that_ignore_sigterm_are_killed(tmp_path: Path) -> None:
    children = Children(tmp_path)
    code = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); signal.pause()"
    process = children.start_with_output("stubborn", [sys.executable, "-c", code])
    assert process.stdout is not None
    assert process.stdout.readline() == b"ready\n"
    children.stop(0.5)
    assert process.returncode == -signal.SIGKILL
    assert children.pids() == {}


@pytest.mark.process
def test_the_output_of_a_failed_child_is_reported(tmp_path: Path) -> None:
    children = Children(tmp_path)
    process = children.start_with_output("gone", [sys.executable, "-c", "import sys; sys.exit('the disk is on fire')"])
    process.wait(120)
    with pytest.raises(Failed, match="gone ended with status 1: the disk is on fire"):
        children.check()
    children.stop()
    with pytest.raises(Failed, match="no-such-program: No such file"):
        children.start("none", ["no-such-program"])


def test_messages_for_missing_systems_say_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(Missing, match="etcd-server"):
        Etcd().prepare(tmp_path)
    with pytest.raises(Missing, match="redis-server"):
        Redis().prepare(tmp_path)
    with pytest.raises(Missing, match="golang-go"):
        etcd.build_load(str(tmp_path / "load"))
    monkeypatch.setattr(etcd, "GOPATH", tmp_path)
    monkeypatch.setattr("shutil.which", lambda name: f"/{name}")
    with pytest.raises(Missing, match="golang-etcd-server-dev"):
        etcd.build_load(str(tmp_path / "load"))


@pytest.mark.parametrize(
    "arguments",
    [["--peers", "ours,unknown"], ["--clients", "1,x"], ["--clients", "0"], ["--rounds", "0"], ["--seconds", "0"]],
)
def test_bad_options(arguments: list[str]) -> None:
    assert CliRunner().invoke(command, arguments).exit_code == 2


def test_the_command_explains_every_option_and_every_system() -> None:
    for parameter in command.params:
        assert isinstance(parameter, click.Option) and parameter.help, parameter.name
    assert re.findall(r"^ *([\w-]+)  ", command.help or "", re.M) == list(PEERS)
