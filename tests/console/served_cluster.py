"""A real cluster with --web on each server: one controller and two groups of three, on free ports."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from twisted_kv.admin.certs import HOSTS, Authority
from twisted_kv.admin.local_cluster import free_ports, twistd
from twisted_kv.transport.tls import Identity

TIMEOUT_SECONDS = 30.0
GIDS = (100, 200)


class Server:
    """One process, and its arguments."""

    def __init__(self, arguments: Sequence[str], endpoint: str, web: int) -> None:
        self.arguments = arguments
        self.endpoint = endpoint
        self.web = web
        self.process: subprocess.Popen[bytes] | None = None


class ServedCluster:
    """Servers by name: "controller", "100-1" …"""

    def __init__(self, directory: Path, shards: int = 24) -> None:
        self.directory = directory
        self.servers: dict[str, Server] = {}
        self.listed: dict[int, list[str]] = {}
        at, web = free_ports(2)
        self.controller = f"tcp:127.0.0.1:{at}"
        self._add(
            "controller",
            at,
            web,
            ["kv-controller", "--node", "1", "--peer", f"1={self.controller}", "--shards", str(shards)],
        )
        for gid in GIDS:
            ports = free_ports(6)
            peers = [word for node in (1, 2, 3) for word in ("--peer", f"{node}=tcp:127.0.0.1:{ports[node - 1]}")]
            for node in (1, 2, 3):
                options = ["kv-group", "--gid", str(gid), "--node", str(node), "--controller", self.controller, *peers]
                self._add(f"{gid}-{node}", ports[node - 1], ports[node + 2], options)
            self.listed[gid] = [f"tcp:127.0.0.1:{port}" for port in ports[:3]]

    def begin(self) -> None:
        """Start all servers; both groups join."""
        for name in self.servers:
            self.start(name)
        self.kv("join", *(f"{gid}={','.join(endpoints)}" for gid, endpoints in self.listed.items()), "--timeout", "30")

    def start(self, name: str) -> None:
        """Start a server, also after ``kill``."""
        server = self.servers[name]
        with open(self.directory / f"{name}.log", "ab") as log:
            command = [*twistd(), "-n", "--pidfile=", *server.arguments]
            server.process = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    def start_joining(self, gid: int, node: int, option: str = "--join") -> str:
        """Start a server that waits to be added to a group; return its endpoint."""
        at, web = free_ports(2)
        options = ["kv-group", "--gid", str(gid), "--node", str(node), "--controller", self.controller, option]
        self._add(f"{gid}-{node}", at, web, options)
        self.start(f"{gid}-{node}")
        return self.servers[f"{gid}-{node}"].endpoint

    def kill(self, name: str) -> None:
        """Kill a server."""
        process = self.servers[name].process
        assert process is not None
        os.kill(process.pid, signal.SIGKILL)
        process.wait()

    def end(self) -> None:
        """Kill all servers."""
        for name, server in self.servers.items():
            if server.process is not None and server.process.poll() is None:
                self.kill(name)

    def page(self, name: str = "controller") -> str:
        """Return the address of a server's console, once it answers."""
        address = f"http://127.0.0.1:{self.servers[name].web}/console/"
        wait_until(lambda: answers(f"{address}events"))
        return address

    def kv(self, *arguments: str, feed: str | None = None) -> str:
        """Run ``twisted-kv``; return its output."""
        command = [sys.executable, "-m", "twisted_kv.cli", "-c", self.controller, *arguments]
        return subprocess.run(command, input=feed, capture_output=True, text=True, timeout=60, check=True).stdout

    def load(self, count: int, size: int) -> None:
        """Write this number of values of this size."""
        value = "x" * size
        self.kv(
            "load",
            "-",
            "--timeout",
            "60",
            feed="".join(f'{{"key": "key {n}", "value": "{value}"}}\n' for n in range(count)),
        )

    def leader(self, gid: int) -> str:
        """Return the name of the server that leads a group."""
        report: dict[str, Any] = json.loads(self.kv("status", "--json"))
        [node] = [each["node"] for each in report["groups"][str(gid)] if each["role"] == "leader"]
        return f"{gid}-{node}"

    def _add(self, name: str, at: int, web: int, options: Sequence[str]) -> None:
        own = ["--data", name, "--listen", f"tcp:{at}:interface=127.0.0.1", "--web", f"tcp:{web}:interface=127.0.0.1"]
        self.servers[name] = Server([*options, *own], f"tcp:127.0.0.1:{at}", web)


class TlsNode:
    """A kv-node with TLS, an administrator with a certificate (alice) and one with a secret (root)."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        authority = Authority(directory, "prod", 1)
        for kind, name in (("node", "1"), ("admin", "alice")):
            authority.issue(Identity("prod", kind, name), HOSTS)
        self._at, web = free_ports(2)
        self.address = f"https://127.0.0.1:{web}/console/"
        own = [
            "--data",
            "d",
            "--listen",
            f"tcp:{self._at}:interface=127.0.0.1",
            "--web",
            f"tcp:{web}:interface=127.0.0.1",
        ]
        files = ["--tls-ca", "ca.pem", "--tls-cert", "node-1.pem", "--tls-key", "node-1.key"]
        self._command = [*twistd(), "-n", "--pidfile=", "kv-node", *own, *files]
        self._process: subprocess.Popen[bytes] | None = None
        self.secret = ""

    def begin(self) -> None:
        """Start it, and create the user."""
        with open(self.directory / "log", "ab") as log:
            self._process = subprocess.Popen(self._command, cwd=self.directory, stdout=log, stderr=log)
        self.secret = self.kv("user", "set", "root", "--admin", "--new-secret", "--timeout", "30").split()[-1]

    def end(self) -> None:
        """Kill it."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def kv(self, *arguments: str) -> str:
        """Run ``twisted-kv`` as alice."""
        files = ["--tls-ca", "ca.pem", "--tls-cert", "admin-alice.pem", "--tls-key", "admin-alice.key"]
        command = [sys.executable, "-m", "twisted_kv.cli", *arguments, "-c", f"tls:127.0.0.1:{self._at}", *files]
        ended = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=60, check=True)
        return ended.stdout

    def certificate(self) -> dict[str, str]:
        """Return the certificate of alice for playwright."""
        stem = str(self.directory / "admin-alice")
        return {"origin": self.address.removesuffix("/console/"), "certPath": f"{stem}.pem", "keyPath": f"{stem}.key"}

    def log(self) -> str:
        """Return its log."""
        return (self.directory / "log").read_text()


def answers(address: str) -> bool:
    """Return whether a HEAD request succeeds."""
    try:
        with urllib.request.urlopen(urllib.request.Request(address, method="HEAD"), timeout=5):
            return True
    except OSError:
        return False


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait for a condition."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)
