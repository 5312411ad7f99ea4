"""twisted-kv as the manual sets it up: three hosts with TLS, and a user who has rights for one prefix."""

import tomllib
from pathlib import Path
from typing import ClassVar, Final

from benchmarks.peers.etcd import USER, build_load, with_login
from benchmarks.peers.measured_system import Replicated, python
from benchmarks.peers.ours import ELECTIONS
from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.load_task_and_outcome import Task
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.our_cluster import REPLICAS, version
from benchmarks.shared.our_hosts import Hosts

ETCD_PORT: Final = 2379


class OursOnHosts(Replicated):
    """Each host runs a controller and a member of the one group."""

    name: ClassVar[str] = "hosts"
    title: ClassVar[str] = "twisted-kv with TLS"
    guarantee: ClassVar[str] = "3 replicas, fsynced by a majority"
    elections: ClassVar[str] = ELECTIONS
    etcd_port: ClassVar[int] = 0
    prefix: ClassVar[str] = "bench/"

    _hosts: Hosts
    _credentials = Path()

    def prepare(self, directory: Path) -> str:
        return version()

    def start(self, children: Children, directory: Path) -> None:
        """The first start founds the cluster, and waits for that."""
        if self._credentials.is_file():
            super().start(children, directory)
            self._hosts.wait()
            return
        directory.mkdir(exist_ok=True)
        self._hosts = Hosts(Workspace(directory, children), REPLICAS, places=1, etcd_port=self.etcd_port)
        self._credentials = directory / "user.toml"
        rights = f"--reads={self.prefix}", f"--writes={self.prefix}"
        self._hosts.run("user", "set", USER, *rights, f"--out={self._credentials}")

    def commands(self, directory: Path) -> dict[str, list[str]]:
        return self._hosts.commands

    def leader(self) -> str:
        """Return the host that runs the leader of the group."""
        [members] = self._hosts.run("status")["groups"].values()
        for member in members:
            if member.get("role") == "leader":
                return self._hosts.addresses[member["endpoint"].split(":")[1]]
        raise Failed("no member leads")

    def endpoints(self) -> tuple[str, ...]:
        """Return none: the credentials file names the controllers."""
        return ()

    def load(self, task: Task) -> list[str]:
        setting = f"TWISTED_KV_CREDENTIALS={self._credentials}"
        return ["env", setting, *python("benchmarks.loads.ours", task.as_argument())]


class OursOnHostsByGrpc(OursOnHosts):
    """The same under the load that etcd gets, at the listeners of all hosts."""

    name: ClassVar[str] = "hosts-grpc"
    title: ClassVar[str] = "twisted-kv by gRPC with TLS"
    etcd_port: ClassVar[int] = ETCD_PORT
    prefix: ClassVar[str] = "{etcd:default}bench/"

    _load = Path()

    def prepare(self, directory: Path) -> str:
        self._load = directory / "etcd-load"
        return f"{super().prepare(directory)}, load generator built {build_load(str(self._load))}"

    def endpoints(self) -> tuple[str, ...]:
        return tuple(f"https://{address}:{ETCD_PORT}" for address in self._hosts.addresses)

    def load(self, task: Task) -> list[str]:
        secret = tomllib.loads(self._credentials.read_text())["secret"]
        return with_login([str(self._load), task.as_argument()], self._credentials, USER, secret)
