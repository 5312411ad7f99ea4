"""Start of ``twisted-kv``: only the given command is imported, and Ctrl-C is not a traceback."""

import signal
import subprocess
import sys

import pytest

from tests.cli.terminal import Terminal
from twisted_kv.cli.all_commands import cli
from twisted_kv.cli.command_groups import COMMANDS


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, start_new_session=True)


def test_the_table_lists_every_command_in_the_order_of_the_help() -> None:
    assert [name for names in COMMANDS.values() for name in names] == [*cli.commands]


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [["get", "--nonsense"], ["-c", "tcp:a:1", "put"]])
def test_only_the_given_command_is_imported(arguments: list[str]) -> None:
    program = """
import atexit, sys
from twisted_kv.cli import start
atexit.register(lambda: print(*[name for name in sys.modules if name.startswith("twisted_kv.cli.commands.")]))
start()
"""
    ended = run(program, *arguments)
    assert (ended.returncode, ended.stdout) == (2, "twisted_kv.cli.commands.data\n")


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments", [[], ["--help"], ["get", "--help"], ["nonsense"], ["--user", "get", "status", "-h"]]
)
def test_help_and_errors_know_all_commands(arguments: list[str]) -> None:
    program = "import sys; from twisted_kv.cli.main import *; import_commands(sys.argv[1:]); print(*cli.commands)"
    assert run(program, *arguments).stdout.split() == [name for names in COMMANDS.values() for name in names]


INTERRUPTED = """
import sys

class Interrupted:
    def find_spec(name, path, target=None):
        if name == "click":
            raise KeyboardInterrupt

sys.meta_path.insert(0, Interrupted)
from twisted_kv.cli import start
start()
"""


def test_an_interruption_during_the_imports() -> None:
    ended = run(INTERRUPTED, "get", "k")
    assert (ended.returncode, ended.stdout, ended.stderr) == (130, "", "")


def test_ctrl_c_in_a_terminal_ends_a_command_by_the_signal() -> None:
    """Otherwise a shell would continue the loop or script in which it runs."""
    with Terminal([sys.executable, "-c", INTERRUPTED, "get", "k"]) as terminal:
        assert terminal.process.wait() == -signal.SIGINT
