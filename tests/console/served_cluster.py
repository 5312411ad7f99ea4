"""A real cluster with --web on each server: one controller and two groups of three, on free ports."""

import json
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.real_processes import RealServers, run_kv, wait_until
from twisted_kv.operations.admin.certs import HOSTS, Authority
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.transport.tls import Identity

GIDS = (100, 200)


class Server(NamedTuple):
    """The arguments and the ports of a server."""

    arguments: Sequence[str]
    endpoint: str
    web: int


class ServedCluster(RealServers):
    """Servers by name: "controller", "100-1" …"""

    def __init__(self, directory: Path, shards: int = 24) -> None:
        super().__init__(directory)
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
        self.spawn(name, *self.servers[name].arguments)

    def start_joining(self, gid: int, node: int, option: str = "--join") -> str:
        """Start a server that waits to be added to a group; return its endpoint."""
        at, web = free_ports(2)
        options = ["kv-group", "--gid", str(gid), "--node", str(node), "--controller", self.controller, option]
        self._add(f"{gid}-{node}", at, web, options)
        self.start(f"{gid}-{node}")
        return self.servers[f"{gid}-{node}"].endpoint

    def page(self, name: str = "controller") -> str:
        """Return the address of a server's console, once it answers."""
        address = f"http://127.0.0.1:{self.servers[name].web}/console/"
        wait_until(lambda: answers(f"{address}events"), "the console answers")
        return address

    def kv(self, *arguments: str, feed: str | None = None) -> str:
        """Run ``twisted-kv``; return its output."""
        return run_kv("-c", self.controller, *arguments, input=feed, status=0).output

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


class TlsNode(RealServers):
    """A kv-node with TLS, an administrator with a certificate (alice) and one with a secret (root)."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        authority = Authority(directory, "prod", 1)
        for kind, name in (("node", "1"), ("admin", "alice")):
            authority.issue(Identity("prod", kind, name), HOSTS)
        self._at, self._web = free_ports(2)
        self.address = f"https://127.0.0.1:{self._web}/console/"
        self.secret = ""

    def begin(self) -> None:
        """Start it, and create the user."""
        files = ["--tls-ca", "ca.pem", "--tls-cert", "node-1.pem", "--tls-key", "node-1.key"]
        self.start_node("--web", f"tcp:{self._web}:interface=127.0.0.1", *files, port=self._at)
        self.secret = self.kv("user", "set", "root", "--admin", "--new-secret", "--timeout", "30").split()[-1]

    def kv(self, *arguments: str) -> str:
        """Run ``twisted-kv`` as alice."""
        files = ["--tls-ca", "ca.pem", "--tls-cert", "admin-alice.pem", "--tls-key", "admin-alice.key"]
        return run_kv("-c", f"tls:127.0.0.1:{self._at}", *files, *arguments, cwd=self.path, status=0).output

    def certificate(self) -> dict[str, str]:
        """Return the certificate of alice for playwright."""
        stem = str(self.path / "admin-alice")
        return {"origin": self.address.removesuffix("/console/"), "certPath": f"{stem}.pem", "keyPath": f"{stem}.key"}


def answers(address: str) -> bool:
    """Return whether a HEAD request succeeds."""
    try:
        with urllib.request.urlopen(urllib.request.Request(address, method="HEAD"), timeout=5):
            return True
    except OSError:
        return False
