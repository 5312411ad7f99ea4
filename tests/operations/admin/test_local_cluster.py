import os
import signal
import socket
import sys
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, ensureDeferred

from tests.support.local_groups import LocalGroups
from twisted_kv.operations.admin import local_cluster as cluster
from twisted_kv.operations.admin.local_cluster import Child, free_ports, twistd


class Reactor:
    """Records the command lines, and starts nothing."""

    def __init__(self) -> None:
        self.commands: list[list[str]] = []

    def spawnProcess(self, child: Child, executable: str, command: list[str], **kwargs: Any) -> None:
        self.commands.append(command)
        child.running = False


def test_ports_are_distinct_and_free() -> None:
    ports = free_ports(20)
    assert len(set(ports)) == 20
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()


@pytest.mark.skipif(sys.platform != "linux", reason="as Linux gives out ports")
def test_a_free_port_is_not_chosen_for_another_program() -> None:
    """Otherwise another program could get it before the server listens."""
    [port] = free_ports(1)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", port))
    socket.create_server(("127.0.0.1", port)).close()


def test_the_command_lines_of_the_servers(tmp_path: Path) -> None:
    """Each server is a twistd process with its own options."""
    reactor = Reactor()
    cluster = LocalGroups(reactor, tmp_path)
    cluster.start_controllers(3)
    cluster.start_group(100, 3)
    assert len(reactor.commands) == 6
    first, fourth = reactor.commands[0], reactor.commands[3]
    start = first.index("kv-controller")
    assert first[:start] == [*twistd(), "--nodaemon", "--pidfile="]
    assert first.count("--peer") == 3
    assert f"1={cluster.controller_endpoints[0]}" in first
    assert fourth[fourth.index("kv-group") :][1:5] == ["--node", "1", "--data", str(tmp_path / "group-100-1")]
    assert fourth.count("--controller") == 3
    assert fourth[fourth.index("--gid") + 1] == "100"
    assert len(cluster.endpoints(100)) == 3
    assert not any("--consensus" in command for command in reactor.commands)


@pytest.mark.parametrize(("consensus", "kinds"), [("paxos", "paxos paxos paxos"), ("mixed", "paxos raft paxos")])
def test_clusters_with_paxos_or_both_algorithms(consensus: str, kinds: str, tmp_path: Path) -> None:
    reactor = Reactor()
    cluster = LocalGroups(reactor, tmp_path, consensus)
    cluster.start_controllers(1)
    cluster.start_group(100, 1)
    cluster.start_group(101, 1)
    found = ["paxos" if "paxos" in command else "raft" for command in reactor.commands]
    assert " ".join(found) == kinds


def test_every_command_line_can_be_parsed(tmp_path: Path) -> None:
    from twisted_kv.server.controller import Options as ControllerOptions
    from twisted_kv.server.group import Options as GroupOptions

    reactor = Reactor()
    cluster = LocalGroups(reactor, tmp_path)
    cluster.start_controllers(3)
    cluster.start_group(100, 3)
    for command in reactor.commands:
        options = ControllerOptions() if "kv-controller" in command else GroupOptions()
        options.parseOptions(command[command.index("--pidfile=") + 2 :])


def sleeper(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, program: str) -> tuple[LocalGroups, Child]:
    from twisted.internet import reactor

    monkeypatch.setattr(cluster, "twistd", lambda: [sys.executable, "-c", program])
    made = LocalGroups(reactor, tmp_path)
    child = Child("sleeper", "tcp:127.0.0.1:1", [])
    made.controllers = [child]
    made.spawn(child)
    return made, child


@pytest.mark.process
@pytest_twisted.ensureDeferred
async def test_stop_ends_the_process(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The process itself has ended."""
    made, child = sleeper(monkeypatch, tmp_path, "import signal; print('up', flush=True); signal.pause()")
    assert child.transport is not None
    pid = child.transport.pid
    await within_seconds(made.stop())
    assert not child.running
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    await made.stop()


@pytest.mark.process
@pytest_twisted.ensureDeferred
async def test_a_child_that_ignores_sigterm_is_killed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    program = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('deaf', flush=True); signal.pause()"
    made, child = sleeper(monkeypatch, tmp_path, program)
    await wait_for_output(tmp_path, "deaf")
    await within_seconds(made.stop(0.2))
    assert not child.running


@pytest.mark.process
@pytest_twisted.ensureDeferred
async def test_a_child_that_was_killed_can_be_started_again(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    made, child = sleeper(monkeypatch, tmp_path, "import signal; print('up', flush=True); signal.pause()")
    child.kill(signal.SIGKILL)
    await within_seconds(child.gone())
    assert child.status == -signal.SIGKILL
    child.kill(signal.SIGKILL)
    made.spawn(child)
    assert child.running
    await wait_for_output(tmp_path, "up")
    await within_seconds(made.stop())


async def wait_for_output(directory: Path, text: str) -> None:
    """Wait until the child has written this to its log."""
    from twisted.internet import reactor
    from twisted.internet.task import deferLater

    async def look() -> None:
        while text not in (directory / "sleeper.log").read_text():
            await deferLater(reactor, 0.01)

    await within_seconds(look())


def within_seconds(work: Any) -> Deferred[Any]:
    """Limit the time, so that no test waits forever."""
    from twisted.internet import reactor

    deferred = work if isinstance(work, Deferred) else ensureDeferred(work)
    return deferred.addTimeout(120, reactor)  # type: ignore[arg-type]
