import json
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed

from tests.cli.fake_command_line import CommandLine
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import BadRequest, Unavailable
from twisted_kv.operations.admin.debug_bundle import CONFIGURATIONS_MAX
from twisted_kv.operations.cluster_status import collector
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.hosts.host_admin import HostAdmin
from twisted_kv.state_machine.configuration import Configuration


@pytest.fixture
def status_report(monkeypatch: pytest.MonkeyPatch) -> None:
    async def look(self: Any) -> ClusterReport:
        return from_plain(ClusterReport, {"controller": [], "groups": {}, "config": {}, "unreachable": ["tcp:c:1"]})

    async def overview(self: Any) -> None:
        raise BadRequest("a controller of an older version does not know the request")

    monkeypatch.setattr(collector.StatusCollector, "collect", look)
    monkeypatch.setattr(HostAdmin, "overview", overview)


def file_of(path: Path, name: str) -> bytes:
    with tarfile.open(path) as tar:
        file = tar.extractfile(f"twisted-kv-debug/{name}")
        assert file is not None
        return file.read()


@pytest.mark.usefixtures("status_report")
def test_a_bundle_has_the_last_configurations(
    command_line: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def query(num: int, timeout: float) -> Deferred[Configuration]:
        return succeed(Configuration(num=250 if num == -1 else num))

    monkeypatch.setattr(command_line, "query", query, raising=False)
    path = tmp_path / "r.tar.gz"
    status, out, errors = command_line.run("debug", "bundle", str(path))
    assert (status, errors) == (0, "")
    assert b"left out: keys and values" in out
    numbers = [json.loads(line)["num"] for line in file_of(path, "configurations.jsonl").splitlines()]
    assert numbers == list(range(251 - CONFIGURATIONS_MAX, 251))
    status, out, errors = command_line.run("debug", "bundle", str(path))
    assert (status, out, errors) == (1, b"", f"twisted-kv: {path}: File exists\n")


@pytest.mark.usefixtures("status_report")
def test_a_bundle_is_written_also_if_no_server_answers(command_line: CommandLine, tmp_path: Path) -> None:
    command_line.answer = Unavailable("no answer")
    path = tmp_path / "r.tar.gz"
    status, out, errors = command_line.run("debug", "bundle", str(path), "--json")
    assert (status, errors) == (0, "")
    manifest = json.loads(out)
    assert "configurations" in manifest["left_out"] and manifest["unreachable"] == ["tcp:c:1"]
    assert json.loads(file_of(path, "manifest.json")) == manifest


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_a_script_for_each_shell(command_line: CommandLine, shell: str) -> None:
    status, out, errors = command_line.run("completion", shell)
    assert (status, errors) == (0, "")
    script = out.decode()
    assert "twisted-kv" in script and f"_TWISTED_KV_COMPLETE={shell}_complete" in script
    assert command_line.run("completion", "cmd")[0] == 2


def test_the_completions_of_a_line(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    def completed(words: str, at: int) -> list[str]:
        monkeypatch.setenv("_TWISTED_KV_COMPLETE", "bash_complete")
        monkeypatch.setenv("COMP_WORDS", words)
        monkeypatch.setenv("COMP_CWORD", str(at))
        status, out, _ = command_line.run()
        assert status == 0
        return [line.partition(",")[2] for line in out.decode().split()]

    assert completed("twisted-kv st", 1) == ["status"]
    assert completed("twisted-kv plan ", 2) == ["groups", "join", "leave", "member", "move"]
    assert completed("twisted-kv top --in", 2) == ["--interval"]
    assert completed("twisted-kv top --sort l", 3) == ["lag"]


@pytest.mark.process
@pytest.mark.skipif(shutil.which("bash") is None, reason="there is no bash")
def test_bash_completes(tmp_path: Path) -> None:
    """Runs the script in bash, with the command in its path."""
    command = tmp_path / "twisted-kv"
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m twisted_kv.cli "$@"\n')
    command.chmod(0o755)
    typed = (
        f'PATH="{tmp_path}:$PATH"; eval "$(twisted-kv completion bash)"; '
        'COMP_WORDS=(twisted-kv lea); COMP_CWORD=1; _twisted_kv_completion twisted-kv; echo "${COMPREPLY[@]}"'
    )
    ended = subprocess.run(["bash", "--norc", "-c", typed], capture_output=True, text=True, timeout=120, check=False)
    assert (ended.stdout, ended.stderr) == ("leave\n", "")
