"""``--web``, ``probe`` and ``debug bundle`` on a real host with TLS."""

import os
import signal
import ssl
import tarfile
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.real_hosts import RealHosts, wait_until
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.messages import hash_of
from twisted_kv.operations.hosts.tokens import parse_token


def fetch(url: str) -> tuple[int, str]:
    """Return status and text as a probe of Kubernetes gets them, which verifies no certificate; 0 if nobody listens."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with urllib.request.urlopen(url, timeout=60, context=context) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


@pytest.mark.long
@pytest.mark.process
def test_a_host_answers_for_its_servers_from_its_start(tmp_path: Path) -> None:
    with RealHosts(tmp_path) as hosts:
        web = f"https://{hosts.address(1)}:9100"
        hosts.start(1, "--web", f"tcp:9100:interface={hosts.address(1)}")
        wait_until(lambda: fetch(f"{web}/livez")[0] == 200, "the waiting host is alive")
        assert fetch(f"{web}/readyz")[0] == 503
        assert hosts.kv("probe") == "host waiting\n"
        hosts.kv("probe", "--serving", status=1)

        token = hosts.kv("host", "init").splitlines()[-1]
        wait_until(lambda: fetch(f"{web}/readyz")[0] == 200, "the host is ready")
        hosts.kv("probe", "--serving")

        def metrics() -> dict[tuple[str, str], float] | None:
            families = [*text_string_to_metric_families(fetch(f"{web}/metrics")[1])]
            assert len({family.name for family in families}) == len(families)
            found = {(each.name, each.labels.get("server", "")): each.value for f in families for each in f.samples}
            measured = {server for name, server in found if name == "process_resident_memory_bytes"}
            return found if measured == {"", "controller-1", "group-1-1"} else None

        found = wait_until(metrics, "all processes have sent their metrics")
        assert found["twisted_kv_is_leader", "group-1-1"] == found["twisted_kv_server_ready", "group-1-1"] == 1
        assert found["twisted_kv_placement_blocked", "controller-1"] == 0
        assert found["twisted_kv_host_silent_seconds", "controller-1"] == 0

        hosts.kv("debug", "bundle", tmp_path / "bundle.tar.gz")
        with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
            files = {each.name: bundle.extractfile(each).read().decode() for each in bundle}  # type: ignore[union-attr]
        assert "group-1-1" in files["twisted-kv-debug/hosts.json"]
        secrets = HostDirectory(hosts.data(1)).load().secret, parse_token(token).secret  # type: ignore[union-attr]
        for secret in (token, *secrets, *map(hash_of, secrets), "PRIVATE KEY"):
            assert secret not in "".join(files.values())

        hanging = hosts.server_pids(1)["group-1-1"]
        os.kill(hanging, signal.SIGSTOP)
        try:
            wait_until(lambda: "group-1-1: ready: it does not answer" in fetch(f"{web}/readyz")[1], "it is noticed")
            hosts.kv("probe", "--serving", status=1)
            assert 'twisted_kv_server_ready{server="group-1-1"} 0.0' in fetch(f"{web}/metrics")[1]
        finally:
            os.kill(hanging, signal.SIGCONT)
        wait_until(metrics, "the server sends its metrics again")
