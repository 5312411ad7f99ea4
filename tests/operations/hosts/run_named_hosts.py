"""The StatefulSet of the manual, with network namespaces as pods.

Usage: ``python -m tests.operations.hosts.run_named_hosts``, as root.

The hosts get the arguments of the StatefulSet. As in Kubernetes, a name is unknown while its pod does not run, and
stands for another address after each restart.
"""

import signal
import ssl
import sys
import tempfile
import urllib.request
from contextlib import suppress
from pathlib import Path

import yaml

from tests.operations.hosts import hosts_network
from tests.support.real_hosts import RealHosts, Writers, wait_until

STATEFUL_SET = Path(__file__).parents[3] / "docs" / "deploy" / "kubernetes" / "hosts.yaml"
PODS = (0, 1, 2)


class Pods(RealHosts):
    """Hosts with names, of which each start is in a namespace that was not used before."""

    def __init__(self, path):
        super().__init__(path, on_host=lambda number, command: hosts_network.command_on(self._places[number], command))
        self.admin = PODS[0]
        self.token_file = self.path / "token"
        self._network = hosts_network.Network([f"m{number}" for number in range(2 * len(PODS))])
        self._unused = iter(self._network.addresses)
        self._places = {}
        self._publish_names()
        hosts_network.run(["mount", "--bind", str(self.path / "hosts"), "/etc/hosts"])

    def address(self, number):
        return f"kv-host-{number}.kv-host.shop.svc"

    def create(self, number):
        *_, stateful_set = yaml.safe_load_all(STATEFUL_SET.read_text())
        arguments = stateful_set["spec"]["template"]["spec"]["containers"][0]["args"]
        for old, new in {
            "$(POD)": f"kv-host-{number}",
            "$(NAMESPACE)": "shop",
            "/var/lib/twisted-kv/host": self.data(number),
            "/run/twisted-kv/token": self.token_file,
        }.items():
            arguments = [each.replace(old, str(new)) for each in arguments]
        self._places[number] = next(self._unused)
        self.spawn(number, *arguments)
        self._publish_names()

    def delete(self, number):
        self.kill(number, signum=signal.SIGTERM)
        self._network.disconnect(self._places.pop(number))
        self._publish_names()

    def is_ready(self, number):
        context = ssl.create_default_context(cafile=self.data(self.admin) / "tls" / "ca.pem")
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        with suppress(OSError), opener.open(f"https://{self.address(number)}:9100/readyz", timeout=5):
            return True
        return False

    def _publish_names(self):
        lines = [f"{self._network.addresses[at]} {self.address(number)}\n" for number, at in self._places.items()]
        (self.path / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))


def main() -> None:
    hosts_network.enter()
    with tempfile.TemporaryDirectory() as path, Pods(path) as pods:
        for number in PODS:
            pods.create(number)
        pods.kv("host", "init")
        pods.token_file.write_text(pods.kv("host", "token"))
        assert "survives the failure of any one host" in pods.kv("host", "list", "--hosts", len(PODS))
        writers = Writers(pods.credentials())
        for number in reversed(PODS):
            wait_until(lambda: all(map(pods.is_ready, PODS)), "all pods are ready")
            pods.delete(number)
            writers.wait_for_more()
            pods.create(number)
        wait_until(lambda: all(map(pods.is_ready, PODS)), "all pods are ready")
        writers.check()
        assert "survives 1 further host failure" in pods.kv("status", "--check")
    sys.stdout.write(
        f"all {writers.count} acknowledged writes are there; the longest took {writers.longest_seconds:.1f} s\n"
    )


if __name__ == "__main__":
    main()
