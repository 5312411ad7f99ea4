"""Backup, restore and hash on the command line, between two kv-node processes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv import Unavailable
from twisted_kv.admin.local_cluster import free_ports, twistd
from twisted_kv.blocking import Clerk


def kv(*arguments: str, given: str | None = None) -> tuple[int, str, str]:
    command = [sys.executable, "-m", "twisted_kv.cli", *arguments]
    ended = subprocess.run(command, input=given, capture_output=True, text=True, timeout=120, check=False)
    return ended.returncode, ended.stdout, ended.stderr


def started(data: Path, port: int, shards: int) -> subprocess.Popen[bytes]:
    options = ["--data", str(data), "--shards", str(shards), "--listen", f"tcp:{port}:interface=127.0.0.1"]
    return subprocess.Popen([*twistd(), "-n", "--pidfile=", "kv-node", *options], stdout=subprocess.DEVNULL)


@pytest.mark.process
def test_from_one_node_into_another(tmp_path: Path) -> None:
    ports = free_ports(2)
    one, two = (f"tcp:127.0.0.1:{port}" for port in ports)
    nodes = [started(tmp_path / str(port), port, shards) for port, shards in zip(ports, (8, 5), strict=True)]
    try:
        lines = "".join(json.dumps({"key": f"k{number}", "value": f"v{number}"}) + "\n" for number in range(300))
        assert kv("-c", one, "--timeout", "60", "load", "-", given=lines)[0] == 0
        status, out, errors = kv("-c", one, "--json", "backup", str(tmp_path / "b"))
        assert (status, errors) == (0, "")
        manifest = json.loads(out)
        assert manifest["keys"] == 300
        assert json.loads((tmp_path / "b" / "manifest.json").read_text()) == manifest
        status, out, errors = kv("-c", two, "--timeout", "60", "--json", "restore", str(tmp_path / "b"))
        assert (status, errors) == (0, "")
        assert json.loads(out)["written"] == 300
        status, out, _ = kv("-c", two, "--json", "hash")
        assert status == 0
        assert json.loads(out)["content"] == manifest["content"]
        assert kv("-c", two, "restore", "--check", str(tmp_path / "b"))[0] == 0
        # A restored cluster keeps its own id: it must not pass for the one that was backed up.
        (group,) = json.loads(kv("-c", two, "--json", "status")[1])["groups"]["1"]
        assert group["cluster"] != manifest["cluster"]
        assert kv("-c", two, "put", "k1", "another")[0] == 0
        status, out, errors = kv("-c", two, "restore", str(tmp_path / "b"))
        assert (status, out) == (1, "")
        assert errors.startswith("twisted-kv: the cluster holds 0 keys") and errors.count("\n") == 1
        status, out, _ = kv("-c", two, "restore", "--check", str(tmp_path / "b"))
        assert status == 1 and "299 with the same value and 1 with another one" in out and "'k1'" in out
        status, out, _ = kv("-c", two, "restore", "--overwrite", "--prefix", "k1", str(tmp_path / "b"))
        assert status == 0 and out.startswith("111 keys with the prefix 'k1' in the backup: 1 written")
        status, _, errors = kv("-c", two, "restore", "--prefix", "typo", str(tmp_path / "b"))
        assert status == 1 and "has no key with the prefix 'typo'" in errors
        assert len(kv("-c", two, "dump", "--prefix", "k29")[1].splitlines()) == 11
        status, _, errors = kv("-c", two, "load", "-", given="key,value\nname,Name\nvalue,key\nb,a\n")
        assert status == 0 and "line 3: read as the header" in errors
        status, out, _ = kv("inspect", "--check", "--json", str(tmp_path / str(ports[1])))
        assert status == 0
        reports = [json.loads(line) for line in out.splitlines()]
        assert [report["process"] for report in reports] == [nodes[1].pid] * 2
    finally:
        for node in nodes:
            node.terminate()
        for node in nodes:
            node.wait(timeout=120)


@pytest.mark.process
def test_a_running_client_follows_into_a_restored_cluster_only(tmp_path: Path) -> None:
    [port] = free_ports(1)
    endpoint, nodes = f"tcp:127.0.0.1:{port}", [started(tmp_path / "first", port, 8)]
    try:
        with Clerk(endpoint, timeout=120) as clerk, Clerk(endpoint, timeout=120, follow_any_cluster=True) as following:
            clerk.put("k", "v")
            assert following.get("k") == "v"
            first = json.loads(kv("-c", endpoint, "--json", "backup", str(tmp_path / "b"))[1])["cluster"]
            nodes[0].terminate()
            nodes[0].wait(timeout=120)
            nodes.append(started(tmp_path / "second", port, 5))
            assert following.get("k") == ""
            with pytest.raises(Unavailable, match=first):
                clerk.get("k", timeout=1)
            assert kv("-c", endpoint, "--timeout", "60", "restore", str(tmp_path / "b"))[::2] == (0, "")
            assert clerk.get("k") == "v"
            assert f"restore a backup of cluster {first}" in kv("-c", endpoint, "audit")[1]
    finally:
        nodes[-1].terminate()
        nodes[-1].wait(timeout=120)
