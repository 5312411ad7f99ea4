"""Backup, restore and hash on the command line, between two kv-node processes."""

import json
import signal
from pathlib import Path

import pytest

from tests.support.real_processes import RealServers, run_kv
from twisted_kv import Unavailable
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports


@pytest.mark.long
@pytest.mark.process
def test_from_one_node_into_another(tmp_path: Path, real_servers: RealServers) -> None:
    one, two = real_servers.start_node("--shards", 8, name="one"), real_servers.start_node("--shards", 5, name="two")
    lines = "".join(json.dumps({"key": f"k{number}", "value": f"v{number}"}) + "\n" for number in range(300))
    assert run_kv("-c", one, "--timeout", "60", "load", "-", input=lines)[0] == 0
    status, out, errors = run_kv("-c", one, "--json", "backup", str(tmp_path / "b"))
    assert (status, errors) == (0, "")
    manifest = json.loads(out)
    assert manifest["keys"] == 300
    assert json.loads((tmp_path / "b" / "manifest.json").read_text()) == manifest
    status, out, errors = run_kv("-c", two, "--timeout", "60", "--json", "restore", str(tmp_path / "b"))
    assert (status, errors) == (0, "")
    assert json.loads(out)["written"] == 300
    status, out, _ = run_kv("-c", two, "--json", "hash")
    assert status == 0
    assert json.loads(out)["content"] == manifest["content"]
    assert run_kv("-c", two, "restore", "--check", str(tmp_path / "b"))[0] == 0
    # A restored cluster keeps its own id: it must not pass for the one that was backed up.
    (group,) = json.loads(run_kv("-c", two, "--json", "status")[1])["groups"]["1"]
    assert group["cluster"] != manifest["cluster"]
    assert run_kv("-c", two, "put", "k1", "another")[0] == 0
    status, out, errors = run_kv("-c", two, "restore", str(tmp_path / "b"))
    assert (status, out) == (1, "")
    assert errors.startswith("twisted-kv: the cluster holds 0 keys") and errors.count("\n") == 1
    status, out, _ = run_kv("-c", two, "restore", "--check", str(tmp_path / "b"))
    assert status == 1 and "299 with the same value and 1 with another one" in out and "'k1'" in out
    status, out, _ = run_kv("-c", two, "restore", "--overwrite", "--prefix", "k1", str(tmp_path / "b"))
    assert status == 0 and out.startswith("111 keys with the prefix 'k1' in the backup: 1 written")
    status, _, errors = run_kv("-c", two, "restore", "--prefix", "typo", str(tmp_path / "b"))
    assert status == 1 and "has no key with the prefix 'typo'" in errors
    assert len(run_kv("-c", two, "dump", "--prefix", "k29")[1].splitlines()) == 11
    status, _, errors = run_kv("-c", two, "load", "-", input="key,value\nname,Name\nvalue,key\nb,a\n")
    assert status == 0 and "line 3: read as the header" in errors
    status, out, _ = run_kv("inspect", "--check", "--json", tmp_path / "two")
    assert status == 0
    reports = [json.loads(line) for line in out.splitlines()]
    assert [report["process"] for report in reports] == [real_servers.processes["two"].pid] * 2


@pytest.mark.process
def test_a_running_client_follows_into_a_restored_cluster_only(tmp_path: Path, real_servers: RealServers) -> None:
    [port] = free_ports(1)
    endpoint = real_servers.start_node("--shards", 8, name="first", port=port)
    with Clerk(endpoint, timeout=120) as clerk, Clerk(endpoint, timeout=120, follow_any_cluster=True) as following:
        clerk.put("k", "v")
        assert following.get("k") == "v"
        first = json.loads(run_kv("-c", endpoint, "--json", "backup", str(tmp_path / "b"))[1])["cluster"]
        real_servers.kill("first", signum=signal.SIGTERM)
        real_servers.start_node("--shards", 5, name="second", port=port)
        assert following.get("k") == ""
        with pytest.raises(Unavailable, match=first):
            clerk.get("k", timeout=1)
        assert run_kv("-c", endpoint, "--timeout", "60", "restore", str(tmp_path / "b"))[::2] == (0, "")
        assert clerk.get("k") == "v"
        assert f"restore a backup of cluster {first}" in run_kv("-c", endpoint, "audit")[1]
