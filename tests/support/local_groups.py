"""Controllers and groups as twistd processes on loopback, for tests that run on the reactor."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from twisted_kv.operations.admin.local_cluster import MIXED, Child, LocalCluster, free_ports


class LocalGroups(LocalCluster):
    """``consensus`` is "raft" or "paxos" for all, or "mixed": the first group by Raft, everything else by Paxos."""

    def __init__(self, reactor: Any, directory: Path, consensus: str = "raft") -> None:
        super().__init__(reactor, directory)
        self._consensus = consensus
        self.controllers: list[Child] = []
        self.groups: dict[int, list[Child]] = {}

    @property
    def controller_endpoints(self) -> list[str]:
        """Client endpoints of the controllers."""
        return [child.endpoint for child in self.controllers]

    def endpoints(self, gid: int) -> list[str]:
        """Return the client endpoints of a group."""
        return [child.endpoint for child in self.groups[gid]]

    def start_controllers(self, count: int) -> None:
        """Start the controllers; called once, before the groups."""
        self.controllers = self._children("controller", "kv-controller", count, self._consensus_option("paxos"))

    def start_group(self, gid: int, count: int) -> None:
        """Start the servers of a group, which is not joined yet."""
        extra = ["--gid", str(gid), *self._consensus_option("paxos" if self.groups else "raft")]
        for endpoint in self.controller_endpoints:
            extra += ["--controller", endpoint]
        self.groups[gid] = self._children(f"group-{gid}", "kv-group", count, extra)

    def _consensus_option(self, mixed: str) -> list[str]:
        """Return the option for servers that use ``mixed`` in a mixed cluster; none for the default."""
        kind = mixed if self._consensus == MIXED else self._consensus
        return [] if kind == "raft" else ["--consensus", kind]

    def _children(self, name: str, service: str, count: int, extra: Sequence[str]) -> list[Child]:
        ports = free_ports(count)
        peers = [f"{node}=tcp:127.0.0.1:{port}" for node, port in enumerate(ports, 1)]
        children = []
        for node, port in enumerate(ports, 1):
            server = f"{name}-{node}"
            arguments = [service, "--node", str(node), "--data", str(self.directory / server)]
            arguments += ["--listen", f"tcp:{port}:interface=127.0.0.1", *extra]
            for peer in peers:
                arguments += ["--peer", peer]
            children.append(Child(server, f"tcp:127.0.0.1:{port}", arguments))
        for child in children:
            self.spawn(child)
        return children
