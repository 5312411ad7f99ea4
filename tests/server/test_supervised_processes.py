"""Real twistd processes under a supervisor that acts like systemd: it gets notifications, and passes sockets."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.real_processes import Ended, run_kv, server_command
from twisted_kv.operations.admin.local_cluster import free_ports

pytestmark = pytest.mark.process

TIMEOUT_SECONDS = 120.0
ACTIVATE = shutil.which("systemd-socket-activate")


PASS_SOCKET = """
import os, sys
os.dup2(int(sys.argv[1]), 3)
os.environ |= {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": "1", "LISTEN_FDNAMES": "kv"}
os.execv(sys.argv[2], sys.argv[2:])
"""
"""Like systemd: the first socket has the number 3, and LISTEN_PID names the process."""


class Supervisor:
    """Starts servers and receives their notifications; kills them at the end."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notifications.settimeout(TIMEOUT_SECONDS)
        self.notifications.bind(str(directory / "n"))
        self.processes: list[subprocess.Popen[str]] = []

    def start(self, command: list[str], **variables: str) -> subprocess.Popen[str]:
        environment = {**os.environ, "NOTIFY_SOCKET": str(self.directory / "n"), **variables}
        process = subprocess.Popen(
            command,
            cwd=self.directory,
            env=environment,
            close_fds=False,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.processes.append(process)
        return process

    def wait_for(self, wanted: Callable[[str], bool]) -> list[str]:
        """Return the notifications up to one with the wanted line."""
        output: list[str] = []
        while not output or not any(map(wanted, output[-1].split("\n"))):
            output.append(self.notifications.recv(4096).decode())
        return output

    def close(self) -> None:
        for process in self.processes:
            if process.poll() is None:
                process.kill()
            process.communicate()
        self.notifications.close()


@pytest.fixture
def supervisor() -> Iterator[Supervisor]:
    with TemporaryDirectory(prefix="kv-") as folder:
        made = Supervisor(Path(folder))
        yield made
        made.close()


def node_with_socket(bound: socket.socket, listen: str) -> list[str]:
    """Return the command of a kv-node that inherits this socket."""
    bound.set_inheritable(True)
    node = server_command("kv-node", "--data", "d", "--listen", listen)
    return [sys.executable, "-c", PASS_SOCKET, str(bound.fileno()), *node]


def kv(endpoint: str, *arguments: str) -> Ended:
    return run_kv("-c", endpoint, "--timeout", 60, *arguments)


@pytest.mark.long
def test_a_server_notifies_its_supervisor_and_uses_the_inherited_socket(supervisor: Supervisor) -> None:
    """READY=1, the status, the watchdog and the end; the socket is inherited as systemd does it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        bound.listen(16)
        port = bound.getsockname()[1]
        process = supervisor.start(node_with_socket(bound, "systemd:domain=INET:name=kv"), WATCHDOG_USEC="400000")
        assert supervisor.wait_for(lambda line: line == "READY=1")[0].startswith("READY=1\nSTATUS=controller node 1: ")
    assert kv(f"tcp:127.0.0.1:{port}", "put", "k", "v") == (0, "", "")
    output = supervisor.wait_for(lambda line: line.startswith("STATUS=") and line.count(": leader in term") == 2)
    assert "group 1 node 1: leader in term 1" in output[-1]
    supervisor.wait_for(lambda line: line == "WATCHDOG=1")
    process.send_signal(signal.SIGTERM)
    supervisor.wait_for(lambda line: line == "STOPPING=1")
    assert process.communicate(timeout=TIMEOUT_SECONDS)[1] == ""
    assert process.returncode == -signal.SIGTERM


@pytest.mark.long
@pytest.mark.skipif(ACTIVATE is None, reason="needs systemd-socket-activate; the other tests imitate it")
def test_systemd_passes_the_socket(supervisor: Supervisor) -> None:
    """The first connection starts the server, and waits for it."""
    assert ACTIVATE is not None
    port = free_ports(1)[0]
    activate = [ACTIVATE, f"--listen=127.0.0.1:{port}", "--fdname=kv", "--setenv=NOTIFY_SOCKET"]
    node = server_command("kv-node", "--data", "d", "--listen", "systemd:domain=INET:index=0")
    supervisor.start([*activate, *node])
    assert kv(f"tcp:127.0.0.1:{port}", "put", "k", "v") == (0, "", "")
    assert supervisor.wait_for(lambda line: line == "READY=1")


def test_a_missing_socket_is_reported_in_one_line(supervisor: Supervisor) -> None:
    process = supervisor.start(server_command("kv-node", "--data", "d", "--listen", "systemd:domain=INET:name=kv"))
    _, output = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 1
    assert output.startswith("kv-node: --listen: bad endpoint 'systemd:domain=INET:name=kv'")
    assert output.count("\n") == 1


def test_an_inherited_socket_beyond_loopback_is_refused(supervisor: Supervisor) -> None:
    """It makes no difference that another process has bound it."""
    with socket.socket() as bound:
        bound.bind(("0.0.0.0", 0))
        bound.listen(1)
        process = supervisor.start(node_with_socket(bound, "systemd:domain=INET:index=0"))
        _, output = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == 1
    assert "--insecure" in output
    assert output.count("\n") == 1
