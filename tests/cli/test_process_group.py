"""The process group of a program that runs under a lock, without the lock."""

import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.cli.terminal import CTRL_C, Terminal
from twisted_kv.cli import process_group
from twisted_kv.cli.process_group import REQUEST


class Requests:
    """The pipe from which a process group gets its requests."""

    def __init__(self) -> None:
        self.read_end, self._write_end = os.pipe()

    def send(self, signum: int, seconds: float = 0.0) -> None:
        os.write(self._write_end, REQUEST.pack(signum, seconds))

    def close(self) -> None:
        """Let no more follow, as after the death of twisted-kv."""
        for end in (self.read_end, self._write_end):
            with suppress(OSError):  # it is closed already
                os.close(end)

    def command(self, *program: str, ignored: str = "") -> list[str]:
        """Return the command that runs a program in a process group, once."""
        os.write(self._write_end, process_group.encode_command(program[0], program))
        script = [sys.executable, process_group.__file__, ignored]
        return ["/bin/sh", "-c", f"exec {shlex.join(script)} 3</dev/fd/{self.read_end} 4>/dev/null"]

    def start(self, *program: str, ignored: str = "") -> subprocess.Popen[str]:
        """Start a program, whose output is a pipe."""
        command = self.command(*program, ignored=ignored)
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, pass_fds=[self.read_end])

    def run(self, *program: str, ignored: str = "") -> tuple[int, str]:
        """Run a program; return its exit status, and what it has printed."""
        with self.start(*program, ignored=ignored) as process:
            printed, _ = process.communicate()
        return process.returncode, printed


@pytest.fixture
def requests() -> Iterator[Requests]:
    requests = Requests()
    yield requests
    requests.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "ended"),
    [("exit 7", (7, "")), ("kill -KILL $$", (137, "")), ("(sleep 0.1; echo ended) & exit 3", (3, "ended\n"))],
)
def test_the_exit_status_is_that_of_the_program(requests: Requests, script: str, ended: tuple[int, str]) -> None:
    assert requests.run("/bin/sh", "-c", script) == ended


def test_all_processes_of_the_group_get_a_signal(requests: Requests) -> None:
    # No long sleep: a signal between the fork and the start of a program is lost in shells with a trap.
    child = 'trap "echo child; exit" TERM; echo; while :; do sleep 0.01; done'
    with requests.start("/bin/sh", "-c", f"trap 'echo shell; exit 4' TERM; sh -c '{child}'") as process:
        assert process.stdout is not None and process.stdout.readline() == "\n"
        requests.send(signal.SIGTERM)
        assert sorted(process.stdout.read().split()) == ["child", "shell"]
    assert process.returncode == 4


def test_the_group_is_killed_when_no_more_requests_can_follow(requests: Requests) -> None:
    with requests.start("/bin/sh", "-c", "trap '' TERM; echo; sleep 60; sleep 60") as process:
        assert process.stdout is not None and process.stdout.readline() == "\n"
        requests.close()
        assert process.stdout.read() == "", "the pipe is open as long as a process of the group runs"
    assert process.returncode == 128 + signal.SIGKILL


def test_a_program_is_killed_when_its_time_is_over(requests: Requests) -> None:
    """Then twisted-kv is suspended, and cannot renew the lock."""
    with requests.start("/bin/sh", "-c", "sleep 600; echo not reached") as process:
        requests.send(0, 0.01)
        assert process.stdout is not None and process.stdout.read() == ""
    assert process.returncode == 128 + signal.SIGKILL


def test_its_command_line_does_not_contain_the_command(requests: Requests) -> None:
    """``pkill -9 -f COMMAND`` would kill it before it can end the group."""
    status, printed = requests.run("/bin/sh", "-c", "ps -ww -o args= -p $PPID; : backup")
    assert status == 0 and "process_group" in printed and "backup" not in printed


def test_a_daemon_does_not_inherit_the_requests(requests: Requests) -> None:
    """It has left the group, and the open pipe would keep the lock."""
    for descriptor in (process_group.REQUESTS_FD, process_group.GROUP_FD):
        assert requests.run("/bin/sh", "-c", f"(: >&{descriptor}) 2>/dev/null")[0] != 0


def test_a_script_whose_first_line_names_no_shell(requests: Requests, tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text("echo $1; exit 5")
    script.chmod(0o755)
    assert requests.run(str(script), "hello") == (5, "hello\n")


def test_nohup_protects_the_program(requests: Requests) -> None:
    hang_up = ("/bin/sh", "-c", "kill -HUP $$; echo alive")
    assert requests.run(*hang_up) == (128 + signal.SIGHUP, "")
    assert requests.run(*hang_up, ignored=f"{signal.SIGHUP:d}") == (0, "alive\n")


def in_terminal(requests: Requests, script: str) -> Terminal:
    return Terminal(["/bin/sh", "-c", script], [requests.read_end])


@pytest.mark.parametrize("pipe", ["", " | cat"])
def test_a_program_can_read_from_the_terminal(requests: Requests, pipe: str) -> None:
    group = shlex.join(requests.command("/bin/sh", "-c", "read text; echo got $text"))
    with in_terminal(requests, group + pipe) as terminal:
        terminal.type(b"hello\n")
        terminal.wait_for(b"got hello")


def test_the_reader_of_its_output_keeps_the_terminal(requests: Requests) -> None:
    """Such as less. Without the terminal it would be suspended."""
    group = shlex.join(requests.command("/bin/sh", "-c", "echo begun; exec sleep 600"))
    reader = "read begun; echo $begun; read text </dev/tty; echo got $text"
    with in_terminal(requests, f"{group} | ({reader})") as terminal:
        terminal.wait_for(b"begun")
        terminal.type(b"hello\n")
        terminal.wait_for(b"got hello")


def test_ctrl_c_also_ends_the_script_that_waits_for_the_program(requests: Requests) -> None:
    group = shlex.join(requests.command("/bin/sh", "-c", "echo begun; exec sleep 600"))
    with in_terminal(requests, f"trap 'echo interrupted' INT; {group}") as terminal:
        terminal.wait_for(b"begun")
        terminal.type(CTRL_C)
        terminal.wait_for(b"interrupted")


@pytest.mark.parametrize("pipe", ["", " | cat"])
def test_ctrl_c_ends_what_a_shell_has_started_in_the_background(requests: Requests, pipe: str) -> None:
    """It ignores SIGINT, and would keep the lock."""
    group = shlex.join(requests.command("/bin/sh", "-c", "sleep 600 & echo begun; wait"))
    with in_terminal(requests, f"trap 'echo interrupted' INT; {group}{pipe}; echo ended") as terminal:
        terminal.wait_for(b"begun")
        terminal.type(CTRL_C)
        if pipe:
            requests.send(signal.SIGINT)  # by twisted-kv, which gets it from the terminal
        terminal.wait_for(b"ended")


def test_ctrl_z_does_not_suspend_the_program(requests: Requests) -> None:
    """It would keep the lock."""
    group = shlex.join(requests.command("/bin/sh", "-c", "echo begun; read text; echo got $text"))
    with in_terminal(requests, group) as terminal:
        terminal.wait_for(b"begun")
        terminal.type(b"\x1a")
        terminal.type(b"hello\n")
        terminal.wait_for(b"got hello")
