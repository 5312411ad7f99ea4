import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.cli.fake_command_line import CommandLine
from twisted_kv.operations.admin.local_cluster import free_ports


@pytest.fixture
def command_line(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    """Return a command line whose standard streams can be replaced."""
    for name in ("stdin", "stdout", "stderr"):
        monkeypatch.setattr(sys, name, getattr(sys, name))  # restores the stream after the test
    command_line.answer = "v"
    return command_line


@pytest.mark.parametrize(
    "line", [["get", "k"], ["get", "k", "--json"], ["completion", "bash"], ["--help"], ["--version"]], ids=" ".join
)
def test_a_closed_output_is_reported_in_one_line(command_line: CommandLine, line: list[str]) -> None:
    sys.stdout = None  # type: ignore[assignment]
    assert command_line.run(*line) == (1, b"", "twisted-kv: standard output: it is closed\n")


@pytest.mark.parametrize("line", [["put", "k", "-"], ["load", "-"]], ids=" ".join)
def test_a_closed_input_is_not_read_as_empty(command_line: CommandLine, line: list[str]) -> None:
    sys.stdin = None  # type: ignore[assignment]
    assert command_line.run(*line) == (1, b"", "twisted-kv: standard input: it is closed\n")
    assert command_line.calls == []


def test_with_closed_standard_error_errors_are_discarded(command_line: CommandLine) -> None:
    sys.stderr = None  # type: ignore[assignment]
    command_line.answer = True
    assert command_line.run("delete", "k")[0] == 0
    command_line.answer = False
    assert command_line.run("delete", "k") == (1, b"", "")
    sys.stderr.close()


@pytest.mark.process
def test_streams_closed_by_a_shell() -> None:
    """Also when the interpreter flushes the streams at exit, there is no further error."""

    def run(redirection: str) -> Any:
        line = f'"{sys.executable}" -m twisted_kv.cli completion bash {redirection}'
        return subprocess.run(["/bin/sh", "-c", line], capture_output=True, text=True, timeout=120)

    ended = run(">&-")
    assert (ended.returncode, ended.stderr) == (1, "twisted-kv: standard output: it is closed\n")
    ended = run("<&- 2>&-")
    assert ended.returncode == 0 and ended.stdout


@pytest.mark.process
@pytest.mark.parametrize("errors", ["closed pipe", "/dev/full"])
def test_a_command_ends_if_nobody_can_read_its_errors(errors: str) -> None:
    """It did not stop its reactor, and ran for ever."""
    if errors == "closed pipe":
        reader, writer = os.pipe()
        os.close(reader)
    else:
        writer = os.open(errors, os.O_WRONLY)
    [port] = free_ports(1)
    line = [sys.executable, "-m", "twisted_kv.cli", "-c", f"tcp:127.0.0.1:{port}", "--timeout", "0.1", "put", "c", "d"]
    try:
        assert subprocess.run(line, stderr=writer, timeout=120, check=False).returncode == 4
    finally:
        os.close(writer)


OTHER_LOCALES = {
    "C": {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"},
    "ascii": {"PYTHONIOENCODING": "ascii"},
    "latin-1": {"PYTHONIOENCODING": "latin-1:strict"},
}


@pytest.mark.process
@pytest.mark.parametrize("locale", OTHER_LOCALES)
def test_arguments_and_output_are_utf8_in_every_locale(locale: str) -> None:
    """Otherwise ``put größe x`` would store another key, and JSON would be invalid."""
    program = """
import sys
from twisted_kv.cli import render, stdio
stdio.restart_in_utf8()
stdio.prepare_streams()
print("gr\\xf6\\xdfe")
render.write_json(sys.argv[1:])
"""
    environment = {**os.environ, **OTHER_LOCALES[locale]}
    line = [sys.executable, "-c", program, "größe", "東京"]
    ended = subprocess.run(line, env=environment, capture_output=True, timeout=120, check=True)
    printed, as_json = ended.stdout.decode("utf-8").splitlines()
    assert printed == "größe"
    assert json.loads(as_json) == ["größe", "東京"]


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("locale", OTHER_LOCALES)
def test_the_command_line_is_utf8_in_every_locale(locale: str) -> None:
    line = [sys.executable, "-m", "twisted_kv.cli", "größe"]
    environment = {**os.environ, **OTHER_LOCALES[locale]}
    ended = subprocess.run(line, env=environment, capture_output=True, timeout=120, check=False)
    assert ended.returncode == 2
    assert "No such command 'größe'" in ended.stderr.decode("utf-8")


@pytest.mark.process
def test_utf8_mode_can_be_switched_off() -> None:
    """Otherwise the command would restart itself forever."""
    line = [sys.executable, "-X", "utf8=0", "-m", "twisted_kv.cli", "nonsense"]
    ended = subprocess.run(
        line, env={**os.environ, **OTHER_LOCALES["C"]}, capture_output=True, timeout=120, check=False
    )
    assert ended.returncode == 2
