"""A kv-node, or a cluster of any size, on loopback, each server in its own process."""

import json
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgspec

import twisted
import twisted_kv
from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.trees import OWN, Tree
from twisted_kv._version import __version__, is_compiled
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

REPLICAS: Final = 3


def version() -> str:
    """Return the versions of twisted-kv and its dependencies."""
    where = Path(twisted_kv.__file__).resolve().parent.parent
    describe = ["git", f"--git-dir={where / '.git'}", f"--work-tree={where}", "describe", "--always", "--dirty"]
    revision = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()
    build = ("compiled" if is_compiled() else "pure Python") + (f", {revision}" if revision else "")
    return f"{__version__} ({build}), Twisted {twisted.__version__}, msgspec {msgspec.__version__}"


def start_kv_node(children: Children, directory: Path, *options: str, tree: Tree = OWN) -> tuple[str, str]:
    """Start a kv-node, without waiting for it. Return the name of its process, and its endpoint. Raises Failed."""
    name, [port] = f"{tree.prefix}node", free_ports(1)
    own = [f"--data={directory / name}", f"--listen=tcp:{port}:interface=127.0.0.1"]
    children.start(name, tree.command(*twistd(), "--nodaemon", "--pidfile=", "kv-node", *own, *options))
    return name, f"tcp:127.0.0.1:{port}"


class Cluster:
    """A cluster with default settings.

    Args:
        gids: its groups, with ``replicas`` servers each.
        controllers: number of controllers.
        consensus: of all servers.
        tree: the version of the servers and of the commands.
    """

    def __init__(
        self,
        gids: Sequence[int],
        controllers: int = 1,
        replicas: int = REPLICAS,
        consensus: str = "raft",
        tree: Tree = OWN,
    ) -> None:
        self._tree = tree
        self._consensus_option = f"--consensus={consensus}"
        self._controllers = free_ports(controllers)
        ports = iter(free_ports(len(gids) * replicas))
        self._groups = {gid: [next(ports) for _ in range(replicas)] for gid in gids}

    def commands(self, directory: Path) -> dict[str, list[str]]:
        """Return name of a process → its command. With the same directory, a server continues with its data."""
        commands = _commands(
            f"{self._tree.prefix}controller", ["kv-controller", self._consensus_option], self._controllers, directory
        )
        connect_options = [f"--controller={endpoint}" for endpoint in self.endpoints()]
        for gid, ports in self._groups.items():
            commands |= _commands(
                self._group_name(gid),
                ["kv-group", f"--gid={gid}", self._consensus_option, *connect_options],
                ports,
                directory,
            )
        return {name: self._tree.command(*words) for name, words in commands.items()}

    def start(self, children: Children, directory: Path) -> None:
        """Start all servers, without waiting for them.

        Raises:
            Failed: a process could not be started.
        """
        directory.mkdir(exist_ok=True)
        for name, command in self.commands(directory).items():
            children.start(name, command)

    def endpoints(self) -> tuple[str, ...]:
        """Return the endpoints of the controllers."""
        return tuple(f"tcp:127.0.0.1:{port}" for port in self._controllers)

    def servers(self, gid: int) -> tuple[str, ...]:
        """Return the endpoints of a group's servers, by node number."""
        return tuple(f"tcp:127.0.0.1:{port}" for port in self._groups[gid])

    def members(self, gid: int) -> tuple[str, ...]:
        """Return the process names of a group's servers, by node number."""
        return tuple(_process(self._group_name(gid), node) for node, _ in enumerate(self._groups[gid], 1))

    def join(self, gids: Sequence[int]) -> None:
        """Join groups in one configuration; waits for their servers."""
        groups = [f"{gid}={','.join(self.servers(gid))}" for gid in gids]
        self.run_command("join", *groups)

    def run_command(self, *words: str) -> str:
        """Run ``twisted-kv``; return its output.

        Raises:
            Failed: the exit status is not 0.
        """
        connect_options = [word for endpoint in self.endpoints() for word in ("-c", endpoint)]
        command = self._tree.command(
            *python("twisted_kv.cli", *connect_options, f"--timeout={TIMEOUT_SECONDS:g}", "--json", *words)
        )
        result = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS, check=False)
        if result.returncode != 0:
            raise Failed(f"twisted-kv {words[0]}: {result.stderr.strip()}")
        return result.stdout

    def status(self) -> Any:
        """Return the output of ``twisted-kv --json status``."""
        return json.loads(self.run_command("status"))

    def leader(self, gid: int) -> str:
        """Return the process name of a group's leader. Waits while the group is degraded.

        Raises:
            Failed: there is none.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while gid in (report := self.status()).get("alone", ()):
            if time.monotonic() > deadline:
                raise Failed(f"group {gid} is still degraded")
        for member in report["groups"][str(gid)]:
            if member["role"] == "leader":
                return _process(self._group_name(gid), member["node"])
        raise Failed(f"no member of group {gid} leads")

    def _group_name(self, gid: int) -> str:
        return f"{self._tree.prefix}group-{gid}"


def _commands(name: str, service: list[str], ports: Sequence[int], directory: Path) -> dict[str, list[str]]:
    peers = [f"--peer={node}=tcp:127.0.0.1:{port}" for node, port in enumerate(ports, 1)]
    return {
        _process(name, node): [
            *[*twistd(), "--nodaemon", "--pidfile=", *service, f"--node={node}", *peers],
            *[f"--data={directory / _process(name, node)}", f"--listen=tcp:{port}:interface=127.0.0.1"],
        ]
        for node, port in enumerate(ports, 1)
    }


def _process(name: str, node: int) -> str:
    """Return the name of a server's process, which is also that of its directory."""
    return f"{name}-{node}"
