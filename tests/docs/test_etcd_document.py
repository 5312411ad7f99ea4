"""Runs the commands of docs/other-clients/etcd.md: two servers, one of them in place of etcd."""

import json
import os
import re
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from tests.support.real_processes import RealServers
from twisted_kv.operations.admin.local_cluster import free_ports, twistd

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "other-clients" / "etcd.md"
PAGE = DOCUMENT.read_text().partition("## Serve the etcd API")[2].partition("\n## ")[0]
MOVE = DOCUMENT.read_text().partition("### Migrate from etcd")[2].partition("\n##")[0]
BLOCKS = [
    re.sub("^   ", "", block, flags=re.M) for block in re.findall(r"^ *```sh\n(.*?)^ *```$", PAGE + MOVE, re.S | re.M)
]
SECONDS_MAX = 120.0
KEYS = 250

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.skipif(not (shutil.which("jq") and shutil.which("curl")), reason="the page uses jq and curl"),
]


def b64(text: str | bytes) -> str:
    return b64encode(text.encode() if isinstance(text, str) else text).decode()


class Node:
    """A kv-node with --etcd."""

    def __init__(self, servers: RealServers, start: str, port: int, etcd: int) -> None:
        self.etcd = etcd
        words = start.replace("2379", str(etcd)).replace("./kv", f"kv-{etcd}").split()
        command = [*twistd(), "--pidfile=", *words[1:], "--listen", f"tcp:{port}:interface=127.0.0.1"]
        self.process = servers.spawn_command(etcd, command)

    def ask(self, path: str, **fields: Any) -> Any:
        """Make a call; repeat it until the server listens."""
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            try:
                url, body = f"http://127.0.0.1:{self.etcd}/v3/{path}", json.dumps(fields).encode()
                with urllib.request.urlopen(url, body, SECONDS_MAX) as answer:
                    return json.load(answer)
            except OSError:
                assert time.monotonic() < deadline and self.process.poll() is None
                time.sleep(0.05)


@pytest.fixture
def nodes(real_servers: RealServers) -> list[Node]:
    ports = free_ports(4)
    return [Node(real_servers, BLOCKS[0], *pair) for pair in (ports[:2], ports[2:])]


def test_move_from_etcd(tmp_path: Path, nodes: list[Node]) -> None:
    old, new = nodes
    for first in range(0, KEYS, 50):
        puts = [{"key": b64(f"key {n}"), "value": b64(b"\xff\0" * n)} for n in range(first, first + 50)]
        old.ask("kv/txn", success=[{"request_put": put} for put in puts])
    # The leader of some program. Its copy would lead for ever.
    old.ask("kv/put", key=b64("leader"), value=b64("one"), lease=old.ask("lease/grant", TTL=600)["ID"])
    new.ask("kv/range", key="YQ==")
    script = "\n".join(BLOCKS[-2:]).replace("2378", str(old.etcd)).replace("2379", str(new.etcd))
    moved = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=SECONDS_MAX
    )
    assert (moved.returncode, moved.stdout, moved.stderr) == (0, "", "")
    found = new.ask("kv/range", key="AA==", range_end="AA==")
    assert found["count"] == str(KEYS) and found["header"]["revision"] == "4", "three transactions"


def test_native_clients_see_the_keys(tmp_path: Path, nodes: list[Node]) -> None:
    node = nodes[0]
    node.ask("kv/range", key="YQ==")
    command = node.process.args[-1]  # type: ignore[index]
    port = str(command).split(":")[1]
    script = BLOCKS[1].replace("2379", str(node.etcd)).replace("curl", "curl -sSf -o put.json")
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "TWISTED_KV_CONTROLLERS": f"tcp:127.0.0.1:{port}",
    }
    bash = ["bash", "-euo", "pipefail", "-c", script]
    shown = subprocess.run(bash, cwd=tmp_path, env=environment, capture_output=True, timeout=SECONDS_MAX)
    assert (shown.stdout, shown.stderr) == (b"bar", b"")


def test_a_user_logs_in_over_tls(tmp_path: Path) -> None:
    """With the rights that the page grants."""
    port, etcd = free_ports(2)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {
        **os.environ,
        "PATH": path,
        "TWISTED_KV_CONTROLLERS": f"tls:127.0.0.1:{port}",
        "TWISTED_KV_TLS_CA": "certs/ca.pem",
        "TWISTED_KV_TLS_CERT": "certs/admin-alice.pem",
        "TWISTED_KV_TLS_KEY": "certs/admin-alice.key",
    }

    def run(script: str) -> str:
        ended = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    run("twisted-kv certs node/1 admin/alice")
    files = "--tls-ca certs/ca.pem --tls-cert certs/node-1.pem --tls-key certs/node-1.key"
    command = f"--pidfile= -n kv-node --data kv --listen tcp:{port} --etcd tcp:{etcd} {files}"
    with open(tmp_path / "node.log", "wb") as log:
        node = subprocess.Popen([*twistd(), *command.split()], cwd=tmp_path, stdout=log)
    try:
        [grant] = [block for block in BLOCKS if "user set" in block]
        secret = run(f"until twisted-kv probe tls:127.0.0.1:{port} > probe; do sleep 0.1; done; {grant}").strip()
        trusted = ssl.create_default_context(cafile=tmp_path / "certs" / "ca.pem")

        def ask(path: str, token: str = "", **fields: Any) -> Any:
            url = f"https://127.0.0.1:{etcd}/v3/{path}"
            request = urllib.request.Request(url, json.dumps(fields).encode(), {"Authorization": token})
            try:
                with urllib.request.urlopen(request, timeout=SECONDS_MAX, context=trusted) as answer:
                    return json.load(answer)
            except urllib.error.HTTPError as error:
                with error:
                    return json.load(error)["message"]

        token = ask("auth/authenticate", name="patroni", password=secret)["token"]
        assert "header" in ask("kv/put", token, key=b64("/service/demo/leader"), value=b64("one"))
        assert ask("lease/grant", token, TTL=30)["TTL"] == "30"
        assert ask("kv/put", token, key=b64("/other")) == "etcdserver: permission denied"
        assert ask("kv/put", key=b64("/service/x")) == "etcdserver: user name is empty"
        assert ask("cluster/member/list")["members"][0]["clientURLs"] == [f"https://127.0.0.1:{etcd}"]
    finally:
        node.kill()
        node.wait()
