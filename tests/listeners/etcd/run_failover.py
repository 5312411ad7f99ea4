"""Kills the host of etcd clients that discover their endpoints, and checks that they keep working.

    python -m tests.listeners.etcd.run_failover --go-client ./sync_client --patroni patroni --kubeadm kubeadm

The cluster has three hosts. Patroni and the Go client (sync_client.go) are given only the address of the host that is
killed. Each option adds one client; the stage etcd-failover in .ci/stage installs all three. Patroni needs PostgreSQL's
programs in PATH, and the user postgres if this runs as root.
"""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from select import select
from typing import Any

from tests.listeners.etcd.run_suites import report
from tests.support.real_hosts import RealHosts, wait_until
from twisted_kv.operations.admin.local_cluster import free_ports

HOSTS = (1, 2, 3)
KILLED = 3
SECONDS = 120
PATRONI_TTL = 20
"""The lowest that Patroni accepts."""


def request(host: str, port: int, path: str, body: Any = None) -> Any:
    """Return the JSON of a response, or None if the request fails."""
    with suppress(OSError), closing(HTTPConnection(host, port, timeout=10)) as connection:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None
    return None


@contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def check_kubeadm(program: str, urls: list[str], folder: Path) -> None:
    """Run the preflight checks. Only the etcd version counts: this machine is not prepared as a Kubernetes node."""
    version = subprocess.check_output([program, "version", "-o", "short"], text=True).strip()
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    node = {"name": "localhost", "criSocket": f"unix://{folder}/no-runtime.sock", "imagePullPolicy": "Never"}
    local = {"advertiseAddress": "192.0.2.1", "bindPort": free_ports(1)[0]}  # it is validated, but never contacted
    documents = [
        {**api, "kind": "InitConfiguration", "nodeRegistration": node, "localAPIEndpoint": local},
        {
            **api,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version,
            "etcd": {"external": {"endpoints": urls}},
        },
    ]
    (config := folder / "kubeadm.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    command = [program, "init", "phase", "preflight", f"--config={config}", "--dry-run", "--v=1"]
    command.append("--ignore-preflight-errors=IsPrivilegedUser")
    environment = {"KUBEADM_INIT_DRYRUN_DIR": str(folder), "PATH": str(folder)}  # it must not find modprobe
    output = subprocess.run(command, stdout=-1, stderr=-2, text=True, timeout=SECONDS, env=environment).stdout
    assert "validating the external etcd version" in output and "ExternalEtcdVersion" not in output, output
    report(f"kubeadm {version} accepts the etcd version")


class GoClient:
    """A process of sync_client.go."""

    def __init__(self, stack: ExitStack, program: str, url: str) -> None:
        self._process: Any = stack.enter_context(running([program, url], stdin=-1, stdout=-1, bufsize=1))

    def write(self) -> list[str]:
        """Write a key, wait for its watch event, and return the client's endpoints."""
        self._process.stdin.write(f"{time.monotonic()}\n")
        assert select([self._process.stdout], [], [], SECONDS)[0], "the Go client cannot write"
        return sorted(self._process.stdout.readline().split())


class Patroni:
    """A Patroni with a new PostgreSQL cluster."""

    def __init__(self, stack: ExitStack, program: str, address: str) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="twisted-kv-patroni-")))
        self._port, database_port = free_ports(2)
        api, database = f"127.0.0.1:{self._port}", f"127.0.0.1:{database_port}"
        config = {
            "scope": "trial",
            "name": "first",
            "etcd3": {"host": address},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": {"ttl": PATRONI_TTL, "loop_wait": 2, "retry_timeout": 8}},
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": str(folder / "data"),
                "bin_dir": str(Path(shutil.which("postgres") or "postgres").resolve().parent),
                "pgpass": str(folder / "pgpass"),
                "parameters": {"unix_socket_directories": str(folder)},
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }
        (folder / "patroni.yml").write_text(json.dumps(config))
        user = "postgres" if os.getuid() == 0 else None
        if user:
            shutil.chown(folder, user)
        self.log = folder / "patroni.log"
        log = stack.enter_context(self.log.open("w"))
        stack.enter_context(running([program, "patroni.yml"], cwd=folder, user=user, stdout=log, stderr=log))

    def primary(self) -> Any:
        """Return the status if it runs the primary and holds the leader lock, and otherwise None."""
        return request("127.0.0.1", self._port, "/primary")


def run(hosts: RealHosts, options: argparse.Namespace, stack: ExitStack) -> None:
    [port] = free_ports(1)
    addresses = {number: f"{hosts.address(number)}:{port}" for number in HOSTS}
    urls = [f"http://{address}" for address in addresses.values()]

    def members() -> list[str]:
        answer = request(hosts.address(1), port, "/v3/cluster/member/list", {}) or {"members": []}
        return sorted([url for member in answer["members"] for url in member["clientURLs"]])

    hosts.found_with(lambda number: ("--insecure", f"--etcd=tcp:{port}:interface={hosts.address(number)}"), count=3)
    wait_until(lambda: members() == urls, "all listeners are members")
    if options.kubeadm:
        check_kubeadm(options.kubeadm, urls, hosts.path)
    go = GoClient(stack, options.go_client, urls[KILLED - 1]) if options.go_client else None
    patroni = Patroni(stack, options.patroni, addresses[KILLED]) if options.patroni else None
    if go:
        wait_until(lambda: go.write() == urls, "the Go client has all endpoints")
    if patroni:
        before = wait_until(lambda: patroni.primary(), "Patroni runs a primary")

    killed_at, killed_on = time.monotonic(), time.time()
    hosts.kill(KILLED)
    if go:
        go.write()
        report(f"the Go client writes and watches again {time.monotonic() - killed_at:.1f} s after the kill")
    wait_until(lambda: members() == urls[:2], "the dead listener is no longer a member")
    if go:
        # This client names its first endpoint in every request, so the servers take that for a proxy and keep it.
        for _ in range(3):
            time.sleep(1)
            assert {*urls[:2]} <= {*go.write()}, "a later synchronization has dropped a live endpoint"
    if patroni:

        def has_outlasted_its_lease() -> bool:
            status = patroni.primary()
            assert status and status["postmaster_start_time"] == before["postmaster_start_time"], (
                patroni.log.read_text()
            )
            return status["dcs_last_seen"] > killed_on + PATRONI_TTL

        wait_until(has_outlasted_its_lease, "Patroni has renewed its lease")
        report(f"Patroni {before['patroni']['version']} keeps its primary")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--go-client", help="path of the program built from sync_client.go")
    parser.add_argument("--patroni", help="path of patroni, installed with the extra etcd3")
    parser.add_argument("--kubeadm", help="path of kubeadm")
    options = parser.parse_args()
    with ExitStack() as stack:
        hosts = RealHosts(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="twisted-kv-failover-"))))
        run(stack.enter_context(hosts), options, stack)


if __name__ == "__main__":
    main()
