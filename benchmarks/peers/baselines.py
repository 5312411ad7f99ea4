"""Lower limits: the cost of syncs alone, and of Perspective Broker alone."""

import platform
from pathlib import Path
from typing import ClassVar

import twisted
from benchmarks.peers.measured_system import Peer, python
from benchmarks.shared.child_processes import Children
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.load_task_and_outcome import Task
from twisted_kv.operations.admin.local_cluster import free_ports


class Fsync(Peer):
    """One process that appends values to a file and syncs it."""

    name: ClassVar[str] = "fsync"
    title: ClassVar[str] = "raw append, fsync"
    guarantee: ClassVar[str] = "all clients share each fsync"
    stores_values: ClassVar[bool] = False
    method: ClassVar[str] = "append"

    def __init__(self) -> None:
        self._directory = ""

    def prepare(self, directory: Path) -> str:
        return f"os of Python {platform.python_version()}"

    def start(self, children: Children, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self._directory = str(directory)

    def endpoints(self) -> tuple[str, ...]:
        return (self._directory,)

    def load(self, task: Task) -> list[str]:
        return python("benchmarks.loads.fsync", task.as_argument(), self.method)

    def unsupported(self, row: Row) -> str | None:
        if row.kind == "get":
            return "nothing is read"
        return "no connections: see the row with one" if row.connections > 1 else None


class Overwrite(Fsync):
    """The same with a file of constant size."""

    name: ClassVar[str] = "fdatasync"
    title: ClassVar[str] = "raw overwrite, fdatasync"
    guarantee: ClassVar[str] = "all clients share each fdatasync"
    method: ClassVar[str] = "overwrite"


class Echo(Peer):
    """Two processes, and calls that return the value."""

    name: ClassVar[str] = "echo"
    title: ClassVar[str] = "raw PB echo"
    guarantee: ClassVar[str] = "nothing is kept"
    stores_values: ClassVar[bool] = False

    def __init__(self) -> None:
        [self._port] = free_ports(1)

    def prepare(self, directory: Path) -> str:
        return f"Twisted {twisted.__version__}, Python {platform.python_version()}"

    def start(self, children: Children, directory: Path) -> None:
        children.start("echo", python("benchmarks.loads.echo", "serve", str(self._port)))

    def endpoints(self) -> tuple[str, ...]:
        return (f"tcp:127.0.0.1:{self._port}",)

    def load(self, task: Task) -> list[str]:
        return python("benchmarks.loads.echo", task.as_argument())

    def unsupported(self, row: Row) -> str | None:
        return "a put returns the value already" if row.kind == "get" else None
