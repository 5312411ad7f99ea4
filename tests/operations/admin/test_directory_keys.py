"""The keys in the directory of a stopped server."""

import json
import subprocess
import sys
from collections import ChainMap

import pytest

from tests.support import example_directories
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.directory_keys import read_keys
from twisted_kv.storage.directory import open_directory

VALUES = {f"k{number}": f"v{number}" for number in range(40)} | {"raw": b"\xff"}


def stopped(cluster, name):
    cluster.pass_time(5)
    cluster.kill(name)
    return cluster.directory_of(name)


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_keys_that_have_moved_in_are_found(consensus):
    """They were in no table that ``inspect`` shows, so they were lost with the rest of a cluster."""
    with InspectedCluster(seed=5, groups=2, shards=4, consensus=consensus) as cluster:
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        for key, value in VALUES.items():
            cluster.run(clerk.put(key, value))
        cluster.run(admin.leave([100]))
        cluster.run(clerk.put("k1", "new", ttl=1000))
        cluster.run(clerk.delete("k2"))
        pages = [*read_keys(stopped(cluster, "g101-2"))]
        assert 990 < ChainMap(*[page.ttls for page in pages])["k1"] <= 1000
        expected = {key: value for key, value in VALUES.items() if key != "k2"} | {"k1": "new"}
        assert values_of(pages) == expected
        assert list(read_keys(stopped(cluster, "g100-2"))) == []


def values_of(pages):
    return {key: value for page in pages for key, value in page.values.items()}


@pytest.mark.slow
def test_shards_for_a_lost_group_are_found_by_the_command():
    with InspectedCluster(seed=5, groups=2, shards=4) as cluster:
        admin, clerk = cluster.controller_clerk(), cluster.clerk()
        cluster.run(admin.leave([101]))
        for key, value in VALUES.items():
            cluster.run(clerk.put(key, value))
        cluster.kill("g101-1", "g101-2", "g101-3")
        cluster.run(admin.join({101: cluster.endpoints_of(101)}))
        cluster.pass_time(20)
        command = [sys.executable, "-m", "twisted_kv.cli", "dump", "--from", stopped(cluster, "g100-1")]
        lines = subprocess.run(command, capture_output=True, check=True).stdout.splitlines()
        assert sorted(json.loads(line)["key"] for line in lines) == sorted(VALUES)


def test_the_keys_of_a_checkpoint_are_found(tmp_path):
    example_directories.make_group_directory(tmp_path / "g")
    assert values_of(read_keys(str(tmp_path / "g"))) == dict(example_directories.VALUES)


def test_other_directories_are_refused(tmp_path):
    example_directories.make_controller_directory(tmp_path / "c")
    directory = open_directory(str(tmp_path / "c"))
    directory.log.bind(example_directories.FORMED)
    with pytest.raises(CommandRefused, match="is in use"):
        list(read_keys(str(tmp_path / "c")))
    directory.close()
    with pytest.raises(CommandRefused, match="belongs to a controller"):
        list(read_keys(str(tmp_path / "c")))


@pytest.mark.slow
def test_shards_that_have_not_arrived_are_named_and_no_file_is_replaced(tmp_path):
    with InspectedCluster(seed=5, groups=2, members=1, controllers=1, shards=4) as cluster:
        cluster.run(cluster.clerk().put_many(VALUES))
        cluster.kill("g100-1")
        cluster.run(cluster.controller_clerk().leave([100]))
        command = [sys.executable, "-m", "twisted_kv.cli", "dump", "--from", stopped(cluster, "g101-1"), "keys"]
        first = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
        assert first.returncode == 1 and "had not arrived here yet" in first.stderr
        assert 0 < (tmp_path / "keys").read_text().count("\n") < len(VALUES)
        (tmp_path / "keys").write_text("complete")
        second = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path)
        assert second.returncode == 1 and "keys was not replaced" in second.stderr
        assert (tmp_path / "keys").read_text() == "complete"
