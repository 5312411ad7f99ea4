"""twisted-kv under the load that etcd gets: etcd's client of Go, by gRPC, at the listeners of all three servers."""

from pathlib import Path
from typing import ClassVar

from benchmarks.peers.etcd import build_load
from benchmarks.peers.ours import Ours
from benchmarks.shared.load_task_and_outcome import Task
from twisted_kv.operations.admin.local_cluster import free_ports


class OursByGrpc(Ours):
    """twisted-kv with ``--etcd``."""

    name: ClassVar[str] = "grpc"
    title: ClassVar[str] = "twisted-kv by gRPC"

    def __init__(self) -> None:
        super().__init__()
        self._ports = dict(zip(self.members(), free_ports(len(self.members())), strict=True))
        self._load = ""

    def prepare(self, directory: Path) -> str:
        self._load = str(directory / "etcd-load")
        return f"{super().prepare(directory)}, load generator built {build_load(self._load)}"

    def commands(self, directory: Path) -> dict[str, list[str]]:
        commands = super().commands(directory)
        for name, port in self._ports.items():
            commands[name].append(f"--etcd=tcp:{port}:interface=127.0.0.1")
        return commands

    def endpoints(self) -> tuple[str, ...]:
        return tuple(f"http://127.0.0.1:{port}" for port in self._ports.values())

    def load(self, task: Task) -> list[str]:
        return [self._load, task.as_argument()]
