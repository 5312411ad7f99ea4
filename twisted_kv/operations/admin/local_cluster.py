"""Starts and stops a cluster of twistd processes on loopback, for the demo."""

import os
import secrets
import shutil
import signal
import socket
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from twisted_kv.errors import CommandRefused

STOP_SECONDS: Final = 10.0
MIXED = "mixed"
HOST_PORTS: Final = 10
"""The ports that are left free for one host and its servers."""
UNUSED_PORTS = range(20_000, 32_000, HOST_PORTS)
"""Below the ports that the kernel chooses for connections."""


@dataclass(eq=False)
class Child(ProcessProtocol):
    """A server that runs as a twistd process, and can be started again.

    Attributes:
        name: the server's name, which is also used for its data directory and its log file.
        endpoint: its client endpoint.
        status: the exit status of the last process that ended, or None if none has. If a signal killed the process,
            this is the negated signal number.
    """

    name: str
    endpoint: str
    arguments: Sequence[str]
    running: bool = False
    status: int | None = None
    ended: list[Deferred[None]] = field(default_factory=list)

    def processEnded(self, reason: Failure) -> None:
        self.running = False
        ending: Any = reason.value
        self.status = ending.exitCode if ending.signal is None else -ending.signal
        waiting, self.ended = self.ended, []
        for done in waiting:
            done.callback(None)

    def gone(self) -> Deferred[None]:
        """Return a Deferred that fires when the process has ended."""
        done: Deferred[None] = Deferred()
        if self.running:
            self.ended.append(done)
        else:
            done.callback(None)
        return done

    def kill(self, signum: int) -> None:
        """Send a signal to the process, if it runs."""
        if self.running and self.transport is not None:
            os.kill(self.transport.pid, signum)


class LocalCluster:
    """Runs servers on free loopback ports, with their data and logs in ``directory``."""

    def __init__(self, reactor: Any, directory: Path) -> None:
        self._reactor = reactor
        self.directory = directory
        self.hosts: list[Child] = []
        self._started: dict[Child, None] = {}

    def start_host(self, *options: str) -> Child:
        """Start another kv-host without TLS. It waits for a cluster unless the options contain a token."""
        name, port = f"host-{len(self.hosts) + 1}", _free_port_range([host.endpoint for host in self.hosts])
        arguments = ["kv-host", "--data", str(self.directory / name), "--port", str(port), "--insecure", *options]
        self.hosts.append(Child(name, f"tcp:127.0.0.1:{port}", arguments))
        self.spawn(self.hosts[-1])
        return self.hosts[-1]

    def start_node(self, name: str) -> Child:
        """Start a kv-node with the directory of this name."""
        [port] = free_ports(1)
        arguments = ["kv-node", "--data", str(self.directory / name), "--listen", f"tcp:{port}:interface=127.0.0.1"]
        self.spawn(node := Child(name, f"tcp:127.0.0.1:{port}", arguments))
        return node

    def spawn(self, child: Child) -> None:
        """Start a server, or start it again."""
        with open(self.directory / f"{child.name}.log", "ab") as log, open(os.devnull, "rb") as nothing:
            command = [*twistd(), "--nodaemon", "--pidfile=", *child.arguments]
            fds = {0: nothing.fileno(), 1: log.fileno(), 2: log.fileno()}
            child.running, self._started[child] = True, None
            self._reactor.spawnProcess(child, command[0], command, env=dict(os.environ), childFDs=fds)

    async def stop(self, seconds: float = STOP_SECONDS) -> None:
        """Stop all servers with SIGTERM, and with SIGKILL after ``seconds``."""
        children = [*self._started]
        for child in children:
            child.kill(signal.SIGTERM)

        def kill_all() -> None:
            for child in children:
                child.kill(signal.SIGKILL)

        late = self._reactor.callLater(seconds, kill_all)
        await DeferredList([child.gone() for child in children])
        if late.active():
            late.cancel()


def free_ports(count: int) -> list[int]:
    """Return free loopback ports, which the kernel will not assign to another program for the next minute."""
    listening = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    try:
        for each in listening:
            _leave_in_time_wait(each)
        return [each.getsockname()[1] for each in listening]
    finally:
        for each in listening:
            each.close()


def _free_port_range(taken: Sequence[str]) -> int:
    """Find HOST_PORTS consecutive free loopback ports, and return the first.

    Ranges that start at one of the ``taken`` endpoints are skipped, because those hosts may not be listening yet.
    """
    for first in secrets.SystemRandom().sample(UNUSED_PORTS, len(UNUSED_PORTS)):
        with suppress(OSError):
            for port in range(first, first + HOST_PORTS):
                socket.create_server(("127.0.0.1", port)).close()
            if f"tcp:127.0.0.1:{first}" not in taken:
                return first
    raise CommandRefused(f"no {HOST_PORTS} ports in a row are free on 127.0.0.1")


def _leave_in_time_wait(listening: socket.socket) -> None:
    """Leave the port in TIME_WAIT, so that only a program that asks for it by number gets it.

    The side that closes a connection first stays in this state for a minute.
    """
    with socket.create_connection(listening.getsockname()) as caller:
        listening.accept()[0].close()
        caller.recv(1)


def twistd() -> list[str]:
    """Return the command that runs twistd with this interpreter."""
    beside = shutil.which("twistd", path=str(Path(sys.executable).parent))
    return [beside] if beside else [sys.executable, "-c", "from twisted.scripts.twistd import run; run()"]
