"""PySyncObj: three replicas of a dictionary, with a journal."""

from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import ClassVar, Final

from benchmarks.peers.measured_system import Missing, Peer, python
from benchmarks.shared.child_processes import Children
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.load_task_and_outcome import Task
from twisted_kv.operations.admin.local_cluster import free_ports

REPLICAS: Final = 3
MODULE: Final = "benchmarks.loads.replicated_dict"


class PySyncObj(Peer):
    """PySyncObj with a journal file, which it never syncs."""

    name: ClassVar[str] = "pysyncobj"
    title: ClassVar[str] = "PySyncObj"
    guarantee: ClassVar[str] = "3 replicas, journal never synced"

    def __init__(self) -> None:
        self._addresses = [f"127.0.0.1:{port}" for port in free_ports(REPLICAS)]

    def prepare(self, directory: Path) -> str:
        try:
            return version("pysyncobj")
        except PackageNotFoundError:
            raise Missing("no PySyncObj: pip install pysyncobj") from None

    def start(self, children: Children, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        for node, own in enumerate(self._addresses, 1):
            others = [address for address in self._addresses if address != own]
            command = python(MODULE, "serve", own, *others, str(directory / f"journal-{node}"))
            children.start(f"pysyncobj-{node}", command)

    def endpoints(self) -> tuple[str, ...]:
        return tuple(self._addresses)

    def load(self, task: Task) -> list[str]:
        return python(MODULE, task.as_argument())

    def unsupported(self, row: Row) -> str | None:
        if row.kind == "get":
            return "it has only local reads, which are not linearizable"
        if row.connections > 1:
            return "it has no clients: each connection is a member that receives the whole log"
        return None
