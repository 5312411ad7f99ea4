"""A cluster of hosts with TLS, each at its own address of loopback."""

import json
import subprocess
import time
from collections.abc import Sequence
from typing import Any, Final

from benchmarks.peers.measured_system import python
from benchmarks.shared.child_processes import Failed
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.trees import OWN, Tree
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

COMMAND_SECONDS: Final = 900.0
PROBE_SECONDS: Final = 1.0


class Hosts:
    """Starts hosts, founds their cluster, and waits until all servers are in place.

    Args:
        places: of each host.
        settings: options of ``host init``.
        redis_port: of the first host; 0: it has none.
        etcd_port: of all hosts; 0: they have none.

    Attributes:
        commands: the name of each process → its command.
        data, address: of the first host.

    Raises:
        Failed: a host or a command has failed.
    """

    def __init__(
        self,
        workspace: Workspace,
        count: int,
        places: int,
        settings: Sequence[str] = (),
        tree: Tree = OWN,
        redis_port: int = 0,
        etcd_port: int = 0,
    ) -> None:
        self.commands: dict[str, list[str]] = {}
        self.data = str(workspace.servers / f"{tree.prefix}host-1")
        self._workspace, self._places, self._tree, self._etcd_port = workspace, places, tree, etcd_port
        # Hosts use their default ports, so each cluster needs other addresses. A reserved port makes them unique.
        self._network = "127.{}.{}".format(*divmod(free_ports(1)[0], 256))
        self.address = f"{self._network}.1"
        self._options = [f"--redis=tcp:{redis_port}:interface={self.address}"] if redis_port else []
        self.add(1)
        self._options = [f"--join={self.run('host', 'init', *settings)['token']}"]
        self.add(count - 1)
        self.wait()

    @property
    def names(self) -> tuple[str, ...]:
        """Of the processes."""
        return tuple(self.commands)

    @property
    def addresses(self) -> dict[str, str]:
        """The address of each host → the name of its process."""
        return {f"{self._network}.{number}": name for number, name in enumerate(self.commands, 1)}

    def add(self, count: int) -> None:
        """Start further hosts."""
        for number in range(len(self.names) + 1, len(self.names) + count + 1):
            name, address = f"{self._tree.prefix}host-{number}", f"{self._network}.{number}"
            own = [f"--data={self._workspace.servers / name}", f"--address={address}"]
            own += [f"--etcd=tcp:{self._etcd_port}:interface={address}"] if self._etcd_port else []
            words = [*twistd(), "-n", "--pidfile=", "kv-host", *own, f"--servers={self._places}", *self._options]
            self.commands[name] = self._tree.command(*words)
            self._workspace.children.start(name, self.commands[name])

    def wait(self) -> None:
        """Wait until the servers and shards of all hosts are in place."""
        self.run("host", "list", f"--hosts={len(self.names)}")

    def wait_until_serving(self, name: str) -> None:
        """Wait until all servers of a host have caught up. Raises Failed."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                self.run("probe", "--serving", host=name)
                return
            except Failed:
                if time.monotonic() > deadline:
                    raise
            time.sleep(PROBE_SECONDS)

    def run(self, *words: str, host: str = "") -> Any:
        """Run ``twisted-kv`` as the administrator of a host, by default the first; return its output. Raises Failed."""
        data = self._workspace.servers / host if host else self.data
        command = python("twisted_kv.cli", f"--data={data}", f"--timeout={TIMEOUT_SECONDS:g}", "--json", *words)
        result = subprocess.run(
            self._tree.command(*command), capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        )
        if result.returncode != 0:
            raise Failed(f"twisted-kv {words[0]}: {result.stderr.strip()}")
        return json.loads(result.stdout or "null")

    def add_user(self) -> str:
        """Add a user who may read and write all keys. Return the setting of the environment for its programs."""
        file = f"{self.data}-user.toml"
        self.run("user", "set", "application", "--reads=", "--writes=", f"--out={file}")
        return f"TWISTED_KV_CREDENTIALS={file}"
