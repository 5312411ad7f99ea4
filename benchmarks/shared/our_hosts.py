"""A cluster of hosts with TLS, each at its own address of loopback."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from typing import Any, Final

from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.trees import OWN, Tree
from twisted_kv.admin.local_cluster import free_ports, twistd

COMMAND_SECONDS: Final = 180.0


class Hosts:
    """Starts hosts, founds their cluster, and waits until all servers are in place.

    Args:
        places: of each host.
        settings: options of ``host init``.

    Attributes:
        names: of the processes.
        data: the directory of the first host.

    Raises:
        Failed: a host or a command has failed.
    """

    def __init__(
        self, workspace: Workspace, count: int, places: int, settings: Sequence[str] = (), tree: Tree = OWN
    ) -> None:
        self.names = tuple(f"{tree.prefix}host-{number + 1}" for number in range(count))
        self.data = str(workspace.servers / self.names[0])
        self._tree = tree
        # Hosts use their default ports, so each cluster needs other addresses. A reserved port makes them unique.
        network = "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
        joining: list[str] = []
        for number, name in enumerate(self.names, 1):
            own = [f"--data={workspace.servers / name}", f"--address={network}.{number}", f"--servers={places}"]
            workspace.children.start(name, tree.command(*twistd(), "-n", "--pidfile=", "kv-host", *own, *joining))
            joining = joining or [f"--join={self.run('host', 'init', *settings)['token']}"]
        self.run("host", "list", f"--hosts={count}")

    def run(self, *words: str) -> Any:
        """Run ``twisted-kv`` as an administrator, and return its output. Raises Failed."""
        command = python("twisted_kv.cli", f"--data={self.data}", f"--timeout={TIMEOUT_SECONDS:g}", "--json", *words)
        result = subprocess.run(
            self._tree.command(*command), capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        )
        if result.returncode != 0:
            raise Failed(f"twisted-kv {words[0]}: {result.stderr.strip()}")
        return json.loads(result.stdout)

    def add_user(self) -> str:
        """Add a user who may read and write all keys. Return the setting of the environment for its programs."""
        file = f"{self.data}-user.toml"
        self.run("user", "set", "application", "--reads=", "--writes=", f"--out={file}")
        return f"TWISTED_KV_CREDENTIALS={file}"
