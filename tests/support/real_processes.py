"""Runs servers and the command ``twisted-kv`` as real processes, for tests that block.

``real_hosts.py`` adds clusters of hosts. Tests that run on the reactor use ``process_harness.py``.
"""

import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from twisted_kv.operations.admin.local_cluster import free_ports, twistd

LIMIT_SECONDS = 300.0
"""Only a bug takes so long, even on a slow machine."""
COMMAND = (sys.executable, "-m", "twisted_kv.cli")


class Ended(NamedTuple):
    """The exit status of a command, and what it has printed."""

    status: int
    output: str
    errors: str


def run_kv(*arguments, status=None, **options) -> Ended:
    """Run ``twisted-kv``.

    Args:
        status: the exit status that it must have; None: any.
        options: for ``subprocess.run``.
    """
    command = [*COMMAND, *map(str, arguments)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False, **options)
    assert status in (None, ended.returncode), (arguments, ended.returncode, ended.stdout, ended.stderr)
    return Ended(ended.returncode, ended.stdout, ended.stderr)


def server_command(*arguments) -> list[str]:
    """Return the command that runs a service in the foreground."""
    return [*twistd(), "--nodaemon", "--pidfile=", *map(str, arguments)]


def start_error(directory, *arguments) -> str:
    """Run a server that must fail to start; return its only line of error output."""
    command = server_command(*arguments)
    ended = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=LIMIT_SECONDS, check=False)
    assert ended.returncode == 1, (arguments, ended.returncode, ended.stderr)
    assert "Traceback" not in ended.stdout + ended.stderr
    assert ended.stderr.count("\n") == 1, ended.stderr
    return ended.stderr.strip()


def wait_until(is_done, what, poll_seconds=0.05):
    """Return the first true result of ``is_done``."""
    deadline = time.monotonic() + LIMIT_SECONDS
    while not (result := is_done()):
        assert time.monotonic() < deadline, f"after {LIMIT_SECONDS} s, still not: {what}"
        time.sleep(poll_seconds)
    return result


class RealServers:
    """Servers that run in one directory, each with a name and a log file. They are killed when the ``with`` block ends.

    Attributes:
        processes: name → process, until it is ended by ``kill``.
    """

    def __init__(self, path):
        self.path = Path(path).absolute()
        self.processes = {}

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        self.kill(*self.processes)
        for log in sorted(self.path.glob("*.log")) if kind else ():
            sys.stdout.write(f"== {log.name}\n{log.read_text()[-6000:]}\n")

    def log_file(self, name):
        return self.path / f"{name}.log"

    def log(self, name):
        """Return the output of all processes that had this name."""
        return self.log_file(name).read_text()

    def spawn(self, name, *arguments):
        """Start twistd with a service and its options; return the process."""
        return self.spawn_command(name, server_command(*arguments))

    def spawn_command(self, name, command):
        """Start a whole command, for example from the manual; return the process."""
        with open(self.log_file(name), "ab") as log:
            process = subprocess.Popen(command, cwd=self.path, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes[name] = process
        return process

    def start_node(self, *options, name="node", port=None):
        """Start a kv-node without TLS, whose directory has its name. Return its endpoint before it listens."""
        port = port or free_ports(1)[0]
        self.spawn(name, "kv-node", "--data", name, "--listen", f"tcp:{port}:interface=127.0.0.1", *options)
        return f"tcp:127.0.0.1:{port}"

    def kill(self, *names, signum=signal.SIGKILL):
        """Send a signal to servers, and wait until they have ended."""
        ended = [self.processes.pop(name) for name in names]
        for process in ended:
            process.send_signal(signum)
        for process in ended:
            process.wait(LIMIT_SECONDS)
