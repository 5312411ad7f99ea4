"""Runs the API server of Kubernetes on a group of three, whose leader is killed meanwhile.

    micromamba create -y -p kube -c conda-forge kubernetes-server
    python -m tests.listeners.etcd.run_kubernetes kube/bin/kube-apiserver
    python -m tests.listeners.etcd.run_kubernetes kube/bin/kube-apiserver --megabytes 200 --kinds 1000

The API server has the addresses of all three members, so it also loses its connections. It runs alone, on loopback.
"""

import argparse
import http.client
import json
import secrets
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react
from twisted.internet.threads import deferToThread

from tests.listeners.etcd.run_suites import Run, report
from twisted_kv.operations.admin.local_cluster import free_ports

SECONDS = 300.0
"""Only a fault takes so long."""
SMALL, LARGE = "/api/v1/namespaces/default/configmaps", "/api/v1/namespaces/kube-public/configmaps"
LARGE_BYTES = 500_000
KILLS = 2


class ApiServer:
    """A kube-apiserver, and a client for it."""

    def __init__(self, program: str, folder: Path, store_ports: list[int]) -> None:
        self.log = folder / "kube-apiserver.log"
        self._token, [self._port] = secrets.token_hex(16), free_ports(1)
        key = rsa.generate_private_key(65537, 2048)
        form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        (folder / "accounts.key").write_bytes(key.private_bytes(*form))
        (folder / "tokens.csv").write_text(f"{self._token},admin,1,system:masters\n")
        options = {
            "etcd-servers": ",".join(f"http://127.0.0.1:{port}" for port in store_ports),
            **dict.fromkeys(("bind-address", "advertise-address", "external-hostname"), "127.0.0.1"),
            **dict.fromkeys(("service-account-key-file", "service-account-signing-key-file"), folder / "accounts.key"),
            "secure-port": self._port,
            "permit-port-sharing": "true",  # free_ports has reserved it
            "endpoint-reconciler-type": "none",
            "cert-dir": folder / "certs",
            "token-auth-file": folder / "tokens.csv",
            "service-account-issuer": "https://127.0.0.1",
            "service-cluster-ip-range": "10.0.0.0/24",
        }
        self._command = [program, *[f"--{name}={value}" for name, value in options.items()]]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start it, wait until it is ready, and kill it at the end."""
        with self.log.open("w") as log, subprocess.Popen(self._command, stdout=log, stderr=log) as process:
            try:
                wait_until(lambda: process.poll() is not None or self.call("GET", "/readyz")[0] == 200)
                assert process.poll() is None, "the API server has ended"
                yield
            finally:
                process.kill()

    def call(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        """Return status and answer; 0 if there is none."""
        with suppress(OSError), self.request(method, path, body) as answer:
            data = answer.read()
            return answer.status, json.loads(data) if data.startswith(b"{") else data
        return 0, None

    @contextmanager
    def request(self, method: str, path: str, body: Any = None) -> Iterator[http.client.HTTPResponse]:
        context = ssl._create_unverified_context()  # it makes its own certificate
        with closing(http.client.HTTPSConnection("127.0.0.1", self._port, timeout=SECONDS, context=context)) as link:
            headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
            link.request(method, path, body and json.dumps(body), headers)
            yield link.getresponse()

    def create(self, path: str, name: str, **fields: Any) -> None:
        """Create an object. If a server dies meanwhile, the request is repeated, and may find that it exists."""
        wait_until(lambda: self.call("POST", path, {"metadata": {"name": name}, **fields})[0] in (201, 409))

    def get(self, path: str) -> Any:
        """Return an answer. The request is repeated after an error that a dead server can cause."""
        answers: list[tuple[int, Any]] = []

        def is_answered() -> bool:
            answers[:] = [self.call("GET", path)]
            return answers[0][0] not in (0, 404, 429, 503, 504) and "timed out" not in str(answers[0][1])[:500]

        wait_until(is_answered)
        assert answers[0][0] == 200, (path, answers[0])
        return answers[0][1]

    def names_in_pages(self, path: str, limit: int) -> list[str]:
        names, token = [], ""
        while token is not None:
            page = self.get(f"{path}?limit={limit}&continue={token}")
            names += [item["metadata"]["name"] for item in page["items"]]
            token = page["metadata"].get("continue") or None
        return names

    def names_in_cache(self, path: str, count: int) -> list[str]:
        """Return none while the cache is not filled. Only it answers such a watch, and begins with all it has."""
        with self.request("GET", f"{path}?watch=1&resourceVersion=0") as events:
            lines = islice(events, count) if events.status == 200 else ()
            return [json.loads(line)["object"]["metadata"].get("name", "") for line in lines]


def wait_until(is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + SECONDS
    while not is_done():
        assert time.monotonic() < deadline, "the time is up"
        time.sleep(0.2)


def check_watch(kube: ApiServer, run: Run) -> None:
    """A watch gets each new object once and in order, while leaders die."""
    version, seen, names = kube.get(SMALL)["metadata"]["resourceVersion"], [], []

    def watch() -> None:
        path = f"{SMALL}?watch=1&resourceVersion={version}"
        with suppress(OSError, http.client.HTTPException), kube.request("GET", path) as events:
            for event in map(json.loads, events):
                seen.append(event["object"]["metadata"]["name"] if event["type"] == "ADDED" else event)

    watching, until = threading.Thread(target=watch, daemon=True), run.kills + KILLS
    watching.start()
    while run.kills < until or len(names) % 100:
        names.append(f"small-{len(names):05}")
        kube.create(SMALL, names[-1], data={"a": "x" * 1000})
        time.sleep(0.05)
    wait_until(lambda: len(seen) >= len(names) or not watching.is_alive())
    assert seen == names, seen[-3:]
    assert kube.names_in_pages(SMALL, 100) == names
    report(f"a watch and a list in pages have all {len(names)} small objects")


def check_kinds(kube: ApiServer, count: int) -> None:
    """The API server has one connection and one watch for each kind of object."""
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    kinds = [(f"group{number // 20}.test", f"thing{number}s", f"Thing{number}") for number in range(count)]
    for group, plural, kind in kinds:
        spec = {"group": group, "scope": "Cluster", "names": {"plural": plural, "kind": kind}, "versions": [version]}
        kube.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", f"{plural}.{group}", spec=spec)
    for group, plural, _ in kinds:
        assert kube.get(f"/apis/{group}/v1/{plural}?limit=1")["items"] == []
    report(f"{count} custom kinds are served")


def check(kube: ApiServer, run: Run, options: argparse.Namespace) -> None:
    large = [f"large-{number:04}" for number in range(options.megabytes * 1_000_000 // LARGE_BYTES)]
    with kube.running():
        check_watch(kube, run)
        for name in large:
            kube.create(LARGE, name, data={"a": "x" * LARGE_BYTES})
        assert kube.names_in_pages(LARGE, 10) == kube.names_in_pages(LARGE, 500) == large
        report(f"{options.megabytes} MB are listed in pages")
        check_kinds(kube, options.kinds)
    with kube.running():
        wait_until(lambda: sorted(kube.names_in_cache(LARGE, len(large))) == large)
        report("they fill the cache after a restart")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", help="path of kube-apiserver")
    parser.add_argument("--megabytes", type=int, default=30, help="of large objects (30)")
    parser.add_argument("--kinds", type=int, default=20, help="number of custom resource definitions (20)")
    options = parser.parse_args()

    async def run_all(reactor: Any) -> None:
        with tempfile.TemporaryDirectory(prefix="twisted-kv-kubernetes-") as folder:
            run = Run(reactor, Path(folder), {})
            try:
                await run.start()
                ports = [run.cluster.etcd_ports[child.name] for child in run.cluster.groups[run.owner]]
                kube = ApiServer(options.program, Path(folder), ports)
                killing = ensureDeferred(run.kill_leaders()).addErrback(lambda _: None)
                try:
                    await deferToThread(check, kube, run, options)
                except Exception:
                    # Each of hundreds of connections reports a killed member, which would hide the cause.
                    lines = [line for line in kube.log.read_text().splitlines() if "createTransport" not in line]
                    report("\n".join(lines[-500:]))
                    raise
                finally:
                    killing.cancel()
                report(f"killed the leader {run.kills} times")
            finally:
                await run.stop()

    react(lambda reactor: ensureDeferred(run_all(reactor)))


if __name__ == "__main__":
    main()
