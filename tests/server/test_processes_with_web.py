"""Real servers with --web."""

import json
import os
import signal
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.real_processes import RealServers, run_kv, wait_until
from twisted_kv.operations.admin.certs import HOSTS, Authority
from twisted_kv.operations.admin.local_cluster import free_ports, twistd
from twisted_kv.transport.tls import Identity

pytestmark = pytest.mark.process

TIMEOUT_SECONDS = 120.0


def start(servers: RealServers, web: int, *arguments: str) -> None:
    """Start a server with --web. The port is also its name."""
    servers.spawn(web, *arguments, "--web", f"tcp:{web}:interface=127.0.0.1")


def get(port: int, path: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_SECONDS) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()
    except OSError:
        return 0, ""


def sums(text: str) -> dict[str, float]:
    """Return the sum of each series over its labels, by name."""
    found: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found[sample.name] = found.get(sample.name, 0.0) + sample.value
    return found


def metrics(port: int) -> dict[str, float]:
    return sums(get(port, "/metrics")[1])


def are_all_applied(status: int, text: str) -> bool:
    """Return whether no proposal is on its way; servers make some by themselves."""
    found = sums(text)
    return found["twisted_kv_proposals_applied_total"] == found["twisted_kv_proposals_made_total"]


def kv(port: int, *arguments: str, feed: str | None = None) -> str:
    return run_kv("-c", f"tcp:127.0.0.1:{port}", "--timeout", 60, *arguments, input=feed, status=0).output


def until(port: int, path: str, is_wanted: Callable[[int, str], bool]) -> str:
    """Return the first answer that satisfies a condition."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        status, text = get(port, path)
        if is_wanted(status, text):
            return text
        assert time.monotonic() < deadline, text
        time.sleep(0.05)


@pytest.mark.long
def test_metrics_of_a_node(real_servers: RealServers) -> None:
    port, web = free_ports(2)
    start(real_servers, web, "kv-node", "--data", "d", "--listen", f"tcp:{port}:interface=127.0.0.1")
    assert until(web, "/readyz", lambda status, _: status == 200) == "ready\n"
    assert get(web, "/livez") == (200, "alive\n")
    before = metrics(web)
    lines = "".join(f'{{"key": "canary {number}", "value": "canary"}}\n' for number in range(20))
    kv(port, "load", "-", feed=lines)
    assert kv(port, "get", "canary 3") == "canary"
    after = metrics(web)

    def grown(name: str) -> float:
        return after[name] - before.get(name, 0)

    assert grown("twisted_kv_shard_operations_total") == 21
    assert grown("twisted_kv_keys") == 20
    assert grown("twisted_kv_requests_total") >= 2
    assert grown("twisted_kv_reads_total") >= 1
    assert grown("twisted_kv_proposals_made_total") >= 1
    until(web, "/metrics", are_all_applied)
    assert grown("twisted_kv_log_fsync_seconds_count") >= 1
    assert grown("twisted_kv_apply_seconds_count") >= 1
    assert after["twisted_kv_has_leader"] == after["twisted_kv_formed"] == 2
    assert after["process_resident_memory_bytes"] > 0
    assert "canary" not in get(web, "/metrics")[1]
    kv(port, "put", "expires", "x", "--ttl", "500")
    last = metrics(web)
    assert (last["twisted_kv_expiring_keys"], last["twisted_kv_transactions_total"]) == (1, 1)


@pytest.mark.long
def test_the_console_of_a_group_with_tls_shows_keys(real_servers: RealServers) -> None:
    """Its server reads them for the user of the certificate; that of a controller cannot."""
    authority = Authority(real_servers.path, "prod", 1)
    for kind, name in (("controller", "1"), ("group", "100/1"), ("admin", "alice"), ("client", "bob")):
        authority.issue(Identity("prod", kind, name), HOSTS)

    def files(stem: str) -> list[str]:
        return ["--tls-ca", "ca.pem", "--tls-cert", f"{stem}.pem", "--tls-key", f"{stem}.key"]

    def run_as_alice(*arguments: str) -> None:
        run_kv(*arguments, "-c", controllers, "--timeout", 60, *files("admin-alice"), cwd=real_servers.path, status=0)

    def read_keys(web: int) -> Any:
        context = ssl.create_default_context(cafile=real_servers.path / "ca.pem")
        context.load_cert_chain(real_servers.path / "client-bob.pem", real_servers.path / "client-bob.key")
        address = f"https://127.0.0.1:{web}"
        headers = {"Origin": address, "X-Twisted-KV": quote("{}")}
        request = urllib.request.Request(f"{address}/console/keys", headers=headers, method="POST")
        try:
            with urllib.request.urlopen(request, context=context, timeout=TIMEOUT_SECONDS) as answer:
                return [line["key"] for line in json.load(answer)["keys"]]
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    ports, webs = free_ports(2), free_ports(2)
    controllers, members = (f"tls:127.0.0.1:{port}" for port in ports)
    start(real_servers, webs[0], *controller(1, ports[0]), "--peer", f"1={controllers}", *files("controller-1"))
    group = [
        "kv-group",
        "--node",
        "1",
        "--gid",
        "100",
        "--data",
        "g",
        "--listen",
        f"tcp:{ports[1]}:interface=127.0.0.1",
    ]
    group += ["--peer", f"1={members}", "--controller", controllers]
    start(real_servers, webs[1], *group, *files("group-100-1"))
    run_as_alice("join", f"100={members}")
    run_as_alice("user", "set", "bob", "--reads", "bob/")
    for key in ("bob/1", "other"):
        run_as_alice("put", key, "x")
    wait_until(lambda: read_keys(webs[1]) == ["bob/1"], "the group knows the user")
    assert read_keys(webs[0]) == 403


@pytest.mark.long
def test_the_log_of_a_daemon_as_json(real_servers: RealServers) -> None:
    """Every line of --logfile is an object."""
    [port] = free_ports(1)
    options = ["--data", "d", "--listen", f"tcp:{port}:interface=127.0.0.1", "--log-format", "json"]
    command = [*twistd(), "--pidfile=d.pid", "--logfile=d.log", "kv-node", *options]
    subprocess.run(command, cwd=real_servers.path, check=True, timeout=TIMEOUT_SECONDS)
    pid = int((real_servers.path / "d.pid").read_text())
    try:
        kv(port, "put", "canary key", "canary value", "--timeout", "60")
    finally:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not (real_servers.path / "d.pid").exists(), "the daemon has ended")
    text = (real_servers.path / "d.log").read_text()
    events = [json.loads(line)["event"] for line in text.splitlines()]
    assert {"server_started", "group_formed", "role_changed", "configuration_made", "configuration_adopted"} <= {
        *events
    }
    assert {"shard_phase_changed", "server_stopping", "server_stopped"} <= {*events}
    assert "canary" not in text


@pytest.mark.long
def test_a_controller_without_a_quorum_is_not_ready(real_servers: RealServers) -> None:
    """Two of three controllers are killed; the third one reports why it is not ready."""
    ports, webs = free_ports(3), free_ports(3)
    peers = [word for node in (1, 2, 3) for word in ("--peer", f"{node}=tcp:127.0.0.1:{ports[node - 1]}")]
    start(real_servers, webs[0], *controller(1, ports[0]), *peers)
    text = until(webs[0], "/readyz", lambda status, _: status == 503)
    assert "the group has not formed" in text or "not open yet" in text
    start(real_servers, webs[1], *controller(2, ports[1]), *peers)
    start(real_servers, webs[2], *controller(3, ports[2]), *peers)
    for web in webs:
        until(web, "/readyz", lambda status, _: status == 200)
    real_servers.kill(*webs[:2])
    text = until(webs[2], "/readyz?verbose", lambda status, _: status == 503)
    assert "not controller node 3: leader: no leader is known" in text
    assert "ok  controller node 3: formed" in text
    assert get(webs[2], "/livez") == (200, "alive\n")
    assert metrics(webs[2])["twisted_kv_has_leader"] == 0


def controller(node: int, port: int) -> list[str]:
    return ["kv-controller", "--node", str(node), "--data", f"c{node}", "--listen", f"tcp:{port}:interface=127.0.0.1"]
